"""Downloads the content of a job's file when one of its processes first opens the file.

Until then the file is a stub, a sparse placeholder of the right size. The kernel pauses the `open`,
and the job's fork server asks the peer to fill the stub (see `grid.platform.open_monitor`). The
file is one of two kinds:

- A shared input file, which `InputTree` provides.
- A file in one process's own copy of the job's folder. That folder belongs to the job, which may
  replace any part of the path at any moment. The file is therefore linked into the peer's private
  folder first. Writing through that link also keeps inotify from reporting a change to the process.

A failure is never passed to the waiting call. A task could catch the error and go on without the
file, although it would have read the file on the user's machine.
"""

from __future__ import annotations

import os
import stat
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from grid.platform import stubs
from grid.protocol.errors import BlobLostError, RefusedError
from grid.protocol.job import BlobRef
from grid.storage import trees
from grid.storage.blobs import extract
from grid.storage.blobs.blob import StoreFull
from grid.storage.job_blobs import JobData

PAUSES_S: Final = (0.0, 2.0, 8.0, 30.0)
"""The pauses between attempts to fetch a blob. While a job moves to another machine, its blobs may
be hard to find, and a lost one has to be computed again.
"""
FILLS_MAX: Final = 16
"""The number of files that are fetched and filled at once for one job."""


class Filler:
    """Fills the stubs below a workspace's `folder`. `running` lists the job's tasks here."""

    def __init__(
        self,
        data: JobData,
        folder: Path,
        table: stubs.Table,
        running: Callable[[], Sequence[tuple[int, ...]]],
    ) -> None:
        self._table = table
        self._data = data
        self._folder = folder.resolve()
        self._running = running
        self._turns = trio.CapacityLimiter(FILLS_MAX)
        self._locks = weakref.WeakValueDictionary[int, trio.Lock]()

    async def fill(self, path: Path, keeps_inode: bool) -> None:
        """Give the file at `path` its content. Raises PeerError, StoreFull or OSError.

        With `keeps_inode`, a shared file is not replaced by a link. Programs such as `cp` refuse a
        file whose inode has changed between their `stat` and their `open`.
        """
        if not path.is_relative_to(self._folder) or ".." in path.parts:
            raise RefusedError(f"{str(path)[:200]!a} is not one of the job's files")
        for pause_s in PAUSES_S:
            try:
                return await self._fill(path.relative_to(self._folder), keeps_inode)
            except BlobLostError as error:
                if isinstance(error.__cause__, StoreFull):
                    raise
            await trio.sleep(pause_s)
        return await self._fill(path.relative_to(self._folder), keeps_inode)

    async def _fill(self, path: Path, keeps_inode: bool) -> None:
        inputs = self._data.inputs
        exchange = self._data.exchange
        assert exchange is not None
        async with self._turns:
            if inputs is not None and path.parts[0] == inputs.folder.name:
                # A stub that has just been replaced has no name in the manifest.
                if (name := "/".join(path.parts[1:])) in inputs.manifest.files:
                    await inputs.materialize(name, keeps_inode)
                return
            link = exchange.private_path()
            try:
                # If the file has been renamed, the fork server looks at the call's path again.
                with suppress(FileNotFoundError):
                    with trees.opened(self._folder, "/".join(path.parts[:-1])) as parent:
                        os.link(path.name, link, src_dir_fd=parent, follow_symlinks=False)
                    if stat.S_ISREG((status := link.lstat()).st_mode):
                        async with self._locks.setdefault(status.st_ino, trio.Lock()):
                            await self._copy_into(link)
            finally:
                link.unlink(missing_ok=True)

    async def _copy_into(self, link: Path) -> None:
        data = self._data
        if (content := self._table.content_of(str(link))) is None:
            return
        try:
            async with data.briefly(BlobRef(content.blob, content.blob_size)) as source:
                await data.store.disk.run(extract.fill, link, source, self._table)
        except BlobLostError:
            # The leader may have to compute the file again. Any running task can ask for that.
            # Each entry of `_running` begins with a stage and a task's index.
            task = next(((run[0], run[1]) for run in self._running()), None)
            await data.recover(task, content.blob)
            raise
