"""Actors, as the script, its tasks and the actors' own workers see them.

docs/design/actors.md has the design, and `grid.scheduler.actors` is the leader's side.

- `handles.py` has `grid.actor` and the handle that it returns. Read it first.
- `calls.py` sends a process's calls and completes their futures.
- `serving.py` is the long-running task that holds an actor's object.
- `own_files.py` finds the files that an actor leaves, which would be lost.
- `parcels.py` pickles the arguments, answers and snapshots.
- `local.py` runs actors in the script's own process, for `GRID_IN_PROCESS`.
"""
