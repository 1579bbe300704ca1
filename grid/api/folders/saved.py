"""Saves a job's files in a checkpoint, and restores them when the script resumes from it.

A script with a long loop calls `grid.resume` before the loop, and saves its state after each
iteration. The saved state is a checkpoint, from which the script continues if it is restarted.
`grid.api.checkpoints` uses this module in the script's process, during such a loop. This module
covers the files that the script and its tasks have written, both in the job's folder and in the
private /tmp and home of each sandbox that runs the job. The rules are:

- Files are stored in chunks that are named by their hash. If a file merely grows, only its last
  chunks have to be replicated again.
- Files are restored in place. A text file that the script opened before the loop therefore stays
  usable through the same descriptor.
- A file that is open for writing prevents a checkpoint, unless it is a text file that was opened
  before the loop or for appending. Writers such as gzip, Parquet and SQLite keep state in memory,
  which can't be saved.

For example, a script opens loss.csv before its loop, and each iteration adds a line to it. The
checkpoint after iteration 40 has the file's 40 lines and its write position. A restarted script
opens loss.csv again, which empties it. `restore` then writes the 40 lines into that same file, and
moves the open stream to their end.

A *name* is a path relative to the job's folder. *Private* files are those in the /tmp and home of
the script's own sandbox. *Leftovers* are those that tasks have left in other sandboxes. The object
`outside_writes.current` tracks both: its `own()` maps the private files' names to their paths.
"""

from __future__ import annotations

import contextlib
import fcntl
import gc
import io
import os
import re
import stat
import weakref
from typing import Any, Final, NamedTuple, TypeAlias

from grid.api.channel import requests
from grid.api.folders import changes, large_files, opens, outside_writes, placeholders
from grid.api.folders.changes import (
    APPENDED,
    DEFERRED,
    FOLDER,
    LINK,
    WHOLE,
    Change,
    State,
    open_inodes,
)
from grid.api.folders.folder import Folder
from grid.api.folders.large_files import Blob
from grid.api.folders.leftovers import BYTES_MAX, listed
from grid.api.folders.local_copy import removals
from grid.api.folders.private import DATASETS
from grid.platform import open_log

CHUNK_BYTES: Final = 1 << 20
INLINE_BYTES_MAX: Final = 4 << 10
"""The size up to which a chunk is stored in the checkpoint itself. A larger chunk becomes a blob.
Each blob costs two fsyncs on each machine that keeps a copy.
"""

Chunk: TypeAlias = bytes | Blob
"""A piece of a file: either its bytes, or the hex hash and size of a blob that holds them."""


class Snapshot(NamedTuple):
    """The job's files at the time of a checkpoint.

    This class is pickled in checkpoints, so its name and fields must not change.
    """

    changes: list[Change]
    """The differences from the submitted files. The `data` of a file is a list of chunks. Its
    `before` is its *origin*, if known: a letter that says whether the script has overwritten the
    file or built on an earlier version (see `open_log.origins`).
    """
    positions: dict[str, int]
    """The write position of each open text file, by name."""
    own: dict[str, int]
    """A hash of each file that the script itself wrote, as opposed to its tasks. The script's calls
    are matched with recorded ones by these hashes, so they must survive a restart.
    """
    private: dict[str, Change | None]
    """The files in the /tmp and home of the script's sandbox, by name. A value of None means that
    the file existed before the loop and has been removed.
    """
    leftovers: list[Any]
    """The files that tasks have left in other sandboxes, as returned by `Leftovers.save`."""


class SavedFiles:
    """Saves and restores the script's files during one loop.

    The methods raise GridError or OSError if a file can't be read, stored or written.
    """

    def __init__(self, folder: Folder) -> None:
        self._copy = folder.copy
        """The job's folder on this machine. Its `first` has the states of the submitted files."""
        self._layer_builder = folder.layer_builder
        """Tracks the script's changes to the job's folder (`_copy`), to send them to workers."""
        self._private_names_before_loop = [
            name for name in outside_writes.current.own() if not re.match(DATASETS, name)
        ]
        """The names of the files that the sandbox's /tmp and home had before the loop.

        Data sets are left out. A checkpoint may lack them, and `restore` must not remove them then.
        """
        self._chunk_cache: dict[tuple[State, int], list[Chunk]] = {}
        """The chunks of each file in the last checkpoint, so unchanged files aren't reread.

        The key is the file's state (mode, size, mtime and inode) and a hash of its last change,
        which is `LayerBuilder.version_of`, or 0 outside the job's folder.
        """
        self._streams: weakref.WeakSet[io.TextIOWrapper] = weakref.WeakSet()
        """The text streams found so far. The system lists the open files, but to flush or seek one
        we need its Python object, which only a search of the heap reveals.
        """
        self._streams_before_loop = weakref.WeakSet(
            stream for _, stream in self._files_being_written() if stream is not None
        )
        """The text files that were opened before the loop."""

    def obstacle(self) -> str:
        """Return the reason why the files can't be saved at the moment, or "" if they can."""
        private_files = outside_writes.current.own()
        if (
            sum(state.size for state in map(changes.state_of, private_files.values()) if state)
            > BYTES_MAX
        ):
            return (
                f"the files outside the job's folder ({listed(private_files)}) hold more than "
                f"{BYTES_MAX >> 30} GiB; "
                "use a relative path, or create temporary files with the tempfile module"
            )
        for name, stream in self._files_being_written():
            if stream is None:
                return (
                    f"{os.path.basename(name)} is open for writing and is not a plain text file; "
                    "close it first"
                )
            # A resumed script would open this file after `restore` has written it, and so empty it.
            if (
                stream not in self._streams_before_loop
                and not fcntl.fcntl(stream, fcntl.F_GETFL) & os.O_APPEND
            ):
                return (
                    f"{os.path.basename(name)} would be emptied when the script resumes; "
                    "open it before grid.resume"
                )
        return ""

    @placeholders.paused()
    def save(self) -> tuple[Snapshot, list[str]]:
        """Store the changed files. Return the snapshot and the hex hashes of the blobs it needs."""
        positions = {
            name: os.lseek(stream.fileno(), 0, os.SEEK_CUR)
            for name, stream in self._files_being_written()
            if stream is not None
        }
        # 1. Find what differs from the submitted files. The layer builder tracks the script's
        # changes for its workers, and `capture` brings it up to date. Its `version_of` is nonzero
        # for each name that it has seen change, even if the size and the mtime were preserved.
        self._layer_builder.capture()
        # `arrivals` remembers how the tasks' writes to each file were merged. A restarted script
        # won't know that, and applies later writes on top of the saved files. Forget it here too,
        # so that both runs get the same files.
        self._copy.arrivals.forget()
        now_ns = changes.now_ns()
        changed = self._changed_states()
        origins = opens.origins()
        # The list starts with the removals. Step 2 adds the files that exist.
        folder_changes = removals(changed, self._copy.first)
        blobs: list[str] = []
        # `store_file` fills a new cache, so the entries of changed and removed files drop out.
        cached_chunks = self._chunk_cache
        self._chunk_cache = {}

        def store_file(path: str, version: int = 0) -> Change:
            """Store a file's chunks, add their blobs to `blobs`, and return a nameless change."""
            # If the file has disappeared, `_store_chunks` raises the error.
            state = changes.state_of(path) or State(0)
            # A stub (a placeholder for a large file) already has a blob, and need not be read.
            whole_blob = large_files.stored_as(path)
            chunks = cached_chunks.get((state, version)) or (
                [whole_blob] if whole_blob else _store_chunks(path)
            )
            # A file that was modified in the current clock tick could change again without getting
            # a new timestamp, so its chunks must not be reused.
            if state.changed_ns < now_ns:
                self._chunk_cache[state, version] = chunks
            blobs.extend(chunk[0] for chunk in chunks if isinstance(chunk, tuple))
            return Change("", WHOLE, state.mode, chunks, time_ns=state.changed_ns)

        # 2. Store the job's folder. A file's origin says whether the script overwrote it or built
        # on an earlier version. The peer needs that when it collects the output files.
        for name, state in changed.items():
            path = self._copy.path(name)
            if state is None:
                continue
            if state.is_folder:
                folder_changes.append(Change(name, FOLDER, state.mode))
            elif state.is_link:
                folder_changes.append(
                    Change(name, LINK, state.mode, changes.target_of(path, self._copy.root))
                )
            else:
                file = store_file(path, self._layer_builder.version_of(name))
                folder_changes.append(
                    file._replace(name=name, before=origins.get(name, "").encode())
                )
        # 3. Store /tmp and home, first of this sandbox and then of the others. A name from before
        # the loop keeps the value None if its file is gone, so that `restore` removes it again.
        private: dict[str, Change | None] = dict.fromkeys(self._private_names_before_loop)
        for name, path in outside_writes.current.own().items():
            # Two copies of a task may run at once. The slower copy may still create and remove
            # files after the faster one has finished. A listed file can therefore disappear.
            with contextlib.suppress(FileNotFoundError):
                private[name] = store_file(path)
        # `left` lists the private files and the leftovers. Without any, there is nothing to save.
        leftovers = (
            outside_writes.current.leftovers().save(store_file)
            if outside_writes.current.left()
            else []
        )
        # The layer builder's `own` is `Snapshot.own`, and has nothing to do with the private files.
        return Snapshot(
            folder_changes, positions, self._layer_builder.own, private, leftovers
        ), blobs

    def _changed_states(self) -> dict[str, State | None]:
        """Return the states that differ from the submitted ones. None stands for a removal."""
        states = changes.scan(self._copy.root)
        submitted_states = self._copy.first
        return {
            name: states.get(name)
            for name in sorted(submitted_states.keys() | states.keys())
            if submitted_states.get(name) != states.get(name)
            or self._layer_builder.version_of(name)
        }

    @placeholders.paused()
    def restore(self, snapshot: Snapshot) -> None:
        """Restore the files, and the positions of open text files, from `snapshot`."""
        root = self._copy.root
        streams = self._files_being_written()
        saved_names = {change.name for change in snapshot.changes}
        for name in changes.scan(root):
            # The script created this file before the loop but had removed it by the time of the
            # checkpoint, so remove it again.
            if name not in saved_names and name not in self._copy.first:
                changes.remove(self._copy.path(name))
        for change in snapshot.changes:
            if change.kind == WHOLE:
                _write(path := changes.path_of(root, change.name), change)
                # Restoring looks like an overwrite, so log the file's real origin. If that is
                # unknown, assume that the file may build on an earlier version.
                opens.record(change.before.decode() or open_log.KEPT, path)
            else:
                changes.make(root, change)
        _restore_outside(snapshot)
        for name, stream in streams:
            if stream is not None and name in snapshot.positions:
                stream.seek(snapshot.positions[name])
        self._layer_builder.capture()
        self._layer_builder.own = snapshot.own

    def _files_being_written(self) -> list[tuple[str, io.TextIOWrapper | None]]:
        """Return the name and the flushed text stream of each file that is open for writing.

        The stream is None if the file isn't open as a plain text file.
        """
        names_by_inode = open_inodes(self._copy.root)
        # Add the open files in /tmp and home. Their names get a leading slash, which keeps them
        # apart from names in the job's folder. `open_inodes("/")` gives paths without that slash.
        if private_names := {
            path[1:]: f"/{name}" for name, path in outside_writes.current.own().items()
        }:
            names_by_inode |= {
                inode: private_names[path]
                for inode, path in open_inodes("/").items()
                if path in private_names
            }
        # Searching the heap is slow, so do it only if an open file has no known stream.
        if not names_by_inode.keys() <= self._streams_by_inode().keys():
            self._streams.update(
                thing for thing in gc.get_objects() if type(thing) is io.TextIOWrapper
            )
        streams = self._streams_by_inode()
        for inode in names_by_inode:
            if inode in streams:
                streams[inode].flush()
        return [(name, streams.get(inode)) for inode, name in names_by_inode.items()]

    def _streams_by_inode(self) -> dict[int, io.TextIOWrapper]:
        """Return the known text streams that write directly to a file, by the file's inode."""
        streams = {}
        for stream in self._streams:
            # A closed stream raises one of these errors.
            with contextlib.suppress(OSError, ValueError):
                if type(getattr(stream.buffer, "raw", None)) is io.FileIO and stream.writable():
                    streams[os.fstat(stream.fileno()).st_ino] = stream
        return streams


def _restore_outside(snapshot: Snapshot) -> None:
    """Restore the files in the sandboxes' /tmp and home."""
    private_files = outside_writes.current.own()
    for name, change in snapshot.private.items():
        if change is not None:
            # Files under hidden names, such as ~/.cache, count as the job's only once claimed.
            outside_writes.current.claim(path := outside_writes.current.path(name))
            _write(path, change)
        elif name in private_files:
            changes.remove(private_files[name])
    outside_writes.current.leftovers().restore(snapshot.leftovers, _write)


def _write(path: str, change: Change) -> None:
    """Write a file from the chunks in `change.data`. A writable file keeps its inode."""
    folder, name = os.path.split(path)
    # A chunk above the usual size is the (hash, size) of a whole large file, which was a stub: a
    # placeholder whose content is downloaded on first use.
    if change.data and isinstance(blob := change.data[0], tuple) and blob[1] > CHUNK_BYTES:
        changes.make(folder, change._replace(name=name, kind=DEFERRED, data=blob))
        return
    # The first chunk overwrites the file, and the others are appended. The file stays writable
    # until the last one is in.
    for number, chunk in enumerate(change.data or [b""]):
        data = chunk if isinstance(chunk, bytes) else changes.read_blob(chunk)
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


def _store_chunks(path: str) -> list[Chunk]:
    """Split a file into chunks, and store the large ones as blobs."""
    chunks: list[Chunk] = []
    with open(path, "rb") as file:
        while data := file.read(CHUNK_BYTES):
            chunks.append(
                data
                if len(data) <= INLINE_BYTES_MAX
                else (requests.current().put([data], len(data)), len(data))
            )
    return chunks
