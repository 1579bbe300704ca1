"""Raises an error when a job looks for a file that the user has but didn't send with the job.

Opening such a file fails anyway. But `os.path.exists`, `os.listdir` and `glob` would simply report
that nothing is there, and the job would finish with a wrong result. The machine that submits the
job therefore sends a list of the names that were left out. This module patches those functions to
check the list. The rules are:

- Only lookups by the job's own code raise the error. Libraries often probe for optional files, such
  as settings, and such a probe must not make the job fail.
- If the job itself has created a file under a listed name, the lookup succeeds as usual.
- Functions that look for a path only in order to create or remove it raise no error.

Each process of a job calls `guard` at startup. That function also installs this package's other
patches.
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

_TASKS: Final = "grid.worker.child.tasks"
"""The module that calls a task's function. It counts as the job's own code, because the function
may be `os.path.exists` itself.
"""
_ASKING: Final = {
    "genericpath": None,
    "glob": ("glob",),
    "os": ("walk", "_walk", "fwalk", "_fwalk"),
    "pathlib": ("exists", "is_dir", "is_file", "stat", "iterdir", "walk", "_scandir"),
    "shutil": ("copytree",),
}
"""The standard library's functions that look up files on behalf of their caller, by module. A
lookup by one of them counts as the caller's lookup. None stands for all functions of the module.
"""


def guard(setup: wire.Setup) -> None:
    """Install all file-related patches that this process needs according to `setup`."""
    if setup.base_snapshot and setup.inputs:
        opens.copy_inputs_on_write(setup)
    if setup.base_snapshot and setup.role == "worker":
        opens.note_modes(setup.code)
        patches.observe("os.stat", after=functools.partial(_note_missing, setup))
    if setup.unsent:
        _Unsent(setup).guard()
    if setup.unsent_folders:
        _guard_oversized_folders(setup)
    if setup.sandbox is not None:
        # These modules are imported late because they load shutil. A script that is run directly
        # with `python job.py` has no sandbox and doesn't need them.
        from grid.api.folders import (
            sandbox_hooks,
            tmp_hooks,
        )

        sandbox_messages.Lookups(setup, setup.sandbox).guard()
        sandbox_hooks.guard(setup)
        tmp_hooks.guard(setup)


def _note_missing(setup: wire.Setup, call: patches.Call) -> None:
    if isinstance(call.error, FileNotFoundError) and _is_asked_by_job(call, setup):
        opens.note_missing(call.path())


def _is_asked_by_job(call: patches.Call, setup: wire.Setup) -> bool:
    """Return True if `call` comes from the job's own code and not from a library's probing."""
    for frame in call.callers():
        module = str(frame.f_globals.get("__name__"))
        functions = _ASKING.get(module.partition(".")[0], ())
        if functions is not None and frame.f_code.co_name not in functions:
            file = str(frame.f_globals.get("__file__"))
            return module in ("__main__", _TASKS) or file.startswith(setup.code + "/")
    return False


def _guard_oversized_folders(setup: wire.Setup) -> None:
    """Raise an error when the job lists a folder that was too large to send.

    Such a folder exists in the job's copy so that files can be written to it, but it would look
    empty.
    """
    left = [os.path.normpath(os.path.join(setup.workdir, name)) for name in setup.unsent_folders]

    def check(call: patches.Call) -> None:
        where = call.path(default=".")
        is_oversized = any(where == folder or where.startswith(folder + "/") for folder in left)
        if is_oversized and not _is_ours(call):
            raise unsent_messages.error(where, setup)

    patches.observe("os.listdir", before=check)
    patches.observe("os.scandir", before=check)


def _is_ours(call: patches.Call) -> bool:
    """Return True if the grid's own code has made `call`, directly or through `os` or `shutil`."""
    modules = (str(frame.f_globals.get("__name__")) for frame in call.callers())
    caller = next((module for module in modules if module not in ("os", "shutil")), "")
    return caller.startswith("grid.")


class _Unsent:
    """Checks lookups against the list of unsent files. Those files lie beside the script on the
    user's machine.
    """

    def __init__(self, setup: wire.Setup) -> None:
        self._setup = setup

    @functools.cached_property
    def _names(self) -> dict[str, list[str]]:
        """The unsent names, grouped by parent folder and relative to the job's folder.

        A name that ends in "/" is a folder whose contents are unknown.
        """
        found: dict[str, list[str]] = {}
        with open(self._setup.unsent, encoding="ascii") as file:
            for name in json.load(file):
                found.setdefault(os.path.dirname(name.rstrip("/")), []).append(name)
        return found

    def _relative(self, where: str) -> str:
        """Make the absolute path `where` relative to the job's folder. Return "" if the path is
        outside that folder.
        """
        return (
            where.removeprefix(self._setup.code + "/")
            if where.startswith(self._setup.code + "/")
            else ""
        )

    def _was_left_out(self, name: str) -> bool:
        """Return True if `name` doesn't exist here but may exist on the user's machine."""
        if not name or os.path.lexists(os.path.join(self._setup.code, name)):
            return False
        if name in self._names.get(os.path.dirname(name), ()):
            return True
        above = os.path.dirname(name)
        while above and f"{above}/" not in self._names.get(os.path.dirname(above), ()):
            above = os.path.dirname(above)
        return bool(above)

    def _check(self, call: patches.Call, name: str, missed: bool) -> None:
        """Raise GridError if `missed` is true and the job's own code has made `call`.

        The error names the outermost missing folder, so that one `--file` option can send it all.
        """
        if missed and _is_asked_by_job(call, self._setup):
            parts = name.split("/")
            above = ("/".join(parts[:count]) for count in range(1, len(parts)))
            path = os.path.join(self._setup.code, next(filter(self._was_left_out, above), name))
            raise unsent_messages.error(path, self._setup) from None

    def guard(self) -> None:
        """Patch the functions that test for files or list them."""
        # A module must be loaded to be patched. These modules are not imported at the top of this
        # file, because shutil loads all compression modules. That would slow down a script that is
        # run directly with `python job.py`, which doesn't need them.
        for module in ("glob", "pathlib", "shutil"):
            importlib.import_module(module)
        patches.observe("os.stat", after=self._after_stat)
        patches.observe("os.listdir", before=self._before_listing)
        patches.observe("os.scandir", before=self._before_listing)
        # This also covers `glob.glob`, which calls `iglob`.
        patches.observe("glob.iglob", before=self._before_iglob)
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
        # The arguments are invalid, and the patched function will raise its own error.
        except (TypeError, OSError):
            return
        if pattern:
            # The list of unsent names omits the contents of linked and very large folders. Any
            # pattern that leads into such a folder might therefore match an unsent file.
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
        """Forget the unsent names in a folder that the job removes. From then on, the job expects
        those files to be missing.
        """
        gone = self._relative(call.path()) + "/"
        self._names = {
            folder: [name for name in names if not f"{name}/".startswith(gone)]
            for folder, names in self._names.items()
        }
