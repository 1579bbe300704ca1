"""Replaces and removes single files in a shell job, for `--file` and for the live edits.

Each upload is announced in the record before the shell can act on it, and the announcement is
withdrawn once the shell has answered. `cli.cut_uploads` settles those that an interruption leaves.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from cli import cut_uploads, download_plan
from cli.display.text import clean
from cli.history import ABSENT, History, Kind, Transfer
from grid.ipc import terminal
from grid.ipc.channel import Channel
from grid.ipc.control_client import ControlError
from grid.packing.versions import READ_BYTES, Version, chunks_of
from grid.storage.disk import folder_lock

BATCH_FILES_MAX: Final = 200
"""The number of uploads that are announced at once. Settling one takes a few round trips."""


class Uploader:
    """Makes transfers over a connection to a shell's server, and adds them to `history`.

    A file has a `name` in the shell, and an absolute `path` here. All methods raise ChannelClosed
    and RecordError.
    """

    def __init__(self, channel: Channel, history: History, warn: Callable[[str], None]) -> None:
        self._channel = channel
        self._history = history
        self._warn = warn
        self._is_dropping = False
        self._shared: dict[str, Version] = {}
        """The shared version that each file of the batch has before its upload."""
        self._announced: dict[str, Transfer] = {}
        """The announcements of the uploads that have not begun."""
        self._answered: list[Transfer] = []
        """The announcements of the uploads whose last answer is awaited."""

    def reconnect(self, channel: Channel) -> None:
        """Go on over another connection."""
        self._channel.close()
        self._channel = channel
        self._is_dropping = False

    @contextlib.contextmanager
    def transferring(self, folder: str) -> Iterator[bool]:
        """Lock the user's `folder` for uploads, and yield whether interrupted ones were settled."""

        def has(path: str, version: Version) -> bool:
            is_same = self.inspect(os.path.relpath(path, folder), version)
            return version == ABSENT if is_same is None else is_same

        with folder_lock(folder):
            had_downloads = download_plan.settle(self._history.record, folder, folder)
            try:
                backups = cut_uploads.settle(self._history, has)
                for path in self.announced(backups or [], are_gone=True):
                    self.remove(os.path.relpath(path, folder), path)
                yield had_downloads or backups is not None
                self._finish()
            finally:
                self._answered = []
                self._end_batch()

    def announced(self, paths: Sequence[str], *, are_gone: bool = False) -> Iterator[str]:
        """Yield `paths`, each after its upload or removal has been announced."""
        for start in range(0, len(paths), BATCH_FILES_MAX):
            batch = paths[start : start + BATCH_FILES_MAX]
            self._end_batch()
            self._shared = {path: self._shared_version(path) for path in batch}
            for path in batch:
                # The upload itself reports a file that can't be read.
                with contextlib.suppress(OSError):
                    self._announce(path, ABSENT if are_gone else Version.of(chunks_of(path)))
            self._history.record.save()
            yield from batch

    def inspect(self, name: str, version: Version = ABSENT) -> bool | None:
        """Return whether the shell's file has this version, or None if there is no such file.

        This updates the receipts.
        """
        answer, _ = self._ask(terminal.Inspect(os.fsencode(name), version.size))
        return None if answer.backup_bytes < 0 else self._has(answer, version)

    def send(
        self, name: str, path: str, on_sent: Callable[[int], None] = lambda size: None
    ) -> None:
        """Send an `announced` file. The shell keeps the old content, unless that was shared.

        `on_sent` is told how many of its bytes have been sent so far.
        Raises ControlError if the shell can't write the file, and OSError if it can't be read.
        """

        def sending() -> Iterator[bytes]:
            while piece := file.read(READ_BYTES):
                self._channel.send(terminal.Input(), piece)
                on_sent(file.tell())
                yield piece

        shared = self._shared[path]
        with open(path, "rb") as file:
            mode = os.fstat(file.fileno()).st_mode & 0o777
            self._channel.send(terminal.File(os.fsencode(name), mode, shared.size))
            try:
                version = Version.of(sending())
                # The file may have changed since its announcement.
                if self._announce(path, version):
                    self._history.record.save()
            except OSError:
                # Only the end of the connection makes the shell drop a part of a file.
                self._channel.close()
                raise
        answer, body = self._commit(path, terminal.Input())
        text = clean(body)
        if answer.status:
            text = f"{name} can't be written in the shell: {text}"
            raise ControlError("upload", text, "remove what is in its way there, and send it again")
        self._history.add(path, Kind.UPLOAD, version)
        if self._has(answer, shared):
            # The answer is read with the next one, so that a file takes one round trip.
            self._channel.send(terminal.DropBackup())
            self._is_dropping = True
        elif text:
            self._warn(
                f"{name} had been changed in the shell. That version is kept there as {text}"
            )

    def remove(self, name: str, path: str) -> None:
        """Remove an `announced` file unless the shell has edited it, and its emptied folders."""
        is_unedited = self.inspect(name, self._shared[path]) is not False
        pairs = zip(Path(name).parents[:-1], Path(path).parents, strict=False)
        folders = [bytes(there) for there, here in pairs if not here.is_dir()]
        answer, _ = self._commit(path, terminal.Remove(is_unedited, folders))
        self._history.add(path, Kind.UPLOAD, ABSENT)
        if answer.status:
            self._warn(f"{name} is gone here, but stays in the shell, where it had been changed")

    def _announce(self, path: str, version: Version) -> bool:
        """Announce an upload, unless that is done or needless. Return True if it must be saved."""
        earlier = self._announced.get(path)
        if version == (earlier.version if earlier else self._shared[path]):
            return False
        if earlier:
            self._history.record.withdraw(earlier)
        # No snapshot with the present count of transfers can have the file.
        row = Kind.ANNOUNCED, version, self._shared[path], self._history.receipt + 1
        self._announced[path] = self._history.add(path, *row)
        return True

    def _commit(self, path: str, request: terminal.ToServer) -> tuple[terminal.Exit, str]:
        """Send the request that changes the shell's file, and return the answer."""
        announcement = self._announced.pop(path, None)
        answer = self._ask(request)
        if announcement:
            self._answered.append(announcement)
        return answer

    def _end_batch(self) -> None:
        """Save the uploads that are done, and withdraw the announcements of those not begun."""
        announced, self._announced = self._announced, {}
        for announcement in announced.values():
            self._history.record.withdraw(announcement)
        self._history.record.save()

    def _finish(self) -> None:
        """Wait until the shell has dealt with all that was sent."""
        if self._is_dropping:
            self._is_dropping = False
            self._channel.receive()
        while self._answered:
            self._history.record.withdraw(self._answered.pop())

    def _shared_version(self, path: str) -> Version:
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
        self._finish()
        answer, body = self._channel.receive()
        self._history.receipts = answer.receipts or self._history.receipts
        return answer, os.fsdecode(bytes(body))
