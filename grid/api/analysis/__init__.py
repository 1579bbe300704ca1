"""Analyses the user's script, so that running its functions in other processes doesn't silently
change its meaning.

A task (one function call) runs in a worker process, on a copy of the data that the function uses.
The script and the task therefore don't see each other's changes. These files inspect bytecode,
source code and live objects to find the cases in which that matters.

- `captures.py` detects that the script has changed something that a function uses, so that the
  function must be sent to the workers again.
- `purity.py` proves that a function can't observe changes to the script's files, definitions and
  modules, so that the check for those changes can be skipped.
- `lost_updates.py` raises an error if a task changes its copy of data that the script reads later.
  It relies on `uses.py` and `liveness.py`.
- `uses.py` finds the variables that a function can reach.
- `liveness.py` finds the variables that the script may still read after a call.
- `loop_state.py` finds variables that a loop changes but leaves out of its checkpoints (the saved
  state from which a restarted script resumes).
"""
