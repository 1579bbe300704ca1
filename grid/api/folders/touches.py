"""Records which paths in the job's folder a worker has accessed since it started.

The problem. When a job's leader fails, the script runs again, and results from the job's log are
reused. But the new run may write other files, and a task that has read one of those must run again.
The leader therefore needs to know which files each result may depend on (see `grid.ipc.file_use`).

The approach. The worker *marks* each path that it accesses, by adding the path's checksum to a set.
Its results carry a *file fingerprint*: these marks, and a digest of the versions of the script's
files that they cover. The set covers the worker's whole life, because a task may cache what it has
read for later tasks.

For example, the script writes `config.json` and `run.log`. A task reads `config.json` and the
submitted `data.csv`, and lists `out`. The worker marks "config.json" and "out/". Submitted files
(`LocalCopy.first`) are the same in every run, so `data.csv` needs no mark. If the restarted script
writes a different `run.log`, the fingerprint still matches, and the result is reused.

A needless mark can only make a task run again, so every doubt leads to more marks:

- Python's own opens, existence tests and listings are seen through the patches of `observer.py`.
- inotify reports the opens and listings of C code, but not its existence tests or failed opens. Any
  package may contain C code, so a worker that has imported one marks `file_use.EXISTENCE`. Its
  results then depend on which files exist, but not on their contents.
- The same holds for a subprocess, whose results also depend on the files' sizes (`add_programs`).
- The whole folder is marked after a task has made nested calls or has resumed from another worker's
  checkpoint, or inotify has missed events.

Imports are the exception. They list the folders of `sys.path`, and marking those would make nearly
every result depend on the whole folder. `_before_listing` and `add_events` leave such listings out.

A *name* is a path relative to the job's folder. A *caller* is the process that submitted a task,
usually the script. With its calls it sends its changes to files, as *layers* (see `layers.py`).
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from importlib.machinery import PathFinder
from typing import TYPE_CHECKING, Any, Final

from grid.api.folders import observer, watcher
from grid.api.folders.observer import Action, Event
from grid.api.patches import exists
from grid.ipc import file_use, patterns
from grid.ipc.wire import Buffer, OwnFile

if TYPE_CHECKING:
    from grid.api.folders.local_copy import Events, LocalCopy

_ACCESSES: Final = Action.OPEN, Action.OPEN_DESCRIPTOR, Action.TEST, Action.REMOVE
_UNTRACKED_MODULES: Final = "grid.api.folders.", "grid.platform.", "grid.api.pickling.paths"
"""These modules of the grid examine files only for its own records, so their use is not marked. Its
other modules may call a task's function or open files for it, so their use is marked.
"""
_IMPORT_MACHINERY: Final = (
    "importlib",
    "_frozen_importlib",
    "pkgutil",
    "pkg_resources",
    "setuptools",
)
"""The modules that list the import path to find modules and plugins."""
_BASELINE_MODULES: Final = sys.stdlib_module_names | {
    "grid",
    "cloudpickle",
    "msgspec",
    "blake3",
    "typing_extensions",
    "sitecustomize",
}
"""The modules that a worker may have imported although its tasks use no package."""


def _is_import_search(event: Event) -> bool:
    """Return True if a listing serves an import or a search for plugins, and not the job's code."""
    for frame in event.call.callers():
        if (module := str(frame.f_globals.get("__name__"))).startswith(_IMPORT_MACHINERY):
            return True
        if module.partition(".")[0] not in sys.stdlib_module_names:
            break
    return False


def _has_imported_package() -> bool:
    """Return True if a public top-level module beyond `_BASELINE_MODULES` is loaded."""
    names = sys.modules.keys() - _BASELINE_MODULES
    return any("." not in name and not name.startswith("_") for name in names)


def _cached_listing(path: str) -> object:
    """Return the import system's cached listing of a folder, or None."""
    return getattr(sys.path_importer_cache.get(path), "_path_cache", None)


class Touches:
    """The set of paths that one worker has accessed.

    The worker calls `begin` once, `enter` for the function that runs next, and `file_fingerprint`
    for each batch of results. Marks come from the `_before_*` hooks, which see Python's calls, from
    `add_events`, which sees those of C code, and from `add_arguments`.
    """

    def __init__(self) -> None:
        self.marks: set[int] = set()
        """The checksums of the marked names, or only `file_use.EVERYTHING`."""
        self.changes = 0
        """The number of times that a caller has changed a file which tasks may have read.

        `grid.worker.child.kept_caches` uses it to tell whether cached values may be stale.
        """
        self.logs: tuple[str, ...] = ()
        """The names of the files to which the current caller's logging handlers write."""
        self._copy: LocalCopy | None = None
        """The worker's copy of the job's folder. While it is None, no access is recorded."""
        self._function_hash = b""
        """The hash by which a new leader recognizes the running function even if the script's files
        differ. It is b"" if the script has written none (see `grid.ipc.file_use`).
        """
        self._script_files: tuple[OwnFile, ...] = ()
        """The names and versions of the files that the script had written for that function."""
        self._has_facts = False
        """True if those include the entries for `stat` and listings (`analysis/existence.py`)."""
        self._cached_fingerprint: tuple[int, bytes] = -1, b""
        """The number of marks in the latest file fingerprint, and its encoded form."""
        self._module_count = 0
        """The size of `sys.modules` at the latest fingerprint."""
        self._import_listings: dict[str, object] = {}
        """The import system's cached listing of each folder, as `refresh_finders` last saw it."""

    def begin(self, copy: LocalCopy) -> None:
        """Start to record the use of a worker's copy of the folder."""
        self._copy = copy
        for action in _ACCESSES:
            observer.subscribe(action, before=self._before_access)
        observer.subscribe(Action.LIST, before=self._before_listing)
        observer.subscribe(Action.MATCH, before=self._before_matching)
        # Starting a program normally adds many marks. `excuse_probe` exempts the programs with
        # which libraries merely ask about the machine.
        observer.subscribe(Action.START, before=observer.excuse_probe)

    def enter(self, state: Any) -> None:
        """Prepare for the function that runs next.

        `state` was sent with the function, under the key `file_use.STATE`. It is None, or the
        values of `_function_hash`, `_script_files` and `logs`.
        """
        self._function_hash, self._script_files, self.logs = state or (b"", (), ())
        self._has_facts = (file_use.STATUS, 0, False) in self._script_files
        self._cached_fingerprint = -1, b""
        if self._script_files and self._copy is not None:
            # Have inotify report opens too. Mapping a file into memory causes no other event.
            self._copy.watch.follow_opens()

    def add(self, name: str) -> None:
        """Mark a name. A name that ends in "/" stands for everything in that folder.

        "/" alone is the whole job folder, so its mark replaces all others. The marks also collapse
        into that one when there are too many.
        """
        if len(self.marks) >= file_use.MARKS_MAX or name == "/":
            self.marks, self._cached_fingerprint = {file_use.EVERYTHING}, (-1, b"")
        elif file_use.EVERYTHING not in self.marks:
            self.marks.add(file_use.mark(name))

    def give_up(self) -> None:
        """Mark the whole folder, because a task may have seen files unobserved."""
        self.add("/")

    def add_programs(self) -> None:
        """Mark what programs may have learned of the files without opening them."""
        if self._copy is None or not self._has_facts:
            self.give_up()
            return
        self.add(file_use.STATUS)
        # `add_events` leaves out the listings that look like imports, but a program's may be none.
        for folder in sorted(self._copy.watch.listings.possible):
            self.add(file_use.listing_of(folder))

    def add_arguments(self, segment: Buffer) -> None:
        """Mark the script's files whose names occur in a batch of tasks' pickled arguments."""
        if self._script_files and file_use.EVERYTHING not in self.marks:
            text = file_use.pickles_of(segment)
            # Arguments that can't be searched may name any file.
            for name in ["/"] if text is None else file_use.named_in(self._script_files, text):
                self.add(name)

    def add_events(self, events: Events, layered: Iterable[str]) -> None:
        """Mark the files and folders that inotify has seen being used.

        `layered` has the names that callers have written. Only those files need a mark here,
        because only they can differ in another run of the script.
        """
        if self._copy is None:
            return
        watch = self._copy.watch
        # This key means that inotify may have missed events.
        if watcher.RESCAN_ALL in events:
            self.give_up()
        # `closed_by_readers` and `opened_names` add the files that were merely opened. A path
        # exists with a final slash only if it is a folder, and folders are left to the next loop.
        for name in (*events, *watch.closed_by_readers, *watch.opened_names):
            if name in layered and not exists(f"{self._copy.path(name)}/"):
                self.add(name)
        watch.opened_names.clear()
        # These are the folders that inotify has seen being listed.
        for name in watch.listings.found:
            path = self._copy.path(name).rstrip("/")
            # A listing needs a mark unless an import has made it, but inotify doesn't say who did.
            # An import would have replaced its cached listing, however. If the cache is still the
            # object that `refresh_finders` saw, other code has listed the folder.
            if not self._is_import_folder(path) or self._import_listings.get(
                path, ()
            ) is _cached_listing(path):
                # A listing shows nothing of the subfolders' contents. That matters because any
                # `python -c` lists its folder, and a lock of multiprocessing or tqdm starts one.
                self.add(file_use.listing_of(name) if self._has_facts else f"{name}/")

    def refresh_finders(self) -> None:
        """Make the import system list `sys.path` now, so that tasks' imports need not.

        `add_events` can then attribute a later listing to the task's own code.
        """
        if self._copy is not None:
            # Drain the events first. If a batch has both a listing and a read of a .py file,
            # `listings.py` also ignores that folder in the next batch, which would be the task's.
            self._copy.poll()
            # No module has this name, so the search lists every entry of `sys.path`.
            PathFinder.find_spec("-")
            self._import_listings = {path: _cached_listing(path) for path in sys.path}

    def note_changed(self, names: Iterable[str]) -> None:
        """Add 1 to `changes` if tasks may have read any of `names`, which a caller has changed."""
        if self._copy is None:
            return
        # Reading a submitted file leaves no mark, so assume that each one has been read.
        inputs = self._copy.first
        self.changes += any(
            name in inputs or file_use.is_marked(name, self.marks) for name in names
        )

    def file_fingerprint(self) -> bytes | None:
        """Return the encoded file fingerprint for the results so far.

        Return b"" if the fingerprint would be empty. The results then get only the header flag
        `file_use.UNTOUCHED`. Return None if they get neither, which means that they can be reused
        only if all of the script's files are the same.
        """
        if self._copy is None:
            return None
        if not self._copy.watch.active:
            self.give_up()
        elif observer.has_run_programs():
            self.add_programs()
        # Search for packages only if something has been imported since the last search.
        if self._module_count != len(sys.modules):
            self._module_count = len(sys.modules)
            if _has_imported_package():
                self.add(file_use.EXISTENCE)
        if not self._function_hash and self.marks <= {file_use.EVERYTHING}:
            # The script has written no files, and there are no individual marks to send.
            return None if self.marks else b""
        marks = set(self.marks)
        # Marks are only ever added, so their number identifies the set. When `add` collapses them,
        # it resets the cache.
        if self._cached_fingerprint[0] != len(marks):
            self._cached_fingerprint = (
                len(marks),
                file_use.FileFingerprint.of(
                    self._function_hash, marks, self._script_files
                ).encode(),
            )
        return self._cached_fingerprint[1]

    def _name(self, event: Event, path: str) -> str | None:
        """Return the name of an accessed path, or None if the access needs no mark.

        It needs none if the path is outside the folder, or the caller is in `_UNTRACKED_MODULES`.
        """
        assert self._copy is not None
        root = self._copy.root
        if not f"{path}/".startswith(f"{root}/") or event.module.startswith(_UNTRACKED_MODULES):
            return None
        return path[len(root) + 1 :]

    def _before_access(self, event: Event) -> None:
        """Mark a path that is opened, tested or removed, unless it is a submitted file."""
        assert self._copy is not None
        # `event.given` is the call's own argument, and `event.path` its absolute path, if known.
        if not event.path and not isinstance(event.given, int) and "dir_fd" in event.call.kwargs:
            # The path is relative to `dir_fd`, so we can't tell which file it is.
            is_ours = event.module.startswith(_UNTRACKED_MODULES)
            if event.call.kwargs["dir_fd"] is not None and not is_ours:
                self.give_up()
        # An open that truncates the file reads nothing of its old content, so it needs no mark.
        elif not event.flags & os.O_TRUNC:
            name = self._name(event, event.path)
            if name and name not in self._copy.first:
                self.add(name)

    def _before_listing(self, event: Event) -> None:
        name = self._name(event, event.path)
        if name is not None and not (
            self._is_import_folder(event.path) and _is_import_search(event)
        ):
            self.add(f"{name}/")

    def _before_matching(self, event: Event) -> None:
        """Mark the folder that a glob pattern searches, or its path if it has no wildcard."""
        fixed_prefix, wildcard_part = patterns.split(event.path)
        if (name := self._name(event, fixed_prefix)) is not None:
            self.add(f"{name}/" if wildcard_part else name)

    def _is_import_folder(self, path: str) -> bool:
        return path in sys.path or exists(f"{path}/__init__.py")


current = Touches()
"""The marks of this process. They stay empty unless it is a worker with a copy of the folder."""
