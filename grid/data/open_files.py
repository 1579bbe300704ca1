"""The objects that fsspec gets when it opens a file in `grid://` for reading.

Such a file keeps the content that it had when it was opened, and so does a pickled copy of it.
"""

from __future__ import annotations

import functools
import io
import threading
from typing import Any

from fsspec.spec import AbstractBufferedFile

from grid.api.extension import fs
from grid.data.shared_reader import SharedReader


def _version(info: fs.Info) -> tuple[Any, ...]:
    """Return the fields of `info` that identify its content, beginning with the size.

    A packed file shares its blob with other small files, so it needs further fields that locate it
    there.
    """
    if not info.pack_size:
        return info.size, info.blob
    # These are all fields but the path. The time and the holders don't identify the content.
    return info._replace(modified_s=0.0, holders=())[1:]


class Reader(io.BufferedReader):
    """A file that can be pickled. It reads as fast as a built-in file, which fsspec's can't."""

    def __init__(self, filesystem: Any, info: fs.Info) -> None:
        file: Any = info.open()
        super().__init__(file.detach())
        self.size = info.size
        self._reopen = functools.partial(filesystem.open, info.path, version=_version(info))

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        # The last item is called with the new file and the state, which is the position.
        return self._reopen, (), self.tell(), None, None, io.BufferedReader.seek


class ReaderForThreads(Reader, SharedReader):
    """A `Reader` that DuckDB's threads can share."""


class CachedReader(AbstractBufferedFile):  # type: ignore[misc]
    """A file that reads through one of fsspec's caches, as `blockcache::` requires."""

    def __init__(self, filesystem: Any, info: fs.Info, **options: Any) -> None:
        self._file = info.open()
        self._lock = threading.Lock()
        """Keeps each `seek` with its `read`, because some caches read ahead in a thread."""
        options["size"] = options.get("size") or info.size
        super().__init__(filesystem, info.path, version=_version(info), **options)

    def _fetch_range(self, start: int, end: int) -> bytes:
        with self._lock:
            self._file.seek(start)
            return self._file.read(max(0, end - start))

    def close(self) -> None:
        super().close()
        self._file.close()
