"""A job's input files on this peer: extracted from their packs below one folder when a task first
opens them.

Rules this file keeps:

- a file is at its place whole, read-only, and only after its pack was verified; asking again costs
  a stat;
- a pack is extracted whole, by one task at a time: it is one large file, or a megabyte of small
  ones, which are wanted next;
- names come from a checked manifest (manifest.py), files are written without following links
  (extract.py).
"""

from __future__ import annotations

import math
import os
import stat
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Protocol

import trio

from grid.storage.blobs.blob import BlobId, StoreFull
from grid.storage.blobs.disk import is_full
from grid.storage.blobs.extract import Extractor
from grid.storage.blobs.manifest import InputFile, Manifest, Pack
from grid.storage.blobs.store import BlobStore


class BlobPaths(Protocol):
    """Where packs come from: the job's data, or anything with holders to ask."""

    def path(self, blob: bytes, size: int, /) -> Awaitable[Path]:
        """A verified file with the blob, fetched if need be, that stays while the job does."""


class InputTree:
    """Made by `open`."""

    def __init__(
        self, store: BlobStore, blobs: BlobPaths, manifest: Manifest, folder: Path
    ) -> None:
        self.manifest = manifest
        self.folder = folder
        self.room_bytes = math.inf
        """For more files. A manifest can cut any number out of the same few bytes."""
        self._store = store
        self._blobs = blobs
        # packs extracted by this process: what stood there before is not trusted
        self._done: set[BlobId] = set()
        self._locks: dict[BlobId, trio.Lock] = {}

    @classmethod
    async def open(
        cls, store: BlobStore, blobs: BlobPaths, manifest: Path, folder: Path
    ) -> InputTree:
        """Read the manifest, make the folder. Raises ValueError for a bad manifest, OSError."""
        checked = await store.disk.run(Manifest.read, manifest)
        await store.disk.run(lambda: folder.mkdir(parents=True, exist_ok=True))
        return cls(store, blobs, checked, folder)

    async def materialize(self, name: str) -> Path:
        """The path of an input file, made if need be.

        Raises FileNotFoundError (not in the manifest), StoreFull, OSError, and whatever the pack's
        fetch raises.
        """
        file = self.manifest.files.get(name)
        if file is None:
            raise FileNotFoundError(
                f"{name!r} is not among the job's input files: add it with --file"
            )
        await self._extracted(self.manifest.packs[file.pack], file)
        return self.folder / name

    async def lay_out(self, place: Callable[[str], Path | None], *, fetch: bool) -> None:
        """Put links where the input files belong; what lies there already stays.

        `place`: where the file of this name belongs, None: nowhere else. fetch: they lead somewhere
        at once, not only after `prefetch`. Raises StoreFull, OSError, and whatever the fetch
        raises.
        """

        def link() -> list[Pack]:
            packs = {}
            for file in self.manifest.files.values():
                path = place(file.name)
                if path is not None and not os.path.lexists(path):
                    path.parent.mkdir(parents=True, exist_ok=True)
                    path.symlink_to(self.folder / file.name)
                    packs[file.pack] = self.manifest.packs[file.pack]
            return [*packs.values()]

        for pack in await self._store.disk.run(link):
            if fetch:
                await self.prefetch(pack.blob)

    async def prefetch(self, blob: bytes) -> None:
        """Bring the files of a pack here; ignore other blobs. Raises what `lay_out` raises."""
        pack = self.manifest.packs.get(BlobId(blob))
        if pack is not None:
            await self._extracted(pack, pack.files[0])

    async def _extracted(self, pack: Pack, file: InputFile) -> None:
        """Extract a pack, unless that was done and this file of it is still there."""
        async with self._locks.setdefault(pack.blob, trio.Lock()):
            if pack.blob in self._done and self._present(file):
                return
            size = 0 if pack.blob in self._done else sum(each.size for each in pack.files)
            if size > self.room_bytes:
                raise StoreFull(
                    self.folder,
                    size,
                    "the job's input files take more than it may: see grid join --scratch",
                )
            path = await self._blobs.path(pack.blob, pack.size)
            self.room_bytes -= size
            try:
                await self._store.disk.run(_extract, self.folder, path, pack.files)
            except OSError as error:
                if is_full(error):
                    raise StoreFull(
                        self.folder, pack.size, "the disk is full; free some space"
                    ) from None
                raise
            self._done.add(pack.blob)

    def _present(self, file: InputFile) -> bool:
        """Return whether it is still there. A thread would cost fifty times the stat."""
        try:
            status = os.lstat(self.folder / file.name)
        except OSError:
            return False
        return (
            stat.S_ISREG(status.st_mode)
            and status.st_size == file.size
            and not status.st_mode & 0o222
        )


def _extract(folder: Path, path: Path, wanted: Sequence[InputFile]) -> None:
    extractor = Extractor(folder)
    try:
        source = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            for file in wanted:
                extractor.extract(source, file)
        finally:
            os.close(source)
    finally:
        extractor.close()
