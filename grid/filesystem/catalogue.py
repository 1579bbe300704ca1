"""The catalogue of `grid://`, the shared file system: the operations on its files.

The catalogue maps each path to a blob, and each blob to the peers that hold a copy. Several peers
replicate it with Raft, and each applies the same events (`events.py`) to its own `Catalogue`. The
paths are kept in a `Table` (`table.py`). Small files may share one blob, called a *pack*, and the
table keeps their records in compressed *blocks*. This module does no I/O.

- An operation changes either all the paths that it names or none, and has the same effect on every
  replica.
- Folders are not stored. A folder exists as long as it contains a file, and no path can be both a
  file and a folder.

When the network splits, each side may continue with its own *history* of the catalogue. When the
sides meet again, one catalogue is merged into the other. If a file exists on only one side, the
merge must know whether that side created the file or the other side removed it. We solve this as
observed-remove sets do, without tombstones (Bieniusa et al., 2012):

- Each file carries a *dot*, which identifies the log entry that wrote the file. A dot consists of
  the entry's history, Raft term and index. The first two are stored as one byte string, which
  the code calls `term`.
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

An *entry* of the table is one file or one block, and its *key* is its first path. Decompressing a
block is slow, so there are two ways to look into an entry:

- `origins(entry)` is a cheap summary without paths. It has one (record, number of files, size) for
  each group of files with the same blob, time and dot.
- `files_of(key, entry)` decompresses the entry, and gives each file's path and record.

Changing a path within a block expands the block into single entries. `table.close()` compresses
them again, and the table remains usable.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final, TypeAlias

import msgspec
from msgspec.structs import replace

from dht.core import codec
from dht.core.identity import PeerId
from grid.filesystem.events import (
    Collected,
    Confirmed,
    Content,
    Errno,
    Event,
    Merge,
    Outcome,
    Placed,
    Remove,
    Rename,
    Source,
    Write,
    WritePacked,
)
from grid.filesystem.table import (
    FILE_BYTES,
    PATH_BYTES_MAX,
    Block,
    Dot,
    File,
    PackedFile,
    Table,
    cost,
    files_of,
    origins,
    shared_start,
)
from grid.replication.raft.limits import SNAPSHOT_BYTES_MAX
from grid.storage.blobs.blob import BlobId, blob_id

BYTES_MAX: Final = SNAPSHOT_BYTES_MAX * 3 // 4
"""The limit on the estimated size of the table, which allows about 200,000 files that are blobs of
their own, or millions of packed files. The rest of the snapshot size limit is reserved for merges,
and for the records of blobs that no path refers to any more.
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
PACKED: Final = b"\x91"
"""The first byte of an encoded catalogue that has packs. It is msgpack's header for an array of one
item. Earlier releases ignore fields that they don't know, so without this wrapper they would read
such a catalogue without its packed files, and delete the packs as garbage.
"""

Clock: TypeAlias = dict[bytes, int]
"""A version vector, which maps each history and term to the highest index that has been seen."""


class Catalogue(msgspec.Struct, array_like=True, dict=True):
    """The state of the catalogue. Its Raft snapshot consists of the encoded fields.

    `files` and `blocks` are the entries of `table`, and are changed through it. `contents` has the
    size and the holders of each blob. `outcomes` says how recent events ended, by their ids.

    `awaited` is empty unless this history was started without a majority of the previous Raft
    group. In that case the history is *unconfirmed*, and `awaited` lists the previous group's
    voters. A `Confirmed` event clears the list once those voters cannot continue a rival history.

    `merging` holds the hash and the received bytes of another catalogue that is arriving in pieces.

    `has_packs` is true from the first `WritePacked` on. It stays true when the packed files are
    removed, because the log may still contain that event.
    """

    files: dict[str, File] = {}
    contents: dict[BlobId, Content] = {}
    clock: Clock = {}
    awaited: tuple[PeerId, ...] = ()
    outcomes: dict[bytes, Outcome] = {}
    merging: tuple[bytes, bytearray] | None = None
    blocks: dict[str, Block] = {}
    has_packs: bool = False

    def __post_init__(self) -> None:
        self.table = Table(self.files, self.blocks)
        self.links = self.table.links
        """The number of paths that refer to each blob. A blob without any is garbage."""

    def encode(self) -> bytes:
        """Return the catalogue's snapshot. The order of the dictionaries is preserved, because it
        shows which entries are oldest.
        """
        return msgspec.msgpack.encode((self,) if self.has_packs else self)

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
        self.table.close()
        # Record the dot as seen if the event affected files.
        if outcome.files:
            term, index = dot
            self.clock[term] = max(index, self.clock.get(term, 0))
        self.outcomes[event.id] = outcome
        if len(self.outcomes) > OUTCOMES_MAX:
            del self.outcomes[next(iter(self.outcomes))]
        return outcome

    def _write(self, write: Write, dot: Dot) -> Outcome:
        # Record the copies before any check. If the write is refused, they are then known as
        # garbage and get deleted.
        for content in write.contents:
            self._add_holders(content)
        files = dict(write.files)
        # Only a file that defines an SQL view has a signature, and only a packed file has a part,
        # which is its (offset, size) in the pack.
        signatures = dict(write.signatures)
        parts = write.parts if isinstance(write, WritePacked) else {}
        self.has_packs |= isinstance(write, WritePacked)
        for path, blob in files.items():
            if fault := self._obstacle(path, write.overwrite):
                return Outcome(fault, path)
            # One write must not use a path both as a file and as a folder.
            if blob not in self.contents or any(parent in files for parent in _parents(path)):
                return Outcome(Errno.EINVAL, path)
        # `cost` estimates the bytes that a path adds to the snapshot.
        growth = sum(cost(path) for path in files if self.table.get(path) is None)
        if self.table.bytes + growth > BYTES_MAX:
            return Outcome(Errno.ENFILE)
        for path, blob in files.items():
            self.table.link(
                path,
                PackedFile(blob, write.modified_s, dot, part=parts[path])
                if path in parts
                else File(blob, write.modified_s, dot, signatures.get(path, b"")),
            )
        return Outcome(files=len(files))

    def _obstacle(self, path: str, overwrite: bool) -> int:
        """Return the errno that prevents writing a file at `path`, or 0 if nothing does."""
        if self.table.is_folder(path):
            return Errno.EISDIR
        if "\0" in path or any(part in ("", ".", "..") for part in path.split("/")):
            return Errno.EINVAL
        if len(path.encode()) > PATH_BYTES_MAX:
            return Errno.ENAMETOOLONG
        if any(map(self.table.get, _parents(path))):
            return Errno.ENOTDIR
        if overwrite:
            return 0
        if self.table.get(path):
            return Errno.EEXIST
        # An unconfirmed history cannot guarantee that a path is unused, because a rival history may
        # have a file there. The writer must try again later.
        return Errno.EAGAIN if self.awaited else 0

    def _remove(self, remove: Remove) -> Outcome:
        for path in remove.paths:
            is_folder = self.table.is_folder(path)
            if self.table.get(path) is None and not (remove.recursive and is_folder):
                return Outcome(Errno.EISDIR if is_folder else Errno.ENOENT, path)
        return Outcome(files=sum(map(self.table.unlink, remove.paths)))

    def _rename(self, rename: Rename, dot: Dot) -> Outcome:
        """Move or copy a file or folder. No path changes until all checks have passed.

        The files get the new `dot`, so a merge sees them as newly written at the target.
        """
        source = rename.source
        target = rename.target
        table = self.table
        is_file = table.get(source) is not None
        # This only computes the entries that the target would get.
        new_entries = table.moved(source, target, dot)
        if not new_entries:
            return Outcome(Errno.ENOENT, source)
        if source == target:
            return Outcome()
        # The root ("") can't be moved or replaced, and a folder can't move into itself.
        if not source or not target or target.startswith(source + "/"):
            return Outcome(Errno.EINVAL, target)
        fault = self._obstacle(target, rename.overwrite)
        # `_obstacle` assumes that a file is written, so its answer is adjusted for a folder. A
        # folder may replace another only if both `overwrite` and `replace` are set.
        is_onto_folder = not is_file and fault == Errno.EISDIR
        if is_onto_folder and not rename.overwrite:
            fault = Errno.EEXIST
        elif is_onto_folder:
            fault = 0 if rename.replace else Errno.ENOTEMPTY
        elif not is_file and table.get(target):
            fault = Errno.ENOTDIR
        if fault or any(
            (entry.longest if isinstance(entry, Block) else len(key.encode())) > PATH_BYTES_MAX
            for key, entry in new_entries.items()
        ):
            return Outcome(fault or Errno.ENAMETOOLONG, target)
        # A copy adds whole entries, while a move only changes the lengths of their paths.
        growth = (
            sum(map(cost, new_entries, new_entries.values()))
            if rename.copy
            else len(new_entries) * (cost(target) - cost(source))
        )
        if table.bytes + growth > BYTES_MAX:
            return Outcome(Errno.ENFILE)
        if not rename.copy:
            table.unlink(source)
        table.unlink(target)
        for key, entry in new_entries.items():
            table.link(key, entry)
        return Outcome(
            files=sum(count for each in new_entries.values() for _, count, _ in origins(each))
        )

    def _add_holders(self, content: Content) -> None:
        record = self.contents.get(content.blob, content)
        holders = tuple(dict.fromkeys(record.holders + content.holders))
        self.contents[content.blob] = replace(record, holders=holders[-HOLDERS_MAX:])

    def _place(self, placed: Placed) -> None:
        """Record that a peer has gained or lost copies of blobs."""
        for blob in placed.gained:
            if record := self.contents.get(blob):
                self._add_holders(replace(record, holders=(placed.peer,)))
        for blob in placed.lost:
            if record := self.contents.get(blob):
                self.contents[blob] = replace(
                    record, holders=tuple(peer for peer in record.holders if peer != placed.peer)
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
            return Outcome(Errno.EBUSY)
        data[piece.offset : piece.offset + len(piece.data)] = piece.data
        if len(data) < piece.total:
            return Outcome()
        self.merging = None
        try:
            other = decode(data)
        except codec.CodecError:
            return Outcome(Errno.EINVAL)
        # The pieces may have come from several senders, so the whole is checked against its hash.
        if blob_id(data) != digest or any(blob not in other.contents for blob in other.links):
            return Outcome(Errno.EINVAL)
        self.has_packs |= bool(other.blocks)
        if _claims_future_entries(other.clock, dot):
            return self._quarantine(other, dot)
        # `WORKER` means that the sender may not submit jobs, so its merge must destroy no file.
        return Outcome(files=self._merge(other, dot, keep=piece.source is Source.WORKER))

    def _quarantine(self, other: Catalogue, dot: Dot) -> Outcome:
        """Put the new files of `other` into `CONFLICTS`, instead of merging `other` into this
        catalogue.

        This is for a catalogue that is implausible, because its clock claims log entries that don't
        exist yet. No existing file is changed. The outcome's `path` is `CONFLICTS`.
        """
        files = (each for entry in other.table.entries() for each in files_of(*entry))
        unseen = ((path, file) for path, file in files if not covers(self.clock, [file.dot]))
        new_files = dict(islice(unseen, BYTES_MAX // FILE_BYTES))
        # An untrusted catalogue must not use up the space that other writers need.
        if self.table.bytes + sum(map(cost, new_files)) > BYTES_MAX // 2:
            return Outcome(Errno.ENFILE)
        for path, file in new_files.items():
            self.contents.setdefault(file.blob, other.contents[file.blob])
            self._set_aside(path, file, dot)
        return Outcome(path=CONFLICTS, files=len(new_files))

    def _set_aside(self, path: str, file: File, dot: Dot) -> None:
        """Add a file below `CONFLICTS`, under a name made from its path and its hash."""
        new_path = f"{CONFLICTS}/{path}.{file.blob.hex()[:12]}"
        # If that name is unusable or has other content, use a name in the root folder instead.
        is_usable = not self._obstacle(new_path, overwrite=True)
        if not is_usable or _content(self.table.get(new_path) or file) != _content(file):
            new_path = f"{CONFLICTS}.{_content(file)}"
        self.table.link(new_path, replace(file, dot=dot))

    def _merge(self, other: Catalogue, dot: Dot, keep: bool) -> int:
        """Apply the changes that `other` has made since the two histories split. Return the number
        of conflicting paths.

        `keep` is true if `other` comes from a less trusted peer. Files that it has removed or
        replaced are then kept in `CONFLICTS`.

        The outcome is decided file by file. To save time, a block is passed over if both sides
        have it, and is handled as a whole if only one side has its folder.
        """
        conflicts = self._merge_removals(other, dot, keep) + self._merge_additions(other, dot, keep)
        for term, index in other.clock.items():
            self.clock[term] = max(index, self.clock.get(term, 0))
        return conflicts

    def _merge_removals(self, other: Catalogue, dot: Dot, keep: bool) -> int:
        """Remove our files that `other` has seen but has since removed or replaced.

        With `keep`, they move to `CONFLICTS` instead. Return the number of files that were moved.
        """
        conflicts = 0
        for key, entry in self.table.entries():
            seen_by_other = [covers(other.clock, [origin.dot]) for origin, _, _ in origins(entry)]
            # `other` can't have removed files that it never saw, or a block that it still has.
            if not any(seen_by_other) or other.blocks.get(key) == entry:
                continue
            # If it saw the whole block and no longer has the folder, it removed all those files.
            if not keep and all(seen_by_other) and other._lacks_folder_of(key, entry):
                self.table.unlink_block(key)
                continue
            # `neighbours` gives the files of the other side's block around `key`. Comparing with
            # those first saves a lookup for each unchanged file.
            their_block_files = dict(other.table.neighbours(key))
            # With `keep`, a file that is already in `CONFLICTS` stays where it is.
            for path, our_file in files_of(key, entry):
                if (
                    their_block_files.get(path) != our_file
                    and covers(other.clock, [our_file.dot])
                    and other.table.get(path) != our_file
                    and not (keep and path.startswith(CONFLICTS))
                ):
                    self.table.unlink(path)
                    if keep:
                        self._set_aside(path, our_file, dot)
                        conflicts += 1
            self.table.close()
        return conflicts

    def _merge_additions(self, other: Catalogue, dot: Dot, keep: bool) -> int:
        """Add the files of `other` that our clock doesn't cover. Return the number of conflicts.

        A block can't conflict if all its files are new and we lack its folder, so it is taken
        without being decompressed. Other entries are merged file by file.
        """
        # Classify all entries before adding any. Adding a folder's first block creates the folder,
        # and its other blocks would then no longer qualify.
        whole_blocks = []
        entries_to_expand = []
        for key, entry in other.table.entries():
            new_origins = [
                origin for origin, _, _ in origins(entry) if not covers(self.clock, [origin.dot])
            ]
            for origin in new_origins:
                self._add_holders(other.contents[origin.blob])
            # The paths in a less trusted peer's block must be checked, so it is never taken whole.
            if (
                not keep
                and len(new_origins) == len(origins(entry))
                and self._lacks_folder_of(key, entry)
            ):
                whole_blocks.append((key, entry))
            elif new_origins:
                entries_to_expand.append((key, entry))
        for key, entry in whole_blocks:
            self.table.link(key, entry)
        conflicts = 0
        for key, entry in entries_to_expand:
            conflicts += sum(self._merge_file(*each, dot) for each in files_of(key, entry))
            self.table.close()
        return conflicts

    def _merge_file(self, path: str, their_file: File, dot: Dot) -> bool:
        """Add another history's file if it is new. Return whether its path was in conflict."""
        if covers(self.clock, [their_file.dot]):
            return False
        our_file = self.table.get(path)
        if our_file is None and not self._obstacle(path, overwrite=True):
            self.table.link(path, their_file)
            return False
        # Both sides wrote this path, and we keep our file. A third replica may have merged the same
        # two histories the other way round, and kept the other file. Its clock then covers our
        # file's old dot, so a later merge with that replica would treat our file as removed. A new
        # dot prevents this.
        if our_file is not None:
            self.table.link(path, replace(our_file, dot=dot))
        if our_file is None or _content(our_file) != _content(their_file):
            self._set_aside(path, their_file, dot)
        return True

    def _lacks_folder_of(self, key: str, entry: File | Block) -> bool:
        """Return whether `entry` is a block, and the folder that contains all its files neither
        exists here nor is obstructed by a file.
        """
        if not isinstance(entry, Block):
            return False
        folder = shared_start(key, entry.last).rpartition("/")[0]
        return not (self._obstacle(folder, overwrite=True) or self.table.get(folder))


def decode(snapshot: bytes | bytearray) -> Catalogue:
    """Return the catalogue that `Catalogue.encode` wrote. Raises CodecError."""
    # Skip the first byte if it is `PACKED` (True counts as 1).
    return codec.decode(memoryview(snapshot)[snapshot.startswith(PACKED) :], Catalogue)


def covers(clock: Clock, dots: Iterable[Dot]) -> bool:
    """Return whether `clock` has seen all of `dots`."""
    return all(index <= clock.get(term, 0) for term, index in dots)


def _claims_future_entries(clock: Clock, dot: Dot) -> bool:
    """Return whether `clock` claims to have seen entries of our history that come after `dot`.

    Such entries do not exist yet. Once they do, they may write files. If we accepted the clock,
    later merges would treat those files as removed.
    """
    our_term, our_index = dot
    # The term is in decimal, so lengths are compared first: "10" must come after "9".
    claimed_entries = (
        (len(term), term, index)
        for term, index in clock.items()
        if term[:HISTORY_BYTES] == our_term[:HISTORY_BYTES]
    )
    return any(each > (len(our_term), our_term, our_index) for each in claimed_entries)


def _parents(path: str) -> Iterator[str]:
    while path := path.rpartition("/")[0]:
        yield path


def _content(file: File) -> str:
    """Return a name for the bytes that a file refers to."""
    return file.blob.hex() + ("-{}-{}".format(*file.part) if isinstance(file, PackedFile) else "")
