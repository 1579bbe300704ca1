"""Parses and validates the manifest, which is the list of a job's input files.

The contents of input files are stored in packs. A pack is a blob that holds one or more input
files, one after the other. Nothing follows the last file. The manifest is a JSON list with one row
for each input file:

    [name, size, pack's hash in hex, offset in the pack, [mode, modification time]]

The manifest arrives with the job, possibly from another machine, so it is not trusted. Every name
must stay inside the folder into which the files are extracted, no name may be both a file and a
folder, and all numbers must be within bounds. A violation raises ValueError with a one-line
message.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from grid.storage.blobs.blob import BLOB_BYTES_MAX, BlobId, blob_id_from_hex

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


class _Row(msgspec.Struct, array_like=True, frozen=True, gc=False):
    name: str
    size: int
    pack: str
    offset: int
    # If present, this is the pair [mode, modification time in seconds].
    state: Any = None


@dataclass(frozen=True, slots=True)
class InputFile:
    """An input file, with the location of its content in a pack."""

    name: str
    size: int
    pack: BlobId
    offset: int
    mode: int = 0o444
    changed_s: float = 0.0


class Pack:
    """A blob that contains input files. `files` is sorted by offset."""

    def __init__(self, blob: BlobId, files: list[InputFile]) -> None:
        self.blob = blob
        self.files = sorted(files, key=lambda file: (file.offset, file.size, file.name))
        self.size = max(file.offset + file.size for file in files)


class Manifest:
    """A job's input files, indexed by name in `files` and grouped by blob in `packs`."""

    def __init__(self, files: Iterable[InputFile]) -> None:
        self.files: dict[str, InputFile] = {}
        by_pack: dict[BlobId, list[InputFile]] = {}
        for file in files:
            if file.name in self.files:
                raise ValueError(f"input file {file.name!r} is listed twice")
            self.files[file.name] = file
            by_pack.setdefault(file.pack, []).append(file)
        self.packs = {blob: Pack(blob, found) for blob, found in by_pack.items()}
        for name in self.files:
            folder = name
            while "/" in folder:
                folder = folder.rpartition("/")[0]
                if folder in self.files:
                    raise ValueError(f"input {folder!r} is listed as a file and as a folder")

    @classmethod
    def read(cls, path: Path) -> Manifest:
        """Read and validate a manifest file. The call blocks, and raises ValueError or OSError."""
        with path.open("rb") as file:
            text = file.read(MANIFEST_BYTES_MAX + 1)
        if len(text) > MANIFEST_BYTES_MAX:
            raise ValueError(f"the list of input files is longer than {MANIFEST_BYTES_MAX} bytes")
        try:
            rows = msgspec.convert(json.loads(text), list[_Row])
        except (ValueError, RecursionError, msgspec.ValidationError) as error:
            raise ValueError(f"the list of input files can't be read: {error}") from None
        if len(rows) > FILES_MAX:
            raise ValueError(
                f"{len(rows)} input files are listed, but at most {FILES_MAX} are allowed"
            )
        return cls(map(_checked, rows))


def _checked(row: _Row) -> InputFile:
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
    mode, changed_s = 0o444, 0.0
    match row.state:
        case [int(mode), int() | float() as changed_s]:
            if not 0 <= changed_s < TIME_MAX:
                raise ValueError(f"input file {row.name!r} has an invalid modification time")
    return InputFile(
        row.name, row.size, blob_id_from_hex(row.pack), row.offset, mode & 0o777, changed_s
    )
