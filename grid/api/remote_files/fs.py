"""Files in `grid://`, for commands, scripts and tasks. `grid.data.filesystem` offers the same to
fsspec.

Paths may be given with or without "grid://". A folder exists while there is a file in it. A file
appears whole, with its copies on disk, or not at all; one that is open stays as it was when it was
opened. Everything here raises OSError as `os` does, and `grid.ipc.control_client.NoPeer` if no peer
runs on this machine.
"""

from __future__ import annotations

import contextlib
import errno
import io
import os
import posixpath
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import IO, Any, Final, NamedTuple

from grid.api.remote_files import fs_link as link
from grid.api.remote_files.fs_link import SCHEME
from grid.ipc import file_requests
from grid.ipc.patterns import has_magic, matcher, split

BATCH_FILES: Final = 400
"""In one request: with the longest paths they still fit an entry of the catalogue's log."""
BATCH_BYTES: Final = 128 << 20
"""Staged at a time, unless one file is larger: a second of a gigabit."""
LISTING_TRIES: Final = 8
"""A listing begins again when the catalogue's leader changes between its pages."""
STALE: Final = "Most of the machines that keep the names in grid:// are away. What they have changed meanwhile is not known here"


class Info(NamedTuple):
    """A file, or a folder, which has only a path. blob: hex BLAKE3 of the content. modified_s: unix
    time.
    """

    path: str
    size: int = 0
    blob: str = ""
    modified_s: float = 0.0
    holders: Sequence[str] = ()
    signed: bool = False
    """Only from `stat`: whether it is a view that a member that may submit has put there."""

    @property
    def copies(self) -> int:
        """On how many machines that answer it lies; `holders` has their hex ids."""
        return len(self.holders)

    @property
    def is_dir(self) -> bool:
        """Whether it is a folder."""
        return not self.blob

    @property
    def url(self) -> str:
        """Its path with "grid://"."""
        return SCHEME + self.path

    def open(self) -> IO[bytes]:
        """Open this content for reading, whatever its path stands for by now. Only what is read
        travels.
        """
        from grid.api.remote_files.extents import IN_CATALOGUE, Extent, ExtentReader

        if self.is_dir:
            raise error(errno.EISDIR, self.path)
        return io.BufferedReader(
            ExtentReader([Extent(self.blob, self.size, 0, self.size, IN_CATALOGUE)])
        )


class Listing(list[Info]):
    """Files and folders, sorted by path, as they were at one moment."""

    stale = False
    """Most of the machines that keep the names were away, and may know of later changes."""

    def warn_if_stale(self) -> Listing:
        """Return itself, after a warning if it is stale. A process warns once."""
        if self.stale:
            from grid.api.errors import warn

            warn(f"{STALE}: see grid fsck", about=STALE)
        return self


def is_url(text: object) -> bool:
    """Return whether this is a string that begins with "grid://"."""
    return isinstance(text, str) and text.startswith(SCHEME)


def normal(path: str) -> str:
    """Return a path as the catalogue has it: without "grid://", dots and spare slashes. The root is
    "".
    """
    try:
        path.encode()
    except UnicodeEncodeError:
        raise OSError(
            errno.EILSEQ, "names in grid:// must be valid UTF-8: rename this file", path
        ) from None
    return posixpath.normpath("/" + path.removeprefix(SCHEME)).lstrip("/")


def error(number: int, path: str) -> OSError:
    """Return the usual error of this number about a path in `grid://`."""
    return OSError(number, os.strerror(number), SCHEME + normal(path))


def stat(path: str) -> Info:
    """Return what a path stands for."""
    return next(iter(_list(normal(path), 0)), Info(""))


def ls(path: str = "", recursive: bool = False) -> Listing:
    """Return what a folder holds, or with `recursive` all files below it. Of a file, return
    itself.
    """
    return _list(normal(path), -1 if recursive else 1)


def glob(pattern: str) -> Listing:
    """Return the files that a pattern names, as `grid.files` reads it; none if nothing matches."""
    pattern = normal(pattern)
    with contextlib.suppress(FileNotFoundError):
        return _list(pattern, -1)  # a name may hold "[" or "*"
    if has_magic(pattern):
        with contextlib.suppress(FileNotFoundError):
            found, matches = _list(split(pattern)[0], -1), matcher(pattern)
            found[:] = [info for info in found if matches(info.path)]
            return found
    return Listing()


def _list(path: str, depth: int) -> Listing:
    for _ in range(LISTING_TRIES):
        found, cursor = Listing(), ""
        while cursor or not found:
            rows, cursor, found.stale = link.ask(file_requests.List(path, depth, cursor), path)
            if not rows:
                break
            found.extend(Info(*row) for row in rows)
        if path and not found:
            raise error(errno.ENOENT, path)
        if rows or not found:
            return found
    raise error(errno.EBUSY, path)


def read_bytes(path: str) -> bytes:
    """Return a file's content."""
    with stat(path).open() as file:
        return file.read()


def write_bytes(path: str, data: bytes, overwrite: bool = True) -> None:
    """Write a file. Without `overwrite`, all but one of those who try get FileExistsError."""
    with Upload(path, overwrite) as file:
        file.write(data)


def open(path: str, mode: str = "rb") -> IO[bytes]:
    """Open a file with the mode "rb", "wb" or "xb". Raises ValueError for any other."""
    if mode not in ("rb", "wb", "xb"):
        raise ValueError(
            f"files in grid:// are written whole: open them with 'rb', 'wb' or 'xb', not {mode!r}"
        )
    return stat(path).open() if mode == "rb" else Upload(path, overwrite=mode == "wb")


class Upload(io.BufferedWriter):
    """A file that appears in `grid://` when it is closed, unless an exception has come in
    between.
    """

    def __init__(self, path: str, overwrite: bool = True, autocommit: bool = True) -> None:
        self.path, self.autocommit, self._overwrite = normal(path), autocommit, overwrite
        self._handling = sys.exception()
        self._staged = link.staging_path()
        # By descriptor: pandas would take a `name` for the place to write to.
        super().__init__(
            io.FileIO(os.open(self._staged, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb")
        )

    def close(self) -> None:
        """Return when the file has its name and its copies; without `autocommit`, leave that to
        `commit`.
        """
        if self.closed:
            return
        # Wrappers, such as that for text, close it without a word of the exception that ends their
        # block.
        raised = sys.exception()
        failed = (
            raised.code
            if isinstance(raised, SystemExit)
            else isinstance(raised, Exception | KeyboardInterrupt)
        )
        if failed and raised is not None and raised is not self._handling:
            self.discard()
            raise raised
        super().close()
        if self.autocommit:
            self.commit()

    def commit(self) -> None:
        """Have the file appear."""
        try:
            super().close()
            link.ask(
                file_requests.Write(
                    ((self.path, os.path.basename(self._staged)),), self._overwrite
                ),
                self.path,
            )
        finally:
            _unlink(self._staged)

    def discard(self) -> None:
        """Forget what was written."""
        _unlink(self._staged)
        super().close()

    def __exit__(self, kind: type[BaseException] | None, *_: Any) -> None:
        if kind is None:
            self.close()
        else:
            self.discard()


def put(
    files: Iterable[tuple[Any, str]],
    overwrite: bool = True,
    done: Callable[[int, int], object] | None = None,
) -> int:
    """Copy local files into `grid://`, each given as (local path, path there). Return the fewest
    copies of any.

    They appear some hundred at a time; after each batch `done` gets its number of files and bytes.
    """
    copies = []
    for batch, size in _batches(files):
        staged = [(path, link.staging_path()) for _, path in batch]
        try:
            for (source, _), (_, copy) in zip(batch, staged, strict=True):
                shutil.copyfile(source, copy)
            copies.append(
                link.ask(
                    file_requests.Write(
                        tuple((path, os.path.basename(copy)) for path, copy in staged), overwrite
                    )
                )
            )
        finally:
            for _, copy in staged:
                _unlink(copy)
        if done is not None:
            done(len(batch), size)
    return min(copies, default=0)


def _batches(files: Iterable[tuple[Any, str]]) -> Iterator[tuple[list[tuple[Any, str]], int]]:
    batch, size = [], 0
    for source, path in files:
        batch.append((source, normal(path)))
        size += os.stat(source).st_size
        if len(batch) >= BATCH_FILES or size >= BATCH_BYTES:
            yield batch, size
            batch, size = [], 0
    if batch:
        yield batch, size


def remove(*paths: str, recursive: bool = False) -> int:
    """Remove files, and with `recursive` folders, each at once. Return the number of files."""
    # what is in a folder before the folder
    names = tuple(sorted({normal(path) for path in paths}, reverse=True))
    starts = range(0, len(names), BATCH_FILES)
    return sum(
        link.ask(file_requests.Remove(names[at : at + BATCH_FILES], recursive), names[at])
        for at in starts
    )


def rename(
    source: str, target: str, overwrite: bool = True, *, replace: bool = False, copy: bool = False
) -> int:
    """Rename a file or a folder in one step, and return the number of files. No content moves.

    A file replaces a file if `overwrite`, a folder replaces a folder if `replace`. With `copy` the
    source stays.
    """
    return int(
        link.ask(
            file_requests.Rename(normal(source), normal(target), overwrite, replace, copy),
            normal(source),
        )
    )


def _unlink(path: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
