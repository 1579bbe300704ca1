"""Makes a job's input files available on this peer when they are needed.

Input files are sent to peers in packs. A pack is a blob that holds either one large file or about a
megabyte of small files. The job's manifest lists the pack and offset of each file. When a task
first opens an input file, `InputTree` fetches the pack and extracts it into the job's input folder.

- A file appears in the folder complete and read-only, and only after its pack has been verified. A
  later request for the file costs one `stat` call.
- A pack is always extracted whole, because its other files are likely to be needed next. Only one
  caller at a time extracts a given pack.
- A job cannot cause writes outside the folder: `manifest.py` validates the file names, and
  `extract.py` follows no symbolic links.
"""

from __future__ import annotations

import math
import os
import stat
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Protocol

import trio

from grid.storage.blobs.blob import BlobId, StoreFull
from grid.storage.blobs.disk import is_full
from grid.storage.blobs.extract import Extractor
from grid.storage.blobs.manifest import InputFile, Manifest, Pack
from grid.storage.blobs.store import BlobStore


class BlobPaths(Protocol):
    """A source of packs. In a running job, this is the job's `JobData`."""

    def path(self, blob: bytes, size: int, /) -> Awaitable[Path]:
        """Return the path of a verified file with the blob, and fetch the blob if necessary. The
        file must remain for as long as the job is on this peer.
        """


class InputTree:
    """The folder with one job's input files on this peer. Create an instance with `open`."""

    def __init__(
        self, store: BlobStore, blobs: BlobPaths, manifest: Manifest, folder: Path
    ) -> None:
        self.manifest = manifest
        self.folder = folder
        self.room_bytes = math.inf
        """The number of bytes that may still be extracted. In a manifest, any number of files can
        refer to the same bytes of a pack. Without a limit, a small pack could therefore fill the
        disk.
        """
        self._store = store
        self._blobs = blobs
        # These are the packs that this process has extracted. Any other pack is extracted even if
        # its files already exist in the folder, because this process has not verified those files.
        self._done: set[BlobId] = set()
        self._locks: dict[BlobId, trio.Lock] = {}

    @classmethod
    async def open(
        cls, store: BlobStore, blobs: BlobPaths, manifest: Path, folder: Path
    ) -> InputTree:
        """Read the manifest and create the folder.

        Raises ValueError if the manifest is invalid, and OSError if the disk can't be read or
        written.
        """
        checked = await store.disk.run(Manifest.read, manifest)
        await store.disk.run(lambda: folder.mkdir(parents=True, exist_ok=True))
        return cls(store, blobs, checked, folder)

    async def materialize(self, name: str) -> Path:
        """Return the path of the input file `name`, and extract the file first if necessary.

        Raises FileNotFoundError if the manifest does not list the name. Also raises StoreFull,
        OSError, and any error from fetching the pack.
        """
        file = self.manifest.files.get(name)
        if file is None:
            raise FileNotFoundError(
                f"{name!r} is not among the job's input files: add it with --file"
            )
        await self._ensure_extracted(self.manifest.packs[file.pack], file)
        return self.folder / name

    async def lay_out(self, place: Callable[[str], Path | None], *, fetch: bool) -> None:
        """Create symbolic links to the input files at the paths where the job expects them.

        `place` maps the name of an input file to the path for its link, or to None if it needs no
        link. A path that already exists is left unchanged. If `fetch` is true, the linked files are
        extracted before this method returns. Otherwise the links dangle until the files are
        extracted, for example by `prefetch`.

        Raises StoreFull, OSError, and any error from fetching a pack.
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
        """Fetch and extract the pack `blob`. Do nothing if the blob is not one of the job's packs.

        Raises StoreFull, OSError, and any error from fetching the pack.
        """
        pack = self.manifest.packs.get(BlobId(blob))
        if pack is not None:
            await self._ensure_extracted(pack, pack.files[0])

    async def _ensure_extracted(self, pack: Pack, file: InputFile) -> None:
        """Extract a pack, unless it was already extracted and its file `file` is still in place."""
        async with self._locks.setdefault(pack.blob, trio.Lock()):
            if pack.blob in self._done and self._present(file):
                return
            size = 0 if pack.blob in self._done else sum(each.size for each in pack.files)
            if size > self.room_bytes:
                raise StoreFull(
                    self.folder,
                    size,
                    "the job's input files exceed its disk limit: see grid join --scratch",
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
        """Return whether an extracted file is still in place, read-only and of the right size.

        The `stat` call blocks the event loop briefly. That is accepted, because running it in a
        thread would take fifty times as long.
        """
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
    with closing(Extractor(folder)) as extractor, path.open("rb", buffering=0) as source:
        for file in wanted:
            extractor.extract(source.fileno(), file)
