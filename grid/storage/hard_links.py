"""Makes blobs readable for a job that runs in a sandbox.

The peer's blob store holds the blobs of all jobs, so the sandbox hides it. When a job requests a
blob, the peer creates a hard link to it in a folder that the job can see. A job therefore sees only
the blobs that it has requested. That folder has two kinds of link:

    HASH                         A plain link, which `expose` makes for every requested blob.
    HASH + NAMES_SUFFIX/a.csv    A *named link*, which `name` adds for code that needs the file's
                                 original name, for example to tell its format from the extension.

A link keeps a deleted blob's bytes on the disk, so plain links to deleted blobs are removed again.

The folder is mounted read-only in the sandbox, so the job cannot change a blob there. Nor can the
job link a blob into a writable folder, because Linux does not allow a hard link from one mount to
another.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Container
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import trio

from dht.core.identity import short_hash
from grid.ipc import file_requests, wire

NAMES_MAX: Final = 100_000
"""The most named links of one job at a time. Beyond the limit, the job's processes create symbolic
links themselves.
"""
CHECKS_PER_LINK: Final = 2
"""The number of older links that are checked whenever a blob is linked. A link is removed if its
blob has been deleted, so that such links cannot pile up.
"""


@dataclass(slots=True)
class _Link:
    """A linked blob: the path and inode of its file in the store, and its named links."""

    source: Path
    inode: int
    names: list[str] = field(default_factory=list)


class HardLinks:
    """The blobs that one job can read, as hard links in `folder`.

    Adding or removing a link changes a file's ctime. The grid's shared file system, `grid://`,
    keeps its data in blobs too, and takes a changed ctime as a sign of damage. After each change,
    `relinked` is therefore called with the blob's name and the old and new ctime in nanoseconds.
    That call tells the file system that the change was harmless.
    """

    def __init__(self, folder: Path, relinked: Callable[[bytes, int, int], None]) -> None:
        folder.mkdir()
        self.folder = folder
        self._relinked = relinked
        self._links: OrderedDict[bytes, _Link] = OrderedDict()
        """The linked blobs, in the order in which they are next checked for deletion."""
        self._named_count = 0
        """The number of named links, for all blobs together."""
        self._lock = trio.Lock()

    async def expose(self, source: Path) -> Path:
        """Return a path at which the job can read the file `source`. Raises OSError.

        A file in the blob store is linked. A file that is already in the job's own folder is
        returned unchanged.
        """
        if source.is_relative_to(self.folder.parent):
            return source
        # The store splits a blob's hex hash into a folder's name and a file's name.
        blob = bytes.fromhex(source.parent.name + source.name)
        path = self.folder / blob.hex()
        async with self._lock:
            inode = source.stat().st_ino  # noqa: ASYNC240 - a thread would cost fifty times as much
            # A different inode means that the store has replaced a damaged file since it was
            # linked.
            if blob not in self._links or self._links[blob].inode != inode:
                self.end(blob)
                self._unlink_deleted_blobs()
                try:
                    self._relink(blob, source, lambda: os.link(source, path))
                # A hard link is impossible if the store is on another file system, so the file is
                # copied.
                except OSError:
                    await trio.to_thread.run_sync(shutil.copyfile, source, path)
                self._links[blob] = _Link(source, inode)
        return path

    async def answer(self, ask: Callable[[bytes], Awaitable[str]], request: bytes) -> str:
        """Forward a job's request about `grid://` to `ask`, and return the answer as JSON.

        The answer to a read is a path in the store, which the job can't see. That file is linked,
        and the link's path replaces it in the answer.
        """
        answer = await ask(request)
        if isinstance(file_requests.decoder.decode(request), file_requests.Read) and (
            path := json.loads(answer).get("result")
        ):
            return json.dumps({"result": str(await self.expose(Path(path)))})
        return answer

    def name(self, blob: bytes, name: str) -> Path:
        """Add a named link to an exposed blob, and return it. Raises ValueError or OSError."""
        link = self._links.get(blob)
        if link is None or "/" in name or name in (".", "..") or self._named_count >= NAMES_MAX:
            raise ValueError(f"can't create a link named {name!r} to blob {short_hash(blob)}")
        path = self.folder / (blob.hex() + wire.NAMES_SUFFIX) / name
        path.parent.mkdir(exist_ok=True)
        with contextlib.suppress(FileExistsError):
            self._relink(blob, link.source, lambda: os.link(self.folder / blob.hex(), path))
            link.names.append(name)
            self._named_count += 1
        return path

    def end(self, blob: bytes) -> None:
        """Remove all links to a blob, if it has any."""

        def remove() -> None:
            shutil.rmtree(self.folder / (blob.hex() + wire.NAMES_SUFFIX), ignore_errors=True)
            (self.folder / blob.hex()).unlink(missing_ok=True)

        if (link := self._links.pop(blob, None)) is not None:
            self._named_count -= len(link.names)
            self._relink(blob, link.source, remove)

    def release(self, needed: Container[bytes]) -> list[bytes]:
        """Clean up after a checkpoint of the script, from which on the job needs only `needed`.

        This removes the links to all deleted blobs, except those with named links. Return the
        blobs that have named links but are not in `needed`, for the caller to delete.
        """
        self._unlink_deleted_blobs(len(self._links))
        return [blob for blob, link in self._links.items() if link.names and blob not in needed]

    async def aclose(self) -> None:
        """Remove all links."""
        for blob in list(self._links):
            with contextlib.suppress(OSError):
                self.end(blob)
            await trio.lowlevel.checkpoint()

    def _unlink_deleted_blobs(self, count: int = CHECKS_PER_LINK) -> None:
        """Check the next `count` blobs in rotation, and unlink those that the store has deleted."""
        for _ in range(min(count, len(self._links))):
            blob, link = next(iter(self._links.items()))
            self._links.move_to_end(blob)
            # A blob with named links is kept, because the script may still use those paths.
            if not link.names and not link.source.exists():
                self.end(blob)

    def _relink(self, blob: bytes, source: Path, change: Callable[[], None]) -> None:
        """Call `change`, which adds or removes links, and report the old and the new ctime."""
        before_ns = _ctime_ns(source)
        change()
        self._relinked(blob, before_ns, _ctime_ns(source))


def _ctime_ns(path: Path) -> int:
    try:
        return path.stat().st_ctime_ns
    except OSError:
        # This value must never match a recorded ctime. It therefore differs from every real ctime,
        # and also from the -1 that `Holdings.stamp` returns for a missing file.
        return -2
