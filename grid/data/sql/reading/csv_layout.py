"""Guesses how a CSV file is laid out, from its first rows: the delimiter, a title and the header.

The first row is the header and the file has no title, unless the rows show otherwise. The caller
warns of each departure from that, and a user's option replaces each guess.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from grid.data.sql.reading import csv_text, times
from grid.data.sql.reading.csv_text import Syntax, shown
from grid.data.sql.reading.notations import MISSING, resembles_value
from grid.data.sql.reading.schemas import folded

SAMPLE_BYTES = 64 << 10
SAMPLE_ROWS = 100
"""The number of rows that are examined. A title must be less than half as long."""
DELIMITERS = "\t;,|"
"""The candidates for the delimiter. If two fit equally well, the earlier one wins."""
Row = list[str]


class Layout(NamedTuple):
    """The facts that are needed to parse any run of rows from one file."""

    syntax: Syntax
    names: tuple[str, ...]
    skip: int
    """The number of lines above the header, or above the first row if there is no header."""
    header: bytes
    """The header's row without its line end. It is empty if the file has no header."""
    unnamed: int
    """The number of columns at the end that have no name, because rows end with a delimiter."""
    is_padded: bool
    """True if a space follows each delimiter."""
    doubts: dict[str, str]
    """A sentence about each guess that may be wrong, by the option that settles it."""


def guess(
    blocks: Iterator[bytes], kind: str, options: Mapping[str, Any], model: Layout | None = None
) -> tuple[Layout, Iterator[bytes]]:
    """Return the layout of the file whose lines are in `blocks`, and the blocks from its header on.

    `model` is the layout of the table's first file. An empty file's layout has no names.
    """
    skip, verbatim = options.get("skip", 0), options.get("verbatim", False)
    blocks = without_lines(blocks, skip)
    head = b""
    # The sample must reach beyond the header, however long that is.
    while head.count(b"\n", 0, SAMPLE_BYTES * 16) < SAMPLE_ROWS and len(head) < SAMPLE_BYTES * 16:
        if (block := next(blocks, None)) is None:
            break
        head += block
    if model and not skip and _is_like(head, model):
        return model, itertools.chain([head], blocks)
    lines = head[: SAMPLE_BYTES * 16].splitlines(keepends=True)[: SAMPLE_ROWS * 2]
    sample = b"".join(lines[:-1] if len(head) > SAMPLE_BYTES * 16 else lines) or head
    # Files that are exported for Excel may declare their delimiter.
    declared = re.match(rb"(?:sep=([\t -~])(?:\r\n?|\n))?[\r\n]*", sample)
    assert declared
    sample, skipped = sample[declared.end() :], len(declared[0].splitlines())
    delim = options.get("delim") or (declared[1] or b"").decode() or "\t" * (kind == "tsv")
    is_padded = len(delim) == 2 and delim[1] == " " != delim[0]
    syntax = _syntax(sample, delim[0] if is_padded else delim, options)
    texts, rows = _rows(sample, syntax)
    doubts = {}
    title = 0 if "skip" in options else title_rows(rows, options.get("header", True))
    if said := next(
        (text for text, row in zip(texts[:title], rows, strict=False) if any(row)), b""
    ):
        doubts["skip"] = (
            f"begins with a title, which was left out: '{shown(said.strip())}'. To say where the "
            f"table begins, write read_csv(…, skip = {skipped + _lines(texts[:title])})"
        )
    skipped += _lines(texts[:title])
    blocks = without_lines(itertools.chain([head], blocks), skipped)
    if not rows[title:]:
        return Layout(syntax, (), 0, b"", 0, False, {}), blocks
    first, *body = rows[title:]
    text, given = texts[title].rstrip(b"\r\n"), options.get("names", ())
    has_header, known = options.get("header"), model.names if model else ()
    if has_header is None:
        has_header, is_sure = is_header(first, body, given or known)
        if not is_sure:
            doubts["header"] = (
                f"begins with '{shown(text)}', which was read as "
                f"{'the header' if has_header else 'data'}. To say whether it is a header, write "
                "read_csv(…, header = true) or header = false"
            )
    if not verbatim and body and all(len(row) == len(first) + 1 and not row[-1] for row in body):
        first = [*first, ""]
    if len(given) > len(first) and not options.get("null_padding"):
        raise ValueError(f"{len(given)} columns are named, but it has {len(first)}: {shown(text)}")
    own = first if has_header else known if len(known) == len(first) else [""] * len(first)
    own = [*given, *own[len(given) :]]
    unnamed = len([*itertools.takewhile(lambda name: not name, own[:0:-1])])
    if "delim" not in options and not verbatim and syntax.delim.encode() + b" " in text:
        is_padded = not re.search(syntax.pattern(r"D[^ ]"), _unquoted(text, syntax))
    layout = Layout(
        syntax,
        tuple(unique(own)),
        skip + skipped,
        text if has_header else b"",
        unnamed if has_header and not verbatim else 0,
        is_padded,
        doubts,
    )
    return layout, blocks


def unique(own: Sequence[str]) -> list[str]:
    """Return a header's names `own`, with names for those that are empty or repeated."""
    names: dict[str, None] = {}
    for at, name in enumerate(own):
        name = name or f"column{at}"
        while name in names:
            name += f"_{at}"
        names[name] = None
    return [*names]


def _is_like(head: bytes, model: Layout) -> bool:
    """Return whether a file that begins with `head` evidently has the layout `model`.

    Guessing takes longer than parsing a small file, and most files of a table begin alike.
    """
    second = head[len(model.header) : SAMPLE_BYTES].lstrip(b"\r\n").partition(b"\n")[0]
    return (
        bool(model.header and not model.skip and not model.syntax.escape and not model.unnamed)
        and head.startswith((model.header + b"\n", model.header + b"\r"))
        and len(model.syntax.fields(second)) == len(model.names)
        and b'\\"' not in head[:SAMPLE_BYTES]
    )


def without_lines(blocks: Iterator[bytes], count: int) -> Iterator[bytes]:
    """Yield `blocks` without their first `count` lines."""
    for block in blocks:
        start = 0
        for line in itertools.islice(re.finditer(rb"\r\n?|\n|(?<=[^\r\n])\Z", block), count):
            start, count = line.end(), count - 1
        if start < len(block):
            yield block[start:]


def _lines(texts: list[bytes]) -> int:
    return len(b"".join(texts).splitlines())


def _unquoted(text: bytes, syntax: Syntax) -> bytes:
    return re.sub(syntax.pattern("Q[^Q]*Q"), b" ", text)


def _rows(sample: bytes, syntax: Syntax) -> tuple[list[bytes], list[Row]]:
    """Return the text and the values of the first rows."""
    mended, _ = csv_text.repaired(sample, syntax, lambda kind, text: None, is_last=True)
    texts = syntax.cut(mended)[:SAMPLE_ROWS]
    return texts, [[each.decode().strip() for each in syntax.fields(text)] for text in texts]


def _syntax(sample: bytes, delim: str, options: Mapping[str, Any]) -> Syntax:
    quote, escape = options.get("quote", '"'), options.get("escape")
    syntax = Syntax(delim or ",", quote, "" if escape == quote else escape or "")
    if not delim and options.get("verbatim"):
        header = _unquoted(sample, syntax).partition(b"\n")[0].decode()
        delim = max((each for each in DELIMITERS if each in header), key=header.count, default=",")
    candidates = [
        syntax._replace(delim=each)
        for each in (delim and [delim]) or DELIMITERS
        if each.encode() in sample
    ]
    if len(candidates) > 1 or (candidates and not delim):
        fits = {each: _fit(_rows(sample, each)[1]) for each in candidates}
        candidates = sorted(
            filter(lambda each: fits[each][0], fits), key=fits.__getitem__, reverse=True
        )
    syntax = candidates[0] if candidates else syntax
    if escape is None and b'\\"' in sample and not options.get("verbatim"):
        kinds = set()
        csv_text.repaired(sample, syntax, lambda kind, text: kinds.add(kind), is_last=True)
        syntax = syntax._replace(escape="\\" * ("escape" in kinds))
    return syntax


def _fit(rows: list[Row]) -> tuple[float, float, int]:
    """Rate a delimiter by the `rows` that it gives. A first value of 0 rules the delimiter out.

    The right delimiter gives all rows the width of the header. If several do, the right one leaves
    fewer other delimiters within text.
    """
    rows = [row for row in rows[title_rows(rows, True) :] if row != [""]]
    if not rows or len(rows[0]) == 1:
        return 0, 0, 0
    width = len(rows[0])
    even = sum(len(row) == width or row[width:] == [""] for row in rows) / len(rows)
    cells = [cell for row in rows[:10] for cell in row]
    mixed = sum(bool(re.search("[\t;,|]", cell)) and not resembles_value(cell) for cell in cells)
    return even, -mixed / len(cells), width


def title_rows(rows: list[Row], has_header: bool) -> int:
    """Return the number of rows above the table.

    Those rows are empty, or narrower than the table, or mostly empty with nothing at their end. The
    row below them must look like a header.
    """
    blank = len([*itertools.takewhile(lambda row: row == [""], rows)])
    widths = Counter(len(row) for row in rows if any(row))
    width = max(widths, key=lambda each: (widths[each], each), default=1)
    filled = max((sum(map(bool, row)) for row in rows if len(row) == width), default=0)
    for at, row in enumerate(rows):
        is_sparse = not row[-1] and sum(map(bool, row)) <= filled / 2
        if len(row) < width or is_sparse or (row[0].startswith("# ") and len(row) != width):
            continue
        if at == blank or len(row) != width:
            return blank
        is_set_off = not any(rows[at - 1]) or rows[blank][0].startswith("#")
        is_names = not any(map(resembles_value, row)) and len({*row}) > filled / 2
        is_narrow = all(len(each) == 1 for each in rows[:at]) and width > 2
        has_contrast = any(map(_holds_values, _columns(row, rows[at + 1 :])))
        is_title = is_set_off or (is_names and (has_contrast or is_narrow))
        return at if is_title or not has_header else blank
    return blank


def _columns(first: Row, body: list[Row]) -> list[list[str]]:
    rows = [row for row in body if len(row) >= len(first) and row[: len(first)] != first]
    return [[row[at] for row in rows if row[at]] for at in range(len(first))]


def _holds_values(cells: list[str]) -> bool:
    return sum(map(_is_value, cells[:20])) > len(cells[:20]) / 2


def _is_value(cell: str) -> bool:
    return resembles_value(cell) or cell.lower() in ("true", "false")


def is_header(first: Row, body: list[Row], known: Sequence[str]) -> tuple[bool, bool]:
    """Return whether the row `first` is a header, and whether that is beyond doubt."""
    if {*map(folded, first)} & {*map(folded, known)} and not all(map(_is_value, first)):
        return True, True
    pairs = [
        (cell, cells) for cell, cells in zip(first, _columns(first, body), strict=True) if cell
    ]
    values = [cell for cell, _ in pairs if _is_value(cell)]
    for cell, cells in pairs:
        is_name = not _is_value(cell) and cell not in MISSING and cell not in cells
        if is_name and _holds_values(cells):
            return True, True
    if not values:
        # All is text. A name rarely recurs in its own column, or differs from file to file.
        recurring = sum(cell in cells for cell, cells in pairs)
        return recurring <= len(pairs) / 2, not recurring and not known
    # Pivot tables name their columns after years, dates or consecutive numbers.
    if len(values) > 1 and all(re.fullmatch(r"(19|20)\d\d", each) for each in values):
        steps = {int(later) - int(earlier) for earlier, later in itertools.pairwise(values)}
        if len(steps) == 1 and steps != {0}:
            return True, False
    differs = any(
        cells and _is_value(cell) and _shape(cell) not in map(_shape, cells)
        for cell, cells in pairs
    )
    is_range = len(first) > 2 and first == [*map(str, range(len(first)))]
    return differs or is_range or (not body and len(values) < len(pairs) / 2), False


def _shape(cell: str) -> str:
    return "date" if times.resembles(cell) else "value" if _is_value(cell) else "text"
