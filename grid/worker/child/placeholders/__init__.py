"""Watches the placeholders of a job's processes, and stops a process that may have read one.

The problem. A job gets only some of the user's files. A program in any language that finds another
one missing may go on without it, and succeed with a wrong result.

The approach. Each unsent file exists in the job as a *placeholder*: a sparse file with its size,
mode and time (`grid.platform.placeholders`). Listings and tests are therefore right without any
hook. inotify reports each open to the fork server, which runs this package. No call is paused, and
the events are read even while C code holds a process's GIL, or after the process has crashed. A
process that has *missed* a file, by opening it for its content, is killed with its programs, and
the peer names the file.

The invariant. Nothing that may rest on zeros leaves a process. Before a process hands over a result
or a checkpoint, it waits until all its earlier events have been judged, and so does the report of
its exit. `grid.api.folders.placeholders` has the process's side.

The rest of the grid never sees a placeholder. To it, an unsent file is absent, and what the job has
done to one is recorded in *marks* (`grid.api.folders.unsent_list`):

    the job runs          the grid sees
    echo new > log.txt    a new file
    rm log.txt            a mark that says that the file was removed
    echo row >> log.txt   a new file with that row, and a mark that says that it extends the user's
    cat log.txt           nothing: the process is killed

Where zeros could leave at once, through the network or a writable share, the process is *strict*.
A seccomp filter then pauses each open, and that of a placeholder fails. If events are lost, a
process that is not strict is killed, and its work is repeated by a strict one.

- `server.py` reads the events and the processes' requests.
- `watched_copy.py` follows the placeholders in one process's copy of the job's folder.
- `writes.py` tells an overwrite from an append, by what is left of the zeros.
"""
