"""Replaces and removes single files in a shell job, for `--file` and for the live edits."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path

from cli.display.text import clean
from cli.history import ABSENT, History, Kind
from grid.ipc import terminal
from grid.ipc.channel import Channel
from grid.ipc.control_client import ControlError
from grid.packing.versions import READ_BYTES, Version


class Uploader:
    """Makes transfers over a connection to a shell's server, and adds them to `history`.

    A file has a `name` in the shell, and an absolute `path` here. All methods raise ChannelClosed.
    """

    def __init__(self, channel: Channel, history: History, warn: Callable[[str], None]) -> None:
        self._channel = channel
        self._history = history
        self._warn = warn

    def reconnect(self, channel: Channel) -> None:
        """Go on over another connection."""
        self._channel.close()
        self._channel = channel

    def inspect(self, name: str) -> int:
        """Return the size of the shell's file, or -1 if it has none. This updates the receipts."""
        return self._ask(terminal.Inspect(os.fsencode(name)))[0].backup_bytes

    def has(self, size: int, version: Version | None) -> bool:
        """Return whether the latest backup or inspected file, of this size, has this version."""
        if version is None or version.size != size:
            return False
        # A job's process can't compute our digests, so the comparison is made here.
        self._channel.send(terminal.ReadBackup())
        return Version.of(iter(lambda: bytes(self._channel.receive()[1]), b"")) == version

    def send(self, name: str, path: str) -> None:
        """Send one file. The shell keeps the old content, unless that is the shared version.

        Raises ControlError if the shell can't write the file, and OSError if it can't be read.
        """

        def sending() -> Iterator[bytes]:
            while piece := file.read(READ_BYTES):
                self._channel.send(terminal.Input(), piece)
                yield piece

        with open(path, "rb") as file:
            mode = os.fstat(file.fileno()).st_mode & 0o777
            self._channel.send(terminal.File(os.fsencode(name), mode))
            try:
                version = Version.of(sending())
            except OSError:
                # Only the end of the connection makes the shell drop a part of a file.
                self._channel.close()
                raise
        answer, text = self._ask(terminal.Input())
        if answer.status:
            text = f"{name} can't be written in the shell: {text}"
            raise ControlError("upload", text, "remove what is in its way there, and send it again")
        shared = self._history.shared(path)
        self._history.add(path, Kind.UPLOAD, version)
        if text and self.has(answer.backup_bytes, shared.version if shared else None):
            self._ask(terminal.DropBackup())
        elif text:
            self._warn(
                f"{name} had been changed in the shell. That version is kept there as {text}"
            )

    def remove(self, name: str, path: str, shared: Version) -> None:
        """Remove a file if it has its `shared` version, and the folders that have gone with it."""
        size = self.inspect(name)
        pairs = zip(Path(name).parents[:-1], Path(path).parents, strict=False)
        folders = [bytes(there) for there, here in pairs if not here.is_dir()]
        answer, _ = self._ask(terminal.Remove(size < 0 or self.has(size, shared), folders))
        self._history.add(path, Kind.UPLOAD, ABSENT)
        if answer.status:
            self._warn(f"{name} is gone here, but stays in the shell, where it had been changed")

    def _ask(self, request: terminal.ToServer) -> tuple[terminal.Exit, str]:
        self._channel.send(request)
        answer, body = self._channel.receive()
        self._history.receipts = answer.receipts or self._history.receipts
        return answer, clean(os.fsdecode(bytes(body)))
