"""What the script and its tasks have written, as part of a checkpoint.

Rules: files are stored in chunks, so that of one that grows only the end is copied again. They are
restored in place, so that a text file which the script opened before its loop stays the same file.
Any other open file may have state in its writer (gzip, Parquet, SQLite), which can't be saved.
The same holds for the sandbox's /tmp and home.
"""

from __future__ import annotations

import contextlib
import fcntl
import gc
import io
import os
import stat
import weakref
from typing import Any, Final, NamedTuple, TypeAlias

from grid.api.channel import requests
from grid.api.folders import changes, outside_writes
from grid.api.folders.changes import APPENDED, FOLDER, LINK, WHOLE, Change, State
from grid.api.folders.folder import Folder
from grid.api.folders.leftovers import BYTES_MAX, listed
from grid.api.folders.local_copy import open_inodes, removals

CHUNK_BYTES: Final = 1 << 20
INLINE_BYTES_MAX: Final = 4 << 10
"""A smaller chunk is part of the checkpoint itself: a blob costs each replica two fsyncs."""

Chunk: TypeAlias = bytes | tuple[str, int]
"""Bytes, or a blob's hex name and size."""


class Snapshot(NamedTuple):
    """How the folder differs from what was submitted. A file's data is a list of chunks."""

    changes: list[Change]
    positions: dict[str, int]
    """Of the files that are open."""
    own: dict[str, int]
    """See `Sent.own`."""
    private: dict[str, Change | None]
    """The files in this sandbox's /tmp and home; None: the loop has removed it."""
    leftovers: list[Any]
    """Those in other sandboxes'."""


class SavedFiles:
    """The script's folder during one loop. Its methods raise GridError and OSError."""

    def __init__(self, folder: Folder) -> None:
        self._copy = folder.copy
        self._layer_builder = folder.sent
        self._private_before = list(outside_writes.current.own())
        self._chunks: dict[State, list[Chunk]] = {}
        self._streams: weakref.WeakSet[io.TextIOWrapper] = weakref.WeakSet()
        self._earlier = weakref.WeakSet(stream for _, stream in self._open() if stream is not None)

    def obstacle(self) -> str:
        """Return why the files can't be saved now, or ""."""
        own = outside_writes.current.own()
        if sum(state.size for state in map(changes.state_of, own.values()) if state) > BYTES_MAX:
            return f"more than {BYTES_MAX >> 30} GiB are in {listed(own)}; use a relative path, or tempfile"
        for name, stream in self._open():
            if stream is None:
                return f"{os.path.basename(name)} is open for writing and is no plain text file; close it first"
            if stream not in self._earlier and not fcntl.fcntl(stream, fcntl.F_GETFL) & os.O_APPEND:
                return f"{os.path.basename(name)} would be emptied when the script resumes; open it before grid.resume"
        return ""

    def save(self) -> tuple[Snapshot, list[str]]:
        """Store what has changed. Return the snapshot and the blobs that it names."""
        positions = {
            name: os.lseek(stream.fileno(), 0, os.SEEK_CUR)
            for name, stream in self._open()
            if stream is not None
        }
        self._layer_builder.capture()
        self._copy.arrivals.forget()
        now_ns, now, first = changes.now_ns(), changes.scan(self._copy.root), self._copy.first
        changed = {
            name: now.get(name)
            for name in sorted(first.keys() | now.keys())
            if first.get(name) != now.get(name)
        }
        found = removals(changed, first)
        blobs: list[str] = []
        known, self._chunks = self._chunks, {}

        def stored(path: str) -> Change:
            state = changes.state_of(path) or State(0)  # then reading it raises the error
            chunks = known.get(state) or _store(path)
            # else it may change again within the same tick of the clock
            if state.changed_ns < now_ns:
                self._chunks[state] = chunks
            blobs.extend(chunk[0] for chunk in chunks if isinstance(chunk, tuple))
            return Change("", WHOLE, state.mode, chunks, time_ns=state.changed_ns)

        for name, state in changed.items():
            path = self._copy.path(name)
            if state is None:
                continue
            if state.is_folder:
                found.append(Change(name, FOLDER, state.mode))
            elif state.is_link:
                found.append(
                    Change(name, LINK, state.mode, changes.target_of(path, self._copy.root))
                )
            else:
                found.append(stored(path)._replace(name=name))
        private: dict[str, Change | None] = dict.fromkeys(self._private_before)
        for name, path in outside_writes.current.own().items():
            with contextlib.suppress(FileNotFoundError):  # a task's second run may still be at work
                private[name] = stored(path)
        leftovers = (
            outside_writes.current.leftovers().save(stored) if outside_writes.current.left() else []
        )
        return Snapshot(found, positions, self._layer_builder.own, private, leftovers), blobs

    def restore(self, snapshot: Snapshot) -> None:
        """Make the folder what it was."""
        root, streams = self._copy.root, self._open()
        wanted = {change.name for change in snapshot.changes}
        for name in changes.scan(root):
            # made before the loop, removed in it
            if name not in wanted and name not in self._copy.first:
                changes.remove(self._copy.path(name))
        for change in snapshot.changes:
            if change.kind == WHOLE:
                _write(changes.path_of(root, change.name), change)
            else:
                changes.make(root, change)
        _restore_outside(snapshot)
        for name, stream in streams:
            if stream is not None and name in snapshot.positions:
                stream.seek(snapshot.positions[name])
        self._layer_builder.capture()
        self._layer_builder.own = snapshot.own

    def _open(self) -> list[tuple[str, io.TextIOWrapper | None]]:
        """Flush and return the files that are open for writing; None for those that are not
        text.
        """
        names = open_inodes(self._copy.root)
        if own := {path[1:]: f"/{name}" for name, path in outside_writes.current.own().items()}:
            names |= {inode: own[path] for inode, path in open_inodes("/").items() if path in own}
        if not names.keys() <= self._by_inode().keys():
            self._streams.update(
                thing for thing in gc.get_objects() if type(thing) is io.TextIOWrapper
            )
        streams = self._by_inode()
        for inode in names:
            if inode in streams:
                streams[inode].flush()
        return [(name, streams.get(inode)) for inode, name in names.items()]

    def _by_inode(self) -> dict[int, io.TextIOWrapper]:
        found = {}
        for stream in self._streams:
            with contextlib.suppress(OSError, ValueError):  # it is closed
                if type(getattr(stream.buffer, "raw", None)) is io.FileIO and stream.writable():
                    found[os.fstat(stream.fileno()).st_ino] = stream
        return found


def _restore_outside(snapshot: Snapshot) -> None:
    own = outside_writes.current.own()
    for name, change in snapshot.private.items():
        if change is not None:
            outside_writes.current.claim(path := outside_writes.current.path(name))
            _write(path, change)
        elif name in own:
            changes.remove(own[name])
    outside_writes.current.leftovers().restore(snapshot.leftovers, _write)


def _write(path: str, change: Change) -> None:
    folder, name = os.path.split(path)
    for number, chunk in enumerate(change.data or [b""]):
        data = chunk if isinstance(chunk, bytes) else changes.read(requests.current().fetch(*chunk))
        changes.make(
            folder,
            Change(
                name,
                APPENDED if number else WHOLE,
                change.mode | stat.S_IWUSR,
                data,
                time_ns=change.time_ns,
            ),
        )
    os.chmod(path, stat.S_IMODE(change.mode))


def _store(path: str) -> list[Chunk]:
    chunks: list[Chunk] = []
    with open(path, "rb") as file:
        while data := file.read(CHUNK_BYTES):
            chunks.append(
                data
                if len(data) <= INLINE_BYTES_MAX
                else (requests.current().put([data], len(data)), len(data))
            )
    return chunks
