"""grid.files and grid.File: the job's input files, stored files and parts of both, as paths.

Patterns are relative to the script's folder. A file's path is relative to the working folder, as
`Path.glob` would return it, with `python job.py` and with `grid submit` alike. Files that are too
large to be copied to each peer are listed in the job's manifest and fetched for the tasks that get
them. A file that was given by an absolute path keeps it; one of Python's own library is
"{stdlib}/os.py" on every machine. Dotfiles are never inputs.
"""

from __future__ import annotations

import errno
import functools
import io
import json
import operator
import os
import pathlib
import posixpath
import shlex
import sys
from collections.abc import Iterable, Iterator
from typing import Any

from grid.api.folders import unsent_messages
from grid.api.pickling import values
from grid.api.pickling.values import note_read
from grid.api.remote_files import fs
from grid.api.remote_files.extents import IN_CATALOGUE, Extent, ExtentReader, cut, materialize
from grid.api.session.current import attached, current
from grid.api.session.session import Session
from grid.ipc import wire
from grid.ipc.patterns import (
    PACK_BYTES,
    STDLIB,
    library,
    library_folder,
    manifest_name,
    matcher,
    plain_name,
    split,
    walk,
)

HOLDERS_KNOWN_MAX = 200_000
"""As many files as grid:// can keep."""
_holders: dict[str, tuple[str, ...]] = {}
"""Who had the blobs of grid:// when this process listed them."""


class File(pathlib.PosixPath):
    """An input or stored file: a `pathlib.Path` that can be opened anywhere. Paths made from it are
    plain.
    """

    __slots__ = ("_blob", "_name", "size")

    size: int
    """Bytes."""

    if sys.version_info >= (3, 12):

        def __init__(self, path: str = "", size: int = 0, blob: str = "", name: str = "") -> None:
            super().__init__(path)
            self._set(size, blob, name)

        def with_segments(self, *segments: str | os.PathLike[str]) -> pathlib.PosixPath:  # type: ignore[override]
            """Paths made from this one."""
            return pathlib.PosixPath(*segments)

    else:

        def __new__(cls, path: str = "", size: int = 0, blob: str = "", name: str = "") -> File:
            self: File = super()._from_parts((path,))  # type: ignore[misc]
            self._set(size, blob, name)
            return self

        @classmethod
        def _from_parts(cls, *arguments: Any) -> Any:
            return pathlib.PosixPath._from_parts(*arguments)  # type: ignore[attr-defined]

        @classmethod
        def _from_parsed_parts(cls, *arguments: Any) -> Any:
            return pathlib.PosixPath._from_parsed_parts(*arguments)  # type: ignore[attr-defined]

    def _set(self, size: int, blob: str, name: str) -> None:
        self.size = size
        # that holds it, if it is no part of the job's archive: it is here before a task that is
        # given the file
        self._blob = blob
        # in the manifest, if that is not what the path says; without a blob: where it lies on this
        # machine
        self._name = name

    @staticmethod
    def from_blobs(name: str, blobs: Iterable[tuple[str, int, Iterable[str]]]) -> File:
        """Return the file that consists of these blobs, one after the other. Nothing is fetched.

        Each is given as (hex BLAKE3, size in bytes, hex ids of peers that probably have it).
        """
        return StoredFile(
            posixpath.basename(name),
            *((blob, size, 0, size, tuple(peers)) for blob, size, peers in blobs),
        )

    def part(self, offset: int = 0, length: int | None = None) -> File:
        """Return a File of the same name with `length` bytes from `offset` on; None: all the rest.

        Like a slice, it ends where this file does. Only what is read of it travels. Raises
        ValueError for a negative number.
        """
        offset, length = (
            operator.index(offset),
            self.size if length is None else operator.index(length),
        )
        if offset < 0 or length < 0:
            raise ValueError(
                f"{self.name} has no part of {length} bytes at offset {offset}: neither may be negative"
            )
        return StoredFile(self.url or self.name, *cut(self.extents, offset, length))

    @property
    def url(self) -> str:
        """The whole name of a file of the grid, such as "grid://sales/2024/a.csv"; "" for any
        other.
        """
        return self._name if fs.is_url(self._name) else ""

    @property
    def extents(self) -> tuple[Extent, ...]:
        """Where its bytes are."""
        return (
            Extent(
                self._blob if self._blob and self.size >= PACK_BYTES else self,
                self.size,
                0,
                self.size,
            ),
        )

    def open(self, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        """As `Path.open`. Of a large file that lies on another peer, only what is read is
        fetched.
        """
        # The first release had the encoding in second place.
        if args and not isinstance(args[0], int):
            args = (-1, *args)
        if (
            self._blob
            and self.size >= PACK_BYTES
            and _only_reads(mode)
            and not os.path.exists(str(self))
        ):
            return self.part().open(mode, *args, **kwargs)
        return super().open(mode, *args, **kwargs)

    def read_text(
        self, encoding: str | None = None, errors: str | None = None, newline: str | None = None
    ) -> str:
        """Do what `Path.read_text` does from Python 3.13 on, which added `newline`."""
        with self.open(encoding=io.text_encoding(encoding), errors=errors, newline=newline) as file:
            text: str = file.read()
        return text

    def __fspath__(self) -> str:
        text = str(self)
        if self._name and not self._blob:
            return self._name
        if self._blob and not os.path.exists(text):
            name = self._name or manifest_name(text)
            here = os.path.join(current().setup.inputs, name)
            return (
                here
                if os.path.exists(here)
                else current().requests.ask(lambda number: wire.OpenInput(number, name)).path
            )
        return (
            library_folder() + text[len(STDLIB) :]
            if text.startswith(STDLIB) and not self._blob
            else text
        )

    def __reduce__(self) -> tuple[Any, ...]:
        if not self._blob:
            return File, (str(self), self.size, *(("", self._name) if self._name else ()))
        note_read(self._blob, self.size)
        return File, (str(self), self.size, self._blob, *((self._name,) if self._name else ()))


@functools.total_ordering
class _ByContent:
    """Compares stored files by name and content, where pathlib would look at their paths."""

    __slots__ = ()
    _key: tuple[Any, ...]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _ByContent) and self._key == other._key

    def __lt__(self, other: Any) -> bool:
        return self._key < other._key if isinstance(other, _ByContent) else NotImplemented

    def __hash__(self) -> int:
        return hash(self._key)


class StoredFile(_ByContent, File):
    """A read-only File that has a name and content, but no path until something asks for one.

    That fetches it: `str`, `os.fspath`, `Path(file)`. The path is good on this machine only.
    """

    __slots__ = ("__weakref__", "_extents", "_local")

    def __new__(cls, *arguments: Any) -> StoredFile:
        return object.__new__(cls)

    def __init__(self, name: str, *extents: tuple[Any, ...]) -> None:
        self._extents = tuple(Extent(*extent) for extent in extents)
        self._local: tuple[Any, str] = (None, "")  # the task that asked for a path, and that path
        self._set(sum(extent.length for extent in self._extents), "", name)
        values.holders[id(self)] = self

    def __getattr__(self, name: str) -> Any:
        # pathlib's private fields, which differ between versions of Python, are left unset.
        if name in pathlib.PurePath.__slots__:
            return getattr(pathlib.PosixPath(str(self)), name)
        raise AttributeError(f"'File' object has no attribute {name!r}")

    def __str__(self) -> str:
        task = current().task
        if self._local[0] != task or not os.path.exists(self._local[1]):
            self._local = task, materialize(self.name, self._extents)
        return self._local[1]

    __fspath__ = __str__

    def __repr__(self) -> str:
        return f"<grid.File {self._name}, {self.size} bytes>"

    def __reduce__(self) -> tuple[Any, ...]:
        for source, size, _, length, holders in self._extents:
            if isinstance(source, str):
                note_read(source, length, length == size, _near(source, holders), prefetch=False)
        return StoredFile, (self._name, *map(tuple, self._extents))

    @property
    def _key(self) -> tuple[Any, ...]:  # type: ignore[override]
        return self._name, *(
            (str(extent.source), extent.offset, extent.length) for extent in self._extents
        )

    @property
    def name(self) -> str:
        """The name that it was stored under, without a folder."""
        return self._name.rpartition("/")[2]

    @property
    def extents(self) -> tuple[Extent, ...]:
        """Where its bytes are."""
        return self._extents

    def exists(self, *, follow_symlinks: bool = True) -> bool:
        """Return True, without fetching it."""
        return True

    is_file = exists

    def with_name(self, name: str) -> Any:
        """Return a plain path in the working folder."""
        return pathlib.PosixPath(self.name).with_name(name)

    def with_suffix(self, suffix: str) -> Any:
        """Return a plain path in the working folder."""
        return pathlib.PosixPath(self.name).with_suffix(suffix)

    def open(
        self,
        mode: str = "r",
        buffering: int = -1,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
    ) -> Any:
        """As `Path.open`, but only what is read is fetched, and the result has no `fileno`.

        Raises PermissionError for a mode that writes.
        """
        if not _only_reads(mode):
            raise PermissionError(
                errno.EACCES,
                "a stored file can't be changed: write another, and grid.store it",
                self._name,
            )
        reader = io.BufferedReader(
            ExtentReader(self._extents), max(buffering, io.DEFAULT_BUFFER_SIZE)
        )
        return reader if "b" in mode else io.TextIOWrapper(reader, encoding, errors, newline)


def _only_reads(mode: str) -> bool:
    return mode.strip("bt") == "r"


def files(pattern: str | os.PathLike[str] = "**") -> list[File]:
    """Return the input files that the pattern names, sorted.

    `*` and `?` stay within a folder, `**` spans folders, `[abc]` is one of a set; a folder's name
    means all files in it. "grid://…" names the grid's own files, as they are now.
    Raises FileNotFoundError when nothing matches.
    """
    text = os.fspath(pattern)
    if fs.is_url(text):
        return _in_catalogue(text)
    session = attached()
    folder = _script_folder(session)
    submitted = session is not None and bool(session.setup.inputs)
    # what was sent of it is the same on all machines
    of_library = text == STDLIB or text.startswith(STDLIB + "/")
    found = {} if submitted and of_library else {str(file): file for file in _local(folder, text)}
    if session is not None and submitted:
        for file in _listed(session, folder, text):
            # A link leads to what was fetched here, an absolute path to what lies here: not
            # everywhere.
            if (
                str(file) not in found
                or file.is_absolute()
                or os.path.islink(str(file))
                or _is_copy(session, file)
            ):
                found[str(file)] = file
    # its tasks work in another folder
    if session is not None and unsent_messages.is_session(session.setup):
        found = {
            text: File(text, file.size, "", os.path.abspath(file)) for text, file in found.items()
        }
    if not found:
        raise FileNotFoundError(f"no file matches {text!r}: submit with --file {shlex.quote(text)}")
    return sorted(found.values())


def _near(blob: str, holders: tuple[str, ...]) -> tuple[str, ...]:
    """Return the peers on which a task that reads this blob had best run."""
    return _holders.get(blob, ()) if holders == IN_CATALOGUE else holders


def _in_catalogue(pattern: str) -> list[File]:
    start = len(split(fs.normal(pattern))[0])
    found = [
        info for info in fs.glob(pattern).warn_if_stale() if "/." not in f"/{info.path[start:]}"
    ]
    if not found:
        raise FileNotFoundError(f"no file matches {pattern!r}: see what there is with grid ls")
    if len(_holders) > HOLDERS_KNOWN_MAX:
        _holders.clear()
    _holders.update((info.blob, tuple(map(sys.intern, info.holders))) for info in found)
    return [
        StoredFile(info.url, (info.blob, info.size, 0, info.size, IN_CATALOGUE)) for info in found
    ]


def _is_copy(session: Session, file: File) -> bool:
    """Return whether what lies at an input's path is an unchanged copy of what was fetched here."""
    try:
        own, fetched = (
            os.stat(str(file)),
            os.stat(os.path.join(session.setup.inputs, file._name or manifest_name(str(file)))),
        )
    except OSError:
        return False
    return (own.st_size, own.st_mtime_ns) == (fetched.st_size, fetched.st_mtime_ns)


def _local(folder: str, pattern: str) -> Iterator[File]:
    """Match the files that lie here, relative to the script's folder."""
    if pattern == STDLIB or pattern.startswith(STDLIB + "/"):
        yield from (File(name, entry.stat().st_size) for name, entry in library(pattern))
        return
    start, _ = split(posixpath.normpath(pattern))
    root = os.path.join(folder, start)
    if os.path.isfile(root):
        # `file/*` names nothing
        if start == posixpath.normpath(pattern) and not os.path.basename(root).startswith("."):
            yield File(_to_here(start, folder), os.stat(root).st_size)
        return
    matches = matcher(pattern)
    prefix = "" if start in ("", ".") else start.rstrip("/") + "/"
    for relative, entry in walk(root):
        if matches(prefix + relative):
            yield File(_to_here(prefix + relative, folder), entry.stat().st_size)


def _to_here(name: str, folder: str) -> str:
    """The path, from the working folder, of a file whose name is relative to the script's."""
    if name.startswith(("/", STDLIB)) or folder == os.getcwd():
        return name
    return os.path.relpath(os.path.join(folder, name))


def script_folder() -> str:
    """Return the folder that patterns are relative to."""
    return _script_folder(attached())


def _script_folder(session: Session | None) -> str:
    if session is not None and session.setup.script:
        return os.path.dirname(os.path.abspath(session.setup.script))
    main = getattr(sys.modules.get("__main__"), "__file__", None)
    return os.path.dirname(os.path.abspath(main)) if main else os.getcwd()


# ---- submitted inputs ----------------------------------------------------------------------------


@functools.cache
def _manifest(session: Session) -> list[tuple[str, int, str]]:
    """Return name, size and blob of each."""
    path = session.requests.ask(wire.ListInputs).path
    with open(path or os.devnull, "rb") as manifest:
        return [
            (plain_name(name), size, blob)
            for name, size, blob, *_ in json.loads(manifest.read() or b"[]")
        ]


def _listed(session: Session, folder: str, pattern: str) -> Iterator[File]:
    matches = matcher(pattern)
    for name, size, blob in _manifest(session):
        if matches(name):
            path = _to_here(name, folder)
            yield File(path, size, blob, "" if path == name else manifest_name(name))
