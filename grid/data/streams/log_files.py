"""Lists the files of a stream's source, and reads their text while they may be rotated.

Nothing can be locked against a rotation, so a poll is an optimistic transaction. A `File` remembers
each piece that was read from it. At the end of the poll, `confirm` lists the files again and reads
the pieces again. If anything differs, it raises `MovedError` and the poll is discarded.

Names only say which files may be related. `generations.py` decides by their text whether they are.
"""

from __future__ import annotations

import contextlib
import fnmatch
import functools
import glob
import hashlib
import importlib
import os
import re
import stat
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from grid.data.streams.batch import BATCH_BYTES

FINGERPRINT_BYTES: Final = 1 << 10
"""A fingerprint hashes this many bytes from the start of a text, and this many from its end."""
BLOCK_BYTES: Final = 1 << 20
"""The amount that is held in memory while a file is scanned."""
ROTATED: Final = re.compile(r"[.-]\d[\d._-]*")
"""The suffixes that logrotate and Python's `logging` add to the name of a rotated file."""
NAMES_CACHED_MAX: Final = 20_000
"""The number of file names whose analysis is kept, since every poll needs it for every file."""
DECOMPRESSORS: Final = {".gz": "gzip", ".bz2": "bz2", ".xz": "lzma"}
"""The module of the standard library that reads each kind of compressed file."""
UNREADABLE: Final = (".zst", ".zip", ".lz4", ".Z")
"""The extensions of compressed files that the standard library can't read as one text."""


class MovedError(Exception):
    """A file was rotated while the source was being read."""


class File:
    """One file, as it was when the source was listed. Offsets refer to its uncompressed text.

    `size` counts the bytes on disk, and `length` those of the text. `rotated` means that the file's
    name is one that the source matches, plus a rotation suffix. `follow` is as for `originals`.
    """

    def __init__(
        self, path: str, status: os.stat_result, named: bool, rotated: bool, follow: bool
    ) -> None:
        self.path = path
        self.inode = status.st_ino
        self.size = status.st_size
        self.mtime_ns = status.st_mtime_ns
        self.named = named
        """True if the source itself matches the file's name."""
        self.wanted = named or rotated
        """True if the name makes the file a part of the source. Any other file is read only if it
        holds a text that the stream already knows.
        """
        self.compressed = plain_name(path) != path
        self.originals = originals(path, follow)
        """The paths from which this file may have been rotated: `app.log` for `app.log.1`."""
        self.known_length: int | None = None if self.compressed else self.size
        """The cached `length`, or None while a compressed file has not been measured."""
        self.damage = ""
        """The reason why the file can't be decompressed, once `length` has found one."""
        self._pieces: dict[tuple[int, int], bytes] = {}
        """The bytes that were read, by offset and size, for `is_as_read` to check."""

    @property
    def length(self) -> int:
        """The length of the text. It is 0 for a compressed file that is damaged or unfinished."""
        if self.known_length is None:
            self.known_length, self.damage = self._decompressor().measure()
        return self.known_length

    def text(self, offset: int, size: int) -> bytes:
        """Return `size` bytes of the text from `offset`, or fewer at its end."""
        if self.compressed:
            return self._decompressor().read(offset, size)
        return self.stored(offset, size)

    def stored(self, offset: int, size: int) -> bytes:
        """Return bytes as they are on disk. Raises MovedError if the file has shrunk or moved."""
        offset_and_size = offset, min(size, self.size - offset)
        if offset_and_size[1] <= 0:
            return b""
        if offset_and_size not in self._pieces:
            self._pieces[offset_and_size] = self._read(*offset_and_size)
        return self._pieces[offset_and_size]

    def fingerprint(self, length: int, stored: bool = False) -> bytes:
        """Return a hash of the start and the end of the first `length` bytes of the text.

        With `stored`, the hash is that of the bytes on disk. Checkpoints contain fingerprints, so
        the formula can't change.
        """
        read = self.stored if stored else self.text
        size = min(length, FINGERPRINT_BYTES)
        return hashlib.blake2b(read(0, size) + read(length - size, size), digest_size=8).digest()

    def agrees_with(self, other: File) -> bool:
        """Return whether the shorter of the two texts is the beginning of the longer one."""
        length = min(self.length, other.length)
        return self.fingerprint(length) == other.fingerprint(length)

    def after_hole(self, offset: int) -> int:
        """Return the offset of the first byte from `offset` on that is not NUL, or else `length`.

        A writer without O_APPEND keeps its offset when its file is truncated. Its next write leaves
        a hole that reads as NUL bytes, and is as long as all that it has ever written.
        """
        if self.text(offset, 1) != b"\0":
            return offset
        if not self.compressed:
            # This only saves time, and not every file system can do it.
            with contextlib.suppress(OSError), open(self.path, "rb") as file:
                offset = os.lseek(file.fileno(), offset, os.SEEK_DATA)
        # A hole can be huge, so bypass `stored`, which would keep every block in `_pieces`.
        read = self.text if self.compressed else self._read
        while offset < self.length:
            block = read(offset, min(BLOCK_BYTES, self.length - offset))
            if block.count(0) < len(block) or not block:
                return offset + len(block) - len(block.lstrip(b"\0"))
            offset += len(block)
        return self.length

    def is_as_read(self) -> bool:
        """Return whether the file still has all the bytes that were read from it."""
        return all(
            self._read(*offset_and_size) == data for offset_and_size, data in self._pieces.items()
        )

    def _read(self, offset: int, size: int) -> bytes:
        data = _read_at(self.path, self.inode, offset, size)
        if len(data) < size:
            raise MovedError
        return data

    def _decompressor(self) -> _Decompressor:
        return _decompressor(self.path, self.inode, self.size, self.mtime_ns)


class _Decompressor:
    """Reads pieces of a compressed file, which can only be decompressed from its start.

    It keeps the text's head and the last batch, and the state of the decompression. Reading a file
    batch by batch in one process therefore takes linear time. The file is open only during a read,
    so that a worker doesn't keep a deleted log on the disk.

    `_end` is the offset up to which the text has been decompressed, and `_recent` is a sliding
    window of the text just before it. A read beyond the window decompresses further, and a read
    before it starts again from 0. Every fingerprint needs the text's first bytes, so they are kept
    in `_head` to avoid such restarts.
    """

    def __init__(self, path: str, inode: int) -> None:
        self._stored = _Reopened(path, inode)
        self._module = importlib.import_module(DECOMPRESSORS["." + path.rpartition(".")[2]])
        self._measured: tuple[int, str] | None = None
        self._head = b""
        self._rewind()

    def measure(self) -> tuple[int, str]:
        """Return the length of the text and "", or 0 and the reason why it can't be read."""
        if self._measured is None:
            # No text is this long, so this decompresses to the end.
            self._advance(1 << 62)
            self._measured = (0, self._damage) if self._damage else (self._end, "")
        return self._measured

    def read(self, offset: int, size: int) -> bytes:
        """Return a piece of the text. It is cut short at the end of the text, or by damage."""
        if offset + size <= len(self._head):
            return self._head[offset : offset + size]
        if offset < self._end - len(self._recent):
            self._rewind()
        self._advance(offset + size, size)
        start = offset - (self._end - len(self._recent))
        return bytes(self._recent[start : start + size])

    def _rewind(self) -> None:
        self._stored.offset = 0
        self._stream = self._module.open(self._stored)
        self._recent = bytearray()
        self._end = 0
        self._damage = ""

    def _advance(self, end: int, keep: int = 0) -> None:
        """Decompress up to the offset `end`, unless the text ends or is damaged before it.

        `_recent` retains at least `keep` bytes before `end`.
        """
        while self._end < end and not self._damage:
            try:
                block = self._stream.read(BLOCK_BYTES)
            except (MovedError, FileNotFoundError, PermissionError):
                self._rewind()
                raise
            except Exception as error:  # Each module has its own errors for damaged data.
                self._damage = str(error)
                return
            if not block:
                return
            self._head = self._head or block[:FINGERPRINT_BYTES]
            self._recent += block
            self._end += len(block)
            # Trim the window, with a margin because the last block may reach beyond `end`.
            del self._recent[: -max(keep, BATCH_BYTES) - 2 * BLOCK_BYTES]


@dataclass(eq=False)
class _Reopened:
    """A binary file that is opened anew for each read."""

    path: str
    inode: int
    offset: int = 0

    def read(self, size: int) -> bytes:
        data = _read_at(self.path, self.inode, self.offset, size)
        self.offset += len(data)
        return data


def _read_at(path: str, inode: int, offset: int, size: int) -> bytes:
    """Return up to `size` bytes of a file. Raises MovedError if the path has another inode."""
    with open(path, "rb") as file:
        if os.fstat(file.fileno()).st_ino != inode:
            raise MovedError
        return os.pread(file.fileno(), size, offset)


@functools.lru_cache(maxsize=4)
def _decompressor(path: str, inode: int, size: int, mtime_ns: int) -> _Decompressor:
    """Return the decompressor of one version of a file. Each takes up to about 7 MiB.

    `size` and `mtime_ns` serve only as the cache's key, so that a changed file gets a new one.
    """
    return _Decompressor(path, inode)


def is_single(source: str) -> bool:
    """Return whether `source` names one file, as opposed to a folder or a pattern."""
    return os.path.isfile(source) or not (os.path.isdir(source) or glob.has_magic(source))


def folder_of(source: str) -> str:
    """Return the folder that contains the source's files, without any wildcards."""
    folder = source if os.path.isdir(source) else os.path.dirname(source)
    while glob.has_magic(folder) and not os.path.isdir(folder):
        folder = os.path.dirname(folder)
    return folder or "."


def plain_name(path: str) -> str:
    """Return the name that a file had before it was compressed."""
    stem, dot, extension = path.rpartition(".")
    return stem if dot + extension in DECOMPRESSORS else path


@functools.lru_cache(maxsize=NAMES_CACHED_MAX)
def originals(path: str, follow: bool) -> tuple[str, ...]:
    """Return the paths from which a rotation could have made `path`.

    For `old/app.log.1.gz`, these are `old/app.log` and `app.log` (logrotate's `olddir`). The number
    may also precede the extension, as in `app.1.log`. That is also how the parts of a data set are
    named, so it counts only with `follow`, which is True for a stream that waits for new lines.
    """
    folder, name = os.path.split(plain_name(path))
    stem, extension = os.path.splitext(name)
    names = _unrotated(name) + [each + extension for each in _unrotated(stem) if follow]
    folders = dict.fromkeys((folder, os.path.dirname(folder)))
    return tuple(os.path.join(each, name) for each in folders for name in names)


def _unrotated(name: str) -> list[str]:
    """Return each name that remains without a rotation suffix: `app.log` for `app.log.1`."""
    starts = (found.start() for found in re.finditer(r"[.-]\d", name))
    return [name[:start] for start in starts if start and ROTATED.fullmatch(name, start)]


def listing(source: str, follow: bool, old_path_by_inode: dict[int, str]) -> list[File]:
    """Return the files that may hold lines of `source`.

    `old_path_by_inode` describes the files of the last poll. For the source `app.log`:

    1. `matching_paths` has the files that the source names: `app.log`.
    2. `rotated_paths` has their rotated versions, such as `app.log.1` and `app.log.2.gz`.
    3. `_relatives` adds files in the same folders that may continue a known one, such as `app.old`
       if it has the inode that `app.log` had.

    A file with several names is listed once.
    """
    pattern = source
    if is_single(source):
        pattern = glob.escape(source)
    elif os.path.isdir(source):
        pattern = os.path.join(glob.escape(source), "**")
    matching_paths = dict.fromkeys(glob.glob(pattern, recursive=True))
    # The glob also finds names such as `app.log.1st-try`, so check for a real rotation suffix.
    rotated_paths = dict.fromkeys(
        path
        for path in glob.glob(pattern + "[.-][0-9]*", recursive=True)
        for name in _unrotated(os.path.basename(plain_name(path)))
        if fnmatch.fnmatchcase(name, os.path.basename(pattern))
    )
    paths = matching_paths | rotated_paths
    paths |= dict.fromkeys(_relatives(old_path_by_inode, paths, follow))
    files_by_inode: dict[int, File] = {}
    # A copy has a longer name than its original, and is examined first. The original may grow
    # meanwhile, but the copy then never seems to be the longer one.
    for path in sorted(paths, key=lambda path: (-len(path), path)):
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            status = os.stat(path)
            same_inode_file = files_by_inode.get(status.st_ino)
            # Among the names of one inode, prefer one that the source matches, and then the first
            # in alphabetical order.
            if stat.S_ISREG(status.st_mode) and (
                same_inode_file is None
                or (not same_inode_file.named, same_inode_file.path)
                > (path not in matching_paths, path)
            ):
                files_by_inode[status.st_ino] = File(
                    path, status, path in matching_paths, path in rotated_paths, follow
                )
    return list(files_by_inode.values())


def oldest_first(files: list[File]) -> list[File]:
    """Return `files` in the order in which they were probably written."""
    current = current_paths(files)
    return sorted(
        files,
        key=lambda file: (file.path in current, file.mtime_ns, _age(file), file.path),
    )


def current_paths(files: Iterable[File]) -> set[str]:
    """Return the paths from which any of `files` may have been rotated.

    If there is an `app.log.1`, then `app.log` is the current log, which has the newest lines.
    """
    return {path for file in files for path in file.originals}


def _relatives(
    old_path_by_inode: dict[int, str], listed: dict[str, None], follow: bool
) -> list[str]:
    """Return the files outside `listed` that have an inode of the last poll, or a name that is
    derived from one of its paths.
    """
    known_paths = set(old_path_by_inode.values())
    relatives = []
    for folder in dict.fromkeys(map(os.path.dirname, old_path_by_inode.values())):
        prefix = os.path.join(folder, "")
        with contextlib.suppress(OSError), os.scandir(folder or ".") as entries:
            for entry in entries:
                path = prefix + entry.name
                if path not in listed and (
                    entry.inode() in old_path_by_inode
                    or not known_paths.isdisjoint([plain_name(path), *originals(path, follow)])
                ):
                    relatives.append(path)
    return relatives


def _age(file: File) -> int:
    """Return a sort key, oldest first, for files with the same modification time.

    `log.2` is older than `log.1`, but `log-20260102` is newer than `log-20260101`.
    """
    digits = "".join(re.findall(r"\d", os.path.basename(plain_name(file.path))))
    return int(digits or 0) * (1 if len(digits) >= len("20260101") else -1)


def confirm(
    files: list[File], source: str, follow: bool, old_path_by_inode: dict[int, str]
) -> None:
    """Raise MovedError unless `files` have at most grown since they were listed.

    New files are ignored, unless a rotation may have made them.
    """
    if not all(file.is_as_read() for file in files):
        raise MovedError
    new_listing = {file.path: file for file in listing(source, follow, old_path_by_inode)}
    for file in files:
        relisted_file = new_listing.pop(file.path, None)
        if (
            relisted_file is None
            or relisted_file.inode != file.inode
            or relisted_file.size < file.size
        ):
            raise MovedError
    # Only new paths remain in `new_listing`. A known inode suggests a rename, and a name derived
    # from a known path suggests a copy.
    paths = {file.path for file in files} | set(old_path_by_inode.values())
    if any(
        file.inode in old_path_by_inode or not paths.isdisjoint(file.originals)
        for file in new_listing.values()
    ):
        raise MovedError
