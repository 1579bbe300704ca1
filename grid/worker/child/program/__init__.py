"""Gives a Python program that runs as a command the guards and the stacks of a script.

A script's guards tell the user of a path that the sandbox hides, a file that was not sent, and a
use of the network. They are hooks in the script's own process. A command such as `python train.py`
is a new interpreter, which a worker starts, so the hooks must be brought into it. Two rules apply:

- A failure that the program catches still makes its command fail, by a line in its stderr.
- The program is still started as `python FILE`, so Python itself gives it its arguments, its
  `__main__`, its tracebacks and its exit status. The hooks come in through `sitecustomize`, which
  then restores the environment, the import path and the names of modules.

A process that the program forks keeps the hooks. A new interpreter that it starts gets only those
for unsent files, as does one that a script, a task or a command's shell code starts.

- `host.py` runs in the worker. It prepares the start, and collects the warnings.
- `children.py` gives a new interpreter the variables that load the hooks.
- `wrappers.py` finds the paths that a command's shell code may remove.
- `startup/sitecustomize.py` restores the variables, in any version of Python.
- `startup/_peergrid_guards.py` loads `hooks.py` into the program, and removes the traces of that.
- `hooks.py` installs the guards, and answers `grid stack`.
"""
