"""The job's folder in each of its processes: what tasks find there, and what they leave.

Every process of a submitted job works in its own copy of the folders that were sent. (With
`python job.py` all work in the user's, and nothing here happens.) Rules:

- what a task changes is taken out when it ends and travels with its result. The next task finds the
  folder as its caller had it;
- what the caller has changed by the time of a call travels with the function (`sent.py`);
- a file that a task leaves open stays where it is, and only what the task has added is taken.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import pickle
import stat
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from grid.api import patches
from grid.api.channel import requests
from grid.api.folders import changes, opens, outside_writes, sqlite_wal, watcher
from grid.api.folders.changes import (
    APPENDED,
    DEFERRED,
    EDIT,
    FOLDER,
    LINK,
    REMOVED,
    WHOLE,
    Change,
    State,
)
from grid.api.folders.layers import LayerBuilder, Layers
from grid.api.folders.local_copy import LocalCopy, open_inodes, removals, replaces_folder
from grid.api.refs import Ref

REMOVED_SHOWN_MAX: Final = 5
_DATABASES: Final = (
    b"SQLite format 3\0",
    b"\x89HDF\r\n\x1a\n",
    b"\xce\x9a\x57\x13",
    b"\xcf\x9a\x57\x13",
    *sqlite_wal.LOG_STARTS,
)
"""How files begin that programs add to in place: SQLite, HDF5, GDBM, SQLite's log."""


class Folder:
    """This process's own copy of the job's folders, as tasks find, change and leave it."""

    def __init__(self, root: str, base_snapshot: str, worker: bool) -> None:
        """Make the copy of `picture`, below `root`. Raises OSError."""
        self.copy = LocalCopy(root, base_snapshot, worker)
        self.sent = LayerBuilder(self.copy)
        self._base = dict(self.copy.first)
        """As a task finds it."""
        self._layers: Layers = ()
        """What makes the picture that."""
        self._layered: dict[str, list[Change]] = {}
        """Their changes, by name. Each describes the whole file, so only the last one counts."""
        self._layer_names: list[list[str]] = []
        """The names of each layer's changes, by which the layer can be taken off again."""
        self._left_open: set[str] = set()
        """The files that tasks have left open, and their folders."""
        self._deferred: dict[str, tuple[str, int]] = {}
        """Blobs of the files that are not laid out yet."""
        self._digests: dict[str, bytes] = {}
        """What files that stay open held when a task ended."""
        self._stored: dict[str, State | None] = {}
        """By real path: the files that the task has handed to `grid.store`, as they were then."""
        self._logs: dict[str, None] = {}
        """Paths of the caller's write-ahead logs."""
        self._locks = contextlib.ExitStack()

    # ---- tasks -----------------------------------------------------------------------------------

    def touched(self) -> bool:
        """Whether something here may have changed since `take`, or was written elsewhere."""
        return (
            self.copy.since_task != {} or not self.copy.quiet() or outside_writes.current.new != []
        )

    def stored(self, path: str) -> None:
        """The task has stored this file: if it is new and stays as it is, it doesn't travel."""
        path = os.path.realpath(path)
        if path.startswith(os.path.realpath(self.copy.root) + os.sep):
            self._stored[path] = changes.state_of(path)

    def take(self) -> list[Change]:
        """Take out what was changed: the folder is then as it was before."""
        self.copy.poll()
        events, self.copy.since_task = self.copy.since_task, {}
        changed = self.copy.changed(events, self._base)
        stored, self._stored = self._stored, {}
        if not changed:
            return []
        # a folder gets a mode that shuts its owner out only after its files
        closing: dict[str, Change] = {}
        while denied := {
            name: state
            for name, state in changed.items()
            if state and state.denies_owner and name not in closing
        }:
            for name, folder in denied.items():
                os.chmod(self.copy.path(name), folder.mode | stat.S_IRWXU)
                closing[name] = Change(name, FOLDER, folder.mode)
            changed = self.copy.changed({**events, watcher.FOLDERS: 0}, self._base)
        opens.complete()
        held = open_inodes(self.copy.root)
        if not self.copy.watch.active:
            events = events | {
                name: watcher.READ_FIRST
                for name in changed
                if self.copy.path(name) in opens.read_first
            }
        read = {name for name in changed if events.get(name, 0) & watcher.READ_FIRST}
        known = {name for name in changed if name in read or self.copy.path(name) in opens.opened}
        kept: dict[str, State] = {}
        found: list[Change] = []
        times: dict[str, int] = {}
        for name, state in changed.items():
            old, path = self._base.get(name), self.copy.path(name)
            if state is None or (
                stored and old is None and stored.get(os.path.realpath(path)) == state
            ):
                continue
            if old is not None and replaces_folder(old, state):
                old = None
            if state.is_folder:
                if old is None or old.mode != state.mode:
                    found.append(Change(name, FOLDER, state.mode))
            elif state.is_link:
                found.append(
                    Change(name, LINK, state.mode, changes.target_of(path, self.copy.root))
                )
            elif state.inode in held:
                found.append(self._open_file_change(name, state, old))
                kept[name] = state
            else:
                kind, start = _classify(path, state, old, name in read)
                if _is_dumb_database(name, changed) or (old is None and path in opens.missing):
                    kind, start = EDIT, 0
                time_ns = changes.explicit_mtime_ns(path, self.copy.since_ns)
                found.append(
                    Change(name, kind, state.mode, changes.read(path, start), time_ns=time_ns)
                )
                times[name] = state.changed_ns
        found.sort(key=lambda change: times.get(change.name, 0))
        edited = [
            at for at, change in enumerate(found) if change.kind == EDIT and change.name in times
        ]
        gone = removals(changed, self._base)
        for name in list(kept):
            while name := os.path.dirname(name):
                kept[name] = changed.get(name) or self._base[name]
        self._base.update(kept)
        self._left_open.update(kept)
        self._restore(name for name in changed if name not in kept)
        for at in edited:
            found[at] = self._compared(found[at], found[at].name in known)
        self._settle()
        return [*gone, *found, *reversed(closing.values())]

    def _open_file_change(self, name: str, state: State, old: State | None) -> Change:
        """Return what a task has done to a file that is still open. The file stays as it is."""
        path = self.copy.path(name)
        data = changes.read(path)
        if not _is_database(data) and (old is None or old.size <= state.size):
            return Change(
                name, APPENDED, state.mode, data if old is None else changes.read(path, old.size)
            )
        before = self._digests.get(name, b"")
        if old is not None and not before:
            before = changes.digest(os.path.join(self.copy.base_snapshot, name))
        self._digests[name] = changes.digest(path)
        return Change(name, EDIT, state.mode, data, before)

    def _compared(self, change: Change, sure: bool) -> Change:
        """Compare with the restored file. `sure`: the task is known to have changed it in place."""
        path = self.copy.path(change.name)
        if not os.path.isfile(path):
            return change
        before, data = memoryview(changes.read(path)), memoryview(change.data)
        # for reading, too: so it may have been emptied
        appended = bool(opens.opened.get(path, (0, 0))[0] & os.O_APPEND)
        if (
            (appended or not sure)
            and data.nbytes > before.nbytes
            and data[: before.nbytes] == before
        ):
            return change._replace(kind=APPENDED, data=pickle.PickleBuffer(data[before.nbytes :]))
        if not sure and not _is_database(data):
            return change._replace(kind=WHOLE)
        return change._replace(before=changes.digest(path))

    def _restore(self, names: Iterable[str]) -> None:
        """Make these again what a task finds."""
        names = sorted(names)
        for name in reversed(names):
            is_folder = name in self._base and self._base[name].is_folder
            # There it would be another file.
            if not is_folder and not changes.is_behind_link(self.copy.root, name):
                changes.remove(self.copy.path(name))
        for name in names:
            if name in self._base:
                self._recreate(name)

    def _recreate(self, name: str) -> None:
        path, source = self.copy.path(name), os.path.join(self.copy.base_snapshot, name)
        if history := self._layered.get(name):
            if history[-1].kind != FOLDER:
                changes.remove(path)
            changes.make(self.copy.root, history[-1])
        elif os.path.isdir(source):
            if os.path.islink(path) or not os.path.isdir(path):
                changes.remove(path)
            os.makedirs(path, exist_ok=True)
            os.chmod(path, stat.S_IMODE(os.stat(source).st_mode))
        elif os.path.lexists(source):
            changes.copy(source, path, linked=self.copy.first[name].is_link)
        self._adopt(name)

    def _adopt(self, name: str) -> None:
        """Take a file or folder, as it is on the disk, for what tasks find."""
        if (state := changes.state_of(self.copy.path(name))) is None:
            self._base.pop(name, None)
        else:
            self._base[name] = state
            if state.is_folder:
                self.copy.watch.follow([name])

    def removed(self) -> list[str]:
        """What was there at first and is not any more; of a folder its own name alone."""
        gone = {name: None for name in self.copy.first if not os.path.lexists(self.copy.path(name))}
        return [self.copy.path(name) for name in gone if os.path.dirname(name) not in gone]

    def enter(self, layers: Layers) -> None:
        """Make this folder what a caller's was. Raises GridError, OSError.

        The layers that both have in common stay, so the work grows with the difference alone.
        """
        if layers == self._layers:
            return
        self.copy.poll()
        # Imports may have written these.
        for name in self.copy.changed(self.copy.since_task, self._base):
            self._adopt(name)
        common = 0
        while (
            common < min(len(layers), len(self._layers))
            and layers[common][:2] == self._layers[common][:2]
        ):
            common += 1
        self._undo_layers(common)
        for layer in layers[common:]:
            self._apply_layer(Ref[list[Change]](*layer[:2]).get())
            self._layers = *self._layers, layer
        self._layers = layers
        for name in self._left_open:  # A layer may have removed the folder around one.
            self._adopt(name)
        self._left_open = {name for name in self._left_open if name in self._base}
        self._settle()

    def _undo_layers(self, staying: int) -> None:
        """Undo all but the first `staying` layers, and any layer that was put on only in part."""
        names = [name for layer in self._layer_names[staying:] for name in layer]
        self._layers, self._layer_names = self._layers[:staying], self._layer_names[:staying]
        for name in names:
            self._layered[name].pop()
        names = list(dict.fromkeys(names))
        for name in names:
            if history := self._layered[name]:
                kind = history[-1].kind
            else:
                del self._layered[name]
                first = self.copy.first.get(name)
                kind = REMOVED if first is None else FOLDER if first.is_folder else WHOLE
            # `_restore` removes all but folders, and then lays out those names that are in `_base`.
            self._base[name] = State(stat.S_IFDIR if kind == FOLDER else stat.S_IFREG)
            if kind == REMOVED:
                del self._base[name]
        self._restore(names)
        for name in names:
            self._index_special_file(name)

    def _apply_layer(self, layer: list[Change]) -> None:
        self._layer_names.append([change.name for change in layer])
        for change in layer:
            self._layered.setdefault(change.name, []).append(change)
        for change in layer:
            changes.make(self.copy.root, change)
        for change in layer:
            # A link may have taken its folder's place.
            if self._layered[change.name][-1].kind == REMOVED:
                self._base.pop(change.name, None)
            else:
                self._adopt(change.name)
            self._index_special_file(change.name)

    def _index_special_file(self, name: str) -> None:
        """Bring the tables of special files up to date with the last change of this name."""
        change = self._layered[name][-1] if name in self._layered else Change(name, REMOVED)
        path = self.copy.path(name)
        self._deferred.pop(name, None)
        self._logs.pop(path, None)
        if change.kind == REMOVED:
            self._digests.pop(name, None)
        elif change.kind == DEFERRED:
            self._deferred[name] = change.data
        elif change.kind == WHOLE and _is_database(change.data):
            self._digests[name] = changes.digest(path)
        if change.kind != REMOVED and name.endswith(sqlite_wal.LOG) and name in self._base:
            self._logs[path] = None

    def _settle(self) -> None:
        self._locks.close()
        sqlite_wal.lock(self._logs, self._locks)
        self.copy.settle()
        self.sent.begin(self._base, self._layers)

    # ---- large files that the caller has made ----------------------------------------------------

    def fetching(self, call: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Wrap `call`: if it fails because a file is away, fetch that and call again."""
        return self._retrying(call) if self._deferred else call

    def _retrying(self, call: Callable[[Any], Any]) -> Callable[[Any], Any]:
        def again(item: Any) -> Any:
            while True:
                try:
                    return call(item)
                except Exception as error:
                    names = self._deferred_names(getattr(error, "filename", None))
                    if not names:
                        raise
                self.take()  # all of it is this call's: the folder is looked at after each task
                self._fetch(names)

        return again

    @property
    def has_deferred_files(self) -> bool:
        """Whether something is away."""
        return bool(self._deferred)

    def _deferred_names(self, path: Any) -> list[str]:
        """Return the missing file if it is away, or all such files if `path` is unknown."""
        if not isinstance(path, str | bytes):
            return list(self._deferred)
        name = os.path.relpath(os.fsdecode(path) or ".", self.copy.root)
        return [name] if name in self._deferred else []

    def _fetch(self, names: Iterable[str]) -> None:
        for name in names:
            blob, size = self._deferred.pop(name)
            data = changes.read(requests.current().fetch(blob, size))
            self._layered[name][-1] = Change(name, WHOLE, self._layered[name][-1].mode, data)
        self._restore(names)
        self._settle()


def _classify(path: str, state: State, old: State | None, read: bool) -> tuple[int, int]:
    """Return how a file was changed and from where on it is new. `read`: it was read first."""
    first, together = opens.opened.get(path, (0, 0))
    if (
        first & os.O_APPEND
        and old is not None
        and (old.inode != state.inode or (first & opens.WAS_EMPTY and old.size))
    ):
        together |= os.O_TRUNC  # the task has replaced or emptied the file before it appended
    if first:
        if together & os.O_TRUNC and not (old is None and not first & os.O_CREAT):
            return EDIT if read and old is not None else WHOLE, 0
        if first & os.O_APPEND and (
            old is None or (old.size <= state.size and not first & os.O_RDWR)
        ):
            return APPENDED, 0 if old is None else old.size
        return (WHOLE if first & os.O_EXCL else EDIT), 0
    if old is not None and (read or old.inode == state.inode):
        return EDIT, 0
    return (EDIT if _is_database(changes.read(path)) else WHOLE), 0


def _is_database(data: Any) -> bool:
    return bytes(memoryview(data)[:16]).startswith(_DATABASES)


def _is_dumb_database(name: str, changed: Iterable[str]) -> bool:
    """Whether a file belongs to a database of `dbm.dumb`, which `shelve` may use."""
    stem, ending = os.path.splitext(name)
    return (
        ending in (".dat", ".dir", ".bak") and f"{stem}.dat" in changed and f"{stem}.dir" in changed
    )


# ---- this process's ------------------------------------------------------------------------------

current: Folder | None = None
"""None: it works in the user's own folder."""
_user_folder: changes.Arrivals | None = None
calls = itertools.count()
"""Numbers this process's calls, so that what their tasks leave can be ordered as they are."""


def begin(root: str, base_snapshot: str, worker: bool) -> None:
    """Give this process its own copy of the job's folders. Raises OSError."""
    global current
    current = Folder(root, base_snapshot, worker)
    if not worker:
        patches.observe("os.truncate", after=_after_truncate)


def report_removed(beside: str) -> None:
    """At the script's end, tell which files it has removed only from the job's copy."""
    names = [] if current is None else [os.path.relpath(path, beside) for path in current.removed()]
    if names:
        more = (
            f" and {len(names) - REMOVED_SHOWN_MAX} more" if len(names) > REMOVED_SHOWN_MAX else ""
        )
        shown = ", ".join(names[:REMOVED_SHOWN_MAX])
        print(
            f"grid: the script removed {shown}{more}: a job removes nothing where it was submitted",
            file=sys.stderr,
        )


def _after_truncate(call: patches.Call) -> None:
    """Open and close the file, because a script's watch notices only writes that end in a close."""
    if call.error is None and (path := call.path()):
        os.close(os.open(path, os.O_WRONLY))


def begin_in_user_folder(root: str, name: str) -> None:
    """Work in the user's own folder, which has this name in the job's folders."""
    global _user_folder
    _user_folder = changes.Arrivals(root, name)


def arrive(found: Sequence[Change], key: changes.Key) -> None:
    """A task's result has arrived: put the files that it left in place. Raises GridError."""
    found = outside_writes.current.arrive(found, key[0])
    if current is not None and found:
        current.copy.arrivals.make(found, key)
        current.copy.arrived(len(found))
    elif _user_folder is not None and found:
        _user_folder.make(found, key, keep_links=True)


class _Aspect:
    """See `grid.api.session.process_state`."""

    name = "folder"

    def capture(self) -> Any:
        return None if current is None else current.sent.capture() or None

    def changed(self, state: Any) -> bool:
        return current is not None and current.sent.changed(state or ())

    def enter(self, state: Any) -> None:
        if current is not None:
            current.enter(state or ())


ASPECT = _Aspect()
