"""Runs the tasks of a shell's process on a machine that has nothing of the shell's state.

`grid.peer.shell_calls` sends them in bundles. A worker of the shell job passes each bundle to an
*inner worker*, a child process that serves only one process of the shell and one version of its
code. The inner worker is set up like a worker of `python job.py`, but in a *mirror* of the shell's
folder. The mirror has the real modules. Each other file is empty, but has the right size and time.

A task that only lists or tests files thus gets the right answers, even in C code or a program. One
that opens or changes a file is seen by inotify. Its bundle's results are then discarded, and the
shell runs those tasks by itself. Nothing that a task does here therefore needs to be merged.

- `orders.py` defines what the shell sends, and what it gets back.
- `entrance.py` gives the shell's processes their connections to the peer.
- `runner.py` is the task of the shell job, which serves the inner worker.
- `mirror.py` keeps the mirror, and watches it.
- `inner.py` starts the inner worker, and reports the paths that it uses outside the mirror.
"""
