"""Carries out the file operations of `sftp` and `scp`, which `cli.commands.shell.ssh` asks for.

Whoever may ask can also run any command in the job, so the calls need no further checks.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
from typing import Any

from msgspec import msgpack

from grid.api.folders.private import EDITOR_SERVERS
from grid.ipc import terminal
from grid.ipc.channel import Channel


def serve(channel: Channel, request: terminal.FileCall, body: bytearray) -> None:
    """Serve `request` and those that follow it, until that raises ChannelClosed."""
    open_fds: list[int] = []
    try:
        while True:
            try:
                status, result = 0, _call(request.name, msgpack.decode(body), open_fds)
            except OSError as error:
                status, result = error.errno or errno.EIO, error.strerror
            channel.send(terminal.Exit(status), msgpack.encode(result))
            request, body = channel.receive()
    finally:
        for fd in open_fds:
            os.close(fd)


def _call(name: str, arguments: list[Any], open_fds: list[int]) -> Any:
    # A file's data and a link's target are taken as they are.
    if name not in ("pwrite", "symlink"):
        arguments = [_expanded(each) if isinstance(each, bytes) else each for each in arguments]
    call: list[Any] = [name, *arguments]
    match call:
        case "open", path, flags, mode:
            open_fds.append(os.open(path, sum(getattr(os, flag) for flag in flags), mode))
            return open_fds[-1]
        case "close", fd:
            open_fds.remove(fd)
        case "stat" | "lstat" | "statvfs", path:
            return [*getattr(os, name)(path)]
        case "realpath", path:
            return os.path.realpath(path)
        case "utime", path, atime_s, mtime_s:
            return os.utime(path, (atime_s, mtime_s))
        case "rename", _, path if os.path.lexists(path):
            # SFTP's plain rename never replaces a file.
            raise FileExistsError(errno.EEXIST, "File exists")
        case "scandir", path:
            entries = []
            for entry in os.scandir(path):
                with contextlib.suppress(FileNotFoundError):
                    entries.append((entry.name, [*entry.stat(follow_symlinks=False)]))
            return entries
    return getattr(os, name)(*arguments)


def _expanded(path: bytes) -> bytes:
    """Return `path` with the home folder in place of "~".

    scp drops a leading "~/", because it expects to start in the home folder. An editor's server
    that is copied in that way must not land among the project's files.
    """
    if re.match(f"{EDITOR_SERVERS}(/|$)", os.fsdecode(path)):
        path = b"~/" + path
    return os.path.expanduser(path)
