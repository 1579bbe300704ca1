"""Reads the items that have columns: the tables of `--each-row`, and the values of `--each-value`.

A table is CSV or TSV as spreadsheets save it. Its first row decides between tabs, semicolons and
commas. Anything that could shift a value into another column is refused, with the line's number.
"""

from __future__ import annotations

import codecs
import csv
import io
import re
from collections.abc import Iterator
from typing import Final

from grid.ipc.errors import PackError
from grid.ipc.phrases import plural
from grid.packing.commands.items import Items, Row, as_argument

SEPARATORS: Final = "\t;,"
"""The separators in the order of preference. The comma is last, since headings may have one."""
FIRST_ROW: Final = re.compile(r'\s*(?:sep=(.)[\r\n]+)?((?:"[^"]*"|[^\r\n])*)')
"""Matches a table's first row, and the line before it by which Excel may be told the separator."""
NOT_TEXT: Final = re.compile("[\0\udc80-\udcff]")
"""Matches NUL, and the surrogates that stand for bytes which are not valid UTF-8."""
NAMED: Final = re.compile(r"(?:([^\W\d][\w-]*)=)?(.*)", re.DOTALL)


def table(data: bytes, source: str, *, has_headings: bool) -> Items:
    """Return the rows of a table that are not blank. Raises PackError, which names `source`."""
    rows: list[Row] = []
    for line, row in _rows(data, source):
        if rows and len(row) != len(rows[0]):
            raise PackError(
                f"{source}, line {line}: this row has {plural(len(row), 'column')}, "
                f"but the first has {len(rows[0])}",
                "give each row all columns, and put quotes round a value that has a separator",
            )
        if has_headings and not rows:
            row = tuple(heading.strip() for heading in row)
            if duplicates := [heading for heading in row if heading and row.count(heading) > 1]:
                raise PackError(
                    f"{source}, line {line}: two columns have the heading {duplicates[0]!r}",
                    "rename one of them, or add --no-header if this line is data",
                )
        rows.append(row)
    if len(rows) <= has_headings:
        raise PackError(
            f"{source}, line {line}: no row follows these headings"
            if rows
            else f"{source}, line 1: the table is empty",
            "write the headings on the first line, and then one row for each command",
        )
    # A separator at the end of each line makes no further column.
    while not any(row[-1] for row in rows):
        rows = [row[:-1] for row in rows]
    headings = rows.pop(0) if has_headings else ("",) * len(rows[0])
    return Items([tuple(map(as_argument, row)) for row in rows], headings)


def _rows(data: bytes, source: str) -> Iterator[tuple[int, Row]]:
    """Yield each row that has a value, with the number of the line on which it begins."""
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        text = data.decode("utf-16", "replace")
    else:
        text = data.decode("utf-8-sig", "surrogateescape")
    # Group 1 is the separator of a line such as `sep=;`, if any, and group 2 is the first row.
    first_row = FIRST_ROW.match(text)
    assert first_row is not None, "the pattern matches any text"
    unquoted = re.sub('"[^"]*"', "", first_row[2])
    default = "\t" if source.lower().endswith(".tsv") else ","
    separator = first_row[1] or next((each for each in SEPARATORS if each in unquoted), default)
    file = io.StringIO(text, newline="")
    reader = csv.reader(file, delimiter=separator, skipinitialspace=separator != " ", strict=True)
    line = 1
    try:
        for row in reader:
            if NOT_TEXT.search(joined := "".join(row)):
                raise PackError(
                    f"{source}, line {line}: this is not UTF-8 text", "save the table as CSV UTF-8"
                )
            # Skip blank rows and the `sep=` line.
            if joined.strip() and not (first_row[1] and line == 1):
                yield line, tuple(row)
            line = reader.line_num + 1
    except csv.Error as error:
        raise PackError(
            f"{source}, line {line}: this row is not valid CSV ({error})", "check its quotes"
        ) from None


def values(text: str) -> Items:
    """Return the values of "a,b,c" or "name=a,b,c", which may be quoted as in CSV."""
    match = NAMED.fullmatch(text)
    assert match is not None, "the pattern matches any text"
    try:
        cells = next(csv.reader([match[2]], skipinitialspace=True, strict=True))
    except csv.Error:
        cells = []
    if not any(cells):
        raise PackError(
            f"--each-value {text!r} is not a list of values", "write it as in rate=0.1,0.5 or a,b,c"
        )
    return Items([(as_argument(value),) for value in cells], (match[1] or "",))
