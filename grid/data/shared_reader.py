"""A file object that DuckDB's threads can safely share.

If DuckDB is loaded, this class is used for the files in the grid's shared file system (`grid://`).

DuckDB 2.0 reads a byte range by calling `seek` and then `read`. Several threads do this on the same
file object without a lock. With an ordinary file they would get each other's bytes, and a query
could silently return a wrong result.

`SharedReader` guarantees that a `read` starts at the position of the same thread's preceding
`seek`, even if another thread called `seek` in between. Apart from that, all threads share one
position as in any file, so one thread can continue reading where another has stopped.
"""

from __future__ import annotations

import io
import os
import threading


class SharedReader(io.BufferedReader):
    """A buffered reader on which a thread's `seek` and `read` act as one step."""

    def __init__(self, raw: io.RawIOBase) -> None:
        super().__init__(raw)
        self._lock = threading.RLock()
        self._sought: tuple[int, int] | None = None
        """The thread and position of the latest `seek`, or None once a `read` has followed it."""
        self._overtaken: dict[int, int] = {}
        """The position that each overtaken thread asked for. Thread A is overtaken if thread B
        calls `seek` between A's `seek` and A's `read`.
        """

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        thread = threading.get_ident()
        with self._lock:
            if self._sought is not None and self._sought[1] == self.tell():
                self._overtaken.update([self._sought])
            self._overtaken.pop(thread, None)
            self._sought = thread, super().seek(offset, whence)
            return self._sought[1]

    def read(self, size: int | None = -1, /) -> bytes:
        with self._lock:
            if (position := self._overtaken.get(threading.get_ident())) is not None:
                self.seek(position)
            self._sought = None
            return super().read(size)
