"""Reads the items that have columns: the tables of `--each-row`, and the values of `--each-value`.

A table is CSV or TSV as spreadsheets save it. Its first row decides between tabs, semicolons and
commas. Anything that could shift a value into another column is refused, with the line's number.

No row of data may be mistaken for the header, because its command would never run. A first row that
resembles the others is therefore refused, unless the command uses one of its cells as a heading. A
*title*, which is a row with only its first cell above the header of a wider table, is skipped. Any
other title can't be told from a header for sure, so the user is asked to remove it.
"""

from __future__ import annotations

import csv
import io
import os
import re
import sys
from collections.abc import Iterator, Sequence
from typing import Final

from grid.ipc.decoding import WINDOWS, decoded
from grid.ipc.errors import PackError
from grid.ipc.phrases import plural
from grid.packing.commands.items import Items, Row, as_argument
from grid.packing.commands.placeholders import BRACES

SEPARATORS: Final = "\t;,"
"""The separators in the order of preference. The comma is last, since headings may have one."""
FIRST_ROW: Final = re.compile(r'\s*(?:sep=(.)[\r\n]+)?((?:"[^"]*"|[^\r\n])*)')
"""Matches a table's first row, and the line before it by which Excel may be told the separator."""
NAMED: Final = re.compile(r"(?:([^\W\d][\w-]*)=)?(.*)", re.DOTALL)
NUMBER: Final = re.compile(r"[-+.]*\d[-+\d.,:/eETZ %]*")
"""Matches a number, a date or a time."""
NOT_A_WORD: Final = re.compile(r"[\d./]")
USUAL_HEADING: Final = re.compile(r"(?i)(sample|subject|file|path|url|name|id)([_ ]?(id|name))?")
NO_HEADING: Final = re.compile(r"(?i).*\d.*|\W*|none|null|n/?a|nan|inf|auto|default|all|off|full")
"""Matches a cell that has a digit, or that may stand in for a number."""
SAMPLE_ROWS_MAX: Final = 1_000
"""The first row is compared with this many others, since each comparison may ask the disk."""


def table(
    data: bytes, source: str, words: Sequence[str], *, has_headings: bool, is_sure: bool
) -> Items:
    """Return the rows of a table that are not blank. Raises PackError, which names `source`.

    `words` are the command. `is_sure` means that the user has vouched for the header.
    """
    used = used_headings(words)
    numbered_rows = [*_rows(data, source, used if has_headings else None)]
    # Find the header. A table with one column has no title.
    start = next(
        (n for n, (_, row) in enumerate(numbered_rows) if any(row[1:]) or row[0].strip() in used), 0
    )
    start = start if has_headings else 0
    rows: list[Row] = []
    for line, row in numbered_rows[start:]:
        if rows and len(row) != len(rows[0]):
            raise PackError(
                f"{source}, line {line}: this row has {plural(len(row), 'column')}, "
                f"but the first has {len(rows[0])}",
                f"if line {numbered_rows[start][0]} is a title, remove it. Otherwise "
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
    if has_headings and not is_sure and used.isdisjoint(headings):
        first_line = numbered_rows[start][0]
        if _begins_with_header(rows, used):
            raise PackError(
                f"{source}, line {first_line}: this row looks like a title above the header",
                "remove that line. If it is the header, add --header",
            )
        # A title without separators may be the heading of one column whose values lack quotes.
        needs_proof = len(numbered_rows[0][1]) < len(headings)
        if _may_be_data(headings, rows, needs_proof):
            raise PackError(
                f"{source}, line {first_line}: this row looks like data, not headings",
                "if the table has no header, add --no-header. If this is the header, add --header. "
                "If an earlier row is, put quotes round each value that has a separator",
            )
    return Items([tuple(map(as_argument, row)) for row in rows], headings)


def used_headings(words: Sequence[str]) -> set[str]:
    """Return the names by which a command selects columns, as "file" for `{file/.}`."""
    names = {name for text in BRACES.findall(" ".join(words)) for name in (text, text.rstrip("./"))}
    return {name for name in names if name.strip("./#") and not name.rstrip("./").isdigit()}


def _begins_with_header(rows: list[Row], used: set[str]) -> bool:
    """Return whether the first of these rows has headings, by their names or by numbers below."""
    first_row, *others = rows[:SAMPLE_ROWS_MAX]
    if not used.isdisjoint(first_row):
        return True
    return not any(map(NO_HEADING.fullmatch, first_row)) and any(
        USUAL_HEADING.fullmatch(heading) or all(map(NUMBER.fullmatch, column))
        for heading, column in zip(first_row, zip(*others, strict=True), strict=False)
    )


def _may_be_data(first_row: Row, rows: list[Row], needs_proof: bool) -> bool:
    """Return whether a cell of the first row is of the same kind as one below it.

    With `needs_proof`, also return True unless some word heads a column of numbers or file names.
    """
    for heading, column in zip(first_row, zip(*rows, strict=True), strict=True):
        if heading and _kind(heading) in map(_kind, column[:SAMPLE_ROWS_MAX]):
            return True
        if not NOT_A_WORD.search(heading) and all(map(NOT_A_WORD.search, column)):
            needs_proof = False
    return needs_proof


def _kind(cell: str) -> str:
    """Return a text that is equal for similar values, such as 1 and 0.5, or "s1" and "s20"."""
    if NUMBER.fullmatch(cell):
        return "0"
    if "/" in cell or os.path.isfile(cell):
        return "/"
    return os.path.splitext(cell)[1] or re.sub(r"\d+", "0", cell)


def _text(data: bytes, source: str) -> str:
    """Return a table's text, and warn if it is read as Windows-1252. Raises PackError."""
    try:
        text, encoding = decoded(data)
    except UnicodeError as error:
        raise PackError(f"{source}: {error}", "save the table as CSV UTF-8") from None
    if "\0" in text:
        raise PackError(f"{source}: this is not text in UTF-8", "save the table as CSV UTF-8")
    if encoding != WINDOWS:
        return text
    print(
        f"warning: {source} is not UTF-8, so it was read as Windows-1252. If it has another "
        "encoding, save the table as CSV UTF-8",
        file=sys.stderr,
    )
    # Another program may have added lines in UTF-8.
    return "".join(decoded(line)[0] for line in data.splitlines(keepends=True))


def _rows(data: bytes, source: str, used: set[str] | None) -> Iterator[tuple[int, Row]]:
    """Yield each row that has a value, with the number of the line on which it begins.

    `used` has the headings that the command uses, or is None if the table has none.
    """
    text = _text(data, source)
    # Group 1 is the separator of a line such as `sep=;`, if any, and group 2 is the first row.
    first_row = FIRST_ROW.match(text)
    assert first_row is not None, "the pattern matches any text"
    unquoted = re.sub('"[^"]*"', "", first_row[2])
    # A title may lack the separator, which the last two rows then have in common.
    may_be_title = used is not None and first_row[2].strip('" ') not in used
    if may_be_title and not re.search(f"[{SEPARATORS}]", unquoted):
        last_rows = re.sub('"[^"]*"', "", text).strip().splitlines()[-2:]
        unquoted = "".join(each for each in SEPARATORS if all(each in row for row in last_rows))
    default = "\t" if source.lower().endswith(".tsv") else ","
    separator = first_row[1] or next((each for each in SEPARATORS if each in unquoted), default)
    file = io.StringIO(text, newline="")
    reader = csv.reader(file, delimiter=separator, skipinitialspace=separator != " ", strict=True)
    line = 1
    try:
        for row in reader:
            # Skip blank rows and the `sep=` line.
            if "".join(row).strip() and not (first_row[1] and line == 1):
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
