"""Tells the user when a job looks for a file that the user has but didn't send with the job.

Opening such a file fails, but a program may go on without it. `os.path.exists`, `os.listdir` and
`glob` would simply report that nothing is there, and the job would finish with a wrong result. The
machine that submits the job therefore sends a list of the names that were left out (see
`grid.packing.unsent`). The rules are:

- A test or a listing by the job's own Python code raises an error. Libraries often probe for
  optional files, such as settings, and such a probe must not make the job fail.
- Any other lookup, by a library or by another program, gives a warning at the end of the task or
  the script. A machine that can't see other programs' lookups says so.
- If the job itself has created a file under a listed name, the lookup succeeds as usual.
- Looking for a path only in order to create or remove it is no reason for a message.

Each process of a job calls `guard` at startup. That function also installs this package's other
patches.
"""

from __future__ import annotations

import contextlib
import functools
import glob
import importlib
import json
import os
import sys
from collections.abc import Iterable
from typing import Any, Final

from grid.api import patches
from grid.api.folders import opens, outside_writes, sandbox_messages, unsent_messages
from grid.api.folders.merging import lookups, siblings, temporary
from grid.ipc import patterns, wire
from grid.platform import open_log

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
_INCIDENTAL: Final = ("grid", "importlib", "zipimport", "linecache", *_ASKING)
"""The modules whose own lookups are mere steps of an import, of a search or of creating a file."""
TOLD_MAX: Final = 5
"""The number of unsent files about which one process warns."""

_unsent: _Unsent | None = None


def guard(setup: wire.Setup) -> None:
    """Install all file-related patches that this process needs according to `setup`."""
    global _unsent
    if setup.base_snapshot and (setup.unsent or setup.role == "worker"):
        _unsent = _Unsent(setup)
        _unsent.guard()
    if setup.base_snapshot and setup.role == "driver":
        temporary.watch_script()
        siblings.are_unreported = not setup.notes_reads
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


def review(in_vain: Iterable[tuple[int, str]]) -> None:
    """Warn of the unsent files among the results of `lookups.in_vain`."""
    if _unsent is not None:
        for kind, path in in_vain:
            _unsent.review(path, is_pattern=kind == lookups.LISTED)


def linked() -> list[str]:
    """Return the submitted files that are linked to another name on the user's machine."""
    entries = [] if _unsent is None else _unsent.entries
    prefix = patterns.LINKED
    return [name.removeprefix(prefix) for name in entries if name.startswith(prefix)]


def _asker(call: patches.Call) -> tuple[str, str]:
    """Return the name and the file of the module on whose behalf `call` is made."""
    for frame in call.callers():
        module = str(frame.f_globals.get("__name__"))
        functions = _ASKING.get(module.partition(".")[0], ())
        if functions is not None and frame.f_code.co_name not in functions:
            return module, str(frame.f_globals.get("__file__"))
    return "", ""


def _is_asked_by_job(call: patches.Call, setup: wire.Setup) -> bool:
    """Return True if `call` comes from the job's own code and not from a library's probing."""
    module, file = _asker(call)
    return module in ("__main__", _TASKS) or file.startswith(setup.code + "/")


def _is_asked_by_library(call: patches.Call) -> bool:
    """Return True if a library makes `call`, and might act on what it finds."""
    return _asker(call)[0].partition(".")[0] not in _INCIDENTAL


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


class _Names:
    """A list of unsent names, which are relative to the job's folder `root`.

    A name that ends in "/" is a folder whose contents are unknown.
    """

    def __init__(self, root: str, names: Iterable[str]) -> None:
        self._root = root
        self._by_folder: dict[str, dict[str, None]] = {}
        for name in names:
            self._by_folder.setdefault(os.path.dirname(name.rstrip("/")), {})[name] = None

    def all(self) -> list[str]:
        return [name for names in self._by_folder.values() for name in names]

    def forget(self, folder: str) -> None:
        """Drop a folder and the names in it."""
        for names in self._by_folder.values():
            for name in [each for each in names if f"{each}/".startswith(f"{folder}/")]:
                del names[name]

    def has(self, name: str) -> bool:
        """Return True if the user's machine is known to have this name."""
        return name in self._by_folder.get(os.path.dirname(name.rstrip("/")), ())

    def unknown_above(self, name: str) -> str:
        """Return the innermost folder above `name` whose contents are unknown, or ""."""
        while name := os.path.dirname(name):
            if self.has(f"{name}/"):
                break
        return name

    def is_absent(self, name: str) -> bool:
        return not os.path.lexists(os.path.join(self._root, name))

    def lacks(self, name: str) -> bool:
        """Return True if `name` doesn't exist here but may exist on the user's machine."""
        return (
            bool(name)
            and (self.has(name) or bool(self.unknown_above(name)))
            and self.is_absent(name)
        )

    def matching(self, pattern: str) -> list[str]:
        """Return the names that match `pattern` and that the job lacks.

        Any pattern that leads into a folder with unknown contents might match, and is returned.
        """
        start, rest = patterns.split(pattern)
        if self.lacks(start) and self.lacks(pattern):
            return [pattern]
        matches = patterns.matcher(pattern, whole=True)
        names = self.all() if "/" in rest or "**" in rest else self._by_folder.get(start, ())
        if not rest:
            names = [start]
        return [name for name in names if matches(name) and self.lacks(name)]

    def outermost(self, name: str) -> str:
        """Return the outermost missing folder above `name`, which one `--file` option can send."""
        parts = name.split("/")
        above = ("/".join(parts[:count]) for count in range(1, len(parts)))
        return next(filter(self.lacks, above), name)


class _Unsent:
    """Records Python's lookups for `opens`, and checks all lookups against the unsent files."""

    def __init__(self, setup: wire.Setup) -> None:
        self._setup = setup
        self._told: set[str] = set()
        self._has_run_program = False

    @functools.cached_property
    def entries(self) -> list[str]:
        """The list as it was submitted."""
        if not self._setup.unsent:
            return []
        with open(self._setup.unsent, encoding="ascii") as file:
            return list(json.load(file))

    @functools.cached_property
    def _lists(self) -> tuple[_Names, _Names]:
        """The names whose lookup by the job's own code is an error, and all unsent names."""
        names = [name for name in self.entries if not name.startswith(patterns.LINKED)]
        refused = _Names(self._setup.code, (name for name in names if not name.startswith("./")))
        return refused, _Names(self._setup.code, (name.removeprefix("./") for name in names))

    def _relative(self, where: str) -> str:
        """Make an absolute path relative to the job's folder. Return "" if it lies outside."""
        start = f"{self._setup.code}/"
        return where.removeprefix(start) if where.startswith(start) else ""

    def review(self, path: str, is_pattern: bool) -> None:
        """Warn if a path that was missing, or a pattern that was listed, means an unsent file."""
        names, name = self._lists[1], self._relative(path)
        if not name or len(self._told) >= TOLD_MAX:
            return
        found = names.matching(name) if is_pattern else [name]
        known = [names.outermost(each.rstrip("/")) for each in found if names.has(each)]
        if known:
            missed = [os.path.join(self._setup.code, each) for each in dict.fromkeys(known)]
            text = unsent_messages.missed(missed, self._setup, is_pattern)
        elif folder := names.unknown_above(name):
            missed = [os.path.join(self._setup.code, names.outermost(folder))]
            text = unsent_messages.may_have_missed(missed[0], self._setup)
        else:
            return
        self._told.add(missed[0])
        outside_writes.current.warn(text)

    def _refuse(self, name: str) -> None:
        path = os.path.join(self._setup.code, self._lists[0].outermost(name))
        raise unsent_messages.error(path, self._setup) from None

    def guard(self) -> None:
        """Patch the functions that test for files or list them."""
        # A module must be loaded to be patched. These modules are not imported at the top of this
        # file, because shutil loads all compression modules. That would slow down a script that is
        # run directly with `python job.py`, which doesn't need them.
        for module in ("pathlib", "shutil", "subprocess"):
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
        if self._setup.unsent:
            patches.observe("shutil.rmtree", before=self._before_rmtree)
        if (
            self._setup.unsent or unsent_messages.is_session(self._setup)
        ) and not opens.sees_programs:
            patches.observe("os.system", before=self._before_program)
            patches.observe("subprocess.Popen._execute_child", before=self._before_program)

    def _after_stat(self, call: patches.Call) -> None:
        if not isinstance(call.error, FileNotFoundError):
            return
        if not (name := self._relative(path := call.path())):
            return
        if _is_asked_by_job(call, self._setup):
            if self._lists[0].lacks(name):
                self._refuse(name)
            opens.note_missing(path)
        elif _is_asked_by_library(call):
            opens.record(open_log.SOUGHT, path, 1)

    def _before_listing(self, call: patches.Call) -> None:
        if not (name := self._relative(path := call.path(default="."))):
            return
        if _is_asked_by_job(call, self._setup):
            refused = self._lists[0]
            if refused.lacks(name) or refused.matching(f"{glob.escape(name)}/*"):
                self._refuse(name)
            opens.record(open_log.LISTED, path)
        # Many libraries list the import path in search of plugins.
        elif _is_asked_by_library(call) and path not in sys.path:
            opens.record(open_log.LISTED, path)

    def _before_iglob(self, call: patches.Call) -> None:
        if call.kwargs.get("dir_fd") is None:
            self._check_pattern(
                call, call.kwargs.get("root_dir") or "", call.argument(0, "pathname")
            )

    def _before_path_glob(self, depth: str, call: patches.Call) -> None:
        self._check_pattern(call, call.argument(0, "self"), depth, call.argument(1, "pattern"))

    def _check_pattern(self, call: patches.Call, *parts: Any) -> None:
        path = ""
        # If the arguments are invalid, the patched function raises its own error.
        with contextlib.suppress(TypeError, OSError):
            path = os.path.abspath(os.path.join(*map(os.fsdecode, parts)))
        if not (pattern := self._relative(path)):
            return
        if _is_asked_by_job(call, self._setup) and self._lists[0].matching(pattern):
            self._refuse(pattern)
        opens.record(open_log.MATCHED, path)

    def _before_rmtree(self, call: patches.Call) -> None:
        """Forget the unsent names in a folder that the job removes. From then on, the job expects
        those files to be missing.
        """
        if gone := self._relative(call.path()):
            if self._lists[1].lacks(gone):
                opens.record(open_log.REMOVED, call.path())
            for names in self._lists:
                names.forget(gone)

    def _before_program(self, call: patches.Call) -> None:
        """Say that this machine can't see what a program looks for.

        Many libraries run a program while they are imported, only to learn about the machine.
        """
        callers = (str(frame.f_globals.get("__name__")) for frame in call.callers())
        if self._has_run_program or any(name.startswith("importlib.") for name in callers):
            return
        self._has_run_program = True
        paths = [os.path.join(self._setup.code, name) for name in self._lists[1].all()]
        if paths or unsent_messages.is_session(self._setup):
            outside_writes.current.warn(unsent_messages.unobserved(self._setup, paths))
