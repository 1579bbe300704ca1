"""The names of a job's input files, and the patterns that name several.

In a manifest (JSON: [[name, size, blob, offset, ...]...]) names are relative, without "..": see
`manifest_name`.
"""

from __future__ import annotations

import functools
import os
import posixpath
import re
from collections.abc import Callable, Container, Iterator, Sequence
from fnmatch import fnmatchcase
from typing import TypeAlias

PACK_BYTES = 1 << 20
"""Smaller inputs share blobs of up to this size, one chunk: a worker that reads one of them fetches
at most this much more. Any other input is a blob of its own."""
STDLIB = "{stdlib}"
"""At the head of a pattern: the folder of Python's own library on any machine."""
PEER_HOME = frozenset({"identity", "machine.json"})
"""What tells a peer's home (see grid/peer/home.py): its secret key never travels as an input."""
RECOVERY_KEY = "gridkey1"
"""The first line of what `grid keys export` writes, which never travels either."""
_INSTALLED = frozenset({"site-packages", "dist-packages"})
"""Folders in Python's library that are not of it."""


def manifest_name(name: str) -> str:
    """Return a name as a manifest has it: relative, without "..". Inverse of `plain_name`."""
    if name.startswith("/"):
        return "@" + name
    parts = posixpath.normpath(name).split("/")
    ups = sum(1 for part in parts if part == "..")
    if ups:
        return "/".join([f"@up{ups}", *parts[ups:]])
    return "/".join(parts)


def plain_name(name: str) -> str:
    """Return what people call the file of this manifest name."""
    if name.startswith("@/"):
        return name[1:]
    match = re.match(r"@up(\d{1,4})/", name)
    if match:
        return "../" * int(match[1]) + name[match.end() :]
    return name


def matcher(pattern: str, whole: bool = False) -> Callable[[str], bool]:
    """Return a function that tells whether a plain name, or (unless `whole`) a folder above it,
    matches.
    """
    text = pattern if pattern.startswith("/") else posixpath.normpath(pattern)
    if text == ".":
        return lambda name: not name.startswith(("/", "../"))
    parts = text.replace("[^", "[!").split("/")
    return lambda name: _fits(name.split("/"), parts, whole)


def _fits(names: Sequence[str], parts: Sequence[str], whole: bool) -> bool:
    if not parts:
        return not (whole and names)
    if parts[0] == "**":
        return "" not in names and any(
            _fits(names[at:], parts[1:], whole) for at in range(len(names))
        )
    return bool(names) and fnmatchcase(names[0], parts[0]) and _fits(names[1:], parts[1:], whole)


def has_magic(text: str) -> bool:
    """Whether the text is a pattern rather than a path."""
    return any(char in text for char in "*?[")


def split(pattern: str) -> tuple[str, str]:
    """Return the folder that comes before any wildcard, and the rest of the pattern."""
    parts = pattern.split("/")
    count = next((at for at, part in enumerate(parts) if has_magic(part)), len(parts))
    return "/".join(parts[:count]) or "/" * bool(count), "/".join(parts[count:])


Skipped: TypeAlias = Callable[[str, str], None]
"""Told of what a walk leaves out: relative path, reason."""


def walk(
    folder: str, skipped: Skipped | None = None, without: Container[str] = ()
) -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Yield (path relative to the folder with "/", entry) of all regular files below it, links
    followed.

    Dotfiles, bytecode and what has one of the names `without` are left out. A folder met twice on
    the way down (a loop of links) is entered once.
    """
    skip = skipped or _ignore
    stack: list[tuple[str, str, frozenset[tuple[int, int]]]] = [(folder, "", _key(folder))]
    while stack:
        path, prefix, above = stack.pop()
        try:
            with os.scandir(path) as scan:
                entries = sorted(scan, key=lambda entry: entry.name)
        except OSError as error:
            skip(prefix, error.strerror or "it can't be read")
            continue
        if {entry.name for entry in entries} >= PEER_HOME:
            skip(prefix or path, "it is a peer's home, with its key")
            continue
        for entry in entries:
            if entry.name.startswith(".") or entry.name == "__pycache__" or entry.name in without:
                continue
            try:
                if entry.is_dir():
                    key = _key(entry.path)
                    if key and key <= above:
                        skip(prefix + entry.name, "the link leads back up")
                    else:
                        stack.append((entry.path, f"{prefix}{entry.name}/", above | key))
                elif entry.is_file():
                    yield prefix + entry.name, entry
                else:
                    skip(prefix + entry.name, "not a regular file")
            except OSError as error:
                skip(prefix + entry.name, error.strerror or "it can't be read")


def _key(folder: str) -> frozenset[tuple[int, int]]:
    """A folder's identity, as a set of one."""
    try:
        stat = os.stat(folder)
    except OSError:
        return frozenset()
    return frozenset({(stat.st_dev, stat.st_ino)})


def _ignore(path: str, reason: str) -> None:
    pass


@functools.cache
def library_folder() -> str:
    """Python's own library on this machine."""
    import sysconfig

    return sysconfig.get_path("stdlib")


def library(pattern: str) -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Yield (name, entry) of the files of Python's own library that a pattern under STDLIB names.

    What was installed into it is not of it.
    """
    matches = matcher(pattern)
    for relative, entry in walk(library_folder(), without=_INSTALLED):
        if matches(f"{STDLIB}/{relative}"):
            yield f"{STDLIB}/{relative}", entry
