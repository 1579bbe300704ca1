"""Gives `grid result` the files of resumable programs that have them only in a snapshot.

A program that waits for its next attempt has no folder on any machine. If its job ends meanwhile,
the job's outcome has none of its files either. The peer on the user's machine therefore joins the
snapshot's pieces into a blob, which the command downloads like any other output. That blob is not
pinned, because the next command can make it again.
"""

from __future__ import annotations

import posixpath
import secrets
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from grid.ipc.answers.following import File
from grid.ipc.control_client import ControlError
from grid.ipc.patterns import unfinished_folder
from grid.peer.steps.unfinished import SnapshotFiles
from grid.protocol import listing
from grid.protocol.job import FAILED, FINISHED, BlobRef, OutputFile, Stored
from grid.protocol.traits import Trait
from grid.storage.blobs.blob import BadBlob, BlobId, BlobMissing, BlobUnavailable, StoreFull

if TYPE_CHECKING:
    from grid.ipc.answers.jobs import Description
    from grid.peer.commands.downloads import Holders
    from grid.peer.control import Call
    from grid.worker.workspace import Services


class SavedFiles(SnapshotFiles):
    """The files in the snapshots of one job, for one request of a command."""

    def __init__(self, holders: Holders, services: Services, *, names_only: bool = False) -> None:
        super().__init__(holders.queries, services.store, services.jobs, names_only=names_only)
        self._holders = holders
        self._fetcher = services.fetcher
        self._pin_owner = f"saved:{secrets.token_hex(8)}"

    async def besides(self, call: Call, shown: Description, known: Iterable[File]) -> list[File]:
        """Return the regular files in the snapshots that are not among the job's `known` files.

        If a snapshot can't be had, the command gets a note. If it would then download no files at
        all, ControlError is raised, so that it doesn't take the job for empty.
        """
        # A shell that the user has left with an error status has delivered all that it should.
        has_exited = Trait.SHELLS in shown.needs and shown.state == FAILED and not shown.error
        has_delivered = has_exited or shown.state == FINISHED or shown.in_place
        if Trait.RESUMABLE not in shown.needs or has_delivered:
            return []
        folder = unfinished_folder(shown.id)
        present = {file.name.removeprefix(folder): file for file in known}
        # The names of a very long list are in its pages, so we can't tell which are missing.
        if listing.PLACEHOLDER in present:
            return []
        # The known files of a job with a single program are its own, and newer than its snapshot.
        if present and sum(stage.total for stage in shown.stages) <= 1:
            return []
        self.files = dict(present)
        try:
            await self._add_snapshots(shown.id)
            # A retry that has never started has only the snapshots of the job that it repeats.
            if shown.reuses and not self.files:
                await self._add_snapshots(shown.reuses)
        except (OSError, StoreFull) as error:
            self.failure = str(error)
        finally:
            self._store.unpin(self._pin_owner)
        if self.failure:
            text = f"a snapshot of the job's files can't be fetched: {self.failure}"
            hint = "check the free disk space, start the grid's other machines, and try again"
            if not (self.files or self._names_only):
                raise ControlError("file-unavailable", text, hint)
            await call.note(f"{text} ({hint})")
        added = (file for name, file in self.files.items() if name not in present)
        return [file for file in added if stat.S_ISREG(file.mode or 0)]

    async def _keep(self, pack: Path, size: int) -> BlobId:
        return await self._store.adopt_file(pack, durable=False, owner=self._pin_owner, guard=False)

    async def _read(self, stored: Stored) -> bytes:
        assert self._fetcher is not None
        blob = BlobId(stored.blob)
        holders, owner = self._holders, self._pin_owner
        try:
            await self._fetcher.ensure(
                blob,
                stored.blob_size,
                holders.connected(),
                more_holders=holders.search,
                owner=owner,
            )
            return await self._store.read(blob, stored.offset, stored.size)
        except (BadBlob, BlobMissing, BlobUnavailable):
            raise ValueError("no machine that can be reached has an intact copy") from None
        finally:
            self._store.unpin(owner, blob)


def set_aside(file: File, job: str) -> File:
    """Return the file under a name in the folder for the files of stopped commands."""
    name = posixpath.normpath(f"/{file.name}").lstrip("/")
    return replace(file, name=unfinished_folder(job) + name)


def page_of(files: Iterable[File]) -> bytes:
    """Return the page that lists these files, in the format of `grid.protocol.listing`."""
    rows = []
    for file in files:
        blob = BlobRef(bytes.fromhex(file.blob), file.whole)
        time_ns = max(file.time_ns or 0, 0)
        rows.append(OutputFile(file.name, blob, file.mode or 0, file.start, file.size, time_ns))
    return listing.pack_page(rows)
