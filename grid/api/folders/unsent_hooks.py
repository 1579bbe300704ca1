"""Questions about files that were not sent: an error instead of the answer that there are none.

Rules:

- only the job's own code gets it. What libraries look for by themselves, settings say, isn't
  missed;
- what the job itself has made under such a name is there;
- what must be there before it is made, or gone before it is removed, raises nothing.
"""

from __future__ import annotations

import functools
import importlib
import json
import os
from typing import Any, Final

from grid.api import patches
from grid.api.folders import opens, sandbox_messages, unsent_messages
from grid.ipc import patterns, wire
from grid.platform import appends

_TASKS: Final = "grid.worker.child.tasks"
"""The module that calls a task's function, which may be `os.path.exists` itself."""
_ASKING: Final = {
    "genericpath": None,
    "glob": ("glob",),
    "os": ("walk", "_walk", "fwalk", "_fwalk"),
    "pathlib": ("exists", "is_dir", "is_file", "stat", "iterdir", "walk", "_scandir"),
    "shutil": ("copytree",),
}
"""Functions that ask on behalf of others, by module. None: all of them."""


def guard(setup: wire.Setup) -> None:
    """Install the patches that deal with the files of a submitted job."""
    if setup.picture and setup.role == "worker":
        opens.note_modes(setup.code, setup.spool)
        patches.observe("os.stat", after=functools.partial(_note_missing, setup))
    appends.disconnect()
    if setup.unsent:
        _Unsent(setup).guard()
    if setup.left:
        _guard_oversized_folders(setup)
    if setup.walls is not None:
        from grid.api.folders import (
            sandbox_hooks,
            tmp_hooks,  # and shutil, which `python job.py` does without
        )

        sandbox_messages.Lookups(setup, setup.walls).guard()
        sandbox_hooks.guard(setup)
        tmp_hooks.guard(setup)


def _note_missing(setup: wire.Setup, call: patches.Call) -> None:
    if isinstance(call.error, FileNotFoundError) and _is_asked_by_job(call, setup):
        opens.note_missing(call.path())


def _is_asked_by_job(call: patches.Call, setup: wire.Setup) -> bool:
    """Return whether the job's own code asks, and not a library that looks for its own reasons."""
    for frame in call.callers():
        module = str(frame.f_globals.get("__name__"))
        functions = _ASKING.get(module.partition(".")[0], ())
        if functions is not None and frame.f_code.co_name not in functions:
            return module in ("__main__", _TASKS) or str(
                frame.f_globals.get("__file__")
            ).startswith(setup.code + "/")
    return False


def _guard_oversized_folders(setup: wire.Setup) -> None:
    """Guard folders that were too large to be sent. They are there, for files may be written into
    them, but would look empty."""
    left = [os.path.normpath(os.path.join(setup.workdir, name)) for name in setup.left]

    def check(call: patches.Call) -> None:
        where = call.path(default=".")
        if any(
            where == folder or where.startswith(folder + "/") for folder in left
        ) and not _is_ours(call):
            raise unsent_messages.error(where, setup)

    patches.observe("os.listdir", before=check)
    patches.observe("os.scandir", before=check)


def _is_ours(call: patches.Call) -> bool:
    modules = (str(frame.f_globals.get("__name__")) for frame in call.callers())
    return next((module for module in modules if module not in ("os", "shutil")), "").startswith(
        "grid."
    )


class _Unsent:
    """What lies beside the script at home and was not sent."""

    def __init__(self, setup: wire.Setup) -> None:
        self._setup = setup

    @functools.cached_property
    def _names(self) -> dict[str, list[str]]:
        """By folder, relative to the job's. One that ends in "/" is a folder of which no more is
        known.
        """
        found: dict[str, list[str]] = {}
        with open(self._setup.unsent, encoding="ascii") as file:
            for name in json.load(file):
                found.setdefault(os.path.dirname(name.rstrip("/")), []).append(name)
        return found

    def _relative(self, where: str) -> str:
        """Return an absolute path as the list has it, or "" if it leads elsewhere."""
        return (
            where.removeprefix(self._setup.code + "/")
            if where.startswith(self._setup.code + "/")
            else ""
        )

    def _was_left_out(self, name: str) -> bool:
        """Whether there may be something at home where nothing is here."""
        if not name or os.path.lexists(os.path.join(self._setup.code, name)):
            return False
        if name in self._names.get(os.path.dirname(name), ()):
            return True
        above = os.path.dirname(name)
        while above and f"{above}/" not in self._names.get(os.path.dirname(above), ()):
            above = os.path.dirname(above)
        return bool(above)

    def _check(self, call: patches.Call, name: str, missed: bool) -> None:
        """Raise an error that names as much as one option can send."""
        if missed and _is_asked_by_job(call, self._setup):
            parts = name.split("/")
            above = ("/".join(parts[:count]) for count in range(1, len(parts)))
            path = os.path.join(self._setup.code, next(filter(self._was_left_out, above), name))
            raise unsent_messages.error(path, self._setup) from None

    def guard(self) -> None:
        """Put the checks in place."""
        # shutil loads all compressors: a script that runs at home does without
        for module in ("glob", "pathlib", "shutil"):
            importlib.import_module(module)
        patches.observe("os.stat", after=self._after_stat)
        patches.observe("os.listdir", before=self._before_listing)
        patches.observe("os.scandir", before=self._before_listing)
        patches.observe("glob.iglob", before=self._before_iglob)  # `glob.glob` calls it
        patches.observe("pathlib.Path.glob", before=functools.partial(self._before_path_glob, ""))
        patches.observe(
            "pathlib.Path.rglob", before=functools.partial(self._before_path_glob, "**")
        )
        patches.observe("shutil.rmtree", before=self._before_rmtree)

    def _after_stat(self, call: patches.Call) -> None:
        if isinstance(call.error, FileNotFoundError):
            name = self._relative(call.path())
            self._check(call, name, self._was_left_out(name))

    def _before_listing(self, call: patches.Call) -> None:
        if name := self._relative(call.path(default=".")):
            self._check(
                call,
                name,
                self._was_left_out(name) or any(map(self._was_left_out, self._names.get(name, ()))),
            )

    def _before_iglob(self, call: patches.Call) -> None:
        if call.kwargs.get("dir_fd") is None:
            self._check_pattern(
                call, call.kwargs.get("root_dir") or "", call.argument(0, "pathname")
            )

    def _before_path_glob(self, depth: str, call: patches.Call) -> None:
        self._check_pattern(call, call.argument(0, "self"), depth, call.argument(1, "pattern"))

    def _check_pattern(self, call: patches.Call, *parts: Any) -> None:
        try:
            pattern = self._relative(os.path.abspath(os.path.join(*map(os.fsdecode, parts))))
        except (TypeError, OSError):  # the function itself will say what is wrong
            return
        if pattern:
            # Nothing is known of what lies behind a link, or in a very large folder.
            self._check(
                call,
                pattern,
                self._was_left_out(patterns.split(pattern)[0]) and self._was_left_out(pattern),
            )
            matches = patterns.matcher(pattern, whole=True)
            unsent_names = (name for names in self._names.values() for name in names)
            self._check(
                call,
                pattern,
                any(matches(name) and self._was_left_out(name) for name in unsent_names),
            )

    def _before_rmtree(self, call: patches.Call) -> None:
        gone = self._relative(call.path()) + "/"
        self._names = {
            folder: [name for name in names if not f"{name}/".startswith(gone)]
            for folder, names in self._names.items()
        }
