"""Stores the files that a job has created or changed, so that its user can download them.

The script runs in a private copy of the job's folders. When the script has ended, the peer that ran
it calls `keep_output`. That function turns the new and changed files into durable blobs. Up to
2,000 small files are packed into one blob, so that a million files need only about five hundred
synchronous disk writes. The job's outcome, which is the record of how the job ended, lists the
files. If that list is long, it is stored in blobs too (`grid.protocol.listing`). If some files
can't be stored, the job's error says how many and why.

Other processes of the job may still be running, and could replace a folder with a symbolic link.
The folders are therefore read only through `grid.storage.trees`, which follows no links.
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
"""A file that is larger than this gets a blob of its own."""
PACKED_FILES_MAX = 2_000
NAMED_FILES_MAX: Final = 10_000
"""An outcome lists up to this many files directly. A longer list is stored in blobs. A peer can
download the files on such a list only if it supports the protocol feature `listing`.
"""
REST_OF_OUTCOME_BYTES: Final = 16 << 10
"""The space that is reserved for an outcome's fields other than its list of files. The whole
outcome must fit into one entry of the job's log, and into one answer to a command.
"""
_TROUBLES: Final = (OSError, ValueError, PeerError, StoreFull)


async def keep_output(
    place: Workspace, root: Path, services: Services, owner: str
) -> tuple[tuple[OutputFile, ...], str]:
    """Store the new and changed files below `root` as blobs.

    The blobs are pinned (protected from eviction) under the name `owner`. Returns the value for
    `Outcome.files`, and an error message that is empty if all files were stored.
    """
    # The script may have removed its own folder.
    if not os.path.lexists(root):  # noqa: ASYNC240
        return (), ""
    try:
        with trees.opened(place.folder, str(root.relative_to(place.folder))) as top:
            return await _keep(place, top, root, services, owner)
    except (OSError, PeerError, trees.TooDeepError) as error:
        return (), f"the script's output files can't be stored: {in_one_line(error)}"


async def _keep(
    place: Workspace, top: int, root: Path, services: Services, owner: str
) -> tuple[tuple[OutputFile, ...], str]:
    """Do the work of `keep_output`. `top` is an open file descriptor of `root`."""
    exchange = place.spool.exchange
    home = place.setup.workdir.removeprefix(place.setup.code).strip("/") or "."
    tally, kept, why = Tally(), _FileList(services.store, owner), ""
    found = await trio.to_thread.run_sync(
        left_in, top, root, place.setup.code, umask_of(place), tally
    )
    if passed := tally.passed():
        why = (
            f"a job can return at most {passed}. Write fewer or smaller files, or write to grid://"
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
                raise PeerError(f"{batch[0][0]} was still being written after the script had ended")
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
        and f"{missing:,} of {tally.files:,} files that the script left on {services.name} "
        f"are lost: {why}",
    )


class _FileList:
    """Builds `Outcome.files`.

    A short list names the files directly. A long list is stored in blobs, called pages, and the
    outcome gets placeholder entries for the pages and for the blobs that hold the files.
    """

    def __init__(self, store: BlobStore, owner: str) -> None:
        self._store = store
        self._owner = owner
        self._pending: list[OutputFile] = []
        """The files that have not been written to a page yet."""
        self._pending_bytes = 0
        self._pages: list[OutputFile] = []
        self._contents: dict[BlobRef, None] = {}
        """The blobs that hold the files on the stored pages."""

    async def add(self, file: OutputFile) -> None:
        self._pending.append(file)
        self._pending_bytes += listing.ROW_BYTES + len(file.name)
        if self._pending_bytes >= listing.PAGE_BYTES:
            await self._store_page()

    async def close(self) -> None:
        """Store the last page, if the list needs pages. Raises StoreFull or OSError."""
        if self._pending and (self._pages or not _fit_outcome(self._pending)):
            await self._store_page()

    def entries(self) -> tuple[OutputFile, ...]:
        """Return the outcome's entries. Files whose page could not be stored may be left out."""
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
    """Return True if a list of these files fits into one log entry and one answer to a command."""
    return (
        sum(not stat.S_ISDIR(file.mode) for file in files) <= NAMED_FILES_MAX
        and len(codec.encode([listing.entry_of(file) for file in files]))
        <= frames.HEADER_BYTES_MAX - REST_OF_OUTCOME_BYTES
        and len(listing.pack_page(files)) <= ENTRY_BYTES_MAX - REST_OF_OUTCOME_BYTES
    )


def _alone(file: Found) -> bool:
    """Return True if the file gets a blob of its own."""
    return stat.S_ISREG(file[1]) and file[2] > PACKED_BYTES_MAX


def _batches(found: list[Found]) -> Iterator[list[Found]]:
    """Yield the files in groups, one for each blob. A folder always comes before its contents."""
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
    """Concatenate the files of a batch into `path`.

    For a symbolic link, the path of its target is written. For a folder, nothing is written.
    """
    with path.open("wb") as pack:
        for parent, files in groupby(batch, lambda file: file[0].rpartition("/")[0]):
            with trees.opened(top, parent) as folder:
                for name, mode, length, _ in files:
                    if (
                        not stat.S_ISDIR(mode)
                        and pack.write(_content(folder, root, name, mode, length + 1)) != length
                    ):
                        raise PeerError(
                            f"{name} was still being written after the script had ended"
                        )


def _content(folder: int, root: Path, name: str, mode: int, bytes_max: int) -> bytes:
    if stat.S_ISLNK(mode):
        return link_target(folder, root, name)
    if not mode & stat.S_IRUSR:
        trees.make_readable(folder, os.path.basename(name))
    with trees.open_file(folder, os.path.basename(name)) as file:
        return file.read(bytes_max)
