"""Reads the items of `--each`, `--each-line` and `--array`, and combines lists of items.

A command runs once for each item, which is a row of one or more values.

The functions raise PackError if a list is empty or malformed. An item that is a path
never begins with a dash, because a program would take it for an option.
"""

from __future__ import annotations

import functools
import glob
import itertools
import math
import os
import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from grid.ipc import patterns
from grid.ipc.errors import PackError
from grid.packing import typed_paths

ITEMS_MAX: Final = 1_000_000
"""The maximum number of items. The machine that runs the job keeps all commands in memory."""
RANGE: Final = re.compile(r"([0-9]{1,18})(?:-([0-9]{1,18})(?::([0-9]{1,18}))?)?")
"""Matches FIRST, FIRST-LAST or FIRST-LAST:STEP, with these three numbers as its groups."""
Row = tuple[str, ...]


class Items(NamedTuple):
    """A list of items. A column without a name has the heading ""."""

    rows: list[Row]
    headings: Row


def product(lists: list[Items]) -> Items:
    """Return every combination of one row from each list. The last list varies fastest."""
    check_count(math.prod(len(each.rows) for each in lists))
    headings = tuple(heading for each in lists for heading in each.headings)
    if duplicates := [heading for heading in headings if heading and headings.count(heading) > 1]:
        raise PackError(f"two lists have a column named {duplicates[0]!r}", "rename one of them")
    combinations = itertools.product(*(each.rows for each in lists))
    return Items([sum(rows, ()) for rows in combinations], headings)


def matching(pattern: str) -> list[str]:
    """Return the sorted paths that a pattern matches. A path in the working folder is relative.

    As in a shell, wildcards don't match names that begin with a dot. A final `**` matches only
    files, so that no file is an item both by itself and as part of its folder.
    """
    text = from_working_folder(pattern)
    matches = [text] if pattern and os.path.exists(text) else glob.iglob(text, recursive=True)
    exists = os.path.isfile if text.endswith("**") else os.path.exists
    is_home = functools.cache(_is_peers_home)
    paths = set()
    for path in matches:
        if pattern and exists(path) and not is_home(os.path.dirname(path)):
            paths.add(path)
            check_count(len(paths))
    return [as_path(path.rstrip("/") or "/") for path in sorted(paths)]


def from_working_folder(pattern: str) -> str:
    """Expand `~` in a pattern, and make the pattern relative if it lies in the working folder."""
    path = typed_paths.direct_if_inside(os.path.expanduser(pattern))
    return path.removeprefix(os.path.join(os.getcwd(), "")) or "."


def lines(data: bytes, source: str, *, null: bool = False) -> list[str]:
    """Return the lines of `data` that are not blank. `source` is the option and its argument.

    With `null`, each line ends in a NUL byte, and is taken as it is.
    """
    if null and b"\0" not in data and b"\n" in data:
        raise PackError(f"{source} has line breaks, but no NUL bytes", "leave out -0")
    if not null and b"\0" in data:
        raise PackError(
            f"{source} is not a list of lines: it contains NUL bytes",
            "save it as UTF-8, or add -0 if it comes from find -print0",
        )
    raw_lines = data.split(b"\0")
    if not null:
        text = data.removeprefix(b"\xef\xbb\xbf")
        # Among lines that end in LF, a CR may be part of a name or a command.
        ending = b"\r?\n|\r\\Z" if b"\n" in text.strip() else b"[\r\n]"
        raw_lines = [line for line in re.split(ending, text) if line.strip()]
    if not any(raw_lines):
        raise PackError(f"{source} has no lines", "write one item on each line")
    return [as_argument(os.fsdecode(line)) for line in raw_lines if line]


def numbers(text: str) -> list[str]:
    """Return the numbers that Slurm's notation lists, as in "1-200", "1,3,7-9" or "0-90:10".

    A range that begins with a leading zero, such as "001-200", pads all of its numbers.
    """
    indexes: list[str] = []
    for part in text.split(","):
        match = RANGE.fullmatch(part)
        span = match and range(int(match[1]), int(match[2] or match[1]) + 1)
        if not match or not span or not int(match[3] or 1):
            raise PackError(
                f"--array {text!r} is not a list of numbers and rising ranges",
                "write it as in 1-200, 1,3,7-9 or 0-90:10",
            )
        span = span[:: int(match[3] or 1)]
        check_count(len(indexes) + len(span))
        width = len(match[1]) if match[1].startswith("0") else 0
        indexes += [str(number).zfill(width) for number in span]
    return indexes


def split_limit(text: str) -> tuple[str, int]:
    """Split Slurm's "1-100%5" into its numbers and its limit on running commands, or else 0."""
    match = re.fullmatch(r"(.*)%([0-9]{1,9})", text)
    return (match[1], int(match[2])) if match else (text, 0)


def array_indexes(text: str) -> list[int]:
    """Return the indexes of a Slurm array such as "1-100%5", in the order in which they run."""
    return sorted({*map(int, numbers(split_limit(text)[0]))})


def as_ranges(indexes: Iterable[int]) -> str:
    """Write rising numbers as in "1-3,7"."""
    steps = itertools.groupby(enumerate(indexes), lambda pair: pair[1] - pair[0])
    spans = ([index for _, index in pairs] for _, pairs in steps)
    return ",".join(f"{span[0]}-{span[-1]}" if span[1:] else str(span[0]) for span in spans)


def check_count(count: int) -> None:
    """Raise PackError if a job can't have this many items."""
    if count > ITEMS_MAX:
        raise PackError(
            f"a job can run at most {ITEMS_MAX:,} commands", "let each command handle several items"
        )


def as_path(text: str) -> str:
    """Return a path that no program takes for an option."""
    return f"./{text}" if text.startswith("-") else text


def as_argument(text: str) -> str:
    """Return a value in a form that no program takes for an option, if it names a file."""
    return as_path(text) if text.startswith("-") and os.path.exists(text) else text


def _is_peers_home(folder: str) -> bool:
    """Return whether the folder is, or lies in, a peer's home, which holds its secret key."""
    if patterns.is_peer_home(folder or "."):
        return True
    return folder.strip("/") != "" and _is_peers_home(os.path.dirname(folder))
