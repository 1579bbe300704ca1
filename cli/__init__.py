"""The command-line program `grid`.

Most commands are thin clients. They send a request over a local socket to the peer, which is the
daemon that `grid join` runs on each machine, and they print the answer.

- `main.py` is the entry point. Start there.
- `commands/` lists and implements the commands.
- `submitting/` has the parts of `grid submit`, and `adding/` those of `grid add`.
- `display/` formats and prints all output.
- `peer_process/` starts peers and prepares their data folders.
- `trace/` reads the traces of jobs, and `ui/` is the page of `grid ui` with its server.
- `top/` is the interactive view of `grid top`.
- `parameters.py` reads plain command lines, and `application.py` gives all others to typer.
- `options.py` declares shared options, and `selection.py` selects the jobs of a command.
- `records.py` declares the keys of `--json` that are not part of the peer's answers. Those answers
  are declared in `grid.ipc.answers`.
- `errors.py` maps errors to exit statuses, and `interrupts.py` handles signals.
- `follow.py` shows a submitted job until it ends.
- `download.py` fetches a job's output files, and `destination.py` writes them safely.
  `job_files.py` gets their list and contents from the peer.
  `download_plan.py` records each change before it is made, and settles an interrupted download,
  with `torn_appends.py`. `cut_uploads.py` does that for the uploads into a shell.
  `project_files.py` recognizes those that would choose a later submission's packages.
  `comparison.py` decides between the user's version of a file and the job's, by the record of
  transfers in `history.py`. `aside.py` keeps the version that loses its place, and `removals.py`
  takes away the files that the job has removed.
  `local_names.py` changes the names that the disk refuses or confuses, also for `grid get`.
  `dead_paths.py` warns of files that contain paths into the job's workspace.
  `staging.py` keeps large files hidden while they arrive, so that a download can resume.
  `download_now.py` fetches a running job's files.
"""

import sys

if sys.platform == "win32":
    # On Windows, this import prints advice and exits. Without the import, a command would fail
    # later because of a missing module.
    import grid.platform  # noqa: F401
