"""A replica on the disk: what it is, and its part of the job's log.

`log` holds frames of records, one frame for each write; `mark` says how much of `log` was synced.
Rules:
- what `write` was given is on the disk when it returns;
- `durable` holds in memory what the file is to say. So a file whose write or fsync failed is never
  appended to again but written anew, and tried again for as long as it takes: a replica whose disk
  takes nothing is silent, and the others go on without it;
- after a crash or a failed fsync, the page cache may show bytes that are not on the disk, and a
  second fsync would not tell (Rebello et al., "Can Applications Recover from fsync Failures?",
  ATC 2020). So `open` writes anew what it has read;
- writing anew is the one way to drop anything: new name, fsync, rename, fsync of the folder.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from grid.protocol import codec
from grid.protocol.branches import Branch
from grid.protocol.codec import CodecError
from grid.protocol.errors import PeerError
from grid.protocol.job import SignedSpec
from grid.protocol.lineage import Lineage
from grid.replication.journal.format import Chain, Frames, pack_mark, unpack_mark
from grid.replication.raft.effects import Persist
from grid.replication.raft.log import Durable, InvariantError
from grid.replication.raft.messages import NodeId, Record, Snapshot
from grid.storage.blobs.disk import READ_BYTES, Disk, sync_folder, unlink_quietly, write_all

FORMAT: Final = 2
LOG_NAME: Final = "log"
NEW_NAME: Final = "log.new"
MARK_NAME: Final = "mark"
PRIVATE_MODE: Final = 0o600
RETRY_S: Final = 1.0
"""Between tries on a disk that is full or fails."""
log = logging.getLogger(__name__)

FaultHook = Callable[[str], None]
"""Called at each point: where a simulation crashes, or a test kills the process."""


def no_fault(point: str) -> None:
    """The hook of those who want none."""


class JournalDamaged(PeerError):
    """What was acknowledged may be lost.

    The replica must not vote until it comes back under a new incarnation.
    """

    code = "journal_damaged"


class JournalTooNew(PeerError):
    """A newer version of the program wrote this journal."""


class ReplicaInfo(codec.Struct, frozen=True):
    """Who a replica is: a member of a branch of a job's group.

    blobs: (blob, size) of what the job needs wherever it is led. wrapped_key: see
    `grid.protocol.sealing`.
    """

    job: bytes
    branch: Branch
    node: NodeId
    signed: SignedSpec
    blobs: tuple[tuple[bytes, int], ...] = ()
    wrapped_key: bytes = b""
    lineage: Lineage = ()


class _Format(codec.Struct, array_like=True, frozen=True):
    """The first field of a first frame, which all versions have."""

    format: int


class _First(codec.Struct, array_like=True, frozen=True):
    """A first frame. generation: of the file, higher each time it is written anew."""

    format: int
    generation: int
    info: ReplicaInfo
    records: tuple[Record, ...]


class Journal:
    """One replica's journal, open. Made by `create` and `open`; only one task writes.

    durable: what is on the disk, or will be when `write` returns. stuck: the disk takes nothing
    now.
    """

    def __init__(self, place: Path, info: ReplicaInfo, disk: Disk, at: FaultHook) -> None:
        self.place = place
        self.info = info
        self.durable = Durable()
        self.stuck = False
        self._disk = disk
        self.at = at
        self._chain = Chain()
        self._generation = 0
        self._size = 0
        self._log_fd = self._mark_fd = -1

    @classmethod
    async def create(
        cls, place: Path, info: ReplicaInfo, disk: Disk, at: FaultHook = no_fault
    ) -> Journal:
        """Return an empty journal in place of what was there, on the disk. Raises OSError."""
        journal = cls(place, info, disk, at)
        await journal._begin(journal._create)
        return journal

    @classmethod
    async def open(cls, place: Path, disk: Disk, at: FaultHook = no_fault) -> Journal:
        """Return the journal in this folder, verified and written anew.

        Raises JournalDamaged if there is none (any more); JournalTooNew and OSError if it can't be
        read now.
        """
        first, durable = await disk.run(_read, place, disk)
        at("journal.open.read")
        journal = cls(place, first.info, disk, at)
        journal._generation, journal.durable = first.generation, durable
        await journal._begin(journal._rewrite)
        return journal

    async def _begin(self, step: Callable[[], None]) -> None:
        try:
            await self._disk.run(step)
        except BaseException:
            self._close()
            raise

    async def write(self, persists: Sequence[Persist]) -> None:
        """Put all of these on the disk, with one fsync.

        Raises InvariantError for what no member may write.
        """
        for persist in persists:
            self.at(f"before {persist.point}")
        records = tuple(record for persist in persists for record in persist.records)
        for record in records:
            self.durable.apply(record)
        anew = any(isinstance(record, Snapshot) for record in records)
        while True:
            try:
                await (
                    self._disk.run(self._rewrite) if anew else self._disk.run(self._append, records)
                )
                break
            except OSError as error:
                if not self.stuck:
                    log.warning(
                        "job %s: this machine can't write its log and tries again: %s",
                        self.info.job.hex()[:8],
                        error,
                    )
                self.stuck = anew = True
            await trio.sleep(RETRY_S)
        self.stuck = False
        for persist in persists:
            self.at(f"after {persist.point}")

    async def close(self) -> None:
        """Close the files; what was written stays."""
        await self._disk.run(self._close)

    # ---- in the disk's thread --------------------------------------------------------------------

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
        """Write a new file of all that `durable` holds, in place of the old one."""
        self.at("journal.rewrite.begin")
        self._generation += 1
        chain = Chain()
        frame = chain.frame(
            codec.encode(_First(FORMAT, self._generation, self.info, self.durable.records()))
        )
        new = self.place / NEW_NAME
        unlink_quietly(self._disk, new)
        fd = self._disk.open(new, os.O_RDWR | os.O_CREAT | os.O_EXCL, PRIVATE_MODE)
        try:
            write_all(self._disk, fd, frame, 0)
            self.at("journal.rewrite.written")
            self._disk.fsync(fd)
            self.at("journal.rewrite.synced")
            self._disk.replace(new, self.place / LOG_NAME)
            self.at("journal.rewrite.renamed")
            if self._mark_fd < 0:
                self._mark_fd = self._disk.open(
                    self.place / MARK_NAME, os.O_RDWR | os.O_CREAT, PRIVATE_MODE
                )
            sync_folder(self._disk, self.place)
            self.at("journal.rewrite.folder_synced")
        except BaseException:
            self._disk.close(fd)
            raise
        if self._log_fd >= 0:
            self._disk.close(self._log_fd)
        self._log_fd, self._chain, self._size = fd, chain, len(frame)
        self._write_mark()

    def _write_mark(self) -> None:
        """Best effort: an old mark says less, nothing wrong."""
        with suppress(OSError):
            write_all(self._disk, self._mark_fd, pack_mark(self._generation, self._size), 0)

    def _close(self) -> None:
        for fd in (self._log_fd, self._mark_fd):
            if fd >= 0:
                with suppress(OSError):
                    self._disk.close(fd)
        self._log_fd = self._mark_fd = -1


async def destroy(place: Path, disk: Disk) -> None:
    """Forget the journal in this folder, which nobody has open. Raises OSError."""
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
    """Return what a journal says. Raises as `Journal.open`."""
    try:
        frames = Frames(_read_file(place / LOG_NAME, disk))
    except FileNotFoundError:
        raise JournalDamaged("this replica has no journal") from None
    generation, synced_bytes = 0, 0
    with suppress(FileNotFoundError):
        generation, synced_bytes = unpack_mark(_read_file(place / MARK_NAME, disk))
    try:
        if frames.payloads and codec.decode(frames.payloads[0], _Format).format > FORMAT:
            raise JournalTooNew(
                "a newer version of peergrid wrote this journal", "update peergrid on this machine"
            )
        if why := frames.damage():
            raise JournalDamaged(f"this replica's journal is damaged: {why}")
        first = codec.decode(frames.payloads[0], _First)
        if generation > first.generation:
            raise JournalDamaged("an older file stands in the place of this replica's journal")
        if generation == first.generation and (why := frames.damage(synced_bytes)):
            raise JournalDamaged(f"this replica's journal is damaged: {why}")
        records = [
            record
            for payload in frames.payloads[1:]
            for record in codec.decode(payload, tuple[Record, ...])
        ]
        return first, Durable((*first.records, *records))
    except (CodecError, InvariantError) as error:
        raise JournalDamaged(f"no member of a group wrote this journal: {error}") from error


def _read_file(path: Path, disk: Disk) -> bytes:
    fd = disk.open(path, os.O_RDONLY)
    data = bytearray()
    try:
        while part := disk.pread(fd, READ_BYTES, len(data)):
            data += part
    finally:
        disk.close(fd)
    return bytes(data)
