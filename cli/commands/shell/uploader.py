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
        self._is_dropping = False

    def reconnect(self, channel: Channel) -> None:
        """Go on over another connection."""
        self._channel.close()
        self._channel = channel
        self._is_dropping = False

    def inspect(self, name: str, version: Version = ABSENT) -> bool | None:
        """Return whether the shell's file has this version, or None if there is no such file.

        This updates the receipts.
        """
        answer, _ = self._ask(terminal.Inspect(os.fsencode(name), version.size))
        return None if answer.backup_bytes < 0 else self._has(answer, version)

    def send(self, name: str, path: str) -> None:
        """Send one file. The shell keeps the old content, unless that is the shared version.

        Raises ControlError if the shell can't write the file, and OSError if it can't be read.
        """

        def sending() -> Iterator[bytes]:
            while piece := file.read(READ_BYTES):
                self._channel.send(terminal.Input(), piece)
                yield piece

        shared = self._shared(path)
        with open(path, "rb") as file:
            mode = os.fstat(file.fileno()).st_mode & 0o777
            self._channel.send(terminal.File(os.fsencode(name), mode, shared.size))
            try:
                version = Version.of(sending())
            except OSError:
                # Only the end of the connection makes the shell drop a part of a file.
                self._channel.close()
                raise
        answer, body = self._ask(terminal.Input())
        text = clean(body)
        if answer.status:
            text = f"{name} can't be written in the shell: {text}"
            raise ControlError("upload", text, "remove what is in its way there, and send it again")
        is_unedited = self._has(answer, shared)
        # The first answer of a retried shell shows which earlier uploads it has.
        if body and self._shared(path) != shared:
            is_unedited = bool(self.inspect(body, self._shared(path)))
        self._history.add(path, Kind.UPLOAD, version)
        if is_unedited:
            # The answer is read with the next one, so that a file takes one round trip.
            self._channel.send(terminal.DropBackup())
            self._is_dropping = True
        elif text:
            self._warn(
                f"{name} had been changed in the shell. That version is kept there as {text}"
            )

    def remove(self, name: str, path: str, shared: Version) -> None:
        """Remove a file if it has its `shared` version, and the folders that have gone with it."""
        is_unedited = self.inspect(name, shared) is not False
        pairs = zip(Path(name).parents[:-1], Path(path).parents, strict=False)
        folders = [bytes(there) for there, here in pairs if not here.is_dir()]
        answer, _ = self._ask(terminal.Remove(is_unedited, folders))
        self._history.add(path, Kind.UPLOAD, ABSENT)
        if answer.status:
            self._warn(f"{name} is gone here, but stays in the shell, where it had been changed")

    def finish(self) -> None:
        """Wait until the shell has dealt with all that was sent."""
        if self._is_dropping:
            self._is_dropping = False
            self._channel.receive()

    def _shared(self, path: str) -> Version:
        transfer = self._history.shared(path)
        return transfer.version if transfer else ABSENT

    def _has(self, answer: terminal.Exit, version: Version) -> bool:
        """Return whether the file of an answer has the version whose size was expected."""
        if version == ABSENT or version.size != answer.backup_bytes:
            return False
        # A job's process can't compute our digests, so it sends the content.
        return Version.of(iter(lambda: bytes(self._channel.receive()[1]), b"")) == version

    def _ask(self, request: terminal.ToServer) -> tuple[terminal.Exit, str]:
        self._channel.send(request)
        self.finish()
        answer, body = self._channel.receive()
        self._history.receipts = answer.receipts or self._history.receipts
        return answer, os.fsdecode(bytes(body))
