"""Stores the files that a job has made or changed in the script's copy of its folders.

They become durable blobs, small ones together in packs: a million files take some five hundred
writes that wait for the disk. A long list of them is stored in blobs, too (`grid.protocol.listing`).
If files can't be kept, the error says how many and why.
The job's other processes still run, so its folders are read through `trees` alone.
"""

from __future__ import annotations

import os
import posixpath
import stat
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from grid.ipc import frames
from grid.protocol import codec, listing
from grid.protocol.errors import PeerError, in_one_line
from grid.protocol.job import BlobRef, OutputFile
from grid.replication.raft.limits import ENTRY_BYTES_MAX
from grid.scheduler.output.output_search import (
    Found,
    Tally,
    left_in,
    link_target,
    umask_of,
    within_limits,
)
from grid.storage import trees
from grid.storage.blobs.blob import StoreFull

if TYPE_CHECKING:
    from grid.storage.blobs.store import BlobStore
    from grid.worker.workspace import Services, Workspace

PACK_BYTES = 8 << 20
PACKED_BYTES_MAX = 1 << 20
"""A larger file is a blob of its own."""
PACKED_FILES_MAX = 2_000
NAMED_FILES_MAX: Final = 10_000
"""An outcome names up to this many files itself, so that peers without `listing` can fetch them."""
REST_OF_OUTCOME_BYTES: Final = 16 << 10
"""Room beside the list of files, in the log's last entry and in the answer to a command."""
_TROUBLES: Final = (OSError, ValueError, PeerError, StoreFull)


async def keep_output(
    place: Workspace, root: Path, services: Services, owner: str
) -> tuple[tuple[OutputFile, ...], str]:
    """Keep what is new or changed below `root`. Return `Outcome.files`, and why something is missing."""
    if not os.path.lexists(root):  # noqa: ASYNC240 - the script has removed it
        return (), ""
    try:
        with trees.opened(place.folder, str(root.relative_to(place.folder))) as top:
            return await _keep(place, top, root, services, owner)
    except (OSError, PeerError, trees.TooDeepError) as error:
        return (), f"the files that the script left can't be kept: {in_one_line(error)}"


async def _keep(
    place: Workspace, top: int, root: Path, services: Services, owner: str
) -> tuple[tuple[OutputFile, ...], str]:
    """top: `root`, open."""
    exchange = place.spool.exchange
    home = place.setup.workdir.removeprefix(place.setup.code).strip("/") or "."
    tally, kept, why = Tally(), _FileList(services.store, owner), ""
    found = await trio.to_thread.run_sync(
        left_in, top, root, place.setup.code, umask_of(place), tally
    )
    if passed := tally.passed():
        why = (
            f"a job brings home at most {passed}. Write fewer or smaller files, or write to grid://"
        )
        found = await trio.to_thread.run_sync(within_limits, found)
    try:
        for batch in _batches(found):
            if alone := _alone(batch[0]):
                folder, name = os.path.split(batch[0][0])
                with trees.opened(top, folder, stat.S_IRWXU) as inner:
                    trees.make_readable(inner, name)
                    path = exchange.take_from(inner, name)
            else:
                path = exchange.private_path()
                await trio.to_thread.run_sync(_pack, top, root, batch, path)
            stored = await services.store.adopt(
                path, durable=True, owner=owner, guard=alone and exchange.hostile
            )
            blob = BlobRef(bytes(stored), sum(file[2] for file in batch))
            if services.store.size(stored) != blob.size:
                raise PeerError(f"{batch[0][0]} was still written to when the script had ended")
            start = 0
            for name, mode, length, time_ns in batch:
                relative = (
                    name[len(home) + 1 :]
                    if name.startswith(f"{home}/")
                    else posixpath.relpath(name, home)
                )
                await kept.add(OutputFile(relative, blob, mode, start, length, time_ns))
                start += length
    except _TROUBLES as error:
        why = str(error)
    try:
        await kept.close()
    except _TROUBLES as error:
        why = str(error)
    files = kept.entries()
    missing = tally.files - listing.count(files)
    return (
        files,
        why
        and f"{missing:,} of {tally.files:,} files that the script left on {services.name} are lost: {why}",
    )


class _FileList:
    """Builds `Outcome.files`: the files themselves if they fit, and otherwise stand-ins."""

    def __init__(self, store: BlobStore, owner: str) -> None:
        self._store = store
        self._owner = owner
        self._pending: list[OutputFile] = []
        """The files that are on no page yet."""
        self._pending_bytes = 0
        self._pages: list[OutputFile] = []
        self._contents: dict[BlobRef, None] = {}
        """The blobs that the pages name."""

    async def add(self, file: OutputFile) -> None:
        self._pending.append(file)
        self._pending_bytes += listing.ROW_BYTES + len(file.name)
        if self._pending_bytes >= listing.PAGE_BYTES:
            await self._store_page()

    async def close(self) -> None:
        """Store the last page, if the list needs pages. Raises StoreFull, OSError."""
        if self._pending and (self._pages or not _fit_outcome(self._pending)):
            await self._store_page()

    def entries(self) -> tuple[OutputFile, ...]:
        """Return the entries. They leave out files whose page could not be stored."""
        if self._pages:
            return (*self._pages, *(OutputFile(listing.STAND_IN, blob) for blob in self._contents))
        files = self._pending
        while not _fit_outcome(files):
            files = files[: len(files) // 2]
        return tuple(files)

    async def _store_page(self) -> None:
        data = await trio.to_thread.run_sync(listing.pack_page, self._pending)
        page = BlobRef(
            bytes(await self._store.put(data, durable=True, owner=self._owner)), len(data)
        )
        self._pages.append(OutputFile(listing.STAND_IN, page, start=len(self._pending)))
        self._contents |= dict.fromkeys(file.blob for file in self._pending)
        self._pending, self._pending_bytes = [], 0


def _fit_outcome(files: list[OutputFile]) -> bool:
    """Return whether these files can be named in one entry of the log and one answer to a command."""
    return (
        sum(not stat.S_ISDIR(file.mode) for file in files) <= NAMED_FILES_MAX
        and len(codec.encode([listing.entry_of(file) for file in files]))
        <= frames.HEADER_BYTES_MAX - REST_OF_OUTCOME_BYTES
        and len(listing.pack_page(files)) <= ENTRY_BYTES_MAX - REST_OF_OUTCOME_BYTES
    )


def _alone(file: Found) -> bool:
    return stat.S_ISREG(file[1]) and file[2] > PACKED_BYTES_MAX


def _batches(found: list[Found]) -> Iterator[list[Found]]:
    """Yield the files that go into one blob, for each blob. A folder comes before its contents."""
    batch: list[Found] = []
    size, has_folder = 0, False
    for file in found:
        if (
            has_folder
            if _alone(file)
            else len(batch) == PACKED_FILES_MAX or size + file[2] > PACK_BYTES
        ):
            yield batch
            batch, size, has_folder = [], 0, False
        if _alone(file):
            yield [file]
        else:
            batch.append(file)
            size += file[2]
            has_folder |= stat.S_ISDIR(file[1])
    if batch:
        yield batch


def _pack(top: int, root: Path, batch: list[Found], path: Path) -> None:
    """Write all files into one: of links the target, of folders nothing."""
    with path.open("wb") as pack:
        for parent, files in groupby(batch, lambda file: file[0].rpartition("/")[0]):
            with trees.opened(top, parent) as folder:
                for name, mode, length, _ in files:
                    if (
                        not stat.S_ISDIR(mode)
                        and pack.write(_content(folder, root, name, mode, length + 1)) != length
                    ):
                        raise PeerError(f"{name} was still written to when the script had ended")


def _content(folder: int, root: Path, name: str, mode: int, bytes_max: int) -> bytes:
    if stat.S_ISLNK(mode):
        return link_target(folder, root, name)
    if not mode & stat.S_IRUSR:
        trees.make_readable(folder, os.path.basename(name))
    with trees.open_file(folder, os.path.basename(name)) as file:
        return file.read(bytes_max)
