"""Reads the items that one option of `grid submit` lists.

A batch job runs its command once for each item, such as a file of `--each` or a number of
`--array`. The lists are read at submission, and again by `late.py` if a dependency may write them.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from io import BufferedIOBase
from typing import Final, NamedTuple, cast

from grid.ipc.errors import PackError
from grid.packing import typed_paths
from grid.packing.commands import items, long_lists, tables
from grid.packing.commands.items import Items

IN_FILES: Final = "--each-line", "--each-row", "--commands"
"""The options whose value is the path of a list."""


class Source(NamedTuple):
    """An option that lists items. All patterns of `--each` form one source."""

    option: str
    texts: list[str]
    """The option's values. Only `--each` can have more than one."""
    null: bool = False
    """True if the lines of the list end in NUL bytes (`-0`)."""
    has_headings: bool = True
    """False if a table's first row is data (`--no-header`)."""
    trusts_headings: bool = False
    """True if a table's first row has the headings even if it looks like data (`--header`)."""

    @property
    def file(self) -> str:
        """The path of the list if an earlier job could write it, and otherwise ""."""
        return replaceable(self.texts[0]) if self.option in IN_FILES else ""

    def read(self, words: Sequence[str] = (), *, may_be_empty: bool = False) -> Items:
        """Return the items for the command `words`. Raises PackError.

        With `may_be_empty`, a pattern need not match anything.
        """
        option = self.option
        text = self.texts[0]
        label = f"{option} {text}"
        if option == "--each-row":
            return tables.table(
                self._bytes(),
                label,
                words,
                has_headings=self.has_headings,
                is_sure=self.trusts_headings,
            )
        if option == "--each-value":
            return tables.values(text)
        if option == "--array":
            values = items.numbers(items.split_limit(text)[0])
        elif option == "--each":
            values = []
            for pattern in self.texts:
                if not ((paths := items.matching(pattern)) or may_be_empty):
                    raise PackError(
                        f"no file matches --each {pattern!r}",
                        "check the pattern, which is relative to the folder you are in",
                    )
                values = [*dict.fromkeys(values + paths)]
                items.check_count(len(values))
        else:
            values = items.lines(self._bytes(), label, null=self.null)
        # Drop comments. With `-0`, an item may have several lines, and so code after its comment.
        if option == "--commands":
            values = [line for line in values if not line.lstrip().startswith("#") or "\n" in line]
            if not values:
                raise PackError(f"{label} has only comments", "write one command on each line")
        return Items([(item,) for item in values], ("",))

    def _bytes(self) -> bytes:
        path = self.texts[0]
        try:
            with nullcontext(sys.stdin.buffer) if path == "-" else open(path, "rb") as file:
                is_table = self.option == "--each-row"
                return long_lists.read(
                    cast(BufferedIOBase, file),
                    f"{self.option} {path}",
                    null=self.null and not is_table,
                    is_table=is_table,
                )
        except OSError as error:
            raise PackError(
                f"{self.option} {path} can't be read: {error.strerror}",
                "give the path of a readable file, or - for standard input",
            ) from error


def replaceable(path: str) -> str:
    """Return a file's path from the working folder, or "" if no earlier job could write it.

    That excludes stdin, pipes, and absolute paths outside the working folder.
    """
    if path == "-" or (os.path.exists(path) and not os.path.isfile(path)):
        return ""
    relative = os.path.relpath(typed_paths.direct(path))
    return "" if os.path.isabs(path) and relative.startswith("../") else relative
