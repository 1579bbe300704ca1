"""Lets a program choose "grid" as joblib's backend or Dask's scheduler without importing `grid`.

`peergrid.pth` imports this module at the start of every Python program in the environment, so it
must be cheap. It only installs an import hook. When the program imports joblib or Dask, the hook
runs `grid/data/hooks.py`. It loads that file by path, so that the package `grid` is still not
imported.
"""

import sys


class _Finder:
    """An import hook that registers "grid" after `joblib.parallel` or `dask.base` is imported.

    It leaves the search to the other finders, and wraps the loader that they return.
    """

    def find_spec(self, name, path=None, target=None):
        if name not in ("joblib.parallel", "dask.base"):
            return None
        from importlib.machinery import SourceFileLoader

        later = [
            finder
            for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]
            if hasattr(finder, "find_spec")
        ]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in later)), None)
        # A `SourceFileLoader` belongs to one module, so it is safe to patch. Other kinds of loader
        # may be shared by many modules.
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            loader = spec.loader

            def exec_module(module):
                del loader.exec_module
                loader.exec_module(module)
                _register(module)

            loader.exec_module = exec_module
        return spec


def _register(module):
    """Run `register` from `grid/data/hooks.py`, loading that file by its path."""
    import os
    from importlib import util

    # If `grid` has been imported, it does the registration itself.
    found = None if "grid" in sys.modules else util.find_spec("grid")
    for folder in getattr(found, "submodule_search_locations", None) or ():
        path = os.path.join(folder, "data", "hooks.py")
        # The file is missing if the program has an unrelated package named `grid`.
        if os.path.exists(path):
            spec = util.spec_from_file_location("grid.data.hooks", path)
            hooks = util.module_from_spec(spec)
            spec.loader.exec_module(hooks)
            hooks.register(module)


sys.meta_path.insert(0, _Finder())
