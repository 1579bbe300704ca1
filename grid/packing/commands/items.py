"""Reads the items of `--each`, `--each-line` and `--array`. A command runs once for each item.

Each function raises PackError if its option yields no item or is malformed. An item that is a path
never begins with a dash, because a program would take it for an option.
"""

from __future__ import annotations

import functools
import glob
import os
import re
from typing import Final

from grid.ipc import patterns
from grid.ipc.errors import PackError

ITEMS_MAX: Final = 1_000_000
"""The maximum number of items. The machine that runs the job keeps all commands in memory."""
RANGE: Final = re.compile(r"([0-9]{1,18})(?:-([0-9]{1,18})(?::([0-9]{1,18}))?)?")


def matching(pattern: str) -> list[str]:
    """Return the sorted paths that a pattern matches. A path in the working folder is relative.

    As in a shell, wildcards don't match names that begin with a dot. A final `**` matches only
    files, so that no file is an item both by itself and as part of its folder.
    """
    text = os.path.expanduser(pattern).removeprefix(os.path.join(os.getcwd(), "")) or "."
    found = [text] if pattern and os.path.exists(text) else glob.glob(text, recursive=True)
    exists = os.path.isfile if text.endswith("**") else os.path.exists
    is_home = functools.cache(_is_peers_home)
    paths = [
        as_path(path.rstrip("/") or "/")
        for path in sorted(set(found))
        if pattern and exists(path) and not is_home(os.path.dirname(path))
    ]
    if not paths:
        raise PackError(
            f"no file matches --each {pattern!r}", "a pattern is relative to the folder you are in"
        )
    return paths


def lines(data: bytes, name: str) -> list[str]:
    """Return the lines of `data` that are not blank. `name` is the argument of `--each-line`."""
    if b"\0" in data:
        raise PackError(
            f"--each-line {name} is not a list of lines: it contains NUL bytes", "save it as UTF-8"
        )
    found = [
        os.fsdecode(line.removesuffix(b"\r"))
        for line in data.removeprefix(b"\xef\xbb\xbf").split(b"\n")
        if line.strip()
    ]
    if not found:
        raise PackError(f"--each-line {name} has no lines", "write one item on each line")
    return [as_path(line) if line[0] == "-" and os.path.exists(line) else line for line in found]


def numbers(text: str) -> list[str]:
    """Return the numbers that Slurm's notation lists, as in "1-200", "1,3,7-9" or "0-90:10".

    A range that begins with a leading zero, such as "001-200", pads all of its numbers.
    """
    found: list[str] = []
    for part in text.split(","):
        match = RANGE.fullmatch(part)
        span = match and range(int(match[1]), int(match[2] or match[1]) + 1)
        if not match or not span or not int(match[3] or 1):
            raise PackError(
                f"--array {text!r} is not a list of numbers and rising ranges",
                "write it as in 1-200, 1,3,7-9 or 0-90:10",
            )
        span = span[:: int(match[3] or 1)]
        check_count(len(found) + len(span))
        width = len(match[1]) if match[1].startswith("0") else 0
        found += [str(number).zfill(width) for number in span]
    return found


def split_limit(text: str) -> tuple[str, int]:
    """Split Slurm's "1-100%5" into its numbers and its limit on running commands, or else 0."""
    match = re.fullmatch(r"(.*)%([0-9]{1,9})", text)
    return (match[1], int(match[2])) if match else (text, 0)


def check_count(count: int) -> None:
    """Raise PackError if a job can't have this many items."""
    if count > ITEMS_MAX:
        raise PackError(
            f"a job can run at most {ITEMS_MAX:,} commands", "let each command handle several items"
        )


def as_path(text: str) -> str:
    """Return a path that no program takes for an option."""
    return f"./{text}" if text.startswith("-") else text


def _is_peers_home(folder: str) -> bool:
    """Return whether the folder is, or lies in, a peer's home, which holds its secret key."""
    if all(os.path.exists(os.path.join(folder, name)) for name in patterns.PEER_HOME):
        return True
    return folder.strip("/") != "" and _is_peers_home(os.path.dirname(folder))
