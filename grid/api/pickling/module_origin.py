"""Distinguishes the user's own modules from those of installed packages and of Python itself.

The user's own modules lie beside the script, on PYTHONPATH, or in a project that is installed as
editable. The difference matters because these modules are sent with a job and count as part of the
script, while other modules count as libraries.

`import grid` loads this file. To avoid side effects on the script, the file imports only basic
standard modules.
"""

from __future__ import annotations

import functools
import os
import sys
import types
from typing import Any

from grid.api.module_lookup import if_imported

# These are the folders of peergrid's own packages.
_GRID = tuple(
    os.path.join(os.path.dirname(sys.modules["grid"].__path__[0]), name) + os.sep
    for name in ("cli", "dht", "grid")
)
_PACKAGES = ("site-packages", "dist-packages")
MADE_BY_IMPORTS: dict[str, type] = {}
"""The classes that the imports of the user's modules have made, and that pickle can't find by their
names. A key, such as "shapes:Square", begins with the module and is the same in every process.
"""
SIZES_AT_IMPORT: dict[str, int] = {}
"""The number of each module's globals at the end of its import."""
_LIBRARY = os.path.dirname(os.__file__) + os.sep


def is_installed(path: str) -> bool:
    """Return True if `path` belongs to an installed package or to the standard library."""
    return path.startswith(_LIBRARY) or any(part in path for part in _PACKAGES)


def is_interactive() -> bool:
    """Return True in the REPL, in IPython and in a notebook's kernel, which all define a prompt."""
    return "ps1" in vars(sys)


def script_path() -> str:
    """Return the absolute path of the file that this process runs as `__main__`, or ""."""
    script = if_imported("__main__", "__file__")
    return os.path.abspath(script) if script else ""


def is_own(path: Any) -> bool:
    """Return True if the file at `path` is one of the user's own modules.

    Such a file lies below the script's folder, the first entry of `sys.path`, an entry of
    PYTHONPATH or an editable project, and was not installed there by pip. An interactive process
    has no script, so every entry of its `sys.path` counts.
    """
    # Installed files are ruled out first, because Python itself may lie in the project's folder.
    if not isinstance(path, str) or path.startswith(_GRID) or is_installed(path):
        return False
    script = os.path.dirname(os.path.abspath(sys.argv[0])) if sys.argv and sys.argv[0] else ""
    entries = [entry or "." for entry in sys.path] if is_interactive() else sys.path[:1]
    folders = [script, *entries, *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
    # `roots` are the user's folders that contain the file, each with a final slash.
    roots = [
        root
        for folder in folders
        if folder and path.startswith(root := os.path.join(os.path.abspath(folder), ""))
    ]
    if not roots:
        roots = [root for site in _sites() for root in _editable_in(site) if path.startswith(root)]
    # The first part of the path below a root may be a package from `pip install --target`.
    return bool(roots) and not any(
        path[len(root) :].partition(os.sep)[0] in installed_in(root) for root in roots
    )


def _sites() -> list[str]:
    return [entry for entry in sys.path if isinstance(entry, str) and entry.endswith(_PACKAGES)]


@functools.lru_cache(16)
def _editable_in(site: str) -> tuple[str, ...]:
    """Return the folders, other than peergrid's own, to which a site-packages folder refers.

    These are the projects that are installed as editable, and the lines of `.pth` files. Each path
    ends with a slash.
    """
    folders: list[str] = []
    for name in os.listdir(site) if os.access(site, os.R_OK) and os.path.isdir(site) else ():
        if name.endswith(".dist-info"):
            folders.append(editable_root(os.path.join(site, name)))
        elif name.endswith(".pth"):
            folders += _text(os.path.join(site, name)).splitlines()
    roots = (os.path.normpath(os.path.join(site, folder)) + os.sep for folder in folders if folder)
    return tuple(root for root in roots if os.path.isdir(root) and f"{root}grid/" not in _GRID)


def editable_root(dist_info: str) -> str:
    """Return the project's folder if this is the metadata of an editable install, or else ""."""
    text = _text(os.path.join(dist_info, "direct_url.json"))
    if '"editable":true' not in "".join(text.split()):
        return ""
    # Take the path out of `"url": "file:///my%20project"`, and decode its escapes. This runs during
    # the script's imports, so it must not import `json` or `urllib`.
    first, *escaped = text.partition('"file://')[2].partition('"')[0].split("%")
    try:
        rest = b"".join(bytes.fromhex(part[:2]) + os.fsencode(part[2:]) for part in escaped)
    except ValueError:
        return ""
    return first + os.fsdecode(rest)


def _text(path: str) -> str:
    try:
        with open(path, "rb") as file:
            return os.fsdecode(file.read())
    except OSError:
        return ""


@functools.lru_cache(256)
def installed_in(folder: str) -> frozenset[str]:
    """Return the names of the entries that `pip install --target` has put into `folder`."""
    try:
        records = [name for name in os.listdir(folder) if name.endswith(".dist-info")]
    except OSError:
        return frozenset()
    return frozenset(
        line.partition(",")[0].partition("/")[0]
        for name in records
        for line in _text(os.path.join(folder, name, "RECORD")).splitlines()
    )


def is_own_module(name: str) -> bool:
    """Return True if the module with this name is loaded and is one of the user's own modules."""
    # This runs for each pickled class and method, so it saves the call of `if_imported`.
    return is_own(getattr(sys.modules.get(name), "__file__", None))


@functools.lru_cache(4096)
def is_user_code(name: Any) -> bool:
    """Return True if `name` is "__main__" or the name of one of the user's own modules."""
    return name == "__main__" or is_own_module(name)


def has_users_hash(key: Any) -> bool:
    """Return True if the user's code computes a key's hash, which may then change with the key."""
    kind = type(key)
    if issubclass(kind, tuple) and any(map(has_users_hash, key)):
        return True
    # A hash that is written in C has no module, and that of an enum's member never changes.
    is_computed = getattr(kind.__hash__, "__module__", "enum") != "enum"
    return is_computed and is_user_code(kind.__module__)


def is_library_function(value: Any) -> bool:
    """Return True for a bound method that a library offers as a function, such as `random.randint`.

    Its object belongs to the process. A copy of that generator would repeat the same numbers in
    each task, and `random.seed` would not affect it.
    """
    if type(value) not in (types.MethodType, types.BuiltinFunctionType):
        return False
    if value.__self__ is None or issubclass(type(value.__self__), (type, types.ModuleType)):
        return False
    module = type(value.__self__).__module__
    functions = if_imported(module, "__dict__", {})
    return functions.get(getattr(value, "__name__", "")) is value and not is_user_code(module)
