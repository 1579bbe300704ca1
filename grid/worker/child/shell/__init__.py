"""The shell server, which runs terminals and connects ports inside a job's sandbox.

The server is an ordinary process of the job, so it can do only what the job can. It reads the
peer's orders from its stdin (see `grid.ipc.terminal`), and runs in one of two ways:

- In a *shell job*, it is the job's command, and holds the *main terminal*. Everything that the user
  starts descends from the command, and so is covered by the job's snapshots and its orderly stop.
- Beside any other script or task, it is a further child of the fork server. The job's own processes
  then notice nothing of it, and the peer kills it when the attempt ends.

Nothing that a terminal shows goes to the server's own stdout or stderr, which are the job's log.

- `server.py` has both entry points, and the loop that takes the orders.
- `session.py` runs one command, and keeps the recent output of a main terminal.
- `replay.py` takes the terminal's queries out of that output.
- `file_calls.py` works on files for `sftp` and `scp`.
- `variables.py` gives commands the job's Python, and lets them import grid.
- `layer.py` gives a shell job packages of its own, and `installers.py` runs pip and uv for those.
- `calls/` lets the calls that are made in a shell job run on other machines.
- `transfers.py` connects a port, and receives files.
"""
