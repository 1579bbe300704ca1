"""The journal, which stores one replica of a Raft log on disk.

A replica is one machine's copy of a replicated log. Its journal is a folder with two files. `log`
has one checksummed frame for each write (see `format.py`), and `mark` records how much of `log` was
synced. `grid.replication.raft_loop` writes to the journal, and relies on the records being on disk
when `write` returns.

A file cannot be trusted after a failed write or fsync. The page cache may then show bytes that are
not on disk, and a second fsync could succeed without writing them (Rebello et al., "Can
Applications Recover from fsync Failures?", ATC 2020). The journal therefore keeps its whole content
in memory, and can rewrite the file from there. A rewrite creates a new file, syncs it, renames it
over the old one, and syncs the folder. The file is rewritten in three cases:

- A write has failed. The rewrite is retried until it succeeds. Meanwhile the replica sends no
  messages, and its group continues without it.
- The journal is being opened. The previous process may have crashed between a write and its fsync.
  Its last records could then be readable from the page cache without being on disk.
- A snapshot is stored. This is the only way in which old records are removed.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from dht.core.identity import short_id
from grid.protocol import codec
from grid.protocol.branches import Branch
from grid.protocol.codec import CodecError, SizedBlob
from grid.protocol.errors import PeerError
from grid.protocol.job import SignedSpec
from grid.protocol.lineage import Lineage
from grid.replication.journal.format import Chain, Frames, pack_mark, unpack_mark
from grid.replication.raft.effects import Persist
from grid.replication.raft.log import Durable, InvariantError
from grid.replication.raft.messages import NodeId, Record, Snapshot
from grid.storage.blobs.disk import (
    Disk,
    opened,
    read_pieces,
    sync_folder,
    unlink_quietly,
    write_all,
)

FORMAT: Final = 2
LOG_NAME: Final = "log"
NEW_NAME: Final = "log.new"
MARK_NAME: Final = "mark"
PRIVATE_MODE: Final = 0o600
RETRY_S: Final = 1.0
"""The delay before a failed write is retried, for example on a full disk."""
log = logging.getLogger(__name__)

FaultHook = Callable[[str], None]
"""A function that lets tests simulate a crash during a write. It is called at each step with the
step's name.
"""


def no_fault(point: str) -> None:
    """Do nothing. This is the default `FaultHook`."""


class JournalDamaged(PeerError):
    """The journal may have lost records that the replica had acknowledged.

    The replica must not vote again. It can only rejoin its group as a new member with an empty log.
    """

    code = "journal_damaged"


class JournalTooNew(PeerError):
    """A newer release of peergrid wrote this journal, in a format that this release cannot read."""


class ReplicaInfo(codec.Struct, frozen=True):
    """The fixed facts about a replica, which are stored at the start of its journal."""

    job: bytes
    branch: Branch
    """The branch that this log belongs to. A job gets a new branch (a separate history) when it
    continues without most of its replicas. See `grid.protocol.branches`.
    """
    node: NodeId
    signed: SignedSpec
    """The job's description, signed by its submitter."""
    blobs: tuple[SizedBlob, ...] = ()
    """The hash and size of each file that a peer needs in order to run the job's script."""
    wrapped_key: bytes = b""
    """The job's key, encrypted for this peer (see `grid.protocol.env_encryption`)."""
    lineage: Lineage = ()
    """The chain of signatures which proves that this peer was asked to hold a replica."""


class _Format(codec.Struct, frozen=True):
    """The start of the first frame: the format's version. It is encoded alike in all versions."""

    format: int


class _First(codec.Struct, frozen=True):
    """The payload of the first frame. `generation` grows each time that the file is rewritten."""

    format: int
    generation: int
    info: ReplicaInfo
    records: tuple[Record, ...]


@dataclass(eq=False)
class Journal:
    """An open journal. Use `create` or `open` to get one. Only one trio task may write to it."""

    place: Path
    info: ReplicaInfo
    _disk: Disk
    at: FaultHook
    """The `FaultHook`: `self.at("step")` marks a point at which a test can simulate a crash."""

    def __post_init__(self) -> None:
        self.durable = Durable()
        """The content of the journal, including the records of a `write` that is in progress."""
        self.stuck = False
        """True from the failure of a write until a retry succeeds."""
        self.in_thread = self._disk.run
        """Runs a function that blocks on the disk, without holding up the peer's thread."""
        self._chain = Chain()
        """Builds the file's next frame, whose checksum continues those of the earlier frames."""
        self._generation = 0
        """Grows with each rewrite, so that `mark` can name the version of `log` that it is for."""
        self._size = 0
        """The number of bytes of `log` that are synced. The next frame goes there."""
        self._log_fd = self._mark_fd = -1

    @classmethod
    async def create(
        cls, place: Path, info: ReplicaInfo, disk: Disk, at: FaultHook = no_fault
    ) -> Journal:
        """Create an empty journal in the folder `place`, replacing any journal there.

        The journal is on disk when this returns. Raises OSError.
        """
        journal = cls(place, info, disk, at)
        await journal._begin(journal._create)
        return journal

    @classmethod
    async def open(cls, place: Path, disk: Disk, at: FaultHook = no_fault) -> Journal:
        """Read, verify and rewrite the journal in the folder `place`.

        Raises JournalDamaged if the journal is missing or corrupt. Raises JournalTooNew or OSError
        if it may be intact but cannot be read at present.
        """
        first, durable = await disk.run(_read, place, disk)
        at("journal.open.read")
        journal = cls(place, first.info, disk, at)
        journal._generation = first.generation
        journal.durable = durable
        await journal._begin(journal._rewrite)
        return journal

    async def _begin(self, step: Callable[[], None]) -> None:
        try:
            await self._disk.run(step)
        except BaseException:
            self._close()
            raise

    async def write(self, persists: Sequence[Persist]) -> None:
        """Write the records of all `persists` with one fsync, retrying until the disk accepts them.

        Raises InvariantError if a record contradicts the earlier ones.
        """
        for persist in persists:
            self.at(f"before {persist.point}")
        records = tuple(record for persist in persists for record in persist.records)
        for record in records:
            self.durable.apply(record)
        must_rewrite = any(isinstance(record, Snapshot) for record in records)
        while True:
            try:
                await (
                    self._disk.run(self._rewrite)
                    if must_rewrite
                    else self._disk.run(self._append, records)
                )
                break
            except OSError as error:
                if not self.stuck:
                    log.warning(
                        "job %s: this machine can't write the job's log, and will retry: %s. "
                        "Free some disk space, or check the disk",
                        short_id(self.info.job),
                        error,
                    )
                self.stuck = must_rewrite = True
            await trio.sleep(RETRY_S)
        self.stuck = False
        for persist in persists:
            self.at(f"after {persist.point}")

    async def close(self) -> None:
        """Close the journal's files without deleting them."""
        await self._disk.run(self._close)

    # ---- methods that run in the disk's thread ----

    def _create(self) -> None:
        self.place.mkdir(parents=True, exist_ok=True)
        _unlink(self.place, self._disk)
        self._rewrite()
        sync_folder(self._disk, self.place.parent)

    def _append(self, records: tuple[Record, ...]) -> None:
        self.at("journal.append.begin")
        frame = self._chain.frame(codec.encode(records))
        write_all(self._disk, self._log_fd, frame, self._size)
        self.at("journal.append.written")
        self._disk.fsync(self._log_fd)
        self.at("journal.append.synced")
        self._size += len(frame)
        self._write_mark()

    def _rewrite(self) -> None:
        """Replace the file atomically with a new one that holds everything in `durable`."""
        self.at("journal.rewrite.begin")
        self._generation += 1
        chain = Chain()
        frame = chain.frame(
            codec.encode(_First(FORMAT, self._generation, self.info, self.durable.records()))
        )
        new_path = self.place / NEW_NAME
        disk = self._disk
        unlink_quietly(disk, new_path)
        fd = disk.open(new_path, os.O_RDWR | os.O_CREAT | os.O_EXCL, PRIVATE_MODE)
        try:
            write_all(disk, fd, frame, 0)
            self.at("journal.rewrite.written")
            disk.fsync(fd)
            self.at("journal.rewrite.synced")
            disk.replace(new_path, self.place / LOG_NAME)
            self.at("journal.rewrite.renamed")
            if self._mark_fd < 0:
                self._mark_fd = disk.open(
                    self.place / MARK_NAME, os.O_RDWR | os.O_CREAT, PRIVATE_MODE
                )
            sync_folder(disk, self.place)
            self.at("journal.rewrite.folder_synced")
        except BaseException:
            disk.close(fd)
            raise
        if self._log_fd >= 0:
            disk.close(self._log_fd)
        self._log_fd, self._chain, self._size = fd, chain, len(frame)
        self._write_mark()

    def _write_mark(self) -> None:
        """Record in the file `mark` how much of the log has been synced.

        Errors are ignored, because an outdated mark is still a correct lower bound.
        """
        with suppress(OSError):
            write_all(self._disk, self._mark_fd, pack_mark(self._generation, self._size), 0)

    def _close(self) -> None:
        for fd in (self._log_fd, self._mark_fd):
            if fd >= 0:
                with suppress(OSError):
                    self._disk.close(fd)
        self._log_fd = self._mark_fd = -1


async def destroy(place: Path, disk: Disk) -> None:
    """Delete the journal in the folder `place`, which must not be open. Raises OSError."""
    await disk.run(_destroy, place, disk)


def _destroy(place: Path, disk: Disk) -> None:
    _unlink(place, disk)
    with suppress(FileNotFoundError):
        sync_folder(disk, place)
    with suppress(OSError):
        place.rmdir()


def _unlink(place: Path, disk: Disk) -> None:
    for name in (LOG_NAME, NEW_NAME, MARK_NAME):
        with suppress(FileNotFoundError):
            disk.unlink(place / name)


def _read(place: Path, disk: Disk) -> tuple[_First, Durable]:
    """Return a journal's first frame and its content. Raises the same errors as `Journal.open`."""
    try:
        frames = Frames(_read_file(place / LOG_NAME, disk))
    except FileNotFoundError:
        raise JournalDamaged("this replica has no journal") from None
    generation = 0
    synced_bytes = 0
    with suppress(FileNotFoundError):
        generation, synced_bytes = unpack_mark(_read_file(place / MARK_NAME, disk))
    try:
        if frames.payloads and codec.decode(frames.payloads[0], _Format).format > FORMAT:
            raise JournalTooNew(
                "a newer version of peergrid wrote this journal", "update peergrid on this machine"
            )
        # A last frame that a crash has cut short is no damage, because it was never acknowledged.
        # The second call of `damage` below checks that nothing is missing from the synced part.
        if why := frames.damage():
            raise JournalDamaged(f"this replica's journal is damaged: {why}")
        first = codec.decode(frames.payloads[0], _First)
        # The mark's length applies only to the file of its own generation. An older mark is normal
        # after a crash, because the mark is written last and is never synced.
        if generation > first.generation:
            raise JournalDamaged("this replica's journal has been replaced by an older copy")
        if generation == first.generation and (why := frames.damage(synced_bytes)):
            raise JournalDamaged(f"this replica's journal is damaged: {why}")
        records = [
            record
            for payload in frames.payloads[1:]
            for record in codec.decode(payload, tuple[Record, ...])
        ]
        return first, Durable((*first.records, *records))
    except (CodecError, InvariantError) as error:
        raise JournalDamaged(f"this replica's journal has invalid content: {error}") from error


def _read_file(path: Path, disk: Disk) -> bytes:
    with opened(disk, path) as fd:
        return b"".join(read_pieces(disk, fd))
