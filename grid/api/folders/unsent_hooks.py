"""Keeps a file that was not sent with a job from looking like a file that doesn't exist.

Most unsent files have placeholders (`placeholder_hooks.py`). This guard is for the others: those in
the home folder, in closed folders and outside the project, and all on a machine that can't watch
placeholders. The job carries their names (`unsent_list.py`). If Python code asks for one of them,
whether it is the job's own or a library's, one rule applies: **it gets the answer that it would get
at home if the name alone gives that answer, and otherwise the job fails**, even if the error is
caught.

    with "runs/0/model.pt" unsent
    os.path.exists("runs/0")            True
    os.listdir("runs")                  ["0"]
    open("runs/0/model.pt", "x")        FileExistsError
    os.remove("runs/0/model.pt")        succeeds, and the download sets the user's file aside
    open("runs/0/model.pt")             the job fails
    os.path.getsize("runs/0/model.pt")  the job fails

The names in the user's home folder come only as hashes, so a listing there makes the job fail.

A folder is created as soon as a program has been told that it exists, because C code may then write
into it.

We can't see C code or another program fail to open a file. A name that we hand out could thus be
lost on them unnoticed. So the job also fails if it passes such a name to a program, or if its own
code searches for unsent files, which it nearly always does in order to read them. After a mere test
for a file, `review` warns.

Each process of a job calls `guard` at startup. That function also makes this package's other
modules subscribe to the events of `observer.py`.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import glob
import os
import sys
from collections.abc import Callable, Iterable
from io import FileIO
from itertools import takewhile
from os import lstat  # This is the function without the grid's patches.
from typing import Any, Final, NoReturn

import msgspec

from grid.api.folders import (
    listing_order,
    observer,
    opens,
    outside_writes,
    placeholder_hooks,
    real_paths,
    sandbox_messages,
    unsent_list,
    unsent_messages,
)
from grid.api.folders.merging import siblings, temporary
from grid.api.folders.observer import Action, Event
from grid.api.folders.unsent_callers import Caller, caller_of
from grid.api.folders.unsent_list import Kind, Mark, Names
from grid.api.folders.unsent_stand_ins import Entry, Listing, Status
from grid.api.patches import exists
from grid.ipc import advice, patterns, project_listing, wire
from grid.ipc.unsent_facts import Claim, Fact
from grid.platform import open_log

_REMOVING_PROGRAMS: Final = {"rm", "rmdir", "unlink", "mv", "find"}
_DATABASE_SUFFIXES: Final = ".db", ".sqlite", ".sqlite3"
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
    if setup.base_snapshot and (unsent_list.has_names(setup) or setup.role == "worker"):
        _unsent = _Unsent(setup)
    if setup.base_snapshot and not setup.in_place:
        listing_order.keep(setup)
    # The driver is the script's process. It does the merging, and warns of a task that has read
    # what other tasks of its stage (its siblings) wrote, provided that results list their reads.
    if setup.base_snapshot and setup.role == "driver":
        temporary.watch_script()
        siblings.are_unreported = not setup.notes_reads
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


def guard_child(setup: wire.Setup, opens_log: str, unwatched: str, *, has_log: bool) -> None:
    """Answer for unsent files in a new interpreter that one of the job's processes has started.

    That process reads `opens_log`. With `has_log`, it also gets this one's warnings and failures.
    """
    _Unsent(setup, opens_log, unwatched, is_child=not has_log)
    listing_order.keep(setup)


def review() -> None:
    """Judge the lookups in `opens.seen`, which could not be judged when they were made."""
    if _unsent is not None:
        _unsent.review()


def remove_empty_folders() -> None:
    """Remove the folders that the job has created only because the user has them."""
    if _unsent is None:
        return
    names = _unsent.names
    for path in sorted(filter(names.is_inside, names.kinds), reverse=True):
        if names.kinds[path] is Kind.FOLDER and names.at_home(path) is Kind.FOLDER:
            with contextlib.suppress(OSError):
                os.rmdir(path)


def end_reviews() -> None:
    """Make `review` do nothing from now on."""
    global _unsent
    _unsent = None


def warn(path: str) -> None:
    """Warn that another program may have missed the unsent file at this absolute path."""
    if _unsent is not None:
        _unsent.warn(path)


def lacked(guesses: Iterable[str], is_wanted: Callable[[str], bool] = bool) -> list[str]:
    """Return the absolute paths of the listed files and folders that the job still lacks.

    Of those whose names are hashed, only the ones among the paths in `guesses` can be found. Each
    path that `is_wanted` costs a look at the disk.
    """
    if _unsent is None:
        return []
    names = _unsent.names
    paths = dict.fromkeys(filter(is_wanted, [*names.kinds, *map(os.path.abspath, guesses)]))
    return [path for path in paths if names.lacked(path) in (Kind.FILE, Kind.FOLDER)]


def _located(handler: observer.Handler) -> observer.Handler:
    """Return a handler that also learns the path of a call with a folder's descriptor."""
    return lambda event: handler(event.below_descriptor())


class _Unsent:
    """Answers Python's questions about unsent paths, and records its lookups for `opens`."""

    def __init__(
        self, setup: wire.Setup, opens_log: str = "", unwatched: str = "", *, is_child: bool = False
    ) -> None:
        self._setup = setup
        self._opens_log = opens_log
        self.names = Names(setup, unwatched)
        self._caller = functools.partial(caller_of, setup=setup, names=self.names)
        self._pid = 0 if is_child else os.getpid()
        """The process that can make the job fail. Its forks and children must tell it."""
        self._failure_file = f"{setup.code}/{patterns.MARKS}/failure-{setup.job}"
        """They do so in this file. A job that inherits it with a snapshot must ignore it."""
        self._shown: set[str] = set()
        """The unsent files that this process has been told exist."""
        self._told: set[str] = set()
        """The paths that a warning or a failure has named."""
        self._listed: set[str] = set()
        """The folders in the job's copy that this process has listed for the user's sake."""
        self._remedies: dict[str, list[str]] = {}
        """The results of `_needed_with`, by folder."""
        withheld = unsent_list.claimed(setup, Claim.WITHHELD)
        if self.names.has_hashes or any(name.endswith(".py") for name in withheld):
            sys.meta_path.insert(0, self)
        observer.subscribe(Action.TEST, after=_located(self._after_test))
        observer.subscribe(Action.LIST, before=_located(self._before_listing))
        observer.subscribe(Action.MATCH, before=_located(self._before_matching))
        if setup.has_placeholders:
            placeholder_hooks.guard(setup, self._fail_at_placeholder, self._caller)
        if not (self.names.kinds or self.names.unlisted or self.names.has_hashes):
            return
        observer.subscribe(Action.PROBE, after=_located(self._after_test))
        observer.subscribe(Action.OPEN, before=self._before_open)
        observer.subscribe(Action.OPEN_DESCRIPTOR, before=_located(self._before_open))
        observer.subscribe(Action.MAKE_FOLDER, before=_located(self._before_open))
        observer.subscribe(Action.ENTER, before=self._before_open)
        observer.subscribe(Action.RENAME, before=_located(self._before_rename))
        observer.subscribe(Action.REMOVE, after=_located(self._after_removal))
        observer.subscribe(Action.REMOVE_FOLDER, before=_located(self._before_rmdir))
        observer.subscribe(Action.REMOVE_TREE, before=_located(self._before_rmtree))
        observer.subscribe(Action.START, before=self._before_program)
        # SQLite would create an empty database. Its module is loaded only if that can happen.
        databases = (path.endswith(_DATABASE_SUFFIXES) for path in self.names.kinds)
        if self.names.has_hashes or any(databases):
            with contextlib.suppress(ImportError):
                observer.subscribe(Action.CONNECT, before=self._before_open)

    def _searches_above(self, caller: Caller, folder: str) -> bool:
        """Return True if the job looks into the folder above the project, which is not listed."""
        is_root = folder == self._setup.code != self._setup.workdir
        return caller.is_job and is_root and not unsent_list.is_absent(folder, self._setup)

    # ---- answers ----

    def _fail(self, path: str) -> NoReturn:
        # No option for a folder sends a withheld file.
        path = path if self._is_withheld(path) else self.names.to_name(path)
        self._told.add(path)
        self._fail_with(unsent_messages.asked_for(path, self._setup, self._needed_with(path)))

    def _fail_at_placeholder(self, name: str) -> NoReturn:
        others = self._needed_with(self._all_names.to_name(f"{self._setup.code}/{name}"))
        self._fail_with(unsent_messages.missed(name, self._setup, others))

    @functools.cached_property
    def _all_names(self) -> Names:
        """The names including those of placeholders, which only a failure's remedy needs."""
        return Names(msgspec.structs.replace(self._setup, has_placeholders=False))

    def _fail_with(self, text: str) -> NoReturn:
        if os.getpid() != self._pid:
            os.makedirs(f"{self._setup.code}/{patterns.MARKS}", exist_ok=True)
            with FileIO(self._failure_file, "w") as file:
                file.write(os.fsencode(text))
        outside_writes.current.fail(text)

    def _is_withheld(self, path: str) -> bool:
        """Return True if a path stayed on the user's machine because it may hold secrets."""
        name = path.removeprefix(f"{self._setup.code}/")
        return unsent_list.has(self._setup, Fact(name, claim=Claim.WITHHELD))

    def find_spec(self, name: str, path: Iterable[str] | None, target: object = None) -> None:
        """Fail at the import of a withheld module, since a program may catch an ImportError."""
        for folder in path or sys.path:
            stem = os.path.abspath(os.path.join(folder, name.rpartition(".")[2]))
            for file in f"{stem}.py", f"{stem}/__init__.py":
                if self._is_withheld(file) and self.names.lacked(file):
                    self._fail(file)

    def _needed_with(self, path: str) -> list[str]:
        """Return the names of what the job will probably ask for once it has `path`.

        A job that has found the path by walking a tree reads that tree's other files too, and a
        tool's dotfiles in a subfolder belong together.
        """
        folder, name = os.path.split(path)
        walked = [*takewhile(self._listed.__contains__, self.names.upwards(folder))]
        if not walked and (
            not name.startswith(".") or advice.contains(folder, self._setup.workdir)
        ):
            return []
        folder = walked[-1] if walked else folder
        # A program may catch the error for each of thousands of files.
        if folder not in self._remedies:
            paths = self._all_names.below(folder)
            self._remedies[folder] = unsent_messages.sendable(paths, self._setup)
        return self._remedies[folder]

    def _create(self, folder: str) -> None:
        """Create a folder that only the user has, if the job has room of its own there."""
        is_own = self.names.is_inside(folder) or outside_writes.current.is_private(folder)
        if is_own and self.names.lacked(folder) is Kind.FOLDER:
            os.makedirs(folder, exist_ok=True)

    def _status(self, path: str) -> Any:
        self._create(path)
        if exists(path):
            return lstat(path)
        is_folder = self.names.kinds[path] is Kind.FOLDER
        if not is_folder:
            self._shown.add(path)
        return Status(path, is_folder, functools.partial(self._fail, path))

    def _after_test(self, event: Event) -> None:
        call, path = event.call, event.path
        is_access = call.result is False
        if not (event.is_missing or is_access) or not (caller := self._caller(event)):
            return
        kind = self.names.lacked(path)
        # `Path.resolve` and `os.path.realpath` give the same result without the file.
        if "realpath" in caller.helpers:
            return
        is_for_job = caller.is_job and not caller.is_creating
        if kind is Kind.UNKNOWN:
            # Libraries test for a file before they overwrite it. `review` sees whether they did.
            if is_for_job or not (caller.is_creating or self.names.is_inside(path)):
                self._fail(path)
        elif kind:
            status = self._status(path)
            call.result, call.error = is_access or status, None
        # Only the job's own lookup counts as something that the task's result depends on.
        if is_for_job and not (kind or is_access):
            opens.note_missing(path)
        elif not exists(path):
            opens.record(open_log.SOUGHT, path, open_log.BY_LIBRARY)

    def _before_listing(self, event: Event) -> None:
        path, names = event.path, self.names
        if not path or not (caller := self._caller(event)):
            return
        # Many libraries list the import path in search of plugins.
        if not caller.is_matching and (caller.is_job or path not in sys.path):
            opens.record(open_log.LISTED, path, open_log.BY_PYTHON)
            if names.is_unlisted(path) or self._searches_above(caller, path):
                self._fail(path)
            if names.is_inside(path) and len(self._listed) < opens.PATHS_MAX:
                self._listed.add(path)
        self._create(path)
        children = names.children(path)
        if (unnamed := path + patterns.UNNAMED) in children:
            # A search for plugins passes the very string that is in the import path.
            if not (caller.is_matching or id(event.given) in map(id, sys.path)):
                self._fail(path)
            children.remove(unnamed)
        if children:
            is_search = caller.is_job and not caller.is_matching
            event.call.after.append(lambda _: self._complete(event, children, is_search))
            # A child's parent sees the listing too, and must not warn that it was incomplete.
            if self._opens_log and (caller.is_job or path not in sys.path):
                name = os.path.relpath(path, self._setup.code)
                entry = open_log.Entry(open_log.LISTED, name, open_log.BY_PYTHON)
                with contextlib.suppress(OSError):
                    open_log.add(self._opens_log, entry)

    def _complete(self, event: Event, children: list[str], is_search: bool) -> None:
        """Add the unsent `children` to the result of a listing."""
        call = event.call
        if call.error is not None:
            return
        given = "" if isinstance(event.given, int) else os.fspath(event.given)
        spell: Callable[[str], Any] = os.fsencode if isinstance(given, bytes) else str
        is_of_names = isinstance(call.result, list)
        found = {each if is_of_names else each.name: each for each in call.result}
        files = [path for path in children if self.names.lacked(path) is not Kind.FOLDER]
        is_hidden = (patterns.is_hidden(os.path.basename(path), is_file=True) for path in files)
        if is_search and not all(is_hidden):
            sent = (f"{event.path}/{os.fsdecode(name)}" for name in found)
            if not any(map(os.path.isfile, sent)):
                self._fail(event.path)
        for path in children:
            kind = self.names.lacked(path)
            if kind is Kind.UNKNOWN:
                self._fail(path)
            name = spell(os.path.basename(path))
            status = functools.partial(self._status, path)
            found[name] = Entry(name, os.path.join(given, name), kind is Kind.FOLDER, status)
        self._shown.update(files)
        call.result = [*found] if is_of_names else Listing(found.values())

    def _before_matching(self, event: Event) -> None:
        pattern, names = event.path, self.names
        if not pattern or not (caller := self._caller(event)):
            return
        opens.record(open_log.MATCHED, pattern)
        folder, rest = patterns.split(pattern)
        if not rest or unsent_list.is_absent(pattern, self._setup):
            return
        if self._searches_above(caller, folder):
            self._fail(pattern)
        reached = [folder]
        if "/" in rest or "**" in rest:
            reached += sorted(each for each in names.folders() if advice.contains(folder, each))
        for each in filter(names.is_unlisted, reached):
            if caller.is_job or each not in names.searched:
                # No option sends a whole home folder, so the remedy is the pattern.
                self._fail(pattern if each + patterns.UNNAMED in names.kinds else each)
        for path in names.matching(pattern) if caller.is_job else ():
            name = os.path.relpath(path, folder)
            if names.kinds[path] is Kind.FILE and not patterns.is_hidden(name, is_file=True):
                is_named = self._is_withheld(path) or advice.contains(folder, self._setup.workdir)
                self._fail(path if is_named else folder)

    def _before_open(self, event: Event) -> None:
        """Handle a call that opens, creates or enters a path."""
        path, flags, names = event.path, event.flags, self.names
        if flags & os.O_CREAT:
            self._prepare_parent(event, path)
        if not (kind := names.at_home(path)) or not self._caller(event):
            return
        is_replaced = flags & (os.O_TRUNC | os.O_EXCL)
        is_append = flags & os.O_APPEND and not flags & os.O_RDWR
        if exists(path):
            if names.has_mark(path, Mark.EXTENDED) and not is_append:
                if not is_replaced:
                    self._fail(path)
                names.mark(path, Mark.REMOVED)
        elif kind is Kind.FOLDER and names.is_inside(path):
            self._create(path)
        elif flags & os.O_EXCL and kind is not Kind.UNKNOWN:
            self._create(path)
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), event.given)
        elif flags & os.O_CREAT and self._is_empty(path):
            return
        elif is_append and kind is Kind.FILE:
            names.mark(path, Mark.EXTENDED)
        elif not (is_replaced or is_append):
            self._fail(path)

    def _is_empty(self, path: str) -> bool:
        """Return True if the user's file has no content, as is usual for locks and flags."""
        name = os.path.relpath(path, self._setup.code)
        unsent = project_listing.read(self._setup.unsent).unsent(name)
        if unsent:
            return unsent.size == 0
        return unsent_list.has(self._setup, Fact(name, claim=Claim.EMPTY))

    def _prepare_parent(self, event: Event, path: str) -> None:
        """Make sure that a new file doesn't lack a folder which the user has."""
        parent = os.path.dirname(path)
        if self.names.lacked(parent) and self._caller(event):
            self._create(parent)
            # `Path.mkdir` expects an error for a missing parent, and then creates that.
            if not exists(parent) and not event.flags & os.O_DIRECTORY:
                self._fail(parent)

    def _before_rename(self, event: Event) -> None:
        path, names = event.path, self.names
        with contextlib.suppress(TypeError):
            target = real_paths.real(os.path.abspath(os.fsdecode(event.call.argument(1, "dst"))))
            self._prepare_parent(event, target)
        if (kind := names.at_home(path)) and self._caller(event):
            # The job can move only what it has whole.
            is_partial = kind is Kind.FOLDER or names.has_mark(path, Mark.EXTENDED)
            if is_partial or not exists(path):
                self._fail(path)
            names.mark(path, Mark.REMOVED)
        elif names.children(path) and self._caller(event):
            self._fail(path)

    def _after_removal(self, event: Event) -> None:
        kind = self.names.at_home(event.path)
        if kind in (Kind.FILE, Kind.UNKNOWN) and self._caller(event):
            if kind is Kind.FILE and event.is_missing:
                event.call.error = None
            if event.call.error is None or event.is_missing:
                self.names.mark(event.path, Mark.REMOVED)

    def _before_rmdir(self, event: Event) -> None:
        if self.names.children(event.path) and self._caller(event):
            # The job may have removed all those entries whose names are hashed.
            if event.path + patterns.UNNAMED in self.names.kinds:
                self._fail(event.path)
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), event.given)
        if self.names.lacked(event.path) or event.path in self.names.kinds:
            self._before_rmtree(event)

    def _before_rmtree(self, event: Event) -> None:
        path, names = event.path, self.names
        is_folder = path and names.lacked(path) is not Kind.FILE
        if is_folder and names.holds_any(path) and self._caller(event):
            self._create(path)
            names.mark(path, Mark.REMOVED)

    def _before_program(self, event: Event) -> None:
        # Watching other programs' listings is costly, so it begins when the job starts one.
        observer.follow_listings()
        words = observer.words_of(event.given)
        may_remove = not _REMOVING_PROGRAMS.isdisjoint(map(os.path.basename, words))
        for path in (real_paths.real(os.path.abspath(word)) for word in words if word):
            if may_remove and path != os.getcwd():
                # Where the names are not known, a pattern may match anything in its folder.
                folder, rest = patterns.split(path)
                is_known = rest and not self.names.is_unlisted(folder)
                for each in self.names.matching(path) if is_known else [folder]:
                    if self.names.is_inside(each) and self.names.holds_any(each):
                        self.names.mark(each, Mark.DOUBTFUL)
            elif path in self._shown and self.names.lacked(path):
                self._fail(path)

    # ---- afterwards ----

    def review(self) -> None:
        names = self.names
        with contextlib.suppress(OSError), FileIO(self._failure_file) as file:
            outside_writes.current.fail_later(os.fsdecode(file.read()))
        for (action, path), number in list(opens.seen.items()):
            if action == open_log.SOUGHT and (kind := names.lacked(path)):
                if kind is Kind.UNKNOWN:
                    text = unsent_messages.asked_for(names.to_name(path), self._setup)
                    outside_writes.current.fail_later(text)
                elif kind is Kind.FILE:
                    self.warn(path)
            elif action == open_log.LISTED and number != open_log.BY_PYTHON:
                if self._setup.has_placeholders and self._is_closed(path):
                    outside_writes.current.fail_later(unsent_messages.asked_for(path, self._setup))
                missed = names.matching(f"{glob.escape(path)}/[!.]*")
                if missed and path not in self._told and len(self._told) < TOLD_MAX:
                    self._told.add(path)
                    text = unsent_messages.not_listed(path, missed, self._setup)
                    outside_writes.current.warn(text)

    def _is_closed(self, folder: str) -> bool:
        """Return True for a folder of the project that has too many entries for placeholders."""
        return folder in self.names.unlisted and self.names.is_unlisted(folder)

    def warn(self, path: str) -> None:
        path = self.names.to_name(path)
        if path not in self._told and len(self._told) < TOLD_MAX:
            self._told.add(path)
            # This makes the script's process print the warning, even if this process is a worker.
            outside_writes.current.warn(unsent_messages.may_have_missed(path, self._setup))
