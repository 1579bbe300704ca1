"""The state that the catalogue's log builds: path → content → holders. No I/O.

Rules:
- an operation changes everything that it names or nothing, and the same on all replicas;
- a folder exists while there is a file in it. No path is both a file and a folder;
- each file carries the *dot* of the entry that wrote it (its leader's term and its index), and the
  catalogue a version vector of all dots that it has seen. So two histories merge as observed-remove
  sets do, without tombstones (Bieniusa et al., 2012). Where both wrote one path, no content is
  lost;
- nobody can check what a worker says happened in its history, so merging that destroys nothing.
"""

from __future__ import annotations

import errno
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final, TypeAlias

import msgspec
from msgspec.structs import replace

from dht.core.identity import PeerId
from grid.filesystem.events import (
    SIGNATURE_BYTES_MAX,
    Collected,
    Confirmed,
    Content,
    Event,
    Merge,
    Outcome,
    Placed,
    Remove,
    Rename,
    Signature,
    Source,
    Write,
)
from grid.filesystem.views import is_view
from grid.protocol import codec
from grid.replication.raft.limits import SNAPSHOT_BYTES_MAX
from grid.storage.blobs.blob import BlobId, blob_id

PATH_BYTES_MAX: Final = 1024
"""As in S3."""
FILE_BYTES: Final = 200
"""What a file and its content take in a snapshot, beside its path."""
BYTES_MAX: Final = SNAPSHOT_BYTES_MAX * 3 // 4
"""For all files, about 200,000. The rest of a snapshot is for garbage and merges."""
HOLDERS_MAX: Final = 8
"""Remembered for one content, those that are away included."""
OUTCOMES_MAX: Final = 8_192
"""Of the latest events: more than are committed while one of them is sent again."""
HISTORY_BYTES: Final = 10
"""Of a history's name. In a dot, the term follows it in decimal digits."""
CONFLICTS: Final = "lost+found"

Dot: TypeAlias = tuple[bytes, int]
Clock: TypeAlias = dict[bytes, int]


class File(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What a path stands for."""

    blob: BlobId
    modified_s: codec.Time
    dot: Dot
    signature: Signature = b""


class Catalogue(msgspec.Struct, array_like=True, dict=True):
    """Its fields are its snapshot. awaited: the voters from which this branch split, until it is
    confirmed.
    """

    files: dict[str, File] = {}
    contents: dict[BlobId, Content] = {}
    clock: Clock = {}
    awaited: tuple[PeerId, ...] = ()
    outcomes: dict[bytes, Outcome] = {}
    merging: tuple[bytes, bytearray] | None = None

    def __post_init__(self) -> None:
        self.links = Counter(file.blob for file in self.files.values())
        """How many names each content has."""
        self._paths = sorted(self.files)
        self._bytes = sum(map(_cost, self._paths))

    def encode(self) -> bytes:
        """Return its snapshot. Tables keep their order, which says what is oldest."""
        return msgspec.msgpack.encode(self)

    # ---- reading ----

    def below(self, folder: str) -> list[str]:
        """Return the paths of all files in a folder, at any depth, sorted."""
        return self._paths[slice(*self._span(folder))]

    def is_folder(self, path: str) -> bool:
        """Return whether it is the root, or there are files below it."""
        lo, hi = self._span(path)
        return not path or lo < hi

    def children(self, folder: str) -> Iterator[str]:
        """Yield the paths of the files and folders in a folder."""
        at, end = self._span(folder)
        while at < end:
            path = self._paths[at]
            cut = path.find("/", len(folder) + 1)
            yield path if cut < 0 else path[:cut]
            at = at + 1 if cut < 0 else self._span(path[:cut])[1]

    def _span(self, folder: str) -> tuple[int, int]:
        if not folder:
            return 0, len(self._paths)
        # "0" follows "/"
        return bisect_left(self._paths, folder + "/"), bisect_left(self._paths, folder + "0")

    # ---- changing ----

    def apply(self, event: Event, dot: Dot) -> Outcome:
        """Carry out an event, unless that was done before."""
        if event.id in self.outcomes:
            return self.outcomes[event.id]
        outcome = Outcome()
        match operation := event.operation:
            case Write():
                outcome = self._write(operation, dot)
            case Remove():
                outcome = self._remove(operation)
            case Rename():
                outcome = self._rename(operation, dot)
            case Merge():
                outcome = self._gather(operation, dot)
            case Placed():
                self._place(operation)
            case Collected():
                for blob in operation.blobs:
                    if blob not in self.links:
                        self.contents.pop(blob, None)
            case Confirmed():
                self.awaited = ()
        if outcome.files:
            self.clock[dot[0]] = max(dot[1], self.clock.get(dot[0], 0))
        self.outcomes[event.id] = outcome
        if len(self.outcomes) > OUTCOMES_MAX:
            del self.outcomes[next(iter(self.outcomes))]
        return outcome

    def _write(self, write: Write, dot: Dot) -> Outcome:
        for content in write.contents:
            self._learn(content)
        files, signatures = dict(write.files), dict(write.signatures)
        for path, blob in files.items():
            if fault := self._obstacle(path, write.overwrite):
                return Outcome(fault, path)
            if blob not in self.contents or any(parent in files for parent in _parents(path)):
                return Outcome(errno.EINVAL, path)
        if self._bytes + sum(_cost(path) for path in files if path not in self.files) > BYTES_MAX:
            return Outcome(errno.ENFILE)
        for path, blob in files.items():
            self._link(path, File(blob, write.modified_s, dot, signatures.get(path, b"")))
        return Outcome(files=len(files))

    def _obstacle(self, path: str, overwrite: bool) -> int:
        """Return why no file can be put at a path, or 0."""
        if self.is_folder(path):
            return errno.EISDIR
        if "\0" in path or any(part in ("", ".", "..") for part in path.split("/")):
            return errno.EINVAL
        if len(path.encode()) > PATH_BYTES_MAX:
            return errno.ENAMETOOLONG
        if any(parent in self.files for parent in _parents(path)):
            return errno.ENOTDIR
        if overwrite:
            return 0
        return errno.EEXIST if path in self.files else errno.EAGAIN if self.awaited else 0

    def _remove(self, remove: Remove) -> Outcome:
        for path in remove.paths:
            if path not in self.files and not (remove.recursive and self.is_folder(path)):
                return Outcome(errno.EISDIR if self.is_folder(path) else errno.ENOENT, path)
        return Outcome(files=sum(self._unlink(path) for path in remove.paths))

    def _rename(self, rename: Rename, dot: Dot) -> Outcome:
        source, target = rename.source, rename.target
        of_file = source in self.files
        moved = {
            target + path[len(source) :]: self.files[path]
            for path in ([source] if of_file else self.below(source))
        }
        if not moved:
            return Outcome(errno.ENOENT, source)
        if source == target:
            return Outcome()
        if not source or not target or target.startswith(source + "/"):
            return Outcome(errno.EINVAL, target)
        fault = self._obstacle(target, rename.overwrite)
        if not of_file and fault == errno.EISDIR:
            fault = (
                errno.EEXIST if not rename.overwrite else 0 if rename.replace else errno.ENOTEMPTY
            )
        elif not of_file and target in self.files:
            fault = errno.ENOTDIR
        if fault or any(len(path.encode()) > PATH_BYTES_MAX for path in moved):
            return Outcome(fault or errno.ENAMETOOLONG, target)
        growth = (
            sum(map(_cost, moved)) if rename.copy else len(moved) * (_cost(target) - _cost(source))
        )
        if self._bytes + growth > BYTES_MAX:
            return Outcome(errno.ENFILE)
        if not rename.copy:
            self._unlink(source)
        self._unlink(target)
        for path, file in moved.items():
            self._link(path, replace(file, dot=dot))
        return Outcome(files=len(moved))

    def _link(self, path: str, file: File) -> None:
        if path in self.files:
            self._unlink(path)
        insort(self._paths, path)
        self.files[path] = (
            replace(file, signature=b"") if file.signature and not is_view(path) else file
        )
        self.links[file.blob] += 1
        self._bytes += _cost(path)

    def _unlink(self, path: str) -> int:
        """Remove a file, or all in a folder; return how many."""
        at = bisect_left(self._paths, path)
        lo, hi = (at, at + 1) if path in self.files else self._span(path)
        for each in self._paths[lo:hi]:
            blob = self.files.pop(each).blob
            self._bytes -= _cost(each)
            self.links[blob] -= 1
            if not self.links[blob]:
                del self.links[blob]
        del self._paths[lo:hi]
        return hi - lo

    def _learn(self, content: Content) -> None:
        known = self.contents.get(content.blob, content)
        holders = tuple(dict.fromkeys(known.holders + content.holders))
        self.contents[content.blob] = replace(known, holders=holders[-HOLDERS_MAX:])

    def _place(self, placed: Placed) -> None:
        for blob in placed.gained:
            if known := self.contents.get(blob):
                self._learn(replace(known, holders=(placed.peer,)))
        for blob in placed.lost:
            if known := self.contents.get(blob):
                self.contents[blob] = replace(
                    known, holders=tuple(peer for peer in known.holders if peer != placed.peer)
                )

    # ---- merging ----

    def _gather(self, piece: Merge, dot: Dot) -> Outcome:
        """Take a piece. One catalogue comes at a time: a later one makes the earlier begin
        again.
        """
        if self.merging is None or (piece.offset == 0 and self.merging[0] != piece.digest):
            self.merging = piece.digest, bytearray()
        digest, data = self.merging
        if digest != piece.digest or piece.offset > len(data) or piece.total > SNAPSHOT_BYTES_MAX:
            return Outcome(errno.EBUSY)
        data[piece.offset : piece.offset + len(piece.data)] = piece.data
        if len(data) < piece.total:
            return Outcome()
        self.merging = None
        try:
            other = msgspec.msgpack.decode(data, type=Catalogue)
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return Outcome(errno.EINVAL)
        # Pieces may have come from several senders.
        if blob_id(bytes(data)) != digest or any(
            blob not in other.contents for blob in other.links
        ):
            return Outcome(errno.EINVAL)
        if _foresees(other.clock, dot):
            return self._take_aside(other, dot)
        return Outcome(files=self._merge(other, dot, keep=piece.source is Source.WORKER))

    def _take_aside(self, other: Catalogue, dot: Dot) -> Outcome:
        """Keep what is new in another history, and believe nothing of it. The outcome names
        CONFLICTS.
        """
        new = {
            path: file for path, file in other.files.items() if not covers(self.clock, [file.dot])
        }
        if self._bytes + sum(map(_cost, new)) > BYTES_MAX // 2:  # it shall not take others' room
            return Outcome(errno.ENFILE)
        for path, file in new.items():
            self.contents.setdefault(file.blob, other.contents[file.blob])
            self._set_aside(path, file, dot)
        return Outcome(path=CONFLICTS, files=len(new))

    def _set_aside(self, path: str, file: File, dot: Dot) -> None:
        aside = f"{CONFLICTS}/{path}.{file.blob.hex()[:12]}"
        taken = self._obstacle(aside, True) or self.files.get(aside, file).blob != file.blob
        self._link(f"{CONFLICTS}.{file.blob.hex()}" if taken else aside, replace(file, dot=dot))

    def _merge(self, other: Catalogue, dot: Dot, keep: bool) -> int:
        """Do what the other history did since the two parted; return the number of paths in
        conflict.

        keep: set aside what it has removed or replaced.
        """
        conflicts = 0
        for path, mine in list(self.files.items()):
            if (
                covers(other.clock, [mine.dot])
                and other.files.get(path) != mine
                and not (keep and path.startswith(CONFLICTS))
            ):
                self._unlink(path)
                if keep:
                    self._set_aside(path, mine, dot)
                    conflicts += 1
        for path, theirs in other.files.items():
            if covers(self.clock, [theirs.dot]):
                continue
            self._learn(other.contents[theirs.blob])
            rival = self.files.get(path)
            if rival is None and not self._obstacle(path, True):
                self._link(path, theirs)
                continue
            conflicts += 1
            # a new dot: a merge the other way round has seen both, and would remove it
            if rival is not None:
                self._link(path, replace(rival, dot=dot))
            if rival is None or rival.blob != theirs.blob:
                self._set_aside(path, theirs, dot)
        for term, index in other.clock.items():
            self.clock[term] = max(index, self.clock.get(term, 0))
        return conflicts


def decode(snapshot: bytes) -> Catalogue:
    """Return the catalogue that `Catalogue.encode` wrote. Raises CodecError."""
    return codec.decode(snapshot, Catalogue)


def covers(clock: Clock, dots: Iterable[Dot]) -> bool:
    """Return whether a history has seen all these entries."""
    return all(index <= clock.get(term, 0) for term, index in dots)


def _foresees(clock: Clock, dot: Dot) -> bool:
    """Return whether a clock names later entries of this dot's history: later merges would remove
    their files.
    """
    ours = (
        (len(term), term, index)
        for term, index in clock.items()
        if term[:HISTORY_BYTES] == dot[0][:HISTORY_BYTES]
    )
    return any(each > (len(dot[0]), *dot) for each in ours)


def _parents(path: str) -> Iterator[str]:
    while path := path.rpartition("/")[0]:
        yield path


def _cost(path: str) -> int:
    return FILE_BYTES + len(path.encode()) + SIGNATURE_BYTES_MAX * is_view(path)
