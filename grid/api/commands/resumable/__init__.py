"""Runs a command with `--resumable`, whose next attempt continues from the files that it has left.

All of this runs in the job's own processes, so no peer reads a folder that a program controls.
`grid.ipc.progress` defines what is kept, and `grid.scheduler.program_checkpoints` keeps it.

- `attempt.py` runs one attempt, and decides what follows its end.
- `start.py` restores a snapshot, and says so in the log.
- `trial.py` chooses that snapshot, and an older one if the program fails with it.
- `saver.py` takes snapshots, and saves them with the program's output.
- `timing.py` chooses the moments for snapshots.
- `retention.py` decides which snapshots are kept.
- `folder.py` copies the folder as it was at one instant.
- `listing.py` defines how a snapshot lists its files, and writes them back into a folder.
- `pieces.py` stores files in pieces, so that only the changed ones travel.
- `place.py` gives the folder the same path in every attempt.
- `outside_state.py` notices saves to /tmp and the home folder, which no snapshot has.
- `environments.py` removes a shell's new environments, and turns a new `.git` into `.git.tar`.
- `output.py` lets the job's script print a single command's output while that runs.
"""
