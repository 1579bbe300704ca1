"""Questions about files that were not sent: an error instead of the answer that there are none.

Rules:

- only the job's own code gets it. What libraries look for by themselves, settings say, isn't missed;
- what the job itself has made under such a name is there;
- what must be there before it is made, or gone before it is removed, raises nothing.
"""

from __future__ import annotations

import functools
import glob
import json
import os
import pathlib
import sys
from collections.abc import Callable
from typing import Any, Final

from grid.api import patterns, wire
from grid.api.folders import outside, programs, unsent, walls, watch

_TASKS: Final = "grid.worker.child.tasks"
"""The module that calls a task's function, which may be `os.path.exists` itself."""
_ASKING: Final = {
    "genericpath": None,
    "os": ("walk", "_walk", "fwalk", "_fwalk"),
    "pathlib": ("exists", "is_dir", "is_file", "stat", "iterdir", "walk", "_scandir"),
    "shutil": ("copytree",),
}
"""Functions that ask on behalf of others, by module. None: all of them."""


def guard(setup: wire.Setup) -> None:
    """Have errors raised from now on."""
    if setup.walls is not None:
        from grid.api.folders import caught, scratch  # and shutil, which `python job.py` does without

        lookups = walls.Lookups(setup, setup.walls, outside.current.tell)
        programs.guard(setup, lookups)
        caught.guard(setup)
        scratch.guard(setup.role == "worker")
        _replace(os.stat, lookups.looking(os.stat))
        _replace(os.listdir, lookups.listing(os.listdir))
        _replace(os.scandir, lookups.listing(os.scandir))
    if setup.left:
        _guard_left(setup)
    if setup.unsent:
        _Unsent(setup).guard()


def _guard_left(setup: wire.Setup) -> None:
    """Guard folders that were too large to be sent. They are there, for files may be written into
    them, but would look empty."""
    left = [os.path.normpath(os.path.join(setup.workdir, name)) for name in setup.left]

    def checked(real: Callable[..., Any]) -> Callable[..., Any]:
        def listing(path: Any = ".") -> Any:
            where = "" if isinstance(path, int) else os.path.abspath(os.fsdecode(path))
            if any(where == folder or where.startswith(folder + "/") for folder in left) and not _is_ours():
                raise unsent.error(where, setup)
            return real(path)

        return listing

    _replace(os.listdir, checked(os.listdir))
    _replace(os.scandir, checked(os.scandir))


def _replace(real: Callable[..., Any], new: Callable[..., Any]) -> None:
    watch.replace(real, new)
    globber: Any = getattr(glob, "_StringGlobber", None)  # of Python 3.13: it has taken the function before us
    if real.__name__ == "scandir" and hasattr(globber, "scandir"):
        globber.scandir = staticmethod(new)


def _is_ours() -> bool:
    frame = sys._getframe(2)
    while frame.f_back is not None and frame.f_globals.get("__name__") in ("os", "shutil", __name__):
        frame = frame.f_back
    return str(frame.f_globals.get("__name__")).startswith("grid.")


class _Unsent:
    """What lies beside the script at home and was not sent."""

    def __init__(self, setup: wire.Setup) -> None:
        self._setup = setup

    @functools.cached_property
    def _names(self) -> dict[str, list[str]]:
        """By folder, relative to the job's. One that ends in "/" is a folder of which no more is known."""
        found: dict[str, list[str]] = {}
        with open(self._setup.unsent, encoding="ascii") as file:
            for name in json.load(file):
                found.setdefault(os.path.dirname(name.rstrip("/")), []).append(name)
        return found

    def _relative(self, path: Any) -> str:
        """Return a path as the list has it; "": it leads elsewhere."""
        where = "" if isinstance(path, int) else os.path.abspath(os.fsdecode(path))
        return where.removeprefix(self._setup.code + "/") if where.startswith(self._setup.code + "/") else ""

    def _is_missed(self, name: str) -> bool:
        """Whether there may be something at home where nothing is here."""
        if not name or os.path.lexists(os.path.join(self._setup.code, name)):
            return False
        if name in self._names.get(os.path.dirname(name), ()):
            return True
        above = os.path.dirname(name)
        while above and f"{above}/" not in self._names.get(os.path.dirname(above), ()):
            above = os.path.dirname(above)
        return bool(above)

    def _check(self, name: str, missed: bool) -> None:
        """Raise an error that names as much as one option can send."""
        if missed and self._asked_by_job():
            parts = name.split("/")
            above = ("/".join(parts[:count]) for count in range(1, len(parts)))
            raise unsent.error(os.path.join(self._setup.code, next(filter(self._is_missed, above), name)), self._setup)

    def _asked_by_job(self) -> bool:
        frame: Any = sys._getframe(2)
        while frame.f_back is not None:
            module = str(frame.f_globals.get("__name__"))
            functions = _ASKING.get(module.partition(".")[0], ())
            if module != __name__ and functions is not None and frame.f_code.co_name not in functions:
                break
            frame = frame.f_back
        return module in ("__main__", _TASKS) or str(frame.f_globals.get("__file__")).startswith(self._setup.code + "/")

    def guard(self) -> None:
        """Put the checks in place."""
        import shutil  # with all its compressors: a script that runs at home does without

        _replace(os.stat, self._looking(os.stat))
        _replace(os.listdir, self._listing(os.listdir))
        _replace(os.scandir, self._listing(os.scandir))
        for owner, name in ((glob, "glob"), (glob, "iglob"), (pathlib.Path, "glob"), (pathlib.Path, "rglob")):
            real = getattr(owner, name)
            setattr(owner, name, functools.update_wrapper(self._globbing(real), real))
        shutil.rmtree = functools.update_wrapper(self._removing(shutil.rmtree), shutil.rmtree)  # type: ignore[assignment]

    def _looking(self, real: Callable[..., Any]) -> Callable[..., Any]:
        def stat(path: Any, *arguments: Any, **options: Any) -> Any:
            try:
                return real(path, *arguments, **options)
            except FileNotFoundError as error:
                missing = error
            name = self._relative(path)
            self._check(name, self._is_missed(name))
            raise missing

        return stat

    def _listing(self, real: Callable[..., Any]) -> Callable[..., Any]:
        def listing(path: Any = ".") -> Any:
            name = self._relative(path)
            self._check(name, self._is_missed(name) or any(map(self._is_missed, self._names.get(name, ()) if name else ())))
            return real(path)

        return listing

    def _globbing(self, real: Callable[..., Any]) -> Callable[..., Any]:
        def globbing(*arguments: Any, **options: Any) -> Any:
            parts = [options.get("root_dir"), *arguments[:2], options.get("pathname"), options.get("pattern")]
            if real.__name__ == "rglob":
                parts.insert(2, "**")
            pattern = self._relative(os.path.join(*(os.fsdecode(part) for part in parts if part)))
            if not pattern:  # it leads out of the job's folders
                return real(*arguments, **options)
            # Nothing is known of what lies behind a link, or in a very large folder.
            self._check(pattern, self._is_missed(patterns.split(pattern)[0]) and self._is_missed(pattern))
            matches = patterns.matcher(pattern, whole=True)
            self._check(pattern, any(matches(name) and self._is_missed(name) for names in self._names.values() for name in names))
            return real(*arguments, **options)

        return globbing

    def _removing(self, real: Callable[..., Any]) -> Callable[..., Any]:
        def rmtree(path: Any, *arguments: Any, **options: Any) -> Any:
            gone = self._relative(path) + "/"
            self._names = {
                folder: [name for name in names if not f"{name}/".startswith(gone)] for folder, names in self._names.items()
            }
            return real(path, *arguments, **options)

        return rmtree
