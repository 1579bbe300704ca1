"""The import hook of an installed peergrid, and the entry point of the program `grid`.

`peergrid.pth` imports this module at the start of every Python program in the environment, so it
must be cheap. It has a name that no user's module has, and it does not import the package `grid`.

**Names.** peergrid installs the top-level packages `cli` and `dht`, and users have modules of these
names too. Each program must get its own:

- In peergrid's own programs, the folders of PYTHONPATH move to the end of the import path, so that
  the user's modules hide neither our packages, nor our dependencies, nor the standard library.
- In any other program, our `cli` and `dht` are found only if nothing else has that name. Python
  alone would prefer them to a folder without `__init__.py`, and to a project installed as editable.
  The parts of `grid` that run in such a program import neither package.

**joblib and Dask.** A program may choose "grid" as joblib's backend or Dask's scheduler without
importing `grid`. When it imports joblib or Dask, the hook runs `grid/data/hooks.py`, which it loads
by path.

**`lazy import grid`.** Tasks see a script's changes to its modules only if `grid` has watched their
import. The hook therefore carries that lazy import out before any module that may be the user's.
"""

import os
import sys


def main():
    """Run the program `grid`, and return its exit status."""
    _prefer_peergrid()
    from cli.main import main

    return main()


def _prefer_peergrid():
    """Make this process import peergrid's modules and their dependencies before the user's.

    The folders of PYTHONPATH stay on the path, because some systems supply packages through it. The
    variable itself is unchanged, since `grid submit` and `grid run` find the user's modules by it.
    """
    sys.is_grid_program = True
    variable = os.environ.get("PYTHONPATH")
    if variable:
        user_folders = {os.path.abspath(entry) for entry in variable.split(os.pathsep)}
        # The sort is stable, so it only moves these folders to the end.
        sys.path.sort(key=lambda entry: entry in user_folders and not _holds_peergrid(entry))


def _holds_peergrid(folder):
    return os.path.exists(os.path.join(folder, "grid", "peer", "peer.py"))


class _Finder:
    """An import hook that leaves each search to the other finders, and adjusts their answers."""

    def find_spec(self, name, path=None, target=None):
        is_lazy = "grid" in getattr(sys, "lazy_modules", ()) and "grid" not in sys.modules
        # A top-level module (`path` is None) outside the standard library may be the user's.
        is_due = is_lazy and path is None and name not in ("grid", *sys.stdlib_module_names)
        # The program may have an unrelated module named `grid`.
        if is_due and self._find_outside_peergrid("grid") is None:
            __import__("grid")
        if name in ("cli", "dht") and not hasattr(sys, "is_grid_program"):
            return self._find_outside_peergrid(name)
        if name in ("joblib.parallel", "dask.base"):
            return self._find_and_register(name, path, target)
        return None

    def _later_finders(self):
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        return [finder for finder in later if hasattr(finder, "find_spec")]

    def _find_outside_peergrid(self, name):
        """Return the spec that a top-level module would have if peergrid were not installed."""
        from importlib.machinery import PathFinder

        folders = [each for each in sys.path if isinstance(each, str) and not _holds_peergrid(each)]
        for finder in self._later_finders():
            spec = finder.find_spec(name, folders if finder is PathFinder else None)
            if spec is not None:
                return spec
        return None

    def _find_and_register(self, name, path, target):
        """Return the spec of a module of joblib or Dask, whose loader also registers "grid"."""
        from importlib.machinery import SourceFileLoader

        specs = (finder.find_spec(name, path, target) for finder in self._later_finders())
        spec = next(filter(None, specs), None)
        # A `SourceFileLoader` belongs to one module, so it is safe to patch. Other kinds of loader
        # may be shared by many modules.
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            loader = spec.loader

            def exec_module(module):
                # Remove this wrapper, so that the next line calls the real method.
                del loader.exec_module
                loader.exec_module(module)
                _register(module)

            loader.exec_module = exec_module
        return spec


def _register(module):
    """Run `register` from `grid/data/hooks.py`, loading that file by its path."""
    from importlib import util

    # If `grid` has been imported, it does the registration itself.
    grid_spec = None if "grid" in sys.modules else util.find_spec("grid")
    for folder in getattr(grid_spec, "submodule_search_locations", None) or ():
        path = os.path.join(folder, "data", "hooks.py")
        # The file is missing if the program has an unrelated package named `grid`.
        if os.path.exists(path):
            spec = util.spec_from_file_location("grid.data.hooks", path)
            hooks = util.module_from_spec(spec)
            spec.loader.exec_module(hooks)
            hooks.register(module)


sys.meta_path.insert(0, _Finder())
# peergrid marks the processes that it starts with `-X peergrid`. Services run `-P -m cli`.
if "peergrid" in sys._xoptions or sys.orig_argv[1:4] == ["-P", "-m", "cli"]:
    _prefer_peergrid()
