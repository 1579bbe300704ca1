"""Parses and validates the manifest, which is the list of a job's input files.

The contents of input files are stored in packs. A pack is a blob that holds one or more input
files, one after the other. The manifest is a JSON list with one row for each input file:

    [name, size, pack's hash in hex, offset in the pack, [mode, modification time], digest, whole]

The last three fields are optional. The digest is a short hash of a file that shares its pack. It
shows whether that file has changed when its neighbours have. `whole` is the size of the pack. It is
given for the files that a job inherits (see `grid.peer.steps`), whose packs may hold others too.

A job may have millions of input files, so the list is parsed piece by piece, and each file is kept
as one string of bytes.

The manifest arrives with the job, possibly from another machine, so it is not trusted. Every name
must stay inside the folder into which the files are extracted, no name may be both a file and a
folder, and all numbers must be within bounds. A violation raises ValueError with a one-line
message.
"""

from __future__ import annotations

import json
import os
import re
import struct
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain, islice, pairwise
from pathlib import Path
from typing import Any, TextIO

import msgspec

from grid.storage.blobs.blob import BLOB_BYTES_MAX, BLOB_ID_BYTES, BlobId, blob_id, blob_id_from_hex

MANIFEST_BYTES_MAX = 256 << 20
"""The size of the largest manifest that is accepted. It is meant for about two million files."""
FILES_MAX = 1 << 21
NAME_BYTES_MAX = 4000
"""The longest name of an input file. Together with the path of the input folder, a name must fit
into Linux's PATH_MAX of 4096 bytes.
"""
PART_BYTES_MAX = 255
"""The longest part of a name between two slashes."""
TIME_MAX = 1 << 33
"""The limit on modification times, in seconds since 1970. It falls in the year 2242."""
DIGEST_BYTES = 16
READ_CHARS = 1 << 18
"""The amount of text that is read at once. It is also the limit on a row's length."""
_FIELDS = struct.Struct(f"<xIqqHd{DIGEST_BYTES}s")
"""The end of a file's record: a zero byte, the pack's number, and the other fields of `InputFile`.
The record begins with the file's name, so records sort by name.
"""
_DIGEST = re.compile(f"[0-9a-f]{{{2 * DIGEST_BYTES}}}")
_SPACE = re.compile(r"[ \t\r\n]*")


class _Row(msgspec.Struct, array_like=True, frozen=True, gc=False):
    name: str
    size: int
    pack: str
    offset: int
    # If present, this is the pair [mode, modification time in seconds].
    state: Any = None
    digest: Any = None
    whole: Any = 0


@dataclass(frozen=True, slots=True)
class InputFile:
    """An input file, with the location of its content in a pack."""

    name: str
    size: int
    pack: BlobId
    offset: int
    mode: int = 0o444
    changed_s: float = 0.0
    digest: bytes = b""
    """Two files of the same size have the same content if their digests are equal."""
    pack_bytes: int = 0
    """The size of the pack if the file's row gives it. A `Manifest` keeps it only in its `Pack`."""


class Pack:
    """A blob that contains input files."""

    __slots__ = ("blob", "number", "records", "size")

    def __init__(self, blob: BlobId, number: int) -> None:
        self.blob = blob
        self.number = number
        self.size = 0
        self.records: list[bytes] = []

    @property
    def files(self) -> list[InputFile]:
        """The pack's files, sorted by offset. Each use builds a new list."""
        files = map(self.unpack, self.records)
        return sorted(files, key=lambda file: (file.offset, file.size, file.name))

    @property
    def names(self) -> Iterator[str]:
        return map(_name_in, self.records)

    def unpack(self, record: bytes) -> InputFile:
        """Return the file that one of `records` describes."""
        _, size, offset, *rest = _FIELDS.unpack(record[-_FIELDS.size :])
        return InputFile(_name_in(record), size, self.blob, offset, *rest)


class _Files(Mapping[str, InputFile]):
    """A view of sorted records, which builds each `InputFile` when it is asked for."""

    def __init__(self, records: list[bytes], packs: list[Pack]) -> None:
        self._records = records
        self._packs = packs

    def __getitem__(self, name: str) -> InputFile:
        key = name.encode("utf-8", "surrogatepass")
        index = bisect_left(self._records, key)
        if index == len(self._records) or self._records[index][: -_FIELDS.size] != key:
            raise KeyError(name)
        pack_number: int = _FIELDS.unpack_from(self._records[index], len(key))[0]
        return self._packs[pack_number].unpack(self._records[index])

    def __iter__(self) -> Iterator[str]:
        return map(_name_in, self._records)

    def __len__(self) -> int:
        return len(self._records)


class Manifest:
    """A job's input files, indexed by name in `files` and grouped by blob in `packs`."""

    def __init__(self, files: Iterable[InputFile]) -> None:
        self.packs: dict[BlobId, Pack] = {}
        records = []
        for file in files:
            pack = self.packs.get(file.pack) or Pack(file.pack, len(self.packs))
            self.packs[file.pack] = pack
            fields = pack.number, file.size, file.offset, file.mode, file.changed_s, file.digest
            records.append(file.name.encode("utf-8", "surrogatepass") + _FIELDS.pack(*fields))
            pack.records.append(records[-1])
            pack.size = max(pack.size, file.offset + file.size, file.pack_bytes)
        records.sort()
        self.files: Mapping[str, InputFile] = _Files(records, [*self.packs.values()])
        for previous, name in pairwise(chain([""], self.files)):
            if name == previous:
                raise ValueError(f"input file {name!r} is listed twice")
            folder = name.rpartition("/")[0]
            # The folders that this name shares with the previous one have already been checked.
            while folder and not previous.startswith(f"{folder}/"):
                if folder in self.files:
                    raise ValueError(f"input {folder!r} is listed as a file and as a folder")
                folder = folder.rpartition("/")[0]

    @classmethod
    def read(cls, path: Path) -> Manifest:
        """Read and validate a manifest file. The call blocks, and raises ValueError or OSError."""
        if path.stat().st_size > MANIFEST_BYTES_MAX:
            raise ValueError(
                f"the list of input files is longer than {MANIFEST_BYTES_MAX} bytes: "
                "pack the files into archives"
            )
        with path.open(encoding="utf-8") as file:
            manifest = cls(map(_checked, islice(_rows(file), FILES_MAX + 1)))
        if len(manifest.files) > FILES_MAX:
            raise ValueError(
                f"more than {FILES_MAX} input files are listed: pack them into archives"
            )
        return manifest


def names_in(data: bytes, size: int = BLOB_ID_BYTES) -> list[BlobId]:
    """Return the hashes of `size` bytes each that are concatenated in `data`."""
    return [BlobId(data[at : at + size]) for at in range(0, len(data), size)]


def _name_in(record: bytes) -> str:
    return record[: -_FIELDS.size].decode("utf-8", "surrogatepass")


def _rows(file: TextIO) -> Iterator[_Row]:
    """Yield the rows of a JSON list, with little of its text in memory. Raises ValueError."""
    # `text` is a window of the file, and `at` is the read position in that window.
    text, at, decode = "", 0, json.JSONDecoder().raw_decode

    def peek() -> str:
        """Skip white space, and return the next character. A whole row is in `text` afterwards."""
        nonlocal text, at
        while True:
            at = space.end() if (space := _SPACE.match(text, at)) else at
            if len(text) - at >= READ_CHARS or not (next_text := file.read(READ_CHARS)):
                return text[at : at + 1]
            text = text[at:] + next_text
            at = 0

    try:
        # The first row follows "[", and each later row follows ",".
        separator = "["
        while peek() == separator:
            at += 1
            is_empty = peek() == "]" and separator == "["
            separator = ","
            if not is_empty:
                row, at = decode(text, at)
                yield msgspec.convert(row, _Row)
        is_closed = separator == "," and peek() == "]"
        at = at + 1
        if not is_closed or peek():
            raise ValueError("it is not a JSON list")
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise ValueError(f"the list of input files can't be read: {error}") from None


def _checked(row: _Row) -> InputFile:
    """Validate a row and return its file. Raises ValueError."""
    try:
        name_bytes = os.fsencode(row.name)
    except UnicodeEncodeError:
        raise ValueError(f"{row.name!r} is not a valid name for an input file") from None
    parts = name_bytes.split(b"/")
    if (
        len(name_bytes) > NAME_BYTES_MAX
        or b"\0" in name_bytes
        or any(part in (b"", b".", b"..") or len(part) > PART_BYTES_MAX for part in parts)
    ):
        raise ValueError(f"{row.name[:200]!r} is not a valid name for an input file")
    if not (0 <= row.size <= BLOB_BYTES_MAX and 0 <= row.offset <= BLOB_BYTES_MAX - row.size):
        raise ValueError(f"input file {row.name!r} has an invalid size or offset")
    mode = 0o444
    changed_s = 0.0
    # If the row has a state, the pattern binds `mode` and `changed_s` in place of the defaults.
    match row.state:
        case [int(mode), int() | float() as changed_s]:
            if not 0 <= changed_s < TIME_MAX:
                raise ValueError(f"input file {row.name!r} has an invalid modification time")
    pack = blob_id_from_hex(row.pack)
    if isinstance(row.digest, str) and _DIGEST.fullmatch(row.digest):
        digest = bytes.fromhex(row.digest)
    else:
        # For a file that is alone in its pack, this equals the digest that it would have had.
        digest = blob_id(pack, b"%d" % row.offset) if row.offset else pack
    fields = mode & 0o777, changed_s, digest[:DIGEST_BYTES]
    has_pack_size = isinstance(row.whole, int) and 0 <= row.whole <= BLOB_BYTES_MAX
    return InputFile(
        row.name, row.size, pack, row.offset, *fields, row.whole if has_pack_size else 0
    )
