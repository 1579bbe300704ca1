"""Finds the folder of a job with `--in-place` on this machine, and works on the job's marker in it.

Such a job works directly in a folder that its machines share, for example over NFS. The *marker* is
a subfolder that holds one lease file for each machine that works on the job. A machine keeps
touching its lease, and must stop writing if that is revoked (see `grid.worker.in_place`).

A folder is the submitter's only if it has both the marker and the submitter's inode number. A
folder that merely has the same path lacks the marker. A copy may have the marker, as when a program
synchronizes two folders, but it has another inode number. NFS shows the same number everywhere.

- An NFS client caches attributes, names and missing names for up to a minute, but it asks the
  server again whenever a file or folder is opened. Every operation therefore opens the folder and
  the marker anew, and no operation relies on `stat` of a path.
- The job can write to the marker, while this code runs outside the sandbox. It follows no links.
- A file server may stop answering, so each operation runs in a thread that can be abandoned.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

import trio

from dht.core.identity import PeerId, peer_from_hex
from grid.ipc import patterns
from grid.ipc.advice import objection
from grid.ipc.attempts import Cause
from grid.ipc.shares import limited, line
from grid.protocol.job import InPlace, JobId
from grid.storage import trees
from grid.worker.processes.fork_server import WorkerStartError
from grid.worker.sandbox.mount_guard import is_within
from grid.worker.sandbox.shares import Share

T = TypeVar("T")
ANSWER_S: Final = 30.0
"""The time that the file server gets for one operation."""
THREADS_MAX: Final = 8
"""The limit on the threads that wait for the file server of one folder."""
FOLDERS_MAX: Final = 256
"""The number of folders for which those threads are counted."""
LEASE_NAME: Final = re.compile(r"(leader|helper)\.([0-9a-f]{40})\.[0-9a-f]+")
"""Matches a lease's name, which has the machine's role, its id and a random number."""
REVOKED: Final = ".revoked"
"""The suffix of the file that revokes the lease of the same name."""
LAST_RUN: Final = "last-run"
"""The file that identifies the latest run of the job that has worked in the folder."""


class FolderError(WorkerStartError):
    """This machine can't work in the job's folder."""


class Interruption(FolderError):
    """This machine has had to stop working in the job's folder, and may go on later."""


class Holder(NamedTuple):
    """A lease in the marker."""

    name: str
    peer: PeerId
    leads: bool
    is_revoked: bool


class Marker:
    """One job's marker. The methods raise FolderError if this machine can't use it."""

    def __init__(
        self, job: JobId, folder: InPlace, shares: Sequence[Share], owner: bytes = b""
    ) -> None:
        """`shares` are all of this machine's shared folders, and `owner` is the job's."""
        self._name = patterns.marker_name(job.hex())
        self._folder = folder
        self._shares = shares
        self._owner = owner.hex()

    async def create(self, has_records: bool = False) -> None:
        """Create the marker. Whoever may write to the job's folder may also write to it.

        `has_records` adds the subfolder in which finished commands are recorded.
        """

        def create(folder: int) -> None:
            mode = stat.S_IMODE(os.fstat(folder).st_mode) & ~stat.S_ISVTX
            with _create_folder(folder, self._name, mode) as marker:
                _write(marker, ".gitignore", b"*\n")
                if has_records:
                    with _create_folder(marker, patterns.RECORDS, mode):
                        pass

        await self._in_folder(create)

    async def remove(self) -> None:
        """Remove the marker if this machine can, which ends all leases. This raises nothing."""

        def remove(folder: int) -> None:
            # Other machines may be removing the same files.
            with suppress(RecursionError):
                shutil.rmtree(self._name, ignore_errors=True, dir_fd=folder)

        with suppress(FolderError):
            await self._in_folder(remove)

    async def holders(self) -> list[Holder]:
        """Return all leases."""
        names = set(await self._in_marker(os.listdir))
        return [
            Holder(name, peer_from_hex(m[2]), m[1] == "leader", name + REVOKED in names)
            for name in sorted(names)
            if (m := LEASE_NAME.fullmatch(name))
        ]

    async def write(self, name: str, data: bytes = b"") -> None:
        """Create or replace a file in the marker."""
        await self._in_marker(lambda marker: _write(marker, name, data))

    async def read(self, name: str, size: int = 0) -> tuple[bytes, int]:
        """Return a file's first `size` bytes and its time in ns, or (b"", 0) if it is missing."""

        def read(marker: int) -> tuple[bytes, int]:
            with suppress(FileNotFoundError), trees.open_file(marker, name) as file:
                return file.read(size), os.fstat(file.fileno()).st_mtime_ns
            return b"", 0

        return await self._in_marker(read)

    async def renew(self, lease: str) -> bool:
        """Touch a lease. Return False if it has been revoked or removed."""

        def renew(marker: int) -> bool:
            names = os.listdir(marker)
            if lease not in names or lease + REVOKED in names:
                return False
            os.utime(lease, dir_fd=marker, follow_symlinks=False)
            return True

        return await self._in_marker(renew)

    async def discard(self, lease: str) -> None:
        """Remove a lease whose machine runs none of the job's processes any more."""

        def discard(marker: int) -> None:
            _unlink(marker, lease)
            _unlink(marker, lease + REVOKED)

        await self._in_marker(discard)

    async def _in_marker(self, function: Callable[[int], T]) -> T:
        """Call `function` with a descriptor of the marker."""

        def call(folder: int) -> T:
            with ExitStack() as stack:
                try:
                    marker = stack.enter_context(trees.opened(folder, self._name, 0))
                except FileNotFoundError:
                    path = os.path.join(self._folder.path, self._name)
                    raise FolderError(
                        f"the job's marker {path} was removed before the job had ended: "
                        "leave such folders alone, and submit again",
                        cause=Cause.MARKER_REMOVED,
                    ) from None
                return function(marker)

        return await self._in_folder(call)

    async def _in_folder(self, function: Callable[[int], T]) -> T:
        """Call `function` with a descriptor of the job's folder."""

        def call() -> T:
            with self._open_job_folder() as folder:
                return function(folder)

        path = self._folder.path
        try:
            with trio.move_on_after(ANSWER_S):
                return await trio.to_thread.run_sync(
                    call, abandon_on_cancel=True, limiter=_threads_of(path)
                )
        except OSError as error:
            raise FolderError(
                f"the folder {path} can't be used: {error.strerror}. "
                "Check that it is mounted, and that the peer's user can write to it"
            ) from None
        raise Interruption(
            f"the file server of {path} has not answered for {ANSWER_S:g} s: "
            "check that server and its network",
            cause=Cause.SERVER_SILENT,
        )

    @contextmanager
    def _open_job_folder(self) -> Iterator[int]:
        """Open the job's folder through the share by which the sandbox shows it."""
        path = self._folder.path
        is_writable: dict[str, bool] = {}
        for share in (share for share in self._shares if share.is_for(self._owner)):
            # A share is known both by the path that the user typed, and by the folder to which that
            # path's links lead.
            for root in (share.typed_path, share.path):
                if is_within(path, root):
                    is_writable[root] = is_writable.get(root) or share.is_writable
        # If shared folders are nested, the innermost one decides.
        root = max(is_writable, key=len, default="")
        if not is_writable.get(root) or os.path.normpath(path) != path:
            raise FolderError(self._how_to_share())
        # `opened` follows no links below `root`. The 0 tells it to add no permissions to folders.
        with trees.opened(Path(root), path.removeprefix(root), 0) as folder:
            if os.fstat(folder).st_ino != self._folder.inode:
                raise FolderError(
                    f"its {path} is not the submitter's folder, but another one with that path: "
                    "mount the submitter's folder there, for example with NFS"
                )
            yield folder

    def _how_to_share(self) -> str:
        path = self._folder.path
        if reason := objection(path):
            return f"the folder {path} is not shared for writing, and shouldn't be: {reason}"
        shares = [*(share.text for share in self._shares), limited(f"{path}:rw", self._owner)]
        return (
            f"the folder {path} is not shared for writing with your jobs. To share it with only "
            f"those, type on each machine that has it: {line(shares)}"
        )


@lru_cache(FOLDERS_MAX)
def _threads_of(folder: str) -> trio.CapacityLimiter:
    return trio.CapacityLimiter(THREADS_MAX)


@contextmanager
def _create_folder(parent: int, name: str, mode: int) -> Iterator[int]:
    """Create and open a folder."""
    os.mkdir(name, dir_fd=parent)
    with trees.opened(parent, name, 0) as folder:
        # Some file systems, such as SMB's, have no permissions to change.
        with suppress(PermissionError):
            os.fchmod(folder, mode)
        yield folder


def _write(marker: int, name: str, data: bytes) -> None:
    # The old file may belong to another user, or be a link that the job has made.
    _unlink(marker, name)
    descriptor = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644, dir_fd=marker)
    with open(descriptor, "wb") as file:
        file.write(data)
        # The peers of other users must be able to read the file, whatever this one's umask is.
        with suppress(PermissionError):
            os.fchmod(descriptor, 0o644)


def _unlink(marker: int, name: str) -> None:
    with suppress(FileNotFoundError):
        os.unlink(name, dir_fd=marker)
