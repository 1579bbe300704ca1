"""Passes a script's changes to process-wide settings on to the job's tasks.

A script may set an environment variable, configure logging or change an option of numpy. Its tasks
rely on such settings implicitly. But the tasks run in other processes. The changed settings are
therefore sent with each function, and a worker applies them before it runs the function.

- `process.py` detects changed settings in the calling process, and applies them in a worker.
- `standard.py` defines `Setting`, and lists the settings of the operating system and of Python.
- `effects.py` keeps what the functions passed to `grid.setup` have done to these settings.
- `locales.py` replaces a locale that this machine lacks.
- `loggers.py` reads, sends and applies the configuration of `logging`.
- `warning_hooks.py` passes the warnings of tasks to a caller that intercepts them.
- `libraries.py` covers the options of numpy, matplotlib and pandas.
- `switches.py` covers libraries whose setters must not be patched, such as PyTorch and JAX.
- `threads.py` limits the thread pools of numerical libraries in a worker.
- `attributes.py` covers the script's assignments to attributes of installed modules.
- `assignments.py` finds those assignments in the script's source code.
- `modules.py` covers changes to the job's own modules. It works independently of `process.py`.
- `import_hook.py` tells it when such a module is imported.
- `module_snapshot.py` compares one of those modules with its state after the import.
- `module_history.py` records which objects were changed in place, and before which imports.
- `applied_changes.py` applies the changes in a worker, and `contents.py` updates one object.
- `script_aliases.py` lets the script's functions share the objects that they import.
- `unsent_changes.py` warns about changes to closures and other state that tasks don't get.
- `tracked_values.py` detects changes to the large values of those modules.
- `pristine.py` finds out whether tasks have left state in those modules.
- `sources.py` makes workers run the same version of those modules as their caller.
- `compiled.py` tells `modules.py` when a module in C or Cython has been imported.
- `prototypes.py` covers the ctypes functions that the job's own modules hold.
"""
