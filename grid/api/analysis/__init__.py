"""Analyses the user's script, so that running its functions in other processes does not silently
change what the script does.

A task (one function call) runs in a worker process, on a copy of the data that the function uses.
The script and the task therefore don't see each other's changes. These files inspect bytecode,
source code and live objects to find the cases in which that matters.

- `captures.py` detects changes to the objects that a function uses. After such a change, the
  function must be sent to the workers again.
- `purity.py` proves that a function can't observe changes to the script's files, definitions and
  modules. The check for those changes can then be skipped.
- `lost_updates.py` reports a task that changes its copy of some data, if the script later reads
  the original. It relies on `uses.py` and `liveness.py`, and `guard.py` makes the comparisons
  in the worker, with `snapshots.py` and within a `budget.py`.
- `library_updates.py` does the same for the objects of libraries, which `visible_changes.py`
  compares. `kinds.py` decides which check an object gets.
- `hidden_state.py` finds the generators, gradients and mapped files whose change would be observed.
- `import_differences.py` mends or fails a call whose modules would differ from the script's.
  `drawn_values.py` finds the values that an import draws, and `recorded_draws.py` repeats them
  after a takeover.
- `unknown.py` turns the failure of such a check into a warning.
- `existence.py` lists the script's files for which a function's C code may have looked.
- `bytecode.py` reads the names in compiled code. All checks pickle with `pickling/fingerprint.py`.
- `uses.py` finds the variables that a function can reach.
- `liveness.py` finds the variables that the script may still read after a call, and
  `access_paths.py` which parts of them. `ways.py` has the vocabulary of both.
- `loop_state.py` finds variables that a loop changes but leaves out of its checkpoints (the saved
  state from which a restarted script resumes). `loop_source.py` reads the loop for it, and
  `loop_objects.py` compares the values.
"""
