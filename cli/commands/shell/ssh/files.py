"""Gives `sftp` and `scp` the job's files.

asyncssh parses the requests, and calls a method for each. The methods pass the work on to
`grid.worker.child.shell.file_calls`. An open file is the number of its descriptor in the job.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from typing import Any, Final, NoReturn

import asyncssh
from asyncssh import SFTPAttrs
from asyncssh.sftp import SFTPServerHandler

from cli.commands.shell.ssh.link import Link

OPEN_FLAGS: Final = {
    asyncssh.FXF_APPEND: "O_APPEND",
    asyncssh.FXF_CREAT: "O_CREAT",
    asyncssh.FXF_TRUNC: "O_TRUNC",
    asyncssh.FXF_EXCL: "O_EXCL",
}
"""The flags travel by name, because their values differ between Linux and macOS."""
UNSERVED: Final = b"lsetstat@openssh.com", b"ranges@asyncssh.com"
"""The extensions that need a local file. A client that isn't offered them does without."""

# asyncssh has no setting for this. The process serves nothing but this one connection.
SFTPServerHandler._extensions = [
    each for each in SFTPServerHandler._extensions if each[0] not in UNSERVED
]


def _passed_on(name: str) -> Any:
    """Return a method that makes the call `name` with its own arguments."""
    return lambda self, *arguments: self._link.call(name, *arguments)


def _attributes(values: list[int]) -> SFTPAttrs:
    """Convert the ten items of an `os.stat_result`, of which the last three are times."""
    times_s = values[-3:]
    times_ns = [time_s * 10**9 for time_s in times_s]
    return SFTPAttrs.from_local(os.stat_result(values + times_s + times_ns))


class JobFiles(asyncssh.SFTPServer):
    """The files of a job, for one run of `sftp` or `scp`."""

    def __init__(self, channel: asyncssh.SSHServerChannel[bytes], link: Link) -> None:
        super().__init__(channel)
        self._link = link
        self.file_mode, self.folder_mode = 0o666, 0o777
        """The modes for requests that name none. The job's umask applies to them."""

    close = _passed_on("close")
    fsync = _passed_on("fsync")
    remove = _passed_on("remove")
    rmdir = _passed_on("rmdir")
    realpath = _passed_on("realpath")
    readlink = _passed_on("readlink")
    symlink = _passed_on("symlink")
    link = _passed_on("link")
    rename = _passed_on("rename")
    posix_rename = _passed_on("replace")
    # This machine's names for users and groups would be wrong for the job's.
    format_user: Any = str
    format_group: Any = str

    def map_path(self, path: bytes) -> NoReturn:
        """Refuse the inherited methods. They all call this, and would use this machine's files."""
        raise asyncssh.SFTPOpUnsupported("a job's files don't support this operation")

    async def open(self, path: bytes, pflags: int, attrs: SFTPAttrs) -> Any:
        flags = [name for bit, name in OPEN_FLAGS.items() if pflags & bit]
        if pflags & asyncssh.FXF_WRITE:
            flags.append("O_RDWR" if pflags & asyncssh.FXF_READ else "O_WRONLY")
        mode = self.file_mode if attrs.permissions is None else attrs.permissions
        return await self._link.call("open", path, flags, mode)

    async def read(self, file_obj: object, offset: int, size: int) -> Any:
        return await self._link.call("pread", file_obj, size, offset)

    async def write(self, file_obj: object, offset: int, data: bytes) -> int:
        # On a full disk, the first call writes a part, and only the next one fails.
        count = 0
        while count < len(data):
            count += await self._link.call("pwrite", file_obj, data[count:], offset + count)
        return count

    async def stat(self, path: object) -> SFTPAttrs:
        return _attributes(await self._link.call("stat", path))

    async def lstat(self, path: bytes) -> SFTPAttrs:
        return _attributes(await self._link.call("lstat", path))

    async def statvfs(self, path: object) -> asyncssh.SFTPVFSAttrs:
        values = await self._link.call("statvfs", path)
        return asyncssh.SFTPVFSAttrs.from_local(os.statvfs_result(values))

    async def setstat(self, path: object, attrs: SFTPAttrs) -> None:
        if attrs.size is not None:
            await self._link.call("truncate", path, attrs.size)
        if attrs.uid is not None:
            await self._link.call("chown", path, attrs.uid, attrs.gid)
        if attrs.permissions is not None:
            await self._link.call("chmod", path, attrs.permissions)
        if attrs.mtime is not None:
            await self._link.call("utime", path, attrs.atime, attrs.mtime)

    # The functions of `os` take a descriptor in place of a path.
    fstat: Any = stat
    fstatvfs: Any = statvfs
    fsetstat: Any = setstat

    async def scandir(self, path: bytes) -> AsyncIterator[asyncssh.SFTPName[bytes]]:
        for name, values in await self._link.call("scandir", path):
            yield asyncssh.SFTPName(name, attrs=_attributes(values))

    async def mkdir(self, path: bytes, attrs: SFTPAttrs) -> None:
        mode = self.folder_mode if attrs.permissions is None else attrs.permissions
        await self._link.call("mkdir", path, mode)

    def exit(self) -> None:
        self._link.close()
        # asyncssh sends no status at the end of SFTP, and scp would take that for a failure.
        self.channel.exit(0)
