"""The catalogue of `grid://`, the shared file system: the table of files, and its operations.

The catalogue maps each path to a blob, and each blob to the peers that hold a copy. Several peers
replicate it with Raft, and each applies the same events (`events.py`) to its own `Catalogue`. This
module does no I/O.

- An operation changes either all the paths that it names or none, and has the same effect on every
  replica.
- Folders are not stored. A folder exists as long as it contains a file, and no path can be both a
  file and a folder.

When the network splits, each side may continue with its own *history* of the catalogue. When the
sides meet again, one catalogue is merged into the other. If a file exists on only one side, the
merge must know whether that side created the file or the other side removed it. We solve this as
observed-remove sets do, without tombstones (Bieniusa et al., 2012):

- Each file carries a *dot*, which identifies the log entry that wrote the file. A dot consists of
  the entry's history, Raft term and index.
- Each catalogue has a *clock*, a version vector that summarises all the dots that it has seen.

If the other side lacks a file although its clock covers the file's dot, that side removed the file.
If its clock does not cover the dot, the file is new. For example, both sides start with the file
`a`. Side 1 removes `a`, while side 2 writes `b`. Side 1 has seen the dot of `a` but not the dot of
`b`, so the merged catalogue contains only `b`.

A merge does not lose concurrent writes. If both sides wrote different contents to one path, the
incoming file goes to `lost+found`. The incoming catalogue may come from a peer that is allowed to
run tasks but not to submit jobs. Such a peer is less trusted and could invent a history. A merge of
such a peer's catalogue is therefore not allowed to destroy files. Any file that would be removed or
replaced goes to `lost+found` too.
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
"""The maximum length of a path in bytes. Amazon S3 has the same limit."""
FILE_BYTES: Final = 200
"""The estimated size of one file's records in a snapshot of the catalogue, without its path."""
BYTES_MAX: Final = SNAPSHOT_BYTES_MAX * 3 // 4
"""The limit on the estimated size of all files' records, which allows about 200,000 files. The rest
of the snapshot size limit is reserved for merges, and for the records of blobs that no path refers
to any more.
"""
HOLDERS_MAX: Final = 8
"""The maximum number of holders (peers with a copy) recorded per blob, reachable or not."""
OUTCOMES_MAX: Final = 8_192
"""The number of recent events whose outcomes are remembered. A remembered event is not applied
again if its sender retries. This relies on fewer than `OUTCOMES_MAX` events being committed between
the first attempt and the retry.
"""
HISTORY_BYTES: Final = 10
"""The length of a history's id. A dot's first element is this id and the Raft term in decimal."""
CONFLICTS: Final = "lost+found"
"""The folder that receives the files that a merge would otherwise lose."""

Dot: TypeAlias = tuple[bytes, int]
"""The identity of a log entry: its history and Raft term as one byte string, and its index."""
Clock: TypeAlias = dict[bytes, int]
"""A version vector, which maps each history and term to the highest index that has been seen."""


class File(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The catalogue's record for one path. Only an SQL view has a `signature` (see `views.py`)."""

    blob: BlobId
    modified_s: codec.Time
    dot: Dot
    signature: Signature = b""


class Catalogue(msgspec.Struct, array_like=True, dict=True):
    """The state of the catalogue. Its Raft snapshot consists of the encoded fields.

    `awaited` is empty unless this history was started without a majority of the previous Raft
    group. In that case the history is *unconfirmed*, and `awaited` lists the previous group's
    voters. A `Confirmed` event clears the list once those voters cannot continue a rival history.

    `merging` holds the hash and the received bytes of another catalogue that is arriving in pieces.
    """

    files: dict[str, File] = {}
    contents: dict[BlobId, Content] = {}
    clock: Clock = {}
    awaited: tuple[PeerId, ...] = ()
    outcomes: dict[bytes, Outcome] = {}
    merging: tuple[bytes, bytearray] | None = None

    def __post_init__(self) -> None:
        self.links = Counter(file.blob for file in self.files.values())
        """The number of paths that refer to each blob."""
        self._paths = sorted(self.files)
        self._bytes = sum(map(_cost, self._paths))

    def encode(self) -> bytes:
        """Return the catalogue's snapshot. The order of the dictionaries is preserved, because it
        shows which entries are oldest.
        """
        return msgspec.msgpack.encode(self)

    # ---- reading ----

    def below(self, folder: str) -> list[str]:
        """Return the paths of all files in a folder, at any depth, sorted."""
        return self._paths[slice(*self._span(folder))]

    def is_folder(self, path: str) -> bool:
        """Return whether `path` is the root or has files below it."""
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
        """Return the range of positions in the sorted `_paths` that lie below `folder`."""
        if not folder:
            return 0, len(self._paths)
        # "0" is the character after "/", so it sorts just after all paths in the folder.
        return bisect_left(self._paths, folder + "/"), bisect_left(self._paths, folder + "0")

    # ---- changing ----

    def apply(self, event: Event, dot: Dot) -> Outcome:
        """Apply the event of the log entry `dot`, and return its outcome.

        If the event was already applied, nothing changes and the first outcome is returned.
        """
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
                outcome = self._collect_merge_piece(operation, dot)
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
            self._add_holders(content)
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
        """Return the errno that prevents writing a file at `path`, or 0 if nothing does."""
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
        # An unconfirmed history cannot guarantee that a path is unused, because a rival history may
        # have a file there. The writer must try again later.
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
        """Remove a file, or all files below a folder. Return the number of files removed."""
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

    def _add_holders(self, content: Content) -> None:
        known = self.contents.get(content.blob, content)
        holders = tuple(dict.fromkeys(known.holders + content.holders))
        self.contents[content.blob] = replace(known, holders=holders[-HOLDERS_MAX:])

    def _place(self, placed: Placed) -> None:
        for blob in placed.gained:
            if known := self.contents.get(blob):
                self._add_holders(replace(known, holders=(placed.peer,)))
        for blob in placed.lost:
            if known := self.contents.get(blob):
                self.contents[blob] = replace(
                    known, holders=tuple(peer for peer in known.holders if peer != placed.peer)
                )

    # ---- merging ----

    def _collect_merge_piece(self, piece: Merge, dot: Dot) -> Outcome:
        """Collect one piece of another history's catalogue, and merge that catalogue when it is
        complete.

        Only one catalogue is collected at a time. If the first piece of a different catalogue
        arrives, the unfinished catalogue is dropped. Its sender must start again.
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
        # The pieces may have come from several senders, so the whole is checked against its hash.
        if blob_id(bytes(data)) != digest or any(
            blob not in other.contents for blob in other.links
        ):
            return Outcome(errno.EINVAL)
        if _claims_future_entries(other.clock, dot):
            return self._quarantine(other, dot)
        return Outcome(files=self._merge(other, dot, keep=piece.source is Source.WORKER))

    def _quarantine(self, other: Catalogue, dot: Dot) -> Outcome:
        """Put the new files of `other` into `CONFLICTS`, instead of merging `other` into this
        catalogue.

        This is for a catalogue that is implausible, because its clock claims log entries that don't
        exist yet. No existing file is changed. The outcome's `path` is `CONFLICTS`.
        """
        new = {
            path: file for path, file in other.files.items() if not covers(self.clock, [file.dot])
        }
        # An untrusted catalogue must not use up the space that other writers need.
        if self._bytes + sum(map(_cost, new)) > BYTES_MAX // 2:
            return Outcome(errno.ENFILE)
        for path, file in new.items():
            self.contents.setdefault(file.blob, other.contents[file.blob])
            self._set_aside(path, file, dot)
        return Outcome(path=CONFLICTS, files=len(new))

    def _set_aside(self, path: str, file: File, dot: Dot) -> None:
        """Add a file below `CONFLICTS`, under a name made from its path and its hash."""
        aside = f"{CONFLICTS}/{path}.{file.blob.hex()[:12]}"
        taken = self._obstacle(aside, True) or self.files.get(aside, file).blob != file.blob
        self._link(f"{CONFLICTS}.{file.blob.hex()}" if taken else aside, replace(file, dot=dot))

    def _merge(self, other: Catalogue, dot: Dot, keep: bool) -> int:
        """Apply the changes that `other` has made since the two histories split. Return the number
        of conflicting paths.

        If `keep` is true, files that `other` has removed or replaced are moved to `CONFLICTS`.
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
            self._add_holders(other.contents[theirs.blob])
            rival = self.files.get(path)
            if rival is None and not self._obstacle(path, True):
                self._link(path, theirs)
                continue
            conflicts += 1
            # Both sides wrote this path, and we keep our file. A third replica may have merged the
            # same two histories the other way round, and kept the other file. Its clock then covers
            # our file's old dot, so a later merge with that replica would treat our file as
            # removed. A new dot prevents this.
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
    """Return whether `clock` has seen all of `dots`."""
    return all(index <= clock.get(term, 0) for term, index in dots)


def _claims_future_entries(clock: Clock, dot: Dot) -> bool:
    """Return whether `clock` claims to have seen entries of our history that come after `dot`.

    Such entries do not exist yet. Once they do, they may write files. If we accepted the clock,
    later merges would treat those files as removed.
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
    """Estimate how many bytes the file at `path` adds to the catalogue's snapshot."""
    return FILE_BYTES + len(path.encode()) + SIGNATURE_BYTES_MAX * is_view(path)
