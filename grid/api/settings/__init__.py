"""Passes a script's changes to process-wide settings on to the job's tasks.

A script may set an environment variable, configure logging or change an option of numpy. Its tasks
rely on such settings implicitly. But the tasks run in other processes. The changed settings are
therefore sent with each function, and a worker applies them before it runs the function.

- `process.py` detects changed settings in the calling process, and applies them in a worker.
- `standard.py` defines `Setting`, and lists the settings of the operating system and of Python.
- `advice.py` words the remedy for a setting that tasks don't get.
- `effects.py` keeps what the functions passed to `grid.setup` have done to these settings.
- `locales.py` replaces a locale that this machine lacks.
- `loggers.py` reads, sends and applies the configuration of `logging`.
- `warning_hooks.py` passes the warnings of tasks to a caller that intercepts them.
- `libraries.py` covers the options of numpy, matplotlib and pandas.
- `switches.py` covers libraries whose setters must not be patched, such as PyTorch and JAX.
- `threads.py` limits the thread pools of numerical libraries in a worker.
- `pinned.py` keeps a job from replacing the GPUs that it was assigned.
- `withheld.py` keeps the secret variables of a connected process away from its tasks.
- `attributes.py` covers the script's assignments to attributes of installed modules.
- `assignments.py` finds those assignments in the script's source code.
- `modules.py` covers changes to the job's own modules. It works independently of `process.py`.
- `sources.py` makes workers run the same version of those modules as their caller.
- `compiled.py` tells `modules.py` when a module in C or Cython has been imported.
- `prototypes.py` covers the ctypes functions that the job's own modules hold.

These files find the changes for `modules.py`:

- `import_hook.py` tells it when one of the job's modules is imported.
- `imported_modules.py` keeps the snapshots of all modules.
- `module_snapshot.py` compares a module with its state after the import.
- `values/` detects changes within one value, and `reach.py` says which values a call can use.
- `contents.py` reads and replaces what an object holds.
- `module_history.py` records which changes had been made before each import.
- `unsent_changes.py` reports changes to closures and other state that tasks don't get.

`module_capture.py` makes all that is sent, which `sending/` pickles. These files apply it:

- `applied_changes.py` applies and undoes the changes, and `copies.py` handles a copy.
- `captured_objects.py` and `script_aliases.py` give the script's functions the modules' objects.
- `pristine.py` finds out whether tasks have left state in the modules.

A file of this folder can move only if `pickling/newer_modules.py` lists it. A stored function may
import any of the others by name.
"""
