"""Lets the calls of a process in a shell job use the whole grid. This code runs in the sandbox.

The problem: A shell's files, packages and code change all the time, and its process can't be
replayed. Its host may be a colleague's, which must do nothing for it outside the sandbox.

The approach: The process starts an embedded grid, as at home, which runs every call on the shell's
own cores and in its real folder. That grid also offers copies of its queued tasks to the other
machines, as nested calls of the shell job. They have the job's owner, sandbox and share like any of
its tasks. A result from there counts only if the task has used nothing that exists only in the
shell (see `grid.worker.child.shell.calls`).

The invariant: A task stays in the embedded grid's queue until it has a result. A full grid, a lost
machine or a new leader can therefore cost only time.

For example, a shell with one core maps over 100 items. It runs item 0, 1, 2 and so on by itself,
and sends the items from 4 on elsewhere. It skips each one whose result has arrived. If item 4 opens
`data.csv`, that run is discarded, no more are sent, and the shell runs all items in order.

- `shell.py` joins the other parts to the embedded grid.
- `overflow.py` chooses the tasks to send, and takes their results.
- `export.py` describes the shell's code, files and variables, and keeps its secrets back.
- `link.py` is the connection to the host's peer.
"""
