"""Reads the bytes of a list, and refuses one that is far too long before all of it has arrived.

A data file that is given by mistake may not fit into memory, and a pipe may never end. We therefore
count items while we read. In doubt a line doesn't count, so the caller must check the exact number.
"""

from __future__ import annotations

import re
from io import BufferedIOBase
from tempfile import SpooledTemporaryFile
from typing import Final

from grid.ipc.errors import PackError
from grid.packing.commands import items

LINE_BYTES_MAX: Final = 16 << 20
"""The limit on one line, which is far more than a system allows for a program's arguments."""
LINES_MAX: Final = 10 * items.ITEMS_MAX
"""The limit on all lines, including blank ones, comments and those within a table's cell."""
HEADER_LINES_MAX: Final = 1_000
"""This many lines may be a table's titles and its header, which are no items."""
BLOCK_BYTES: Final = 4 << 20
"""The most that is read at once. A longer list waits in a temporary file until it has ended."""
ITEM: Final = re.compile(rb'[\s\0,;"]*+[^#]')
"""Matches a line that is certainly neither blank, nor a comment, nor a table's empty row."""


def read(file: BufferedIOBase, source: str, *, null: bool, is_table: bool) -> bytes:
    """Return the rest of `file`. Raises PackError, which names `source`, or OSError.

    With `null`, lines end in NUL bytes. In a table, a quoted cell may have several lines.
    """
    # Lines end in CR only if there is no LF. In UTF-16, a letter may contain the byte of an LF.
    ending, preferred = (b"\0", ()) if null else (b"\r", (b"\n\0", b"\n"))
    item_count = line_count = quote_count = 0
    rest = b""
    with SpooledTemporaryFile(BLOCK_BYTES) as copy:
        while block := file.read1(BLOCK_BYTES):
            copy.write(block)
            ending = next((each for each in preferred if each in block), ending)
            *lines, rest = (rest + block).split(ending)
            for line in lines:
                if quote_count % 2 == 0 and ITEM.match(line):
                    item_count += 1
                if is_table:
                    quote_count += line.count(b'"')
            items.check_count(item_count - HEADER_LINES_MAX)
            line_count += len(lines)
            if line_count > LINES_MAX or len(rest) > LINE_BYTES_MAX:
                raise PackError(
                    f"{source} is too long: a list can have {items.ITEMS_MAX:,} items, "
                    f"{LINES_MAX:,} lines in all, and {LINE_BYTES_MAX >> 20} MiB in one line",
                    "give a list with one item on each line, and -0 only if these end in NUL bytes",
                )
        copy.seek(0)
        return copy.read()
