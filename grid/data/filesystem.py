"""The fsspec filesystem for `grid://` URLs, which name the files that a grid's machines share.

pandas, Dask, pyarrow, DuckDB and other libraries read and write the grid's shared files through
this class. It translates fsspec's methods into calls of `grid.api.remote_files.fs`.

Listings and metadata are never cached, so every process sees a change as soon as it is made. As in
an object store, a folder exists whenever it contains a file, and never has to be created.
"""

from __future__ import annotations

import contextlib
import errno
import os
import sys
from collections import deque
from datetime import UTC, datetime
from typing import Any

from fsspec.callbacks import DEFAULT_CALLBACK
from fsspec.spec import AbstractFileSystem
from fsspec.utils import stringify_path

from grid.api.extension import fs, has_magic
from grid.data.open_files import CachedReader, Reader, ReaderForThreads

MADE_FOLDERS_MAX = 1024
"""The number of recently made folders that can be listed while they are empty."""


class GridFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """The files of the grid that this machine or job belongs to. fsspec documents the methods."""

    protocol = "grid"

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._made: deque[str] = deque(maxlen=MADE_FOLDERS_MAX)

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        return (
            [cls._strip_protocol(each) for each in path]
            if isinstance(path, list)
            else fs.normal(stringify_path(path))
        )

    def info(self, path: Any, **kwargs: Any) -> dict[str, Any]:
        return _details(fs.stat(self._strip_protocol(path)))

    def exists(self, path: Any, **kwargs: Any) -> bool:
        return self._type(path) is not None

    def isfile(self, path: Any) -> bool:
        return self._type(path) == "file"

    def isdir(self, path: Any) -> bool:
        return self._type(path) == "directory"

    def _type(self, path: Any) -> str | None:
        """Return "file" or "directory", or None if the path doesn't exist.

        fsspec's own `exists`, `isfile` and `isdir` return False after any error, so an unreachable
        grid would look like a missing file. Our versions use this method, which lets such errors
        propagate.
        """
        with contextlib.suppress(FileNotFoundError):
            return "directory" if fs.stat(self._strip_protocol(path)).is_dir else "file"
        return None

    def mkdir(self, path: Any, create_parents: bool = True, **kwargs: Any) -> None:
        """Remember a folder, because DuckDB lists the one that it has just made."""
        self._made.append(self._strip_protocol(path))

    def makedirs(self, path: Any, exist_ok: bool = False) -> None:
        self.mkdir(path)

    def ls(self, path: Any, detail: bool = True, **kwargs: Any) -> list[Any]:
        if self._strip_protocol(path) in self._made and not self.exists(path):
            return []
        return [
            _details(info) if detail else info.path
            for info in fs.ls(self._strip_protocol(path)).warn_if_stale()
        ]

    def find(
        self,
        path: Any,
        maxdepth: int | None = None,
        withdirs: bool = False,
        detail: bool = False,
        **kwargs: Any,
    ) -> Any:
        """List all files below `path`, as a consistent snapshot of the whole tree."""
        if maxdepth is not None and maxdepth < 1:
            raise ValueError("maxdepth must be at least 1")
        root = self._strip_protocol(path)
        infos = {}
        with contextlib.suppress(FileNotFoundError):
            infos = {
                info.path: info for info in fs.ls(root, recursive=maxdepth != 1).warn_if_stale()
            }
        # A recursive listing contains only files, so derive the folders from their paths.
        for name in list(infos) if withdirs else ():
            while (
                (name := name.rpartition("/")[0]) and len(name) >= len(root) and name not in infos
            ):
                infos[name] = fs.Info(name)
        within_depth = (
            name for name in infos if maxdepth is None or name.count("/", len(root) + 1) < maxdepth
        )
        names = sorted(name for name in within_depth if withdirs or not infos[name].is_dir)
        return {name: _details(infos[name]) for name in names} if detail else names

    def modified(self, path: Any) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], UTC)

    created = modified

    def _open(
        self,
        path: str,
        mode: str = "rb",
        autocommit: bool = True,
        version: tuple[Any, ...] | None = None,
        **kwargs: Any,
    ) -> Any:
        """Open a file. `version` identifies the content that a pickled file had."""
        # If the file exists, fail now, as the built-in `open` does. Another process may still
        # create the file while we are writing, so its existence is checked again when our file is
        # closed.
        if mode == "xb" and self.exists(path):
            raise fs.error(errno.EEXIST, path)
        if mode in ("wb", "xb"):
            # An `Upload` appears in the grid when it is closed. Only "wb" may overwrite a file.
            return fs.Upload(path, mode == "wb", autocommit)
        if mode != "rb":
            return fs.open(path, mode)
        info = fs.Info(path, *version) if version else fs.stat(path)
        if kwargs.get("cache_type"):
            return CachedReader(self, info, **kwargs)
        return (ReaderForThreads if "duckdb" in sys.modules else Reader)(self, info)

    def pipe_file(self, path: Any, value: bytes, mode: str = "overwrite", **kwargs: Any) -> None:
        with self.open(path, "xb" if mode == "create" else "wb") as file:
            file.write(value)

    def put_file(
        self, lpath: Any, rpath: Any, callback: Any = None, mode: str = "overwrite", **kwargs: Any
    ) -> None:
        callback = callback or DEFAULT_CALLBACK
        if not os.path.isdir(lpath):
            with (
                open(lpath, "rb") as source,
                self.open(rpath, "xb" if mode == "create" else "wb") as file,
            ):
                callback.set_size(os.fstat(source.fileno()).st_size)
                while data := source.read(self.blocksize):
                    callback.relative_update(file.write(data))

    def cp_file(self, path1: Any, path2: Any, **kwargs: Any) -> None:
        if not self.isdir(path1):
            fs.rename(self._strip_protocol(path1), self._strip_protocol(path2), copy=True)

    def mv(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        """Rename a file or a folder atomically.

        Lists of paths, patterns and calls with `maxdepth` are left to fsspec, which copies the
        files and then removes the originals.
        """
        source = self._strip_protocol(path1)
        target = self._strip_protocol(path2)
        if (
            isinstance(source, list)
            or maxdepth is not None
            or (has_magic(source) and not self.exists(source))
        ):
            super().mv(path1, path2, recursive=recursive, maxdepth=maxdepth, **kwargs)
        elif source != target:
            is_into_folder = self.isdir(target) or (
                str(path2).endswith("/") and self.isfile(source)
            )
            fs.rename(source, f"{target}/{source.rpartition('/')[2]}" if is_into_folder else target)

    def rm_file(self, path: Any) -> None:
        fs.remove(self._strip_protocol(path))

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        if "dask.dataframe" in sys.modules and isinstance(path, str):
            from grid.data.dask import overwrites

            overwrites.refuse_if_read(self, self._strip_protocol(path))
        self._made.clear()
        if maxdepth is not None:
            fs.remove(*filter(self.isfile, self.expand_path(path, recursive, maxdepth)))
            return
        names = self._strip_protocol(path if isinstance(path, list) else [path])
        expansions = (
            self.expand_path(name) if has_magic(name) and not self.exists(name) else [name]
            for name in names
        )
        fs.remove(*(name for matches in expansions for name in matches), recursive=recursive)

    def rmdir(self, path: Any) -> None:
        # A folder exists only while it contains files, so there is never an empty one to remove.
        if self.exists(path):
            raise fs.error(errno.ENOTEMPTY, self._strip_protocol(path))


def _details(info: fs.Info) -> dict[str, Any]:
    """Convert a file's metadata to the dict that fsspec expects."""
    kind = "directory" if info.is_dir else "file"
    return {
        "name": info.path,
        "size": info.size,
        "type": kind,
        "mtime": info.modified_s,
        "blake3": info.digest(),
    }
