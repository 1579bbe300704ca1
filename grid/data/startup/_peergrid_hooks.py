"""Lets programs that never import grid name it as joblib's backend or Dask's scheduler.

`peergrid.pth` imports this when any Python program of the environment starts. So it imports nothing
until one of the two libraries is loaded, and even then not the package `grid`.
"""

import sys


class _Finder:
    """Finds two modules as the finders after it do, and has "grid" added to their tables."""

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
        # other loaders may serve many modules
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            loader = spec.loader

            def exec_module(module):
                del loader.exec_module
                loader.exec_module(module)
                _register(module)

            loader.exec_module = exec_module
        return spec


def _register(module):
    import os
    from importlib import util

    # once imported, it registers itself
    found = None if "grid" in sys.modules else util.find_spec("grid")
    for folder in getattr(found, "submodule_search_locations", None) or ():
        path = os.path.join(folder, "data", "hooks.py")
        if os.path.exists(path):  # else the program has a `grid` of its own
            spec = util.spec_from_file_location("grid.data.hooks", path)
            hooks = util.module_from_spec(spec)
            spec.loader.exec_module(hooks)
            hooks.register(module)


sys.meta_path.insert(0, _Finder())
