"""Reports changes in folders through Linux's inotify.

The grid uses this to find changed files without scanning whole folders. On a system without
inotify, `Notifications.watch` always fails, and callers compare the folders' contents instead.
"""

from __future__ import annotations

import ctypes
import os
import select
import struct
from collections.abc import Iterator
from typing import Final

from grid.platform.features import c_function, read_kernel_file

READ, MODIFY, ATTRIB, CLOSE_WRITE, MOVED, CREATE, DELETE = 0x1, 0x2, 0x4, 0x8, 0xC0, 0x100, 0x200
CLOSE_UNWRITTEN, OPEN, OVERFLOW, WATCH_ENDED, IS_FOLDER = 0x10, 0x20, 0x4000, 0x8000, 0x40000000
MOVED_AWAY: Final = 0x40
"""The part of `MOVED` that reports a file's old name."""
WALK_MARKERS: Final = ".measuring", ".counting"
"""The names of two marker files beside the copies of a job's folder. The peer walks those copies to
measure their size or to count the output. inotify doesn't say which process has listed a folder, so
a worker could mistake such a walk for its task's own. The peer therefore locks and touches a marker
before its walk, and closes it afterwards.
"""
MEASURING, COUNTING = WALK_MARKERS
_EXCL_UNLINK: Final = 0x4000000
"""This flag ends a file's events when it is removed. A worker keeps a task's large file open until
it is sent, and closing it would otherwise count as a read of the file that has taken its name.
"""
_EVENT: Final = struct.Struct("iIII")
"""A `struct inotify_event`: the watch, the bit mask, a cookie, and the length of the name."""
_READ_BYTES: Final = 64 << 10


def spare_instances() -> int:
    """Return how many inotify instances a job's workers may use: half of the user's limit."""
    limits = "fs/inotify/max_user_instances", "user/max_inotify_instances"
    return min(int(read_kernel_file(f"/proc/sys/{name}") or 128) for name in limits) // 2


class Notifications:
    """One queue of events for any number of watched folders."""

    def __init__(self, is_allowed: bool = True) -> None:
        start = c_function("inotify_init1") if is_allowed else None
        self._fd: int = -1 if start is None else start(os.O_NONBLOCK | os.O_CLOEXEC)
        self.active = self._fd >= 0
        """True if the queue is usable. It is False if inotify is unavailable, and after `close`."""
        # `select.poll` would release the GIL. Another thread might then take the GIL and make us
        # wait. We therefore call C's `poll` through PyDLL, which keeps the GIL. That is safe
        # because our call never blocks.
        self._poll = ctypes.PyDLL(None).poll
        self._polled = ctypes.create_string_buffer(struct.pack("ihh", self._fd, select.POLLIN, 0))

    def watch(self, folder: str, kinds: int) -> int | None:
        """Watch a folder for the events in the bit mask `kinds`.

        Return the number that identifies the watch, or None on failure.
        """
        number = (
            c_function("inotify_add_watch")(self._fd, os.fsencode(folder), kinds | _EXCL_UNLINK)
            if self.active
            else -1
        )
        return number if number >= 0 else None

    def unwatch(self, number: int) -> None:
        """End the watch with this number."""
        c_function("inotify_rm_watch")(self._fd, number)

    def fileno(self) -> int:
        """Return the descriptor that is readable while events are pending."""
        return self._fd

    def quiet(self) -> bool:
        """Return True if it is certain that no event is pending. This takes half a microsecond."""
        return self.active and not self._poll(self._polled, 1, 0)

    def take(self) -> Iterator[tuple[int, int, str]]:
        """Consume the pending events. For each, yield the watch's number, the event's bit mask and
        the name of the affected entry.
        """
        while self.active:
            try:
                data = os.read(self._fd, _READ_BYTES)
            except BlockingIOError:
                return
            offset = 0
            while offset < len(data):
                number, kinds, _, length = _EVENT.unpack_from(data, offset)
                offset += _EVENT.size + length
                yield number, kinds, os.fsdecode(data[offset - length : offset].rstrip(b"\0"))

    def close(self) -> None:
        """End all watches."""
        if self.active:
            os.close(self._fd)
            self._fd = -1
            self.active = False
