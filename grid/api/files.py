"""`grid.files` and `grid.File`, which let tasks open a job's files on any machine.

A `File` is a `pathlib.Path` that stays valid when it is passed to a task on another machine. Its
content may be in a blob, and is then fetched on demand. There are two classes:

- `File` is one of the job's input files. Small inputs are copied to every machine with the script.
  The other inputs are blobs, and are fetched only for the tasks that use them. The job's manifest
  is the list of these other inputs, by name.
- `StoredFile` has content but no path of its own. It is the result of `grid.store` or `File.part`,
  or a file in `grid://`, the grid's shared filesystem.

Inputs smaller than `PACK_BYTES` are packed together into shared blobs, so they are opened by their
name in the manifest. A larger input has a blob to itself, and can be read by byte ranges. An
*extent* is such a range, and the content of a `StoredFile` is a sequence of extents.

For example, the script passes `grid.files("data/*.csv")[0]` to a task. The pickle holds only the
path "data/a.csv", the size and the blob's hash. When the task hands it to `open`, `__fspath__`
returns that path if the worker's folder has the file, and otherwise the path of a fetched copy.

Patterns are relative to the script's folder. The resulting paths are relative to the working
folder, both with `python job.py` and with `grid submit`. A file that was named by an absolute path
keeps that path. A file of Python's standard library has a path like "{stdlib}/os.py" on every
machine. No pattern matches a file whose name begins with a dot, even if it was sent with the job.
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
import re
import sys
from collections.abc import Iterable, Iterator
from typing import Any, TypeAlias

from grid.api.call_types import Reduced
from grid.api.folders import large_files, unsent_messages
from grid.api.pickling import values
from grid.api.pickling.module_origin import script_path
from grid.api.pickling.values import note_read
from grid.api.remote_files import fs
from grid.api.remote_files.extents import (
    IN_CATALOGUE,
    Extent,
    ExtentReader,
    Holders,
    cut,
    materialize,
)
from grid.api.session.current import attached, current
from grid.api.session.session import Session
from grid.ipc import advice, wire
from grid.ipc.patterns import (
    PACK_BYTES,
    STDLIB,
    ZARR_METADATA,
    is_hidden,
    library,
    library_folder,
    manifest_name,
    matcher,
    plain_name,
    split,
    walk,
)
from grid.ipc.phrases import command

HOLDERS_KNOWN_MAX = 200_000
"""The length above which `_holders` is cleared. `grid://` can hold about this many blobs."""
_holders: dict[str, Holders] = {}
"""The ids of the machines that hold each blob of `grid://`, as of this process's last listing."""

Inputs: TypeAlias = list[tuple[str, int, str]]
"""The name, the size and the blob's hash of each of a job's input files."""


class File(pathlib.PosixPath):
    """A `pathlib.Path` to an input or stored file, which a task can open on any machine.

    `grid.files` and `grid.store` return these objects. Pass them to tasks as arguments, and the
    grid fetches the content to the machine where it is needed. Paths that are derived from a
    `File`, such as its `parent`, are ordinary paths without this ability.
    """

    __slots__ = ("_blob", "_name", "size")

    size: int
    """The size of the file in bytes."""

    # Python 3.12 changed how pathlib builds paths. Both branches do the same: they accept our extra
    # arguments, and make every derived path an ordinary one.
    if sys.version_info >= (3, 12):

        def __init__(self, path: str = "", size: int = 0, blob: str = "", name: str = "") -> None:
            super().__init__(path)
            self._set(size, blob, name)

        def with_segments(self, *segments: str | os.PathLike[str]) -> pathlib.PosixPath:  # type: ignore[override]
            """Return an ordinary path. pathlib calls this for every path derived from this one."""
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
        # `_blob` is the hash of the file's blob, or "" if the file is copied with the script. The
        # blob is fetched before the start of any task that receives the file.
        self._blob = blob
        # `_name` says where to find the content, and may be "" if the path says that already:
        # - With a blob, it is the file's name in the manifest.
        # - Without one, it is the file's absolute path on this machine (see `files`).
        # - In a `StoredFile`, it is the name or URL under which the file was stored.
        self._name = name

    @staticmethod
    def from_blobs(name: str, blobs: Iterable[tuple[str, int, Iterable[str]]]) -> File:
        """Return a file called `name` whose content is the concatenation of `blobs`.

        Each blob is a tuple of its BLAKE3 hash in hex, its size in bytes, and the hex ids of the
        peers that probably hold it. Nothing is fetched until the file is read.
        """
        return StoredFile(
            posixpath.basename(name),
            # Each extent is (source, size of the source, offset, length, peers that hold it).
            *((blob, size, 0, size, tuple(peers)) for blob, size, peers in blobs),
        )

    def part(self, offset: int = 0, length: int | None = None) -> File:
        """Return a `File` with the same name that holds `length` bytes, starting at `offset`.

        With `length=None`, the part extends to the end of the file. Like a slice, it never extends
        beyond the end. A task fetches only its part, so many tasks can share one large file:

            step = 64 * 1024 * 1024
            parts = [file.part(offset, step) for offset in range(0, file.size, step)]

        Raises `ValueError` if `offset` or `length` is negative.
        """
        offset = operator.index(offset)
        length = self.size if length is None else operator.index(length)
        if offset < 0 or length < 0:
            raise ValueError(
                f"can't take {length} bytes at offset {offset} from {self.name}: "
                "the offset and the length must not be negative"
            )
        return StoredFile(self.url or self.name, *cut(self.extents, offset, length))

    @property
    def url(self) -> str:
        """The full name of a file in `grid://`, such as `"grid://sales/a.csv"`. Empty for other
        files.
        """
        # SQL's files in S3 and on web servers are named by their URLs, too.
        return self._name if "://" in self._name else ""

    @property
    def extents(self) -> tuple[Extent, ...]:
        """The byte ranges of blobs or input files that make up the content, in order."""
        # A blob serves as the source only if it holds this file alone. Any other file is read by
        # its path, so the source is the `File` itself.
        return (
            Extent(
                self._blob if self._blob and self.size >= PACK_BYTES else self,
                self.size,
                0,
                self.size,
            ),
        )

    def open(self, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        """Open the file, with the same arguments as `pathlib.Path.open`.

        Stored files and parts are fetched as you read them. They raise `PermissionError` for a
        mode that writes.
        """
        # Avoid fetching the whole of a large input that this process's folder lacks.
        if (
            self._blob
            and self.size >= PACK_BYTES
            and _only_reads(mode)
            and not os.path.exists(str(self))
        ):
            # A part that covers the whole file fetches only the ranges that are read.
            return self.part().open(mode, *args, **kwargs)
        return super().open(mode, *args, **kwargs)

    def read_text(
        self, encoding: str | None = None, errors: str | None = None, newline: str | None = None
    ) -> str:
        """Return the file's content as text.

        `encoding`, `errors` and `newline` have the same meaning as for `open`. Unlike
        `pathlib.Path.read_text`, this accepts `newline` before Python 3.13 too.
        """
        with self.open(encoding=io.text_encoding(encoding), errors=errors, newline=newline) as file:
            text: str = file.read()
        return text

    def __fspath__(self) -> str:
        text = str(self)
        # A file without a blob may know its location, as after `grid.connect`.
        if self._name and not self._blob:
            return self._name
        # An input that this process's folder lacks is taken from the machine's folder of inputs. If
        # it isn't there either, the peer fetches it.
        if self._blob and not os.path.exists(text):
            # The manifest encodes paths as relative names, such as "@/data/a" for "/data/a".
            name = self._name or manifest_name(text)
            local_path = os.path.join(current().setup.inputs, name)
            if not os.path.exists(local_path):
                local_path = (
                    current().requests.ask(lambda number: wire.OpenInput(number, name)).path
                )
            # The input may be a placeholder that is filled when opened. If that doesn't work in
            # this process, `readable` returns the path of a full copy.
            return large_files.readable(local_path)
        # Replace the prefix "{stdlib}" with this machine's folder of the standard library.
        return (
            library_folder() + text[len(STDLIB) :]
            if text.startswith(STDLIB) and not self._blob
            else text
        )

    def __reduce__(self) -> Reduced:
        # The arguments are (path, size, blob, name), without the empty ones at the end.
        if not self._blob:
            return File, (str(self), self.size, *(("", self._name) if self._name else ()))
        # Record the blob with the pickle, so that it is fetched before the task starts.
        note_read(self._blob, self.size)
        return File, (str(self), self.size, self._blob, *((self._name,) if self._name else ()))


@functools.total_ordering
class _ByContent:
    """A mixin that compares stored files by name and content. Comparing their paths would be slow,
    because a stored file must be fetched before it has a path.
    """

    __slots__ = ()
    _key: tuple[Any, ...]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _ByContent) and self._key == other._key

    def __lt__(self, other: Any) -> bool:
        return self._key < other._key if isinstance(other, _ByContent) else NotImplemented

    def __hash__(self) -> int:
        return hash(self._key)


class StoredFile(_ByContent, File):
    """A read-only File that has a name and content, but no path until one is requested.

    `str(file)`, `os.fspath(file)` and `Path(file)` fetch the content and return a path to it. That
    path is valid only on this machine.
    """

    __slots__ = ("__weakref__", "_extents", "_local")

    def __new__(cls, *arguments: Any) -> StoredFile:
        return object.__new__(cls)

    def __init__(self, name: str, *extents: tuple[Any, ...]) -> None:
        self._extents = tuple(Extent(*extent) for extent in extents)
        # This holds the last task that asked for a path, and the path that it got.
        self._local: tuple[Any, str] = (None, "")
        self._set(sum(extent.length for extent in self._extents), "", name)
        # Checkpoints keep the blobs of the objects in this weak table.
        values.holders[id(self)] = self

    def __getattr__(self, name: str) -> Any:
        # pathlib's private fields differ between versions of Python. We leave them unset, and take
        # them from an ordinary path when they are needed.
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

    def __reduce__(self) -> Reduced:
        # Record which blobs the task will read and who has them, so that it can run near its data.
        # A source that is a string is a blob's hash, and `length == size` means all of that blob.
        for source, size, _, length, holders in self._extents:
            if isinstance(source, str):
                note_read(
                    source,
                    length,
                    length == size,
                    _machines_holding(source, holders),
                    prefetch=False,
                )
        return StoredFile, (self._name, *map(tuple, self._extents))

    @property
    def _key(self) -> tuple[Any, ...]:  # type: ignore[override]
        return self._name, *(
            (str(extent.source), extent.offset, extent.length) for extent in self._extents
        )

    @property
    def name(self) -> str:
        """The name under which the file was stored, without any folder."""
        return self._name.rpartition("/")[2]

    @property
    def extents(self) -> tuple[Extent, ...]:
        """The byte ranges of blobs or input files that make up the content, in order."""
        return self._extents

    def exists(self, *, follow_symlinks: bool = True) -> bool:
        """Return True, without fetching the file."""
        return True

    is_file = exists

    def with_name(self, name: str) -> Any:
        """Return an ordinary path in the working folder, with this name."""
        return pathlib.PosixPath(self.name).with_name(name)

    def with_suffix(self, suffix: str) -> Any:
        """Return an ordinary path in the working folder, with the file's name and this suffix."""
        return pathlib.PosixPath(self.name).with_suffix(suffix)

    def open(
        self,
        mode: str = "r",
        buffering: int = -1,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
    ) -> Any:
        """Open the file for reading, and fetch only the bytes that are read.

        The returned object has no `fileno`. Raises PermissionError for a mode that writes.
        """
        if not _only_reads(mode):
            raise PermissionError(
                errno.EACCES,
                "a stored file can't be changed: write a new file and pass it to grid.store",
                self._name,
            )
        reader = io.BufferedReader(
            ExtentReader(self._extents), max(buffering, io.DEFAULT_BUFFER_SIZE)
        )
        return reader if "b" in mode else io.TextIOWrapper(reader, encoding, errors, newline)


def _only_reads(mode: str) -> bool:
    return mode.strip("bt") == "r"


def files(pattern: str | os.PathLike[str] = "**") -> list[File]:
    """Return the input files that match `pattern`, as a sorted list of `File` objects.

        sizes = grid.map(count_words, grid.files("corpus/**/*.txt"))

    The pattern is relative to the script's folder. `*` and `?` match within one folder, `**`
    matches across folders, and `[abc]` matches one of the listed characters. The name of a folder
    matches all files in it. Inputs whose names begin with a dot don't match.

    A submitted job has the files that were sent with it, for example with `grid submit --file`. A
    pattern that begins with `grid://` matches files in the grid's shared filesystem. After
    `grid.connect`, local files stay on this machine, so send them with `grid.store`.

    Raises `FileNotFoundError` if no file matches.
    """
    text = os.fspath(pattern)
    if fs.is_url(text):
        return _grid_url_matches(text)
    session = attached()
    folder = script_folder()
    # `setup.inputs` is the machine's folder for the job's inputs, or "" if it has no manifest.
    is_submitted = session is not None and bool(session.setup.inputs)
    # The standard library may differ between machines. A submitted job therefore ignores this
    # machine's library files, and lists only those that were sent with the job.
    is_stdlib = text == STDLIB or text.startswith(STDLIB + "/")
    files_by_path = (
        {} if is_submitted and is_stdlib else {str(file): file for file in _local(folder, text)}
    )
    # A submitted job also has the inputs in its manifest, which this machine may not have fetched.
    if session is not None and is_submitted:
        for file in _listed(session, folder, text):
            # If a file is both in the local folder and in the manifest, the local `File` is
            # normally used. The manifest's entry is used instead if other machines may lack the
            # local file. That is the case if the path is absolute, or if the local file is a link
            # or a copy of a fetched input.
            if (
                str(file) not in files_by_path
                or file.is_absolute()
                or os.path.islink(str(file))
                or _is_copy(session, file)
            ):
                files_by_path[str(file)] = file
    # `is_session` is true after `grid.connect`. Tasks then don't run in this process's working
    # folder, where a relative path would lead, so each `File` also records its absolute path.
    if session is not None and unsent_messages.is_session(session.setup):
        files_by_path = {
            path: File(path, file.size, "", os.path.abspath(file))
            for path, file in files_by_path.items()
        }
    if not files_by_path:
        remedy = advice.objection(re.sub(r"/\*+\Z", "", text)) or (
            f"submit with {command('--file', text)}, "
            "or correct the pattern, which is relative to the script's folder and skips dotfiles"
        )
        raise FileNotFoundError(f"no file matches {text!r}: {remedy}")
    return sorted(files_by_path.values())


def _machines_holding(blob: str, holders: Holders) -> Holders:
    """Return the ids of the machines that hold `blob`. Tasks that read the blob should preferably
    run on those machines.
    """
    # A file of `grid://` has the marker `IN_CATALOGUE` in place of a list of machines.
    return _holders.get(blob, ()) if holders == IN_CATALOGUE else holders


def _grid_url_matches(pattern: str) -> list[File]:
    """Return the files in `grid://` that match `pattern`. Raises FileNotFoundError if none does."""
    # `split` separates a pattern's fixed start from the part with wildcards. Names that begin with
    # a dot are skipped only in the latter.
    prefix_length = len(split(fs.normal(pattern))[0])
    matches = [
        info
        for info in fs.glob(pattern).warn_if_stale()
        if "/." not in f"/{info.path[prefix_length:]}"
    ]
    if not matches:
        raise FileNotFoundError(f"no file matches {pattern!r}: list the files with grid ls")
    if len(_holders) > HOLDERS_KNOWN_MAX:
        _holders.clear()
    _holders.update((info.blob, tuple(map(sys.intern, info.holders))) for info in matches)
    return [StoredFile(info.url, info.extent) for info in matches]


def _is_copy(session: Session, file: File) -> bool:
    """Return whether the file at an input's path is an unchanged copy of the fetched input."""
    # The base snapshot has the submitted files, from which each process's folder is copied. Without
    # one, a process would compare the file with itself.
    if not os.path.isabs(session.setup.base_snapshot):
        return False
    # `setup.code` is this process's folder.
    name = os.path.relpath(str(file), session.setup.code or ".")
    try:
        local_stat = os.stat(str(file))
        fetched_stat = os.stat(os.path.join(session.setup.base_snapshot, name))
    except OSError:
        return False
    return (local_stat.st_size, local_stat.st_mtime_ns) == (
        fetched_stat.st_size,
        fetched_stat.st_mtime_ns,
    )


def _local(folder: str, pattern: str) -> Iterator[File]:
    """Yield the files on this machine that match `pattern`, relative to the script's `folder`."""
    if pattern == STDLIB or pattern.startswith(STDLIB + "/"):
        yield from (File(name, entry.stat().st_size) for name, entry in library(pattern))
        return
    start, _ = split(posixpath.normpath(pattern))
    root = os.path.join(folder, start)
    if os.path.isfile(root):
        # A pattern that continues after a file's name, such as `file/*`, matches nothing.
        if start == posixpath.normpath(pattern) and not os.path.basename(root).startswith("."):
            yield File(_from_working_folder(start, folder), os.stat(root).st_size)
        return
    matches = matcher(pattern)
    prefix = "" if start in ("", ".") else start.rstrip("/") + "/"
    # `walk` skips dotfiles except Zarr's metadata, which no pattern should match either.
    for relative, entry in walk(root, without=ZARR_METADATA):
        if matches(prefix + relative):
            yield File(_from_working_folder(prefix + relative, folder), entry.stat().st_size)


def _from_working_folder(name: str, folder: str) -> str:
    """Convert a `name` relative to the script's `folder` into a path from the working folder."""
    if name.startswith(("/", STDLIB)) or folder == os.getcwd():
        return name
    return os.path.relpath(os.path.join(folder, name))


def script_folder() -> str:
    """Return the folder that patterns are relative to."""
    session = attached()
    if session is not None and session.setup.script:
        return os.path.dirname(os.path.abspath(session.setup.script))
    return os.path.dirname(script_path()) or os.getcwd()


# ---- submitted inputs ----


@functools.cache
def _manifest(session: Session) -> Inputs:
    """Return the name, size and blob hash of each input file in the job's manifest."""
    path = session.requests.ask(wire.ListInputs).path
    with open(path or os.devnull, "rb") as manifest:
        rows = json.loads(manifest.read() or b"[]")
    # A large `File` must be the whole of its blob, but a large file from an earlier job may be only
    # a part. `extra_fields[3:]` is empty or holds the blob's size, which reveals that. Such a file
    # is left out here, and found in the job's folder instead.
    return [
        (plain_name(name), size, blob)
        for name, size, blob, *extra_fields in rows
        if size < PACK_BYTES or extra_fields[3:] in ([], [size])
    ]


def _listed(session: Session, folder: str, pattern: str) -> Iterator[File]:
    """Yield the files in the job's manifest that match `pattern`."""
    matches = matcher(pattern)
    root = posixpath.normpath(split(pattern)[0])
    for name, size, blob in _manifest(session):
        # As on a disk, a dotfile counts only if the pattern spells it out.
        if matches(name) and not is_hidden(f"{name}/".removeprefix(f"{root}/"), is_file=False):
            path = _from_working_folder(name, folder)
            yield File(path, size, blob, "" if path == name else manifest_name(name))
