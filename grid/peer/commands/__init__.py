"""Handles the commands that this machine's user sends to the peer over the control socket.

- `job_commands.py` submits, follows, lists and cancels jobs. It uses `output_stream.py` to stream a
  job's output and progress, and `attached.py` to serve `grid.connect()`.
- `downloads.py` fetches a job's large output files straight to the user's disk.
- `detaching.py` prepares a job for the loss of the machine whose user detaches from it.
- `notifications.py` runs the command of `grid submit --notify` when its job has ended.
- `grid_commands.py` has `grid status`, `trust`, `leave` and `doctor`.
- `settings.py` has `grid set`, and `disk.py` has `grid clean` and the disk in `grid status`.
- `file_commands.py` starts the shared file system grid:// and passes requests to it.

The commands that invite and revoke members are in `grid.peer.members.commands`.
"""
