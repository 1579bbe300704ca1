"""Tells the user when a job looks for a file that the user has but didn't send with the job.

Opening such a file fails, but a program may go on without it. `os.path.exists`, `os.listdir` and
`glob` would simply report that nothing is there, and the job would finish with a wrong result. The
machine that submits the job therefore sends a list of the names that were left out (see
`grid.packing.unsent`). The rules are:

- A test or a listing by the job's own Python code raises an error. Libraries often probe for
  optional files, such as settings, and such a probe must not make the job fail.
- A library's lookup, or another program's listing, gives a warning at the end of the task or the
  script. Other programs' lookups can't be seen, so `grid submit` says beforehand what is not
  uploaded.
- If the job itself has created a file under a listed name, the lookup succeeds as usual.
- A Python program that runs as a command gets warnings in place of the errors.
- Looking for a path only in order to create or remove it is no reason for a message.

The list has these forms of entry:

    "a.csv"      The user has this file or folder, and it was not sent.
    "data/"      The folder's contents are unknown. The user may have any path that is missing here.
    "./big.bin"  With this prefix, either form causes at most a warning. It marks, for example, a
                 file that was too large to send, of which the user has already been told.
    ".//a.csv"   This file was sent, but it is a link on the user's machine. Only `linked` uses it.
    ".///..."    This is a further fact, such as `patterns.WITHHELD`.

`observer.py` intercepts the process's operations on files, and passes them to subscribers as
events. The hooks of `_Unsent` raise errors at once. For warnings, they only record the lookup in
`opens.py`, since the job may yet create the file. `review` examines those records afterwards.

For example, the list has "a.csv". The script's own `os.path.exists("a.csv")` raises an error that
says how to send the file. The same call in a library returns False, and the user is warned later.

Each process of a job calls `guard` at startup. That function also makes this package's other
modules subscribe to the events of `observer.py`.
"""

from __future__ import annotations

import functools
import glob
import os
import sys
from collections.abc import Iterable
from typing import Final

from grid.api import patches
from grid.api.folders import (
    observer,
    opens,
    outside_writes,
    sandbox_messages,
    unsent_list,
    unsent_messages,
)
from grid.api.folders.effects import Read, Reading
from grid.api.folders.merging import siblings, temporary
from grid.api.folders.observer import Action, Event
from grid.ipc import advice, patterns, wire
from grid.platform import open_log

_TASK_RUNNER_MODULE: Final = "grid.worker.child.tasks"
"""The module that calls a task's function. It counts as the job's own code, because the function
may be `os.path.exists` itself.
"""
_LOOKUP_HELPERS: Final = {
    "genericpath": None,
    "glob": ("glob",),
    "os": ("walk", "_walk", "fwalk", "_fwalk"),
    "pathlib": ("exists", "is_dir", "is_file", "stat", "iterdir", "walk", "_scandir"),
    "shutil": ("copytree",),
}
"""The standard library's functions that look up files on behalf of their caller, by module. A
lookup by one of them counts as the caller's lookup. None stands for all functions of the module.
"""
_IGNORED_MODULES: Final = ("grid", "importlib", "zipimport", "linecache", *_LOOKUP_HELPERS)
"""The modules whose own lookups are mere steps of an import, of a search or of creating a file."""
TOLD_MAX: Final = 5
"""The number of unsent files about which one process warns."""

_unsent: _Unsent | None = None


def guard(setup: wire.Setup) -> None:
    """Subscribe to all events on files that this process needs according to `setup`."""
    global _unsent
    # `base_snapshot` means that the process works in a copy of the submitted files, whose root is
    # `setup.code`. `setup.unsent` is the path of the list of unsent names, or "". The files that a
    # worker writes are later merged into the script's copy. That merge depends on the worker's
    # lookups, so it needs the hooks even if nothing is unsent.
    if setup.base_snapshot and (setup.unsent or setup.role == "worker"):
        _unsent = _Unsent(setup)
        _unsent.guard()
    # The driver is the script's process. It does the merging, and warns of a task that has read
    # what other tasks of its stage (its siblings) wrote, provided that results list their reads.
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


def review(lookups: Iterable[Read]) -> None:
    """Warn of the unsent files among the paths that the job failed to find or has listed."""
    if _unsent is not None:
        for kind, path in lookups:
            _unsent.review(path, is_pattern=kind == Reading.LISTED)


def end_reviews() -> None:
    """Make `review` do nothing from now on."""
    global _unsent
    _unsent = None


def names() -> list[str]:
    """Return the unsent files and folders that the job knows by name, and still lacks."""
    return [] if _unsent is None else _unsent.lacked()


def linked() -> list[str]:
    """Return the submitted files that are linked to another name on the user's machine."""
    entries = [] if _unsent is None else _unsent.entries
    links = (name for name in entries if not name.startswith(patterns.FACT))
    prefix = patterns.LINKED
    return [name.removeprefix(prefix) for name in links if name.startswith(prefix)]


def _calling_module(call: patches.Call) -> tuple[str, str]:
    """Return the name and the file of the module on whose behalf `call` is made."""
    for frame in call.callers():
        module = str(frame.f_globals.get("__name__"))
        # Skip the helpers' frames. A module that isn't listed has no helpers, so it ends the walk.
        functions = _LOOKUP_HELPERS.get(module.partition(".")[0], ())
        if functions is not None and frame.f_code.co_name not in functions:
            return module, str(frame.f_globals.get("__file__"))
    return "", ""


def _is_asked_by_job(call: patches.Call, setup: wire.Setup) -> bool:
    """Return True if `call` comes from the job's own code and not from a library's probing."""
    module, file = _calling_module(call)
    return module in ("__main__", _TASK_RUNNER_MODULE) or file.startswith(setup.code + "/")


def _is_asked_by_library(call: patches.Call) -> bool:
    """Return True if a library makes `call`, and might act on what it finds."""
    return _calling_module(call)[0].partition(".")[0] not in _IGNORED_MODULES


def _guard_oversized_folders(setup: wire.Setup) -> None:
    """Raise an error when the job lists a folder that was too large to send.

    Such a folder exists in the job's copy so that files can be written to it, but it would look
    empty.
    """
    oversized_folders = [
        os.path.normpath(os.path.join(setup.workdir, name)) for name in setup.unsent_folders
    ]

    def check(event: Event) -> None:
        path = event.path
        is_oversized = any(
            path == folder or path.startswith(folder + "/") for folder in oversized_folders
        )
        if is_oversized and not event.module.startswith("grid."):
            raise unsent_messages.error(path, setup)

    observer.subscribe(Action.LIST, before=check)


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
        """Return the unsent names that match `pattern` and that the job has not created itself.

        If the pattern leads into a missing folder with unknown contents, it might match anything
        there. The result is then the pattern itself.
        """
        # "data/*.csv" splits into "data" and "*.csv". Only that folder's names need to be tested,
        # unless the wildcard part can reach into subfolders.
        fixed_prefix, wildcard_part = patterns.split(pattern)
        if self.lacks(fixed_prefix) and self.lacks(pattern):
            return [pattern]
        # With `whole`, a name doesn't match merely because a folder above it does.
        matches = patterns.matcher(pattern, whole=True)
        names = (
            self.all()
            if "/" in wildcard_part or "**" in wildcard_part
            else self._by_folder.get(fixed_prefix, ())
        )
        if not wildcard_part:
            names = [fixed_prefix]
        return [name for name in names if matches(name) and self.lacks(name)]

    def outermost(self, name: str) -> str:
        """Return the outermost missing folder above `name`, which one `--file` option can send."""
        parts = name.split("/")
        ancestors = ("/".join(parts[:count]) for count in range(1, len(parts)))
        return next(filter(self.lacks, ancestors), name)


class _Unsent:
    """Records Python's lookups for `opens`, and checks all lookups against the unsent files.

    There is one hook for tests such as `exists`, one for listings, and one for glob patterns. Each
    raises if the job's own code asks for one of `_error_names`, and otherwise may record the
    lookup. `review` later compares the records with `_all_names`.
    """

    def __init__(self, setup: wire.Setup) -> None:
        self._setup = setup
        self._warned_paths: set[str] = set()
        """The paths that this process has warned about."""
        self._refused_paths: set[str] = set()
        """The same for the paths and patterns of `_refuse`, which need no second warning."""

    @property
    def entries(self) -> list[str]:
        """The submitted list of unsent names. `grid.packing.unsent` describes its format."""
        return unsent_list.entries(self._setup)

    @functools.cached_property
    def _withheld_dotfiles(self) -> list[str]:
        """The dotfiles that may hold secrets. They have no other entry in the list."""
        withheld = unsent_list.marked(self._setup, patterns.WITHHELD)
        return [name for name in withheld if patterns.is_hidden(name, is_file=True)]

    @functools.cached_property
    def _error_names(self) -> _Names:
        """The unsent names whose lookup by the job's own code is an error."""
        lenient_prefixes = "./", patterns.LINKED
        names = (name for name in self.entries if not name.startswith(lenient_prefixes))
        return _Names(self._setup.code, names)

    @functools.cached_property
    def _all_names(self) -> _Names:
        """All unsent names, including those with the prefix "./", which cause at most a warning."""
        names = (name for name in self.entries if not name.startswith(patterns.LINKED))
        listed = [name.removeprefix("./") for name in names]
        return _Names(self._setup.code, [*listed, *self._withheld_dotfiles])

    def lacked(self) -> list[str]:
        """Return the unsent names that are listed one by one and still don't exist here."""
        names = self._all_names
        return [name for name in names.all() if not name.endswith("/") and names.is_absent(name)]

    def _relative(self, path: str) -> str:
        """Make an absolute path relative to the job's folder. Return "" if it lies outside."""
        prefix = f"{self._setup.code}/"
        return path.removeprefix(prefix) if path.startswith(prefix) else ""

    def review(self, path: str, is_pattern: bool) -> None:
        """Warn if a path that was missing, or a pattern that was listed, means an unsent file."""
        names = self._all_names
        name = self._relative(path)
        if not name or len(self._warned_paths) >= TOLD_MAX or self._was_refused(path):
            return
        matches = names.matching(name) if is_pattern else [name]
        # Nearly every project has such a dotfile, and a program that lists a folder doesn't seek
        # it.
        if is_pattern and not patterns.is_hidden(name, is_file=True):
            matches = [match for match in matches if match not in self._withheld_dotfiles]
        unsent_names = [names.outermost(match.rstrip("/")) for match in matches if names.has(match)]
        # Either the user certainly has the files, or the path lies in a folder of unknown contents.
        if unsent_names:
            missed_paths = [
                os.path.join(self._setup.code, match) for match in dict.fromkeys(unsent_names)
            ]
            text = unsent_messages.missed(missed_paths, self._setup, is_pattern)
        elif folder := names.unknown_above(name):
            missed_paths = [os.path.join(self._setup.code, names.outermost(folder))]
            text = unsent_messages.may_have_missed(missed_paths[0], self._setup)
        else:
            return
        self._warned_paths.add(missed_paths[0])
        # This makes the script's process print the warning, even if this process is a worker.
        outside_writes.current.warn(text)

    def _refuse(self, name: str) -> None:
        """Tell the user how to send `name`, by a GridError or, in a program, by a warning."""
        path = os.path.join(self._setup.code, self._error_names.outermost(name))
        if len(self._refused_paths) < TOLD_MAX and not self._was_refused(path):
            outside_writes.current.refuse(str(unsent_messages.error(path, self._setup)))
            self._refused_paths.add(path)

    def _was_refused(self, path: str) -> bool:
        # Another thread may add to the set meanwhile.
        return any(advice.contains(each, path) for each in list(self._refused_paths))

    def guard(self) -> None:
        """Subscribe to the events that test for files or list them."""
        observer.subscribe(Action.TEST, after=self._after_stat)
        observer.subscribe(Action.LIST, before=self._before_listing)
        observer.subscribe(Action.MATCH, before=self._before_matching)
        if self._setup.unsent:
            observer.subscribe(Action.REMOVE_TREE, before=self._before_rmtree)
            observer.subscribe(Action.REMOVE, after=self._after_removal)
            # Watching other programs' listings is costly, so it begins when the job starts one.
            observer.subscribe(Action.START, before=lambda _: observer.follow_listings())

    def _after_stat(self, event: Event) -> None:
        if not (event.is_missing and (name := self._relative(event.path))):
            return
        # Both branches record the path as `SOUGHT` (looked for and not found), for `review`. Only
        # the job's own lookup also counts as something that the task's result depends on.
        if _is_asked_by_job(event.call, self._setup):
            if self._error_names.lacks(name):
                self._refuse(name)
            opens.note_missing(event.path)
        elif _is_asked_by_library(event.call):
            opens.record(open_log.SOUGHT, event.path, open_log.BY_LIBRARY)

    def _before_listing(self, event: Event) -> None:
        if not (name := self._relative(event.path)):
            return
        if _is_asked_by_job(event.call, self._setup):
            if self._error_names.lacks(name) or self._error_names.matching(
                f"{glob.escape(name)}/*"
            ):
                self._refuse(name)
            opens.record(open_log.LISTED, event.path)
        # Many libraries list the import path in search of plugins.
        elif _is_asked_by_library(event.call) and event.path not in sys.path:
            opens.record(open_log.LISTED, event.path)

    def _before_matching(self, event: Event) -> None:
        if not (pattern := self._relative(event.path)):
            return
        if _is_asked_by_job(event.call, self._setup) and self._error_names.matching(pattern):
            self._refuse(pattern)
        opens.record(open_log.MATCHED, event.path)

    def _before_rmtree(self, event: Event) -> None:
        """Forget the unsent names in a folder that the job removes. From then on, the job expects
        those files to be missing.
        """
        if folder := self._relative(event.path):
            # A `REMOVED` record cancels the warning for an earlier test of this path, as in
            # `if exists(folder): rmtree(folder)`.
            if self._all_names.lacks(folder):
                opens.record(open_log.REMOVED, event.path)
            if self._all_names.matching(f"{glob.escape(folder)}/*"):
                self._note_cleared(event)
            for names in self._error_names, self._all_names:
                names.forget(folder)

    def _after_removal(self, event: Event) -> None:
        if event.is_missing and self._all_names.lacks(self._relative(event.path)):
            self._note_cleared(event)

    def _note_cleared(self, event: Event) -> None:
        """Have the download remove the user's files at a path, as a run at home would have."""
        if _is_asked_by_job(event.call, self._setup) or _is_asked_by_library(event.call):
            opens.record(open_log.CLEARED, event.path)
