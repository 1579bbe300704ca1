"""Pickles the functions, arguments, results and exceptions that a job's processes exchange.

A job is a user's script. The script runs in one process, and its function calls (tasks) run in
worker processes, possibly on other machines. Workers never run the script itself, so its functions
and classes are pickled "by value", which means with their code instead of their name.

To *reduce* an object is to return the call that rebuilds it, in the format of `__reduce__`:
(callable, arguments, state, list items, dict items, state setter). The last four are optional.

These files produce the bytes that are sent:

- `serialize.py` writes and reads segments, which hold the arguments or results of consecutive
  tasks. Start here.
- `values.py` pickles one value of a segment.
- `placeholders.py` pickles a future among the arguments, and fills in its value later.
- `class_table.py` stores each class of the script once per segment.
- `functions.py` pickles the function that the tasks call, and `repeated.py` reuses that pickle.
- `pickler.py` extends cloudpickle so that a value gives the same bytes on every machine.
- `cloudpickle_private.py` holds all our uses of cloudpickle's private names.

These files handle particular kinds of objects:

- `arrays.py` pickles tensors, and keeps arrays that share memory together. `layouts.py` packs
  those into one buffer, and `slices.py` leaves out the bytes that a single view hides.
- `tensor_devices.py` lets a process without a GPU load a tensor from one.
- `classes.py` preserves the identity of the script's classes across processes.
- `class_hooks.py` keeps a repeated metaclass from replacing the module variables that were sent.
- `deferred.py` pickles annotations and `type` aliases that can't be evaluated beforehand.
- `definitions.py` collects the script's global names, and `main_module.py` builds a worker's
  `__main__` module from them.
- `exceptions.py` pickles exceptions with their tracebacks.
- `foreign.py` pickles the libraries, functions and types of ctypes.
- `function_state.py` builds a function's pickled state, with the globals that it may look up.
- `lazy_imports.py` pickles and inspects lazy imports without carrying them out.
- `newer_modules.py` keeps the modules of later releases out of a function's pickle.
- `own_variables.py` leaves out the globals that `grid.setup` has assigned in every process.
- `paths.py` keeps machine-specific paths and secrets out of pickles.
- `reducers.py` covers objects of the standard library that pickle rejects.
- `sentinels.py` preserves the identity of Python 3.15's sentinels.

These files answer questions about objects and pickles:

- `compare.py` decides whether two different pickles hold the same arguments.
- `fingerprint.py` detects that an object was changed in place.
- `module_origin.py` distinguishes the user's own modules from installed modules.
- `unsendable.py` names the object that can't be pickled, and `unloadable.py` the one that can't be
  unpickled.

Stored pickles refer to functions and classes of this package by module and name. Moving or renaming
such a function or class would make the stored pickles unreadable.
"""
