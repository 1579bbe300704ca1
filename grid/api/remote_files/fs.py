"""The operations on `grid://`, the filesystem that all machines of a grid share.

Commands, scripts and tasks use these functions, and `grid.data` wraps them for fsspec.
Each operation is a request to the peer (see `fs_link.py`). A replicated catalogue maps each path to
the blob with the file's content, or to a part of a pack (see `packs.py`).

- Paths may be given with or without "grid://".
- A folder exists for as long as it contains a file.
- Writes are atomic. A file appears only when it is complete and its copies are on disk.
- A file that is open for reading keeps the content that it had when it was opened.

The functions raise OSError like those of `os`. They raise `grid.ipc.control_client.NoPeer` if no
peer runs on this machine.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import io
import os
import posixpath
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, NamedTuple

from grid.api.remote_files import fs_link as link
from grid.api.remote_files import packs
from grid.api.remote_files.fs_link import SCHEME
from grid.ipc import file_requests
from grid.ipc.patterns import PACK_BYTES, has_magic, matcher, split

if TYPE_CHECKING:
    from grid.api.remote_files.extents import Extent

BATCH_FILES: Final = 400
"""The largest number of files in one request. Each request becomes one entry of the catalogue's
replicated log, and this many files fit into an entry even if they have the longest allowed paths.
"""
BATCH_BYTES: Final = 128 << 20
"""The size at which `put` ends a batch of files. A gigabit link sends this in about a second."""
LISTING_TRIES: Final = 8
"""The number of attempts at a listing. A long listing takes several requests, and must start again
if another machine takes over the catalogue between two of them.
"""
INDEXES_MAX: Final = 64
"""The number of packs whose indexes a process keeps, because neighbouring files share a pack."""
STALE: Final = (
    "Most of the machines that keep the list of files in grid:// are unreachable. "
    "Their recent changes may be missing"
)


class Info(NamedTuple):
    """The metadata of a file or a folder. A folder has only a `path`."""

    path: str
    size: int = 0
    blob: str = ""
    """The BLAKE3 hash of the content, or of the pack that contains it, in hex."""
    modified_s: float = 0.0
    """The time of the last write, in seconds since the Unix epoch."""
    holders: Sequence[str] = ()
    """The hex ids of the reachable machines that hold a copy."""
    signed: bool = False
    """True if the file is an SQL view that was stored by a member with the right to submit jobs.
    Only `stat` sets this.
    """
    offset: int = 0
    """The position of the content in its pack."""
    pack_size: int = 0
    """The size of that pack, or 0 if the file is a blob of its own."""

    @property
    def extent(self) -> Extent:
        """The range of a blob that is the file's content."""
        from grid.api.remote_files.extents import IN_CATALOGUE, Extent

        # An extent is (blob, its size, offset, size, holders). `IN_CATALOGUE` stands in for the
        # holders, because the catalogue knows them.
        return Extent(self.blob, self.pack_size or self.size, self.offset, self.size, IN_CATALOGUE)

    def digest(self) -> str:
        """Return the BLAKE3 hash of the content in hex. Raises OSError.

        A packed file's hash is read from its pack, and is "" if no copy is reachable.
        """
        if not self.pack_size:
            return self.blob
        hashes = _hashes(self.blob, self.pack_size) if self.holders else {}
        return hashes.get((self.offset, self.size), "")

    @property
    def copies(self) -> int:
        """The number of reachable machines that hold a copy."""
        return len(self.holders)

    @property
    def is_dir(self) -> bool:
        """True for a folder."""
        return not self.blob

    @property
    def url(self) -> str:
        """The path with the prefix "grid://"."""
        return SCHEME + self.path

    def open(self) -> IO[bytes]:
        """Open this version of the file for reading, even if its path has been overwritten since.

        Only the bytes that are read are fetched. Raises IsADirectoryError for a folder.
        """
        from grid.api.remote_files.extents import ExtentReader

        if self.is_dir:
            raise error(errno.EISDIR, self.path)
        return io.BufferedReader(ExtentReader([self.extent]))


@functools.lru_cache(INDEXES_MAX)
def _hashes(pack: str, size: int) -> dict[tuple[int, int], str]:
    """Return the hash of each file in the blob `pack`, by the file's (offset, size)."""
    # An `Info` without a path lets us read the whole pack as if it were one file.
    with Info("", size, pack).open() as file:
        return packs.read_hashes(file)


class Listing(list[Info]):
    """A snapshot of files and folders, sorted by path."""

    stale = False
    """True if most of the catalogue's machines were unreachable, so changes may be missing."""

    def warn_if_stale(self) -> Listing:
        """Warn if the listing is stale, at most once in a process. Return the listing."""
        if self.stale:
            from grid.api.errors import warn

            warn(
                f"{STALE} until they return. To see which machines are away, type: grid status",
                about=STALE,
            )
        return self


def is_url(text: object) -> bool:
    """Return whether `text` is a string that begins with "grid://"."""
    return isinstance(text, str) and text.startswith(SCHEME)


def normal(path: str) -> str:
    """Return `path` in the catalogue's form, without "grid://", "." or "..", or extra slashes.

    The root is "". Raises OSError if the path is not valid UTF-8.
    """
    try:
        path.encode()
    except UnicodeEncodeError:
        raise OSError(
            errno.EILSEQ, "names in grid:// must be valid UTF-8: rename this file", path
        ) from None
    return posixpath.normpath("/" + path.removeprefix(SCHEME)).lstrip("/")


def error(number: int, path: str) -> OSError:
    """Return an OSError with errno `number` and its standard message, for a path in `grid://`."""
    return OSError(number, os.strerror(number), SCHEME + normal(path))


def stat(path: str) -> Info:
    """Return the metadata of a file or folder. Raises FileNotFoundError if there is none."""
    # Only the root can have an empty listing. It exists even without any files.
    return next(iter(_list(normal(path), 0)), Info(""))


def ls(path: str = "", recursive: bool = False) -> Listing:
    """Return the entries of a folder, or all files below it if `recursive` is true.

    If `path` is a file, the listing holds just that file.
    """
    return _list(normal(path), -1 if recursive else 1)


def glob(pattern: str) -> Listing:
    """Return the files that match `pattern`, or an empty listing if none does.

    The pattern has the same syntax as in `grid.files`.
    """
    pattern = normal(pattern)
    with contextlib.suppress(FileNotFoundError):
        # Try the pattern as a literal path first, because a name may contain "[" or "*".
        return _list(pattern, -1)
    if has_magic(pattern):
        with contextlib.suppress(FileNotFoundError):
            # List the folder before the first wildcard, and filter its files.
            listing = _list(split(pattern)[0], -1)
            matches = matcher(pattern)
            listing[:] = [info for info in listing if matches(info.path)]
            return listing
    return Listing()


def _list(path: str, depth: int) -> Listing:
    """Fetch all pages of a listing.

    `depth` is 0 for the path itself, 1 for a folder's entries, and -1 for all files below it. Each
    row of a page has the fields of an `Info`.
    """
    for _ in range(LISTING_TRIES):
        listing = Listing()
        cursor = ""
        shared_fields: dict[tuple[Any, ...], list[Any]] = {}
        # `cursor` says where the next page begins. It is "" before the first page and after the
        # last. The second argument of `ask` is only the path to name in an error.
        while cursor or not listing:
            rows, cursor, listing.stale = link.ask(file_requests.List(path, depth, cursor), path)
            if not rows:
                break
            # `row[2:5]` is (blob, time, holders), which the files of a pack have in common. Rows
            # with the same blob and time reuse the first one's objects, to save memory.
            listing.extend(
                Info(*row[:2], *shared_fields.setdefault(tuple(row[2:4]), row[2:5]), *row[5:])
                for row in rows
            )
        if path and not listing:
            raise error(errno.ENOENT, path)
        # An empty page after others means that the cursor is no longer valid, so start again.
        if rows or not listing:
            listing.sort()
            return listing
    raise error(errno.EBUSY, path)


def read_bytes(path: str) -> bytes:
    """Return a file's content."""
    with stat(path).open() as file:
        return file.read()


def write_bytes(path: str, data: bytes, overwrite: bool = True) -> None:
    """Write `data` to a file.

    If `overwrite` is false and the file exists, this raises FileExistsError. If several writers
    create the same file at once with `overwrite=False`, only one of them succeeds.
    """
    with Upload(path, overwrite) as file:
        file.write(data)


def open(path: str, mode: str = "rb") -> IO[bytes]:
    """Open a file with the mode "rb", "wb" or "xb". Raises ValueError for any other."""
    if mode not in ("rb", "wb", "xb"):
        raise ValueError(
            "files in grid:// can only be written as a whole: "
            f"open them with 'rb', 'wb' or 'xb', not {mode!r}"
        )
    return stat(path).open() if mode == "rb" else Upload(path, overwrite=mode == "wb")


class Upload(io.BufferedWriter):
    """A file that is written locally, and appears in `grid://` when it is closed.

    If it is closed because of an exception, its content is discarded. With `autocommit=False`, it
    appears only when `commit` is called.
    """

    def __init__(self, path: str, overwrite: bool = True, autocommit: bool = True) -> None:
        self.path = normal(path)
        self.autocommit = autocommit
        self._overwrite = overwrite
        self._handling = sys.exception()
        """The exception that was being handled when the file was opened. `close` ignores it."""
        self._staged = link.staging_path()
        """The local temporary file that receives the content. The peer takes it from there."""
        # Open by descriptor, so that the file's `name` attribute is not a path. Otherwise pandas
        # would bypass this object and write directly to that path.
        super().__init__(
            io.FileIO(os.open(self._staged, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb")
        )

    def close(self) -> None:
        """Close the file. With `autocommit`, also wait until the file and its copies are stored."""
        if self.closed:
            return
        # A file must be discarded if an exception ends its `with` block, but a wrapper such as
        # TextIOWrapper just calls `close` in that case. We therefore check for an exception that
        # was raised since the file was opened. `sys.exit(0)` and GeneratorExit are no failures.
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
        """Store the written content in `grid://` under the file's path."""
        try:
            super().close()
            link.ask(
                file_requests.Write(
                    ((self.path, os.path.basename(self._staged)),), self._overwrite
                ),
                self.path,
            )
        finally:
            Path(self._staged).unlink(missing_ok=True)

    def discard(self) -> None:
        """Close the file and delete what was written, without storing it."""
        Path(self._staged).unlink(missing_ok=True)
        super().close()

    def __exit__(self, kind: type[BaseException] | None, *_: Any) -> None:
        if kind is None:
            self.close()
        else:
            self.discard()


def put(
    files: Iterable[packs.Source],
    overwrite: bool = True,
    done: Callable[[int, int], object] | None = None,
    *,
    pack_with: Callable[[bytes], bytes] | None = None,
) -> int:
    """Copy local files into `grid://`, and return the lowest number of copies that any file got.

    Each item of `files` is a pair of a local path and a path in `grid://`. The files appear in
    batches of up to `BATCH_FILES`. After each batch, `done` is called with the number of files in
    the batch and their total size in bytes.

    If `pack_with` is given, the small files of each batch are stored as one pack. It must compute
    a BLAKE3 hash.
    """
    copy_counts = []
    for batch, size in _batches(files):
        # The peer takes the content from temporary files. `staging_paths` maps each path in
        # `grid://` to such a file. The small files all map to one pack, and `parts` says where each
        # lies in it. Every other file gets a copy of its own.
        small_files = [
            each for each in batch if pack_with and os.stat(each[0]).st_size < PACK_BYTES
        ]
        staging_paths = dict.fromkeys(
            (path for _, path in small_files), pack_path := link.staging_path()
        )
        try:
            parts = (
                packs.write(pack_path, small_files, pack_with) if pack_with and small_files else {}
            )
            for source, path in batch:
                if path not in parts:
                    shutil.copyfile(source, staging_paths.setdefault(path, link.staging_path()))
            staged_names = tuple(
                (path, os.path.basename(staging_path))
                for path, staging_path in staging_paths.items()
            )
            copy_counts.append(
                link.ask(
                    file_requests.WritePacked(staged_names, overwrite, parts)
                    if parts
                    else file_requests.Write(staged_names, overwrite)
                )
            )
        finally:
            for staging_path in set(staging_paths.values()):
                Path(staging_path).unlink(missing_ok=True)
        if done is not None:
            done(len(batch), size)
    return min(copy_counts, default=0)


def _batches(files: Iterable[packs.Source]) -> Iterator[tuple[list[packs.Source], int]]:
    batch = []
    size = 0
    for source, path in files:
        batch.append((source, normal(path)))
        size += os.stat(source).st_size
        if len(batch) >= BATCH_FILES or size >= BATCH_BYTES:
            yield batch, size
            batch = []
            size = 0
    if batch:
        yield batch, size


def remove(*paths: str, recursive: bool = False) -> int:
    """Remove files, and also folders if `recursive` is true. Return the number of files removed.

    Each path is removed atomically.
    """
    # The reverse order removes a folder's contents before the folder itself.
    names = tuple(sorted({normal(path) for path in paths}, reverse=True))
    starts = range(0, len(names), BATCH_FILES)
    return sum(
        link.ask(file_requests.Remove(names[start : start + BATCH_FILES], recursive), names[start])
        for start in starts
    )


def rename(
    source: str, target: str, overwrite: bool = True, *, replace: bool = False, copy: bool = False
) -> int:
    """Rename a file or a folder atomically, and return the number of files. No content is copied.

    An existing target file is replaced only if `overwrite` is true, and an existing target folder
    only if `replace` is true. If `copy` is true, the source is kept.
    """
    return int(
        link.ask(
            file_requests.Rename(normal(source), normal(target), overwrite, replace, copy),
            normal(source),
        )
    )
