"""A file that DuckDB's threads can share.

DuckDB 2.0 reads a range by `seek` and then `read`, from several threads on one file and without a
lock. With an ordinary file they get each other's bytes, and a query may give a wrong result without
an error.

Rule: a `read` begins where its own thread has just sought, even if another one's `seek` came in
between. In all else there is one position, as in any file, so one thread can go on where another
has stopped.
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
        """The thread and position of the last seek, until a read."""
        self._overtaken: dict[int, int] = {}
        """The same of earlier seeks from which nothing was read."""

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
