"""Decides which files a job gets from a dependency whose programs have not run to their end.

The files of a stopped command may be half written. Its job's outcome has them *set aside* in a
subfolder, and a later job is only told that they are left out.

A resumable program is expected to be stopped at any moment, so a later job gets its files. They
come from its newest snapshot (`grid.ipc.progress`), because the outcome is not enough. It has
nothing of a program that was waiting for its next attempt, and no links, removals or times.

A snapshot stores a file in many pieces, whereas an input file is a range of one blob. The waiting
job's leader therefore joins the pieces of each program into a new blob, a *pack*. `grid result`
gets a snapshot's files in the same way (`grid.peer.commands.saved_files`).

Names are relative to the dependency's working folder. A record is written by a job's processes, so
one that is invalid counts as missing.
"""

from __future__ import annotations

import posixpath
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Final

import trio

from grid.ipc import progress
from grid.ipc.answers.following import File
from grid.ipc.control_client import ControlError
from grid.ipc.patterns import unfinished_folder
from grid.ipc.phrases import first_few
from grid.peer.steps.inheritance import SHOWN_MAX
from grid.protocol import codec
from grid.protocol.job import FINISHED, JobId, Step, Stored
from grid.protocol.program_note import Saved
from grid.protocol.traits import Trait
from grid.storage import payload as payloads
from grid.storage.blobs.blob import BLOB_ID_BYTES, BlobId
from grid.storage.copies import owner_of

if TYPE_CHECKING:
    from grid.ipc.answers.jobs import Description
    from grid.peer.jobs.queries import JobQueries
    from grid.peer.takeover.replicated_run import ReplicatedRun
    from grid.storage.blobs.store import BlobStore

# These warnings have places for the dependency's label and for the names of the files.
UNFINISHED: Final = (
    "{} has not run to its end, so its files may be unfinished. This job gets the newest that can "
    "be reached: {}"
)
SHARED: Final = (
    "several unfinished commands of {} wrote {}, and this job gets the version of only one: give "
    "each command its own files"
)
LEFT_OUT: Final = (
    "{} was stopped, so these unfinished files are left out: {}. To pass such files on, submit the "
    "earlier job with --resumable"
)
NO_FILES: Final = (
    "{} is unfinished, and has left no checkpoint that can be reached. Any that this job finds is "
    "from your folder or from another job"
)


class SnapshotFiles(ABC):
    """Turns snapshots into files. A subclass says how blobs are fetched, and how packs are kept.

    A pack is written below `folder`. With `names_only`, none is made, and its name is all zeros.
    """

    def __init__(
        self, queries: JobQueries, store: BlobStore, folder: Path, *, names_only: bool = False
    ) -> None:
        self._queries = queries
        self._store = store
        self._folder = folder
        self._names_only = names_only
        self.failure = ""
        """The reason why the files of some program are missing, if they are."""
        self.files: dict[str, File] = {}
        self.removed: list[str] = []
        """The names that the snapshots have removed."""
        self._unfinished: set[str] = set()
        """The names of the files in the snapshots."""
        self._shared: set[str] = set()
        """Those of them that several programs have written."""

    @abstractmethod
    async def _read(self, stored: Stored) -> bytes:
        """Return a range of a blob. Raises ValueError if no machine that answers has the blob."""

    @abstractmethod
    async def _keep(self, pack: Path, size: int) -> BlobId:
        """Move a pack into the store, and return its name."""

    async def _add_snapshots(self, job: str) -> None:
        """Add the files of each of the job's programs that has not succeeded."""
        try:
            _, answer = await self._queries.ask(JobId(bytes.fromhex(job)), "programs", {})
            cwd, notes = codec.decode(answer, tuple[str, list[bytes]])
            refs = [codec.decode(note, Saved).record for note in notes]
        except (ControlError, codec.CodecError) as error:
            self.failure = str(error)
            return
        for ref in filter(None, refs):
            try:
                data = await self._read(Stored(ref.id, ref.size, 0, ref.size))
                await self._add_program(progress.decode(data), cwd)
            except ValueError as error:
                self.failure = str(error)

    async def _add_program(self, record: progress.Progress, cwd: str) -> None:
        """Add a program's newest snapshot, or else the latest one that can be had."""
        # A program that has failed after a restart searches its older snapshots for one that works.
        # Its latest attempt, and so the job's output, then has older files than the newest.
        search = record.search
        newest = record.find(search.return_key if search else None) or record.newest
        if newest is None or record.has_succeeded:
            return
        # A file that was being overwritten is torn, so its previous version comes first.
        for snapshot in (record.find(newest.intact_key) or newest, *record.snapshots()):
            try:
                await self._add_snapshot(snapshot, cwd, replaces=bool(search))
                return
            except ValueError as error:
                failure = str(error)
        self.failure = failure

    async def _add_snapshot(
        self, snapshot: progress.ProgramSnapshot, cwd: str, replaces: bool
    ) -> None:
        """Add all of a snapshot's files, or raise ValueError and add none.

        Unless `replaces` is true, a file that is among `files` already stays.
        """
        entries = {
            posixpath.relpath(f"/{entry.name}", f"/{cwd}"): entry
            for piece in snapshot.listing
            for entry in codec.decode(await self._read_piece(piece), list[progress.Entry])
        }
        needed = {
            name: entry for name, entry in entries.items() if replaces or name not in self.files
        }
        size = sum(entry.size for entry in needed.values())
        blob = bytes(BLOB_ID_BYTES) if self._names_only else await self._pack(needed.values(), size)
        start = 0
        for name, entry in needed.items():
            if entry.mode:
                self.files[name] = File(
                    name=name,
                    size=entry.size,
                    mode=entry.mode,
                    time_ns=entry.mtime_ns,
                    blob=blob.hex(),
                    start=start,
                    whole=size,
                )
            else:
                self.removed.append(name)
            start += entry.size
        names = {name for name, entry in entries.items() if entry.pieces}
        self._shared |= self._unfinished & names
        self._unfinished |= names

    async def _pack(self, entries: Iterable[progress.Entry], size: int) -> BlobId:
        """Join the contents of these entries into one blob of `size` bytes. Raises ValueError."""
        if not self._store.can_spare(size):
            raise ValueError(f"the disk has no room for the snapshot's {size} bytes")
        with TemporaryDirectory(dir=self._folder) as folder:
            path = Path(folder, "pack")
            async with await trio.open_file(path, "wb") as pack:
                for entry in entries:
                    for piece in entry.pieces:
                        await pack.write(await self._read_piece(piece))
            return await self._keep(path, size)

    async def _read_piece(self, piece: progress.Piece) -> bytes:
        if not piece.digest:
            return piece.data
        salt = progress.SALT_BYTES
        return await self._read(Stored(piece.data, salt + piece.size, salt, piece.size))


class Leftovers(SnapshotFiles):
    """The files that one dependency passes on to the job of `run`. Call `collect` to get them."""

    def __init__(self, run: ReplicatedRun, queries: JobQueries) -> None:
        super().__init__(queries, run.copies.store, run.folder)
        self._run = run

    async def collect(
        self, dependency: Step, shown: Description, output: Iterable[File]
    ) -> list[str]:
        """Fill in `files` and `removed`, given the job's `output`. Return the warnings.

        Raises OSError or StoreFull if this machine's disk fails.
        """
        folder = unfinished_folder(shown.id)
        set_aside: dict[str, File] = {}
        for file in output:
            table = set_aside if file.name.startswith(folder) else self.files
            file.name = file.name.removeprefix(folder)
            table[file.name] = file
        if shown.state == FINISHED or shown.in_place:
            return []
        if Trait.RESUMABLE in shown.needs:
            await self._add_snapshots(shown.id)
            # A retry that has never started has only the snapshots of the job that it repeats.
            if shown.reuses and not self._unfinished:
                await self._add_snapshots(shown.reuses)
            # The snapshots may have been dropped for lack of room.
            if not self._unfinished:
                self.files = set_aside | self.files
            if not self.files:
                return [NO_FILES.format(dependency.label)]
        elif Trait.COMMANDS in shown.needs or set_aside:
            return _warning(LEFT_OUT, dependency, set_aside)
        warnings = _warning(UNFINISHED, dependency, self._unfinished or self.files)
        return warnings + _warning(SHARED, dependency, self._shared)

    async def _keep(self, pack: Path, size: int) -> BlobId:
        copies = self._run.copies
        owner = owner_of(copies.job)
        blob = await copies.store.adopt_file(pack, durable=True, owner=owner, guard=False)
        # No later leader would make the pack again, so it must outlive this machine.
        copies.spread(blob, size)
        await copies.settled([blob])
        return blob

    async def _read(self, stored: Stored) -> bytes:
        copies = self._run.copies
        if (body := await copies.fetch(stored)) is None:
            raise ValueError(f"the blob {stored.blob.hex()} can't be had")
        # The pieces of a large checkpoint must not fill the store's quota.
        copies.store.unpin(owner_of(copies.job), BlobId(stored.blob))
        return payloads.read(body)


def _warning(text: str, dependency: Step, names: Collection[str]) -> list[str]:
    """Return the warning `text` about these files, or none if there are no files."""
    return [text.format(dependency.label, first_few(sorted(names), SHOWN_MAX))] if names else []
