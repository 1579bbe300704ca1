"""The command line's side of `grid shell` and `grid forward`. See also `grid.peer.shells`.

- `command.py` has the commands and their options.
- `new_job.py` submits a shell job.
- `visit.py` connects to a job, waits and reconnects, and fetches the files of a shell that ends.
- `keyboard.py` passes the user's input on, and puts the local terminal into raw mode and back.
- `packages.py` adds packages to a running shell job.
- `ssh/` serves `ssh NAME.grid`.
- `ports.py` forwards ports.
- `uploads.py` sends files into a running shell job.
- `mirror.py` decides which edits at home a shell lacks, and sends them.
- `watch.py` reports the paths that change in the project's folders.
- `sync.py` runs those two during a visit, and `notices.py` shows their messages at a prompt.
- `uploader.py` makes a single transfer, for `uploads.py` and `mirror.py`.
"""
