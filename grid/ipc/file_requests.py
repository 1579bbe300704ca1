"""Defines the requests that a process sends to its machine's peer to use grid://.

grid:// is the file system that all machines of a grid share. Its catalogue maps each path to a
blob. `grid.filesystem.service` answers the requests.

File contents are not sent in requests. They are exchanged as staged files, in a folder that both
the process and the peer can access.
"""

from __future__ import annotations

from typing import Annotated, Final, TypeAlias

import msgspec


class _Request(msgspec.Struct, array_like=True, frozen=True):
    """The base class of the requests.

    Paths are normalized and have no prefix: "grid://a/./b" is sent as "a/b", and the root as "". A
    staged file is given by its name, without the folder.
    """


class List(_Request, frozen=True, tag=1):
    """Lists `path` itself (`depth` 0), its children (1), or all files below it (-1).

    The answer holds one page of rows, the `cursor` for the next page, and a flag that is true if
    the rows may be out of date.
    """

    path: str
    depth: int
    cursor: str = ""


class Read(_Request, frozen=True, tag=2):
    """Requests `length` bytes of a blob, starting at `offset`. `size` is the blob's total size.

    The answer is a path. It names either a file with the whole blob, or the staged file `into` with
    only the requested part.
    """

    blob: str
    size: int
    offset: int
    length: int
    into: str


class Write(_Request, frozen=True, tag=3):
    """Stores files. Each is given as a pair: its path in grid://, and the staged file with its
    content.

    Each file is copied to several machines. The answer is the smallest number of copies that any of
    the files has.
    """

    files: tuple[tuple[str, str], ...]
    overwrite: bool


class WritePacked(Write, frozen=True, tag=8):
    """Stores files of which some share a staged file, a *pack*. `parts` has the offset and the size
    of each such file within its pack.
    """

    parts: dict[str, tuple[Annotated[int, msgspec.Meta(ge=0)], Annotated[int, msgspec.Meta(ge=0)]]]


class Remove(_Request, frozen=True, tag=4):
    """Removes files, and also folders if `recursive` is true. The answer is the number of files."""

    paths: tuple[str, ...]
    recursive: bool


class Rename(_Request, frozen=True, tag=5):
    """Renames a file or folder, or copies it if `copy` is true. The answer is the number of files.

    `overwrite` allows replacing an existing file. Replacing a folder also requires `replace`.
    """

    source: str
    target: str
    overwrite: bool
    replace: bool
    copy: bool


class Check(_Request, frozen=True, tag=6):
    """Checks the file system. The answer is the object that `grid fsck --json` prints.

    The fields correspond to that command's options `--scrub`, `--accept-loss` and `--create`.
    """

    scrub: bool = False
    accept_loss: bool = False
    create: bool = False


class Unreachable(_Request, frozen=True, tag=7):
    """Lists the machines that are running but can't be reached, as `grid fsck --json` does."""


Request: TypeAlias = List | Read | Write | WritePacked | Remove | Rename | Check | Unreachable
decoder: Final[msgspec.msgpack.Decoder[Request]] = msgspec.msgpack.Decoder(Request)
