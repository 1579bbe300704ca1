"""The blobs that a sandboxed job may read: hard links to the store's files, in a folder of its
workspace.

The folder is mounted read-only, and Linux makes no link from one mount to another. So a job sees
only the blobs that it has named, and can change none.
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

from grid.ipc import file_requests, wire

NAMES_MAX: Final = 100_000
"""That a job gives to blobs here at one time; for more, its processes make symbolic links."""
CHECKS_PER_LOAN: Final = 2
"""Older loans that each new one looks at, so that those of deleted blobs can't pile up."""


@dataclass(slots=True)
class _Loan:
    source: Path
    inode: int
    names: list[str] = field(default_factory=list)


class Loans:
    """One job's. `relinked` is told a blob's ctime before and after a change of its links, in
    nanoseconds.
    """

    def __init__(self, folder: Path, relinked: Callable[[bytes, int, int], None]) -> None:
        folder.mkdir()
        self.folder = folder
        self._relinked = relinked
        self._loans: OrderedDict[bytes, _Loan] = OrderedDict()
        self._names = 0
        self._lock = trio.Lock()

    async def lend(self, source: Path) -> Path:
        """Return where the job can read this file of the store, or of its own workspace. Raises
        OSError.
        """
        if source.is_relative_to(self.folder.parent):
            return source
        blob = bytes.fromhex(source.parent.name + source.name)
        path = self.folder / blob.hex()
        async with self._lock:
            inode = source.stat().st_ino  # noqa: ASYNC240 - a thread would cost fifty times as much
            # a damaged file was replaced
            if blob not in self._loans or self._loans[blob].inode != inode:
                self.end(blob)
                self._end_deleted()
                try:
                    self._change(blob, source, lambda: os.link(source, path))
                except OSError:  # another file system
                    await trio.to_thread.run_sync(shutil.copyfile, source, path)
                self._loans[blob] = _Loan(source, inode)
        return path

    async def answer(self, ask: Callable[[bytes], Awaitable[str]], request: bytes) -> str:
        """Pass on a request about grid://, and lend the file that the answer names."""
        answer = await ask(request)
        if isinstance(file_requests.decoder.decode(request), file_requests.Read) and (
            path := json.loads(answer).get("result")
        ):
            return json.dumps({"result": str(await self.lend(Path(path)))})
        return answer

    def name(self, blob: bytes, name: str) -> Path:
        """Return a path with this last part for a blob that is lent. Raises ValueError, OSError."""
        loan = self._loans.get(blob)
        if loan is None or "/" in name or name in (".", "..") or self._names >= NAMES_MAX:
            raise ValueError(f"blob {blob.hex()[:12]} can't get that name")
        path = self.folder / (blob.hex() + wire.NAMES_SUFFIX) / name
        path.parent.mkdir(exist_ok=True)
        with contextlib.suppress(FileExistsError):
            self._change(blob, loan.source, lambda: os.link(self.folder / blob.hex(), path))
            loan.names.append(name)
            self._names += 1
        return path

    def end(self, blob: bytes) -> None:
        """Remove a blob's links, if it has any."""

        def remove() -> None:
            shutil.rmtree(self.folder / (blob.hex() + wire.NAMES_SUFFIX), ignore_errors=True)
            (self.folder / blob.hex()).unlink(missing_ok=True)

        if (loan := self._loans.pop(blob, None)) is not None:
            self._names -= len(loan.names)
            self._change(blob, loan.source, remove)

    def release(self, needed: Container[bytes]) -> list[bytes]:
        """End the loans of blobs that the store has deleted. Return the named blobs that aren't
        needed.
        """
        self._end_deleted(len(self._loans))
        return [blob for blob, loan in self._loans.items() if loan.names and blob not in needed]

    async def aclose(self) -> None:
        """End all loans."""
        for blob in list(self._loans):
            with contextlib.suppress(OSError):
                self.end(blob)
            await trio.lowlevel.checkpoint()

    def _end_deleted(self, count: int = CHECKS_PER_LOAN) -> None:
        for _ in range(min(count, len(self._loans))):
            blob, loan = next(iter(self._loans.items()))
            self._loans.move_to_end(blob)
            if not loan.names and not loan.source.exists():  # a script may keep a path with a name
                self.end(blob)

    def _change(self, blob: bytes, source: Path, change: Callable[[], None]) -> None:
        before_ns = _changed_ns(source)
        change()
        self._relinked(blob, before_ns, _changed_ns(source))


def _changed_ns(path: Path) -> int:
    try:
        return path.stat().st_ctime_ns
    except OSError:
        return -2  # no stamp of a file, nor that of a missing one
