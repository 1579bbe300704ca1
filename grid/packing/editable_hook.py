"""Makes Python import a package from the folder of the shell that it runs in.

`editable.py` copies this file into a wheel, whose `.pth` file calls `install` whenever the shell's
Python starts. It therefore imports neither peergrid nor anything that is slow to load.
"""

import os
import sys
from importlib.machinery import ModuleSpec


def install(variable: str, folders: list[str], renamed: dict[str, str]) -> None:
    """Add `folders` to the import path, and the `renamed` packages with their folders.

    All paths are relative to the shell's folder, which the environment `variable` holds. The job's
    own processes lack that variable, and get nothing.
    """
    if not (start := os.environ.get(variable) or _inherited(variable)):
        return
    for folder in folders:
        sys.path.append(os.path.normpath(f"{start}/{folder}"))
    if renamed:
        places = {name: os.path.normpath(f"{start}/{place}") for name, place in renamed.items()}
        sys.meta_path.append(_Finder(places))


def _inherited(variable: str) -> str:
    """Return a variable of the session's leader, for a process that was started without it."""
    try:
        with open(f"/proc/{os.getsid(0)}/environ", "rb") as file:
            variables = os.fsdecode(file.read())
    except OSError:
        return ""
    return f"\0{variables}".partition(f"\0{variable}=")[2].partition("\0")[0]


class _Finder:
    """Finds the packages whose folders have other names, as with setuptools' `package-dir`."""

    def __init__(self, places: dict[str, str]) -> None:
        self._places = places

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        from importlib.util import spec_from_file_location

        if place := self._places.get(name):
            file = place if place.endswith(".py") else f"{place}/__init__.py"
            if os.path.isfile(file):
                return spec_from_file_location(name, file)
        # Python imports the namespace `lab` before `lab.models`.
        elif any(each.startswith(f"{name}.") for each in self._places):
            return ModuleSpec(name, None, is_package=True)
        return None
