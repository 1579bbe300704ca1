"""Formats text and tables for the output of the program `grid`. Nothing here prints.

A `Line` is a list of cells, and a `Cell` pairs a text with the name of a style, such as "red".
`cli.display.console` turns the styles into colours. `grid.ipc.phrases` formats numbers.

Names, tags and messages may come from other machines. They are never interpreted as markup, and
`clean` removes control characters from them.
"""

from __future__ import annotations

import re
import time
from collections.abc import Container, Iterable, Iterator, Sequence
from importlib import import_module
from itertools import pairwise
from typing import TypeAlias

from grid.ipc.phrases import format_size, plural, series
from grid.ipc.sweeps import folder_name

Cell: TypeAlias = tuple[str, str]
Line: TypeAlias = list[Cell]
Lines: TypeAlias = list[Line]
Row: TypeAlias = list[str | Cell]
"""A row of a `table`. A plain text is a cell without a style."""

SHORT_ID_CHARS = 8
GAP = 2
COLUMN_LEAST = 12
"""The minimum width to which a table's first or last column is shrunk."""
WIDE = 110
"""On a terminal with at least this many columns, ids, owners and addresses are shown too."""
BAR_CHARS = 8
CELL_CHARS_MAX = 2_000
"""The maximum width of a column, which is enough for a path. Without a limit, one huge name from
another machine would make every row of the table huge.
"""
_WORDS = re.compile(
    r"""([ ]*)(
        (?:^|(?<=[:\ ]\ ))(?:grid|cd|cat|pip|sqlite3|ssh|sudo|uv|PYTHONPATH=\S*)\ .*
        | (?:grid\ [a-z]+\ (?=-))? (?:--[a-z-]+\ )? (?:(?<!\w)'[^']*'|"'"|[^ ])+
    )""",
    re.VERBOSE,
)
"""Matches spaces (group 1), and then text that must stay on one line (group 2). That is a command
that ends the line, an option with its value, or a word, which may have spaces between quotes.
"""
_ESCAPES = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|[@-Z\\-_])")
Cells = dict[str, str | Cell]
"""A row of a table, by the titles of its columns."""


def clean(text: str) -> str:
    """Return text without escape sequences and control characters (tabs become spaces)."""
    plain = _ESCAPES.sub("", text)
    if plain.isprintable():
        return plain
    spaced = plain.replace("\t", " ")
    return "".join(char if char.isprintable() else "�" for char in spaced)


def one_line(text: str) -> str:
    """Return the cleaned text, with each run of white space replaced by one space."""
    return clean(" ".join(text.split()))


def unfolded(lines: Iterable[Line]) -> Iterator[Line]:
    """Yield the lines, each split at the line breaks in its text.

    The further parts are indented, so that text from another machine can't pass for a message.
    """
    for line in lines:
        part: Line = []
        for text, style in line:
            first, *others = re.split("\r?\n", text.rstrip("\r\n"))
            part.append((first, style))
            for other in others:
                yield part
                part = [(f"  {other}", style)]
        yield part


def fit(text: str, width: int) -> str:
    """Return the text, truncated with "…" if it is wider than `width`."""
    if cell_len(text) <= width:
        return text
    return set_cell_size(text, width - 1).rstrip() + "…" if width > 0 else ""


def fit_line(line: Line, width: int) -> Line:
    """Return the line, truncated to `width`."""
    fitted: Line = []
    for text, style in line:
        if width <= 0:
            break
        fitted.append((fit(text, width), style))
        width -= cell_len(text)
    return fitted


def wrap_line(line: Line, width: int) -> Lines:
    """Wrap a line at spaces to `width`.

    A command at the end of the line, an option and a quoted word are not broken, so that the user
    can copy them.
    """
    text = "".join(part for part, _ in line)
    starts = [0]
    room = width
    for word in _WORDS.finditer(text):
        if cell_len(word[0]) > room and word[1] and word.start():
            starts.append(word.start(2))
            room = width - cell_len(word[2])
        else:
            room -= cell_len(word[0])
    return [_cut(line, start, end) for start, end in pairwise([*starts, len(text)])]


def _cut(line: Line, start: int, end: int) -> Line:
    """Return the cells that hold a line's characters from `start` up to `end`."""
    cells = []
    offset = 0
    for text, style in line:
        cells.append((text[max(start - offset, 0) : max(end - offset, 0)], style))
        offset += len(text)
    return cells


def _clean_cell(cell: str | Cell) -> Cell:
    if isinstance(cell, str):
        return clean(cell), ""
    return clean(cell[0]), cell[1]


def table(titles: Sequence[str], rows: Iterable[Sequence[str | Cell]], width: int = 0) -> Lines:
    """Return the lines of a table with these titles and rows.

    If the table is wider than `width`, its first and last columns are shrunk. A `width` of 0 means
    no limit.
    """
    cells = [[_clean_cell(cell) for cell in row] for row in rows]
    cells.insert(0, [(title, "title") for title in titles])
    widths = [
        min(max(cell_len(row[index][0]) for row in cells), CELL_CHARS_MAX)
        for index in range(len(titles))
    ]
    if width:
        # Shrink the first column part of the way, then the last, and then the first again.
        for index, min_width in ((0, 2 * COLUMN_LEAST), (-1, COLUMN_LEAST), (0, COLUMN_LEAST)):
            excess = sum(widths) + GAP * (len(widths) - 1) - width
            widths[index] -= min(max(excess, 0), max(widths[index] - min_width, 0))
    lines = []
    for row in cells:
        line = [
            (_padded(text, room), style) for (text, style), room in zip(row, widths, strict=True)
        ]
        line[-1] = (line[-1][0].rstrip(), line[-1][1])
        lines.append(fit_line(line, width) if width else line)
    return lines


def cell_len(text: str) -> int:
    """Return the display width of text that has no control characters.

    ASCII text does without rich, whose import would delay every command.
    """
    return len(text) if text.isascii() else int(import_module("rich.cells").cell_len(text))


def set_cell_size(text: str, width: int) -> str:
    """Return the text, truncated or padded with spaces to the display width `width`."""
    if text.isascii():
        return text[:width].ljust(width)
    return str(import_module("rich.cells").set_cell_size(text, width))


def _padded(text: str, room: int) -> str:
    """Return cleaned text, truncated to `room` and padded up to the start of the next column."""
    return set_cell_size(fit(text, room), room + GAP)


def short(id_: str) -> str:
    """Return the abbreviated form of an id that is shown to users."""
    return clean(id_[:SHORT_ID_CHARS])


def listed(words: Sequence[str], most: int = 3) -> str:
    """Join words for a sentence, as in "a", "a and b" or "a, b and 7 more"."""
    return series(words, most - 1 if len(words) > most else None)


def format_age(unix_s: float | None) -> str:
    """Format the time since a Unix timestamp, as in "3h ago". Return "" for None or 0."""
    if not unix_s:
        return ""
    age_s = max(int(time.time() - unix_s), 0)
    for size, unit in ((86400, "d"), (3600, "h"), (60, "m")):
        if age_s >= size:
            return f"{age_s // size}{unit} ago"
    return f"{age_s}s ago"


def download_command(name: str, job: str) -> str:
    """Return the command that downloads a job's files into a folder of their own."""
    return f"grid result {short(job)} -o {folder_name(name, job)}"


def files_line(names: Sequence[str], size: int, where: str = "", hint: str = "") -> Line:
    """Describe the files that a job made: "2 files in this folder: a.png and b.csv (1.2 MiB)".

    Hidden paths and backups such as a.~1~ come last, because they would otherwise crowd out the
    user's own work.
    """
    names = sorted(names, key=lambda name: bool(re.search(r"(^|/)\.(?!\./)|~$", name)))
    return [
        (plural(len(names), "file"), "green"),
        (f"{where}: {listed(names)} ({format_size(size)}){hint}", ""),
    ]


def without(cells: Cells, titles: Container[str]) -> Cells:
    return {title: cell for title, cell in cells.items() if title not in titles}


def table_of(rows: Sequence[Cells], width: int = 0) -> Lines:
    """Return a `table` of rows with equal titles, or no lines if there are no rows."""
    if not rows:
        return []
    return table(list(rows[0]), [list(row.values()) for row in rows], width)


def wrap_lines(lines: Iterable[Line], width: int) -> Lines:
    """Wrap each line as `wrap_line` does."""
    return [part for line in lines for part in wrap_line(line, width)]
