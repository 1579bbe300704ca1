"""Loads `../hooks.py` into a program, before Python runs the program's first line.

The worker has put this folder first on PYTHONPATH, and has named a file with its orders in
GRID_GUARDS. Both variables are restored here, so the program and its children don't see them.

The program may have modules with any names, such as `grid` or `token`. The hooks are therefore
imported without its folders, and keep in `sys.modules` only what the program would import itself.
This file imports nothing that a module of the program could replace.
"""

import marshal
import os
import sys
from _frozen_importlib_external import PathFinder

GRID_FOLDER = __file__.rpartition("/worker/child/")[0]


def _install() -> None:
    with open(os.environ.pop("GRID_GUARDS"), "rb") as file:
        user_path, libraries, arguments = marshal.load(file)
    if user_path is None:
        del os.environ["PYTHONPATH"]
    else:
        os.environ["PYTHONPATH"] = user_path
    sys.path.remove(os.path.dirname(__file__))
    path = sys.path
    earlier_modules = set(sys.modules)
    try:
        # The standard library has two entries: its own folder, and that of its compiled modules.
        first = path.index(os.path.dirname(os.__file__))
        sys.path = path[first : first + 2] + libraries
        # This empty package skips `grid/__init__.py`, whose import hook only a script needs.
        package = sys.modules["grid"] = type(sys)("grid")
        package.__path__ = [GRID_FOLDER]
        from grid.worker.child.program import hooks

        hooks.install(*arguments)
    finally:
        sys.path = path
        _forget_hidden(sorted(sys.modules.keys() - earlier_modules))


def _forget_hidden(names: list[str]) -> None:
    """Remove those of these modules that the program's own import would not find."""
    # Python adds the program's folder to the path only later. With "-m", it is the working folder.
    path = [os.path.dirname(os.path.realpath(sys.argv[0])), *sys.path]
    hidden = {"grid"}
    # A package precedes its modules.
    for name in names:
        spec = getattr(sys.modules[name], "__spec__", None)
        if "." not in name and spec and spec.has_location:
            found = PathFinder.find_spec(name, path)
            if not found or found.origin != spec.origin:
                hidden.add(name)
        if name.partition(".")[0] in hidden:
            del sys.modules[name]
    sys.path_importer_cache.clear()


try:
    _install()
finally:
    # Let Python import the module that this one has hidden. It ignores the error if there is none.
    del sys.modules["sitecustomize"]
    import sitecustomize  # type: ignore[import-not-found]  # noqa: F401
