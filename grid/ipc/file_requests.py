"""The requests about `grid://` that a process sends to its machine's peer."""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec


class _Request(msgspec.Struct, array_like=True, frozen=True):
    """Paths are as the catalogue has them. Staged files are named without their folder."""


class List(_Request, frozen=True, tag=1):
    """→ rows, the next cursor, whether they may be stale. depth: 0 itself, 1 its children, -1 all
    files below.
    """

    path: str
    depth: int
    cursor: str = ""


class Read(_Request, frozen=True, tag=2):
    """→ the path of a file with the whole blob, or of the staged file `into` with this part of
    it.
    """

    blob: str
    size: int
    offset: int
    length: int
    into: str


class Write(_Request, frozen=True, tag=3):
    """→ the fewest copies that any has. files: path and staged file of each."""

    files: tuple[tuple[str, str], ...]
    overwrite: bool


class Remove(_Request, frozen=True, tag=4):
    """→ the number of files."""

    paths: tuple[str, ...]
    recursive: bool


class Rename(_Request, frozen=True, tag=5):
    """→ the number of files."""

    source: str
    target: str
    overwrite: bool
    replace: bool
    copy: bool


class Check(_Request, frozen=True, tag=6):
    """→ what `grid fsck --json` prints."""

    scrub: bool = False
    accept_loss: bool = False


Request: TypeAlias = List | Read | Write | Remove | Rename | Check
decoder: Final[msgspec.msgpack.Decoder[Request]] = msgspec.msgpack.Decoder(Request)
