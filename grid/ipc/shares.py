"""Reads the values of `--share`, as they are saved and as machines tell them to each other.

    /data                      every member's jobs may read it
    /data:rw                   they may also write it
    /data:ro@3f2a9c01d4e5f607  only the jobs of the owner whose id starts like that may read it
    /data:rw@3f2a9c01d4e5f607  only those jobs may read and write it

The first two forms are *plain*. To a release that knows only those, the others name a folder that
no job asks for.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from grid.ipc.phrases import command

OWNER_CHARS: Final = 16
"""The hex digits of an owner's id in a share. Anybody could make a key that matches only eight."""
_LIMITED: Final = rf"(?s)(.*):(r[ow])@([0-9a-f]{{{OWNER_CHARS}}})[0-9a-f]*"


def split(text: str) -> tuple[str, str]:
    """Return a share's plain form, and the start of its owner's id, or "" if it is for everyone."""
    if not (match := re.fullmatch(_LIMITED, text)):
        return text, ""
    path, mode, owner = match.groups()
    return f"{path}:rw" if mode == "rw" else path, owner


def limited(plain: str, owner: str) -> str:
    """Return the form of a plain share that is only for the owner with this id in hex."""
    mode = "" if plain.endswith(":rw") else ":ro"
    return f"{plain}{mode}@{owner[:OWNER_CHARS]}"


def for_owner(texts: Iterable[str], owner: bytes) -> tuple[str, ...]:
    """Return the plain forms of those shares that the jobs of an owner get."""
    return tuple(plain for plain, only in map(split, texts) if owner.hex().startswith(only))


def unshared(wanted: Iterable[str], shares: Collection[str]) -> list[str]:
    """Return the paths of those `wanted` folders that the plain `shares` lack."""
    return [each.removesuffix(":rw") for each in wanted if not _has_share(shares, each)]


def surprises(before: Collection[str], after: Collection[str]) -> Iterator[str]:
    """Yield a warning for each folder of one owner that a new list of shares opens or drops."""
    for text in before:
        plain, owner = split(text)
        path = plain.removesuffix(":rw")
        was_private = owner and unshared([path], for_owner(before, b""))
        if was_private and not unshared([path], for_owner(after, b"")):
            yield (
                f"{path} was shared with only one owner, and every member's jobs can now read it. "
                f"To undo that, type: {line(before)}"
            )
        elif owner and after and text not in after:
            yield f"the new list replaces the old one, which had: {command('--share', text)}"


def line(texts: Iterable[str]) -> str:
    """Return the command that replaces a machine's whole list of shares with this one."""
    return " ".join(["grid set", *(command("--share", text) for text in texts)])


def _has_share(shares: Collection[str], wanted: str) -> bool:
    """Return True if a machine shares this folder or one above it, with at least its rights.

    A share is "PATH" if it is read-only, and otherwise "PATH:rw". So "/data:rw" covers "/data/a".
    """
    for share in shares:
        folder = share.removesuffix(":rw").rstrip("/")
        has_rights = share.endswith(":rw") or not wanted.endswith(":rw")
        if has_rights and f"{wanted.removesuffix(':rw')}/".startswith(f"{folder}/"):
            return True
    return False
