"""Answers the calls that `grid.platform.open_filter` pauses, as part of the fork server's loop.

- A call that appends to a new file is written to its worker's log, and continues.
- A call that opens a placeholder waits until the daemon has filled the file.
- If Python only reads a process's own placeholder of an input file, it gets the shared file
  instead. The processes of a machine then need no copies.
- A call that reads one of the job's shared input files gets a descriptor that was opened and
  checked here. The daemon turns such files back into placeholders when it needs room. If the call
  merely continued, that could happen between the check and the kernel's own lookup of the path.

The fork server serves all of a job's processes on this machine, so nothing here may block.
"""

from __future__ import annotations

import contextlib
import errno
import os
import select
import socket
import stat
from collections.abc import Callable, Container
from typing import Final, NamedTuple

from grid.platform import open_filter, placeholders, processes
from grid.platform.open_filter import APPENDING, PATH_BYTES_MAX, PausedCall

FILLS_PER_CALL_MAX: Final = 100
"""A call fails if its file is still a placeholder after this many answers from the daemon. It
needs more than one only if the file is renamed or evicted in the meantime.
"""
_WRITING: Final = os.O_WRONLY | os.O_RDWR | os.O_TRUNC


class _Watched(NamedTuple):
    """The process that has installed a filter. See `open_filter.start`."""

    kind: str
    pid: str
    root: str
    log: str
    inputs: str
    beside: str


class OpenMonitor:
    """Handles the paused calls of the fork server's children, whose ids are in `children`.

    `ask` sends the daemon a number, a placeholder's path, and True if the file must keep its inode.
    """

    def __init__(
        self, poll: select.poll, children: Container[int], ask: Callable[[int, bytes, bool], None]
    ) -> None:
        self._poll, self._children, self._ask = poll, children, ask
        self._listeners: dict[int, _Watched] = {}
        """The listeners, each of which stays open until all users of its filter have ended."""
        self._waiting: dict[int, tuple[PausedCall, _Watched, int]] = {}
        """The calls that wait for the daemon, at most one for each thread of the job."""
        self._asked = 0
        self.socket, theirs = socket.socketpair(type=socket.SOCK_DGRAM)
        self.connection = theirs.detach()
        """Each child inherits this descriptor, and sends its listener through it."""
        poll.register(self.socket, select.POLLIN)

    def handle(self, descriptor: int, events: int) -> bool:
        """Handle one event from the poll loop. Return False if it is not for this monitor."""
        if descriptor == self.socket.fileno():
            message, sent, _, _ = socket.recv_fds(self.socket, 5 * PATH_BYTES_MAX, 1)
            for each in sent:
                self._receive(_Watched(*os.fsdecode(message).split("\0")), each)
        elif descriptor not in self._listeners:
            return False
        elif events & select.POLLIN:
            # This fails if the calling process was killed or interrupted in the meantime.
            with contextlib.suppress(OSError):
                self._answer(PausedCall(descriptor), self._listeners[descriptor], 0)
        elif events & select.POLLHUP:
            self._close(descriptor)
        return True

    def filled(self, number: int) -> None:
        """Look again at the call for which the daemon was asked under this number."""
        with contextlib.suppress(OSError):
            self._answer(*self._waiting.pop(number))

    def _receive(self, watched: _Watched, descriptor: int) -> None:
        """Take a new listener, or answer a request for the wide filter on `descriptor`."""
        if watched.kind not in (open_filter.AT_START, open_filter.LATER):
            self._listeners[descriptor] = watched
            self._poll.register(descriptor, select.POLLIN)
            open_filter.tune(descriptor)
            return
        with contextlib.suppress(OSError), socket.socket(fileno=descriptor) as asker:
            if watched.kind == open_filter.AT_START or not self._has_programs(watched.pid):
                for listener, earlier in list(self._listeners.items()):
                    if earlier.pid == watched.pid and earlier.log == watched.log != "":
                        self._close(listener)
                asker.send(b"1")

    def _has_programs(self, pid: str) -> bool:
        """Return True if a program that this process has started may still be running."""
        threads = os.listdir(f"/proc/{pid}/task")
        return any(processes.children(int(thread)) for thread in threads) or any(
            orphan not in self._children for orphan in processes.children(os.getpid())
        )

    def _close(self, listener: int) -> None:
        self._poll.unregister(listener)
        del self._listeners[listener]
        os.close(listener)

    def _answer(self, call: PausedCall, watched: _Watched, fills: int) -> None:
        try:
            path = call.path()
        except (OSError, OverflowError):
            # Nothing is known about the file, so it may be a placeholder.
            return call.fail(errno.EFAULT) if watched.kind == "wide" else call.resume()
        if watched.log and (call.flags or 0) & APPENDING == APPENDING:
            _note_append(path, watched)
        if watched.kind != "wide":
            return call.resume()
        try:
            missing = _open(call, path, watched)
        except OSError as error:
            return call.fail(error.errno or errno.EIO)
        if missing and fills == FILLS_PER_CALL_MAX:
            call.fail(errno.EIO)
        elif missing:
            self._asked += 1
            self._waiting[self._asked] = call, watched, fills + 1
            self._ask(self._asked, os.fsencode(missing), not _is_python(call))
        return None


def _note_append(path: str, watched: _Watched) -> None:
    """Log a file that is opened for appending, if this call starts it.

    A file that has content either existed before the task, or an earlier call wrote to it.
    """
    with contextlib.suppress(OSError):
        is_new = open_filter.is_absent_or_empty(path)
        if is_new and (path := os.path.realpath(path)).startswith(watched.root):
            with open(watched.log, "ab") as file:
                file.write(os.fsencode(path) + b"\0")


def _open(call: PausedCall, path: str, watched: _Watched) -> str:
    """Answer a call, unless it needs a placeholder's content. Then return that file's real path."""
    flags = call.flags or 0
    only_reads = call.flags is not None and not flags & (_WRITING | os.O_PATH)
    with contextlib.ExitStack() as opened:
        try:
            handle = os.open(path, os.O_PATH | flags & os.O_NOFOLLOW)
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM):
                raise
            # The call itself reports an invalid path, or creates the file.
            call.resume()
            return ""
        opened.callback(os.close, handle)
        file = f"/proc/self/fd/{handle}"
        real = os.readlink(file)
        is_shared = bool(watched.inputs) and real.startswith(f"{watched.inputs}/")
        is_futile = (flags & os.O_EXCL and flags & os.O_CREAT) or (is_shared and flags & _WRITING)
        name = real.removeprefix(f"{watched.beside}/")
        if is_futile or not stat.S_ISREG(os.fstat(handle).st_mode):
            call.resume()
        elif (content := placeholders.content_of(file)) is None:
            if is_shared and only_reads:
                opened.callback(os.close, handle := os.open(file, flags & ~os.O_NOFOLLOW))
                call.succeed(handle)
            else:
                call.resume()
        elif flags & os.O_TRUNC and not flags & os.O_PATH:
            # The old content is not needed.
            os.truncate(file, 0)
            placeholders.unmark(file)
            call.resume()
        elif only_reads and content.origin == placeholders.origin_of(name) and _is_python(call):
            # The worker must hear from inotify that its file was read, in case it is written later.
            opened.callback(os.close, handle := os.open(file, os.O_RDONLY))
            os.read(handle, 1)
            return _open(call, f"{watched.inputs}/{name}", watched)
        else:
            return real
    return ""


def _is_python(call: PausedCall) -> bool:
    """Return True if the caller runs the job's Python. Other programs often compare what `stat` and
    `fstat` say of a file, so they must get the very inode that they have named.
    """
    return os.path.samefile(f"/proc/{call.pid}/exe", "/proc/self/exe")
