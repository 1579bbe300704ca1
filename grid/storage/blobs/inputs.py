"""Makes a job's input files available on this peer when they are needed.

Input files are sent to peers in packs. A pack is a blob that holds either one large file or about a
megabyte of small files. The job's manifest lists the pack and offset of each file. When a task
first opens an input file, `InputTree` fetches the pack and extracts it into the job's input folder.

For example, a job has a 5 GB video and 200 small labels. A task that opens one label causes one
download of about a megabyte, and the video stays on the other machines until somebody opens it.

The job's *room* is the disk space that its extracted files may take (`room_bytes`).

- A file appears in the folder complete, and only after its pack has been verified. A later
  request for the file costs one `stat` call.
- In a sandbox, a large file is a hard link to its pack, so the disk holds it once.
- If the inputs are large and the system allows it, every file begins as a *stub*, a sparse
  placeholder that is filled when it is opened (see `grid.platform.stubs`). When room runs short,
  the oldest files become stubs again, so a machine can work through more data than its disk holds.
- In a batch job, the files that belong to one command need no stubs, because a task asks for each
  one by its name. They are simply absent until then, and are deleted when room runs short. That
  spares the commands the system call filter that stubs need.
- A pack is always extracted whole, because its other files are likely to be needed next. Only one
  caller at a time extracts a given pack.
- A job cannot cause writes outside the folder: `manifest.py` validates the file names, and
  `extract.py` follows no symbolic links.
"""

from __future__ import annotations

import functools
import math
import os
import stat
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, Protocol

import trio

from grid.ipc import patterns
from grid.platform import stubs
from grid.protocol import limits
from grid.storage.blobs.blob import BlobId, StoreFull, blob_id
from grid.storage.blobs.disk import is_full
from grid.storage.blobs.extract import Extractor, fill, mode_of, time_of
from grid.storage.blobs.manifest import InputFile, Manifest, Pack
from grid.storage.blobs.store import BlobStore

RESIDENT_SHARE: Final = 0.25
"""The share of a job's room that extracted files may take if they can be fetched again. The rest is
for the copies that this machine keeps for others, and for the job's output.
"""
REMEMBERED_BYTES_MAX: Final = 32 << 20
"""The latest manifest up to this size stays in memory, since the next job often has the same."""


class BlobPaths(Protocol):
    """A source of packs. In a running job, this is the job's `JobData`."""

    owner: str
    """The name under which `path` *pins* a blob, which keeps the blob store from evicting it."""

    def path(self, blob: bytes, size: int, /) -> Awaitable[Path]:
        """Return the path of a verified file with the blob, and fetch the blob if necessary. The
        file must remain for as long as the job is on this peer.
        """


def _read(manifest: Path) -> Manifest:
    if manifest.stat().st_size > REMEMBERED_BYTES_MAX:
        return Manifest.read(manifest)
    return _read_version(manifest, blob_id(manifest.read_bytes()))


@functools.lru_cache(1)
def _read_version(manifest: Path, content_id: bytes) -> Manifest:
    return Manifest.read(manifest)


class InputTree:
    """The folder with one job's input files on this peer. Create an instance with `open`."""

    def __init__(
        self, store: BlobStore, blobs: BlobPaths, manifest: Manifest, folder: Path
    ) -> None:
        self.manifest = manifest
        self.folder = folder
        self.room_bytes = math.inf
        """The number of bytes that may be extracted. In a manifest, any number of files can
        refer to the same bytes of a pack. Without a limit, a small pack could therefore fill the
        disk.
        """
        self.links = False
        """True if a file may be a hard link to its blob. That needs a sandbox, which mounts the
        folder read-only. Without one, a task could damage the store through the link.
        """
        self.has_commands = False
        """True in a batch job, whose manifest may list `patterns.COMMAND_FILES`."""
        self.placed: dict[str, InputFile] = {}
        """The files that `lay_out` has put into the base snapshot, by their paths there."""
        self._stubs: stubs.Table | None = None
        """The record of which files are stubs. It is None unless `defer` was called."""
        self._used_bytes = 0
        """The size of the files that are extracted or being extracted."""
        self._store = store
        self._blobs = blobs
        # These are the packs that this process has extracted, with their sizes, oldest first. Any
        # other pack is extracted even if its files exist, because those have not been verified.
        self._extracted: dict[BlobId, int] = {}
        self._locks: dict[BlobId, trio.Lock] = {}

    @classmethod
    async def open(
        cls, store: BlobStore, blobs: BlobPaths, manifest: Path, folder: Path
    ) -> InputTree:
        """Read the manifest and create the folder.

        Raises ValueError if the manifest is invalid, and OSError if the disk can't be read or
        written.
        """
        parsed_manifest = await store.disk.run(_read, manifest)
        await store.disk.run(lambda: folder.mkdir(parents=True, exist_ok=True))
        return cls(store, blobs, parsed_manifest, folder)

    async def materialize(self, name: str, keeps_inode: bool = False) -> Path:
        """Return the path of the input file `name`, and extract the file first if necessary.

        With `keeps_inode`, a stub is filled in place and not replaced by a hard link. Programs such
        as `cp` refuse a file whose inode has changed between their `stat` and their `open`.

        The name `COMMAND_FILES` stands for all files of a job's only command.

        Raises FileNotFoundError if the manifest does not list the name. Also raises StoreFull,
        OSError, and any error from fetching the pack.
        """
        if name == patterns.COMMAND_FILES:
            await self._extract_command_files()
            return self.folder
        file = self.manifest.files.get(name)
        if file is None:
            raise FileNotFoundError(
                f"{name!r} is not among the job's input files: add it with --file"
            )
        await self._ensure_extracted(self.manifest.packs[file.pack], file, not keeps_inode)
        return self.folder / name

    async def _extract_command_files(self) -> None:
        """Extract the files of a job's only command, which waits for all of them, if they fit."""
        packs = [pack for blob, pack in self.manifest.packs.items() if self._is_evictable(blob)]
        if not self.is_deferred and not self._needs_eviction(sum(pack.size for pack in packs)):
            for pack in packs:
                files = pack.files
                await self._ensure_extracted(pack, files[0], target=(self.folder, files))

    async def lay_out(
        self, snapshot: Path, place: Callable[[str], str], replaces: bool = False
    ) -> None:
        """Put the input files into the base snapshot, from which the job's processes copy them.

        The base snapshot is the folder that holds the initial state of the job's files. `place`
        maps the name of an input file to its name there, or to "" if it has none. A file that is
        there already stays, unless `replaces` is True. Each file takes one of three forms:

        - After `defer`, it is a stub, and nothing is fetched yet.
        - A small file among small inputs is an ordinary file. So is any if `links` is True, because
          the snapshot may then be the lower layer of an overlay, which would show links to the job.
        - Otherwise it is extracted into `folder`, and the snapshot gets a symbolic link to it. The
          job itself never sees these links.

        Raises StoreFull, OSError, and any error from fetching a pack.
        """
        # These are the ordinary files, with their names in the snapshot, by their packs.
        ordinary: dict[BlobId, list[InputFile]] = {}

        def put() -> None:
            for file in self._directly_opened_files():
                path = f"{snapshot}/{(new_name := place(file.name))}"
                if not new_name or (os.path.lexists(path) and not replaces):
                    continue
                self.placed[path] = file
                is_small = file.size < patterns.PACK_BYTES and not self.is_large
                if not self.is_deferred and (self.links or is_small):
                    ordinary.setdefault(file.pack, []).append(replace(file, name=new_name))
                    continue
                Path(path).unlink(missing_ok=True)
                os.makedirs(os.path.dirname(path), exist_ok=True)
                if self._stubs is not None:
                    self._stubs.copy(str(self.folder / file.name), path)
                else:
                    os.symlink(self.folder / file.name, path)
                    # Processes may get hard links to the extracted file, so an edit by one would
                    # reach all. The symbolic link records the file's original mtime, and a process
                    # detects such an edit by comparing the two times.
                    os.utime(path, ns=(time_of(file),) * 2, follow_symlinks=False)

        await self._store.disk.run(put)
        for blob in dict.fromkeys(file.pack for file in self.placed.values()):
            pack = self.manifest.packs[blob]
            if not self.is_deferred:
                # Copy the files. A hard link to the blob would show programs a link count above 1.
                target = (snapshot, ordinary[blob]) if blob in ordinary else None
                await self._ensure_extracted(pack, pack.files[0], may_link=False, target=target)

    async def prefetch(self, blob: bytes) -> None:
        """Fetch and extract the pack `blob`. Do nothing if the blob is not one of the job's packs.

        Raises StoreFull, OSError, and any error from fetching the pack.
        """
        pack = self.manifest.packs.get(BlobId(blob))
        if pack is not None and pack.blob not in self._extracted:
            await self._ensure_extracted(pack, pack.files[0])

    async def defer(self, table: stubs.Table) -> None:
        """Put off the downloads: create a stub for each file that needs one. Raises OSError."""
        self._stubs = table
        await self._store.disk.run(self._stub_or_remove, self._directly_opened_files())

    @property
    def is_deferred(self) -> bool:
        """True if the files that are not extracted are stubs."""
        return self._stubs is not None

    def _directly_opened_files(self) -> Iterator[InputFile]:
        """Yield the input files that a process may simply open, and that therefore need stubs.

        That leaves out Hugging Face models, which have a cache of their own, and the files of a
        batch job's commands, which are requested by name.
        """
        for name in self.manifest.files:
            if not name.startswith(patterns.MODELS) and not self._is_command_file(name):
                yield self.manifest.files[name]

    def _is_command_file(self, name: str) -> bool:
        """Return True if the file belongs to a command of a batch job, and so needs no stub."""
        return self.has_commands and name.startswith(patterns.COMMAND_FILES)

    def _is_evictable(self, blob: BlobId) -> bool:
        """Return True if the pack's files may be evicted, because using one fetches it again.

        That holds for stubs, and for the files of commands, which tasks ask for by name.
        """
        return self.is_deferred or all(map(self._is_command_file, self.manifest.packs[blob].names))

    @functools.cached_property
    def is_large(self) -> bool:
        """True if the files are worth fetching on demand, although that slows down every `open`."""
        return (
            sum(file.size for file in self._directly_opened_files())
            > patterns.SMALL_INPUTS_BYTES_MAX
        )

    async def _ensure_extracted(
        self,
        pack: Pack,
        file: InputFile,
        may_link: bool = True,
        target: tuple[Path, list[InputFile]] | None = None,
    ) -> None:
        """Extract a pack, unless it was already extracted and its file `file` is still in place.

        If `may_link` is false, the files are copied even where `links` would allow a hard link.
        `target` has another folder and the files to put there, in place of the usual ones.
        No process may look for those before this method has returned.
        """
        async with self._locks.setdefault(pack.blob, trio.Lock()):
            if pack.blob in self._extracted and self._is_in_place(file):
                return
            # If the file was removed or changed, the pack is extracted and counted anew.
            self._used_bytes -= self._extracted.pop(pack.blob, 0)
            folder, files = target or (self.folder, pack.files)
            files_bytes = sum(each.size for each in files)
            is_evictable = self._is_evictable(pack.blob)
            # Make room by evicting the oldest packs, unless this one could never fit anyway.
            while (
                is_evictable
                and files_bytes <= self.room_bytes
                and self._needs_eviction(files_bytes)
            ):
                if (oldest := next(filter(self._is_evictable, self._extracted), None)) is None:
                    break
                await self._evict(oldest)
            # An evictable pack only has to fit by itself. The total may then exceed the room while
            # several packs are being fetched, because those can't be evicted yet.
            if files_bytes + (0 if is_evictable else self._used_bytes) > self.room_bytes:
                raise StoreFull(
                    self.folder,
                    files_bytes,
                    "the job's input files exceed its disk limit: on that machine, free some space "
                    "or raise the limit with grid set --scratch",
                )
            # Count the bytes before the download, so that concurrent calls see them as taken.
            self._used_bytes += files_bytes
            try:
                pack_path = await self._blobs.path(pack.blob, pack.size)
                # A pack that is one large file is hard-linked, which leaves nothing to extract.
                if self.links and may_link and self._link(pack_path, pack, files[0]):
                    del files[0]
                if files:
                    await self._store.disk.run(self._extract, pack_path, folder, files, not target)
            except BaseException as error:
                self._used_bytes -= files_bytes
                if isinstance(error, OSError) and is_full(error):
                    raise StoreFull(
                        self.folder, pack.size, "the disk is full; free some space"
                    ) from None
                raise
            self._extracted[pack.blob] = files_bytes

    def _needs_eviction(self, size: int) -> bool:
        """Return True if files should be evicted before this many more bytes are extracted."""
        # Three limits apply, in this order: the job's room, the bytes that it may still pin in the
        # blob store, and the free disk space. `leave_free` returns that space after evicting
        # unpinned blobs as needed. The disk may have to hold both the pack and the files that are
        # extracted from it, hence twice the size.
        store = self._store
        wanted_free_bytes = 2 * size + limits.FREE_BYTES_MIN
        return (
            self._used_bytes + size > RESIDENT_SHARE * self.room_bytes
            or store.pins.room_bytes(self._blobs.owner, store.quota_bytes) < size
            or store.leave_free(wanted_free_bytes) < wanted_free_bytes
        )

    async def _evict(self, blob: BlobId) -> None:
        """Remove the content of a pack's files. A process that has one open keeps it."""
        # The pack leaves `_extracted` at once, so that no other caller evicts it too. While we wait
        # for the lock, another caller may extract it again and put it back. It must then stay.
        size = self._extracted.pop(blob)
        async with self._locks[blob]:
            self._used_bytes -= size
            if blob not in self._extracted:
                await self._store.disk.run(self._stub_or_remove, self.manifest.packs[blob].files)
                self._store.unpin(self._blobs.owner, blob)

    def _stub_or_remove(self, files: Iterable[InputFile]) -> None:
        with closing(Extractor(self.folder)) as extractor:
            for file in files:
                if self._stubs is None or self._is_command_file(file.name):
                    extractor.remove(file)
                else:
                    extractor.defer(file, self.manifest.packs[file.pack].size, self._stubs)

    def _link(self, pack_path: Path, pack: Pack, file: InputFile) -> bool:
        """Hard-link a large file that is a whole pack. Return False if it needs a copy instead.

        Hard links share their mode and time, so the blob is first given those of the input file
        (`restamp`). That fails if an existing link needs other values. Both steps run on the event
        loop, so that no other job restamps the blob in between.
        """
        if file.size != pack.size or file.size < patterns.PACK_BYTES:
            return False
        with suppress(OSError), closing(Extractor(self.folder)) as extractor:
            if self._store.restamp(pack.blob, mode_of(file), time_of(file)):
                extractor.link(pack_path, file)
                return True
        return False

    def _extract(
        self, pack_path: Path, folder: Path, files: Sequence[InputFile], is_watched: bool
    ) -> None:
        missing = []
        for file in files:
            if self._stubs is not None and not self._is_command_file(file.name):
                # The file exists as a stub, and gets its content in place.
                fill(folder / file.name, pack_path, self._stubs)
            else:
                missing.append(file)
        with closing(Extractor(folder)) as extractor:
            extractor.extract(pack_path, *missing, is_watched=is_watched)

    def _is_in_place(self, file: InputFile) -> bool:
        """Return whether an extracted file is still in place, with its size and mode.

        The `stat` call blocks the event loop briefly. That is accepted, because running it in a
        thread would take fifty times as long.
        """
        try:
            status = os.lstat(self.folder / file.name)
        except OSError:
            return False
        return (status.st_mode, status.st_size) == (stat.S_IFREG | mode_of(file), file.size)
