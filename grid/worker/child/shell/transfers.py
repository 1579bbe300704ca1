"""Connects a forwarded port to the job's own localhost, and receives the user's files."""

from __future__ import annotations

import contextlib
import filecmp
import glob
import itertools
import json
import os
import socket
import stat
import threading
from typing import Final, TypeAlias

from grid.ipc import terminal
from grid.ipc.channel import Channel

LOOPBACK: Final = "127.0.0.1", "::1"
COPY_BYTES: Final = 256 << 10
CONNECT_S: Final = 5.0
"""A server whose backlog is full gets this long to take a connection."""

Stamp: TypeAlias = tuple[int, int, int] | None


def connect_port(user: socket.socket, port: int) -> None:
    """Copy bytes between the user and a server of the job, until both have finished sending."""
    for host in LOOPBACK:
        try:
            server = socket.create_connection((host, port), CONNECT_S)
        except OSError:
            continue
        with server:
            server.settimeout(None)
            server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            user.sendall(terminal.CONNECTED)
            upload = threading.Thread(target=_copy, args=(user, server), daemon=True)
            upload.start()
            _copy(server, user)
            upload.join()
        return
    user.sendall(terminal.REFUSED)


def _copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(COPY_BYTES):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)
    # If the target has gone, whoever is still sending must not wait for room for ever.
    with contextlib.suppress(OSError):
        source.shutdown(socket.SHUT_RD)


class Uploads:
    """Receives the files of `grid shell --file`, and the user's live edits, for the job `job`.

    The file at `receipts_path` counts the transfers. It is part of the job's snapshots, so the
    user's machine can tell which of them a retry still has (see `cli.history`).
    """

    def __init__(self, job: str, receipts_path: str) -> None:
        self._job = job
        self._receipts_path = receipts_path
        self._receipts: dict[str, int] = {}
        self._lock = threading.RLock()
        """An inspection waits for the last file of a killed command, whose fate it is to learn."""
        with contextlib.suppress(OSError, ValueError), open(receipts_path) as file:
            self._receipts = json.load(file)

    def receive(self, channel: Channel, request: terminal.ToServer) -> None:
        """Serve `request` and those that follow it, until that raises ChannelClosed."""
        path, stamp = b"", None
        while True:
            if isinstance(request, terminal.File | terminal.Inspect):
                if isinstance(request, terminal.File):
                    path, stamp = self._write(channel, request)
                else:
                    with self._lock:
                        path, stamp = request.path, _stamp(request.path)
                    channel.send(terminal.Exit(0, stamp[0] if stamp else -1, self._receipts))
                if stamp and stamp[0] == request.expected_bytes:
                    _send_content(channel, path)
            elif isinstance(request, terminal.Remove):
                if request.is_unedited and _stamp(path) == stamp:
                    _remove(path, request.folders)
                stays = os.path.isfile(path)
                channel.send(terminal.Exit(int(stays), receipts=self.count_transfer()))
            else:
                # A program that has the old file open may have written to it meanwhile.
                if stamp and _stamp(path) == stamp:
                    os.unlink(path)
                channel.send(terminal.Exit(0))
            request, _ = channel.receive()

    def count_transfer(self, final: int = 0) -> dict[str, int]:
        """Count an upload, or set the `final` count at the shell's end. Return all counts."""
        with self._lock:
            count = final or self._receipts.get(self._job, 0) + 1
            self._receipts = self._receipts | {self._job: count}
            with contextlib.suppress(OSError):
                self._save_receipts()
            return self._receipts

    def _save_receipts(self) -> None:
        """Overwrite the counts in place. They only grow, so a full disk can't empty the file."""
        os.makedirs(os.path.dirname(self._receipts_path), exist_ok=True)
        with open(os.open(self._receipts_path, os.O_WRONLY | os.O_CREAT, 0o666), "w") as file:
            json.dump(self._receipts, file)
            file.truncate()

    def _write(self, channel: Channel, file: terminal.File) -> tuple[bytes, Stamp]:
        """Receive one file and answer. Return the path and stamp of the old content's backup.

        The file is replaced in one step. A running program thus never reads half of one, and a
        broken connection changes nothing.
        """
        folder = os.path.dirname(file.path) or b"."
        partial = b"%s/.grid-upload-%d" % (folder, channel.fileno())
        pieces = iter(lambda: channel.receive()[1], b"")
        backup, stamp = b"", None
        try:
            os.makedirs(folder, exist_ok=True)
            with open(partial, "wb") as target:
                target.writelines(pieces)
            with self._lock:
                # A retry would take a file that the receipts don't count for the shell's own edit.
                self._save_receipts()
                backup = _replace(file, partial)
                stamp, receipts = _stamp(backup), self.count_transfer()
            channel.send(terminal.Exit(0, stamp[0] if stamp else -1, receipts), backup)
        except OSError as error:
            with contextlib.suppress(OSError):
                os.unlink(partial)
            for _ in pieces:
                pass
            channel.send(terminal.Exit(1), str(error.strerror).encode())
        return backup, stamp


def _replace(file: terminal.File, partial: bytes) -> bytes:
    """Put `partial` into a file's place, and return the path of its backup if it has differed."""
    backup = b""
    os.chmod(partial, file.mode)
    _outdate_bytecode(file.path, partial)
    filecmp.clear_cache()
    if os.path.isfile(file.path) and not filecmp.cmp(file.path, partial, shallow=False):
        names = (b"%s.~%d~" % (file.path, number) for number in itertools.count(1))
        backup = next(itertools.filterfalse(os.path.lexists, names))
        os.link(file.path, backup)
    os.replace(partial, file.path)
    return backup


def _send_content(channel: Channel, path: bytes) -> None:
    """Send a file for a comparison. One that can't be read looks empty, and so counts as edited."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        while piece := file.read(COPY_BYTES):
            channel.send(terminal.Output(1), piece)
    channel.send(terminal.Output(1))


def _stamp(path: bytes) -> Stamp:
    """Return a regular file's size, inode and time of change, or None if there is no such file."""
    with contextlib.suppress(OSError):
        if stat.S_ISREG((status := os.stat(path)).st_mode):
            return status.st_size, status.st_ino, status.st_ctime_ns
    return None


def _outdate_bytecode(path: bytes, successor: bytes) -> None:
    """Give the successor of a Python file a later second than the file has.

    Python and pytest take cached bytecode for valid if the source has the same size and second.
    """
    if path.endswith(b".py") and os.path.isfile(path):
        later_s = int(os.path.getmtime(path)) + 1
        if os.path.getmtime(successor) < later_s:
            os.utime(successor, (later_s, later_s))


def _remove(path: bytes, folders: list[bytes]) -> None:
    """Remove a file with its bytecode, and those of `folders` that are then empty.

    Python would import a folder that is left over as an empty package.
    """
    folder, name = os.path.split(path)
    cache = os.path.join(folder, b"__pycache__")
    stem = glob.escape(os.path.join(cache, name.removesuffix(b".py")))
    for file in [path, *glob.glob(stem + b".*.pyc")]:
        with contextlib.suppress(OSError):
            os.unlink(file)
    for each in [cache, *folders]:
        with contextlib.suppress(OSError):
            os.rmdir(each)
