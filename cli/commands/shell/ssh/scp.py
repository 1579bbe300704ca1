"""Serves the old protocol of `scp`, which `scp -O` and OpenSSH before version 9 speak.

asyncssh has a server for it. Left to itself, that takes any command that begins with "scp", and
gives a new file its mode only under `-p`.
"""

from __future__ import annotations

import inspect
import re
from typing import Any, Final

import asyncssh
from asyncssh.scp import run_scp_server

from cli.commands.shell.ssh.files import JobFiles
from cli.commands.shell.ssh.link import Link

REMOTE_END: Final = re.compile(r"scp(?: +-[dprv]+)* +-[dprv]*[ft][dprv]* ")
"""Matches the start of the command with which `scp` starts its other end."""


class _Requests:
    """A session's input, which tells `files` the mode that each request announces."""

    def __init__(self, stdin: asyncssh.SSHReader[bytes], files: JobFiles) -> None:
        self._stdin, self._files = stdin, files

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stdin, name)

    async def readline(self) -> bytes:
        line = await self._stdin.readline()
        if match := re.match(rb"C([0-7]{4}) ", line):
            self._files.file_mode = int(match[1], 8) & 0o777
        elif match := re.match(rb"D([0-7]{4}) ", line):
            # The folder has yet to be filled.
            self._files.folder_mode = int(match[1], 8) & 0o777 | 0o700
        return line


async def serve(process: asyncssh.SSHServerProcess[bytes], command: str, link: Link) -> None:
    """Carry out a `command` that matches `REMOTE_END`."""
    files = JobFiles(process.channel, link)
    requests: Any = _Requests(process.stdin, files)
    if inspect.isawaitable(
        handler := run_scp_server(files, command, requests, process.stdout, process.stderr)
    ):
        await handler
