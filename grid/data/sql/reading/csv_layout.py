"""Guesses how a CSV file is laid out, from its first rows: the delimiter, a title and the header.

The first row is the header and the file has no title, unless the rows show otherwise. The caller
warns of each departure from that, and a user's option replaces each guess.

A *title* is any text above the table. This file has a title of two lines, and the delimiter ";":

    Sales report

    shop;amount
    Oslo;12

The heuristics look for *values*. A value is a cell that looks like a number, a date or a boolean,
and not like a name. Words above a column of values are the main sign of a header.

`guess` skips any comment lines at the top, and then decides three things in turn:

1. `_syntax` splits the rows by each candidate delimiter, and takes the one that gives the most even
   widths (`_delimiter_score`). Above, ";" gives both rows of the table two cells.
2. `title_rows` skips the rows that are too narrow or too empty for the table. "Sales report" has
   one cell, and an empty row sets it off.
3. `is_header` judges the next row. The word "amount" stands above a number, so it is a header.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from grid.data.sql.reading import csv_text, times
from grid.data.sql.reading.csv_text import Syntax, shown
from grid.data.sql.reading.notations import MISSING, resembles_value
from grid.data.sql.reading.options import Options, literal
from grid.data.sql.reading.schemas import folded

SAMPLE_BYTES = 64 << 10
"""The number of bytes that suffice to see how a file begins or ends, unless its rows are long."""
HEAD_BYTES_MAX = 1 << 20
"""The most bytes that are examined to guess a layout."""
SAMPLE_ROWS = 100
"""The number of rows that are examined. A title must be less than half as long."""
DELIMITERS = "\t;,|"
"""The candidates for the delimiter. If two fit equally well, the earlier one wins."""
Row = list[str]
_YEAR = re.compile(r"(19|20)\d\d")
_FROM_R = re.compile(
    rb'"[^"\n]*"(?:( )"[^"\n]*")+\r?\n'
    rb'|"[^"\n]*"\r?\n"[^"\n]*"([ \t;])(?:"[^"\n]*"|[-+\d.,e:]+|NA|TRUE|FALSE)\r?\n'
)
"""Matches the start of a table from R's `write.table`, whose delimiter is a space or is missing
from a header of one name. The delimiter is in one of the groups.
"""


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
    has_marked_rows: bool = False
    """True if all of the first rows begin with `#`, as colours do, which then marks no comment."""


def guess(
    blocks: Iterator[bytes], file_format: str, options: Options, model: Layout | None = None
) -> tuple[Layout, Iterator[bytes]]:
    """Return the layout of the file whose lines are in `blocks`, and the blocks from its header on.

    A `file_format` of "tsv" makes the tab the default delimiter. A table may have several files,
    and `model` is the layout of its first. An empty file's layout has no names.
    """
    user_skip = options.get("skip", 0)
    blocks = without_lines(blocks, user_skip)
    # Look at the start of the file, and put it back for the caller.
    head = _head(blocks, options)
    blocks = itertools.chain([head], blocks)
    if model and not user_skip and _has_layout(head, model):
        return model, blocks
    # 1. Find the delimiter and the quoting below any comments.
    comments = _top_comments(head, file_format, options)
    sample, skipped_lines, declared_delim = _sample(head[len(comments) :])
    skipped_lines += len(comments.splitlines())
    syntax, is_padded = _syntax_of_file(sample, declared_delim, file_format, options)
    raw_rows, rows = _rows(sample, syntax)
    doubts = _doubts_of_tabs(sample, syntax, rows, options) if file_format == "tsv" else {}
    # 2. Skip the title, unless the user has said how many lines to skip. A row with quotes may span
    # several lines. `skipped_lines` counts the lines that we skip beyond `user_skip`.
    title_row_count = 0 if "skip" in options else title_rows(rows, options.get("header", True))
    skipped_lines += _line_count(raw_rows[:title_row_count])
    # The warning quotes the first row of the title that is not empty.
    titles = (
        first_line
        for first_line, row in zip(raw_rows[:title_row_count], rows, strict=False)
        if any(row)
    )
    if title := next(titles, b""):
        doubts["skip"] = (
            f"begins with a title, which was left out: '{shown(title.strip())}'. To say where the "
            f"table begins, write read_csv(…, skip = {skipped_lines})"
        )
    blocks = without_lines(blocks, skipped_lines)
    if not rows[title_row_count:]:
        return Layout(syntax, (), 0, b"", 0, is_padded=False, doubts={}), blocks
    # 3. Decide whether the next row is a header. The layout's `names`, `header` and `unnamed` are
    # placeholders until `_with_names` has done so.
    layout = Layout(syntax, (), user_skip + skipped_lines, b"", 0, is_padded, doubts)
    first_line, model_names = (
        raw_rows[title_row_count].rstrip(b"\r\n"),
        model.names if model else (),
    )
    return _with_names(layout, first_line, rows[title_row_count:], model_names, options), blocks


def _head(blocks: Iterator[bytes], options: Options) -> bytes:
    """Take enough blocks to reach beyond the comments and the header, however long those are."""
    head = b""
    while len(head) < HEAD_BYTES_MAX:
        below = head[len(_marked_lines(head, options)) :]
        if below.count(b"\n") >= SAMPLE_ROWS or (block := next(blocks, None)) is None:
            break
        head += block
    return head


def _marked_lines(head: bytes, options: Options) -> bytes:
    """Return the lines at the start of `head` that begin with the mark of a comment."""
    # A user who gives only `skip` has said where the table begins.
    mark = options.get("comment", "" if "skip" in options else "#").encode()
    found = re.match(rb"(?:[\r\n]*+%b[^\r\n]*+(?:\r\n?|\n)?)*+" % re.escape(mark), head)
    return found[0] if found and mark else b""


def _top_comments(head: bytes, file_format: str, options: Options) -> bytes:
    """Return the comment lines at the start of `head`.

    Without the option `comment`, a line behind `#` that is as wide as the table is a comment only
    if a clear header follows. Otherwise it may be the header itself, as in `#,name`, or data.
    Raises ValueError if there are signs of both.
    """
    marked = _marked_lines(head, options)
    if "comment" in options and len(marked) >= HEAD_BYTES_MAX:
        raise ValueError(
            "it begins with too many comments. Leave them out with read_csv(…, skip = N)"
        )
    if "comment" in options or not marked:
        return marked
    sample, _, declared_delim = _sample(head[len(marked) :])
    syntax, _ = _syntax_of_file(sample, declared_delim, file_format, options)
    if not (rows := _rows(sample, syntax)[1]):
        return b""
    first, *body = rows[title_rows(rows, has_header=True) :] or rows
    lines = marked.splitlines(keepends=True)
    narrow = [*itertools.takewhile(lambda line: len(syntax.fields(line)) != len(first), lines)]
    if narrow != lines and options.get("header", True) and all(is_header(first, body, ())):
        wide_line = lines[len(narrow)]
        has_values = any(map(_holds_values, _cells_below(first, body)))
        if has_values and wide_line.startswith(b"# "):
            return marked
        if has_values or wide_line.startswith(b"# "):
            raise comment_or_data(wide_line)
    return b"".join(narrow)


def comment_or_data(line: bytes) -> ValueError:
    """Return the error for a line behind `#` that has as many fields as the table."""
    return ValueError(
        f"the line '{shown(line.strip())}' may be a comment or a part of the table. To leave out "
        "the lines that begin with #, write read_csv(…, comment = '#'), and to read them, "
        "comment = ''"
    )


def _syntax_of_file(
    sample: bytes, declared_delim: str, file_format: str, options: Options
) -> tuple[Syntax, bool]:
    """Return the syntax, and whether a delimiter such as ", " has asked for padding."""
    usual_delim = "\t" if file_format == "tsv" else ""
    if from_r := _FROM_R.match(sample):
        usual_delim = (from_r[1] or from_r[2]).decode()
    delim = options.get("delim") or declared_delim or usual_delim
    is_padded = len(delim) == 2 and delim[1] == " " != delim[0]
    return _syntax(sample, delim[0] if is_padded else delim, options), is_padded


def _sample(head: bytes) -> tuple[bytes, int, str]:
    """Return the first whole lines, the number of lines skipped before them, and the delimiter that
    the file declares, or "". The skipped lines are that declaration and empty lines.
    """
    lines = head[:HEAD_BYTES_MAX].splitlines(keepends=True)[: SAMPLE_ROWS * 2]
    sample = b"".join(lines[:-1] if len(head) > HEAD_BYTES_MAX else lines) or head
    # Files that are exported for Excel may begin with a line such as `sep=;`.
    declared = re.match(rb"(?:sep=([\t -~])(?:\r\n?|\n))?[\r\n]*", sample)
    assert declared
    return sample[declared.end() :], len(declared[0].splitlines()), (declared[1] or b"").decode()


def _doubts_of_tabs(
    sample: bytes, syntax: Syntax, rows: list[Row], options: Options
) -> dict[str, str]:
    """Return the doubt about a TSV file without tabs, if another delimiter would fit it."""
    if "delim" in options or any(len(row) != 1 for row in rows):
        return {}
    other = _syntax(sample, "", options)
    # The first value of `_delimiter_score` is the fraction of rows that are as wide as the header.
    if other.delim == syntax.delim or _delimiter_score(_rows(sample, other)[1])[0] <= 1 / 2:
        return {}
    return {
        "delim": "has no tabs, so it was read as one column. To split it, write "
        f"read_csv(…, delim = '{other.delim}'), and otherwise delim = '\\t'"
    }


def _with_names(
    layout: Layout,
    raw_row: bytes,
    rows: list[Row],
    model_names: tuple[str, ...],
    options: Options,
) -> Layout:
    """Return `layout` with its column names, and with its header if the first of `rows` is one.

    `raw_row` is the text of that row. A name comes from the user's option `names`, or else from the
    header, or else from `model_names`, the names in the table's first file. Without any of those,
    the columns are called `column0`, `column1` and so on.
    """
    first_row, *body = rows
    # Comments among the rows say nothing about the header.
    mark = options.get("comment", "#")
    unmarked = [row for row in body if row != [""] and not (mark and row[0].startswith(mark))]
    has_marked_rows = not unmarked and any(len(row) == len(first_row) and row[0] for row in body)
    body = body if has_marked_rows else unmarked
    user_names = options.get("names", ())
    has_header = options.get("header")
    if has_header is not False and _has_row_names(raw_row, first_row, body):
        _check_row_names(layout, raw_row, first_row, body)
        first_row, has_header = ["", *first_row], True
    if has_header is None:
        has_header, is_sure = is_header(first_row, body, user_names or model_names)
        if not is_sure:
            layout.doubts["header"] = (
                f"begins with '{shown(raw_row)}', which was read as "
                f"{'the header' if has_header else 'data'}. To say whether it is a header, write "
                "read_csv(…, header = true) or header = false"
            )
    # If all rows but the first end with a delimiter, they have one more column, without a name.
    if body and all(len(row) == len(first_row) + 1 and not row[-1] for row in body):
        first_row = [*first_row, ""]
    if len(user_names) > len(first_row) and not options.get("null_padding"):
        raise ValueError(
            f"{len(user_names)} columns are named, but it has {len(first_row)}: {shown(raw_row)}. "
            "Name fewer columns, or write read_csv(…, null_padding = true)"
        )
    if has_header:
        names = first_row
    elif len(model_names) == len(first_row):
        names = list(model_names)
    else:
        names = [""] * len(first_row)
    names = [*user_names, *names[len(user_names) :]]
    # Count the empty names at the end. The first column never counts, so one column remains.
    unnamed = len([*itertools.takewhile(lambda name: not name, names[:0:-1])])
    syntax = layout.syntax
    is_padded = layout.is_padded
    # The file is padded, as in `a, b, c`, if a space follows every delimiter outside quotes. In a
    # `syntax.pattern`, D stands for the delimiter and Q for the quote.
    if "delim" not in options and syntax.delim.encode() + b" " in raw_row:
        is_padded = not re.search(syntax.pattern(r"D[^ ]"), _unquoted(raw_row, syntax))
    return layout._replace(
        names=tuple(unique(names)),
        header=raw_row if has_header else b"",
        unnamed=unnamed if has_header else 0,
        is_padded=is_padded,
        has_marked_rows=has_marked_rows,
    )


def _has_row_names(raw_first: bytes, first: Row, body: list[Row]) -> bool:
    """Return whether each row begins with a name of its own, for which the header `first` has no
    field. R's `write.table` writes such files.
    """
    # A title may be one field short too, but it rarely has quotes, tabs or values right below it.
    is_no_title = raw_first.startswith(b'"') or b"\t" in raw_first
    return (
        (is_no_title or any(_is_value(cell) or cell == "NA" for row in body[:1] for cell in row))
        and all(len(row) == len(first) + 1 and row[0] for row in body)
        and any(row[-1] for row in body)
        and len({row[0] for row in body}) == len(body)
        and all(first)
        and not all(map(_is_value, first))
    )


def _check_row_names(layout: Layout, header: bytes, first: Row, body: list[Row]) -> None:
    """Record a doubt if a comma without quotes may explain the extra field of each row.

    Raises ValueError if that comma may be a decimal one, as in `apple,1,50` below `name,price`.
    """
    if layout.syntax.delim != "," or header.startswith(b'"'):
        return
    names = literal(["column0", *first])
    call = f"read_csv(…, skip = {layout.skip + 1}, header = false, names = {names})"
    if all(any((a + b).lstrip("-").isdigit() for a, b in itertools.pairwise(row)) for row in body):
        raise ValueError(
            f"its rows have one field more than its header: {shown(','.join(body[0]))}. If a "
            f"number has a comma, put it in quotes. If each row begins with its name, write {call}"
        )
    layout.doubts["names"] = (
        "has one field more in its rows than in its header, so the first was read as the row's "
        f"name. If a value has a comma, put it in quotes. Otherwise write {call}"
    )


def unique(header_names: Sequence[str]) -> list[str]:
    """Return a header's names `header_names`, with names for those that are empty or repeated."""
    names: dict[str, None] = {}
    for at, name in enumerate(header_names):
        name = name or f"column{at}"
        while name in names:
            name += f"_{at}"
        names[name] = None
    return [*names]


def _has_layout(head: bytes, model: Layout) -> bool:
    """Return whether a file that begins with `head` evidently has the layout `model`.

    Guessing takes longer than parsing a small file, and most files of a table begin alike.
    """
    # The model must have a header and no peculiarities. The file must begin with that header and a
    # row of the same width, and show no sign of quotes that are escaped with a backslash.
    second_line = head[len(model.header) : SAMPLE_BYTES].lstrip(b"\r\n").partition(b"\n")[0]
    return (
        bool(model.header and not model.skip and not model.syntax.escape and not model.unnamed)
        and head.startswith((model.header + b"\n", model.header + b"\r"))
        and len(model.syntax.fields(second_line)) == len(model.names)
        and (b"\\" not in head or b'\\"' not in head[:SAMPLE_BYTES])
    )


def without_lines(blocks: Iterator[bytes], count: int) -> Iterator[bytes]:
    """Yield `blocks` without their first `count` lines."""
    for block in blocks:
        start = 0
        # The pattern matches a line end, or the end of a last line that has none.
        for line in itertools.islice(re.finditer(rb"\r\n?|\n|(?<=[^\r\n])\Z", block), count):
            start = line.end()
            count -= 1
        if start < len(block):
            yield block[start:]


def _line_count(texts: list[bytes]) -> int:
    return len(b"".join(texts).splitlines())


def _unquoted(text: bytes, syntax: Syntax) -> bytes:
    """Return `text` with a space in place of each quoted value (Q is the quote)."""
    return re.sub(syntax.pattern("Q[^Q]*Q"), b" ", text)


def _rows(sample: bytes, syntax: Syntax) -> tuple[list[bytes], list[Row]]:
    """Return the raw text of each of the first rows, and the cells of each."""
    # `repaired` rewrites irregularly quoted fields in the standard form, and reports each repair to
    # the callback. `cut` then splits the text into rows, and `fields` a row into cells.
    repaired, _ = csv_text.repaired(sample, syntax, lambda kind, text: None, is_last=True)
    texts = syntax.cut(repaired)[:SAMPLE_ROWS]
    return texts, [[each.decode().strip() for each in syntax.fields(text)] for text in texts]


def _syntax(sample: bytes, delim: str, options: Options) -> Syntax:
    """Return the delimiter, quote and escape for `sample`. An empty `delim` is guessed."""
    quote = options.get("quote", '"')
    escape = options.get("escape")
    syntax = Syntax(delim or ",", quote, "" if escape == quote else escape or "")
    # Rank the delimiters that occur in the sample. If none fits, the comma or `delim` stays.
    candidates = [
        syntax._replace(delim=each)
        for each in (delim and [delim]) or DELIMITERS
        if each.encode() in sample
    ]
    if len(candidates) > 1 or (candidates and not delim):
        scores = {each: _delimiter_score(_rows(sample, each)[1]) for each in candidates}
        candidates = sorted(
            filter(lambda each: scores[each][0], scores), key=scores.__getitem__, reverse=True
        )
    syntax = candidates[0] if candidates else syntax
    # `\"` may be an escaped quote, or the end of a value such as "C:\". The backslash is an escape
    # only if a trial repair finds a field that needs it.
    if escape is None and b'\\"' in sample:
        repair_kinds = set()
        csv_text.repaired(sample, syntax, lambda kind, text: repair_kinds.add(kind), is_last=True)
        syntax = syntax._replace(escape="\\" if "escape" in repair_kinds else "")
    return syntax


def _delimiter_score(rows: list[Row]) -> tuple[float, bool, float, int]:
    """Rate a delimiter by the `rows` that it gives. A higher score is better.

    The score is a tuple, so each criterion only breaks the ties of those before it:

    1. The fraction of rows that are as wide as the first. If this is 0, the delimiter is ruled out.
    2. Whether it needs no title to explain the first row.
    3. Minus the fraction of cells that still contain a candidate delimiter, other than in a value.
    4. The number of columns.

    For example, ";" and "," both split `a;b,c` in two. But if the next row is `1;2`, only ";" gives
    it the same width.
    """
    title_row_count = title_rows(rows, has_header=True)
    has_title = any(map(any, rows[:title_row_count]))
    rows = [row for row in rows[title_row_count:] if row != [""]]
    if not rows or len(rows[0]) == 1:
        return 0, False, 0, 0
    width = len(rows[0])
    even_fraction = sum(len(row) == width or row[width:] == [""] for row in rows) / len(rows)
    cells = [cell for row in rows[:10] for cell in row]
    cells_with_delims = sum(
        bool(re.search("[\t;,|]", cell)) and not resembles_value(cell) for cell in cells
    )
    return even_fraction, not has_title, -cells_with_delims / len(cells), width


def title_rows(rows: list[Row], has_header: bool) -> int:
    """Return the number of rows above the table. Without a title, those are the leading blanks.

    We look for the first *full* row, which has the table's width and is not mostly empty. Any text
    above it is a title if the full row evidently starts a table. In `Sales report` / `shop;amount`
    / `Oslo;12`, the second row is full and has a word above a number, so the result is 1.

    If the table is known to have no header (`has_header` is False), the full row can't be expected
    to look like one, so any text above it is a title.
    """
    leading_blanks = len([*itertools.takewhile(lambda row: row == [""], rows)])
    # The table's width is that of most rows. The greater width wins a tie.
    widths = Counter(len(row) for row in rows if any(row))
    width = max(widths, key=lambda each: (widths[each], each), default=1)
    # This is the greatest number of non-empty cells in any row of that width.
    most_filled = max((sum(map(bool, row)) for row in rows if len(row) == width), default=0)
    for index, row in enumerate(rows):
        # Pass over the rows that may belong to a title. A spreadsheet pads its title to the full
        # width, as in `Sales report,,,`, which makes a sparse row.
        is_sparse = not row[-1] and sum(map(bool, row)) <= most_filled / 2
        if len(row) < width or is_sparse or (row[0].startswith("# ") and len(row) != width):
            continue
        # Even a full first row may be a title, if an empty row and a clear header follow it.
        if index == leading_blanks and _has_gap_then_header(rows[index + 1 :], width):
            continue
        # There is no title if no text precedes this row, or if the row is too wide for the table.
        if index == leading_blanks or len(row) != width:
            return leading_blanks
        # This is the first full row, and there is text above it. That text is a title if an empty
        # row follows it or it is a comment. Otherwise this row must look like names, with either
        # values below it or only single cells above it.
        is_set_off = not any(rows[index - 1]) or rows[leading_blanks][0].startswith("#")
        looks_like_header = not any(map(resembles_value, row)) and len({*row}) > most_filled / 2
        has_single_cells_above = all(len(each) == 1 for each in rows[:index]) and width > 2
        # NA above values is one of them, as in the first row below R's short header.
        columns = zip(row, _cells_below(row, rows[index + 1 :]), strict=True)
        has_values_below = any(cell != "NA" and _holds_values(below) for cell, below in columns)
        is_title = is_set_off or (
            looks_like_header and (has_values_below or has_single_cells_above)
        )
        return index if is_title or not has_header else leading_blanks
    return leading_blanks


def _has_gap_then_header(rows: list[Row], width: int) -> bool:
    """Return whether `rows` begin with an empty row, and go on with an unmistakable header."""
    if len(rows) < 3 or any(rows[0]) or len(first := rows[1]) != width or not any(rows[2]):
        return False
    # `MISSING` has the usual markers of a missing value, such as "" and "NA".
    is_names = not any(cell in MISSING or _is_value(cell) for cell in first)
    return is_names and any(map(_holds_values, _cells_below(first, rows[2:])))


def _cells_below(first: Row, body: list[Row]) -> list[list[str]]:
    """Return the non-empty cells of `body` that stand below each cell of the row `first`."""
    rows = [row for row in body if len(row) >= len(first) and row[: len(first)] != first]
    return [[row[at] for row in rows if row[at]] for at in range(len(first))]


def _holds_values(cells: list[str]) -> bool:
    """Return whether most of the first `cells` of a column are values."""
    return sum(map(_is_value, cells[:20])) > len(cells[:20]) / 2


def _is_value(cell: str) -> bool:
    return resembles_value(cell) or cell.lower() in ("true", "false")


def is_header(first: Row, body: list[Row], known: Sequence[str]) -> tuple[bool, bool]:
    """Return whether the row `first` is a header, and whether that is beyond doubt.

    `body` has the rows below it. `known` has the names that the user or the table's first file
    gives the columns. For example:

        first row           next row     header?   sure?   decided by step
        shop,amount         Oslo,12      yes       yes     3
        shop,city           Ikea,Oslo    yes       yes     4
        shop,2023,2024      Oslo,5,7     yes       no      5
        Bergen,8            Oslo,12      no        no      5
    """
    # 1. A row with a known name is a header, unless one of its other cells is a value. `folded`
    # ignores case and spaces. For a frame without names, pandas writes `,0,1,2` above its index.
    index = [row[0] for row in body if any(row)]
    if first[1:] and first == ["", *map(str, range(len(first) - 1))] and all(index):
        return True, len(first) > 3 or index == [*map(str, range(len(index)))]
    names = {*map(folded, known)}
    unknown_names = [cell for cell in first if folded(cell) not in names]
    if len(unknown_names) < len(first) and not any(map(_is_value, unknown_names)):
        return True, True
    columns = [
        (cell, cells_below)
        for cell, cells_below in zip(first, _cells_below(first, body), strict=True)
        if cell
    ]
    value_columns = [(cell, cells_below) for cell, cells_below in columns if _is_value(cell)]
    # 2. Values in the row suggest data, but pivot tables name their columns after years or dates.
    # Look for two signs of that. The first is that the values differ in kind from the cells below
    # them. One such value suffices unless it is a year, since an amount may look like a year. A row
    # without any values passes this test too.
    differing = [cell for cell, cells_below in value_columns if _differs_in_kind(cell, cells_below)]
    is_unlike_body = len(differing) == len(value_columns) or not all(
        map(_YEAR.fullmatch, differing)
    )
    # The second sign is that all values are years in equal steps, such as 2022, 2023, 2024.
    years = [int(cell) for cell, _ in value_columns if _YEAR.fullmatch(cell)]
    steps = {later - earlier for earlier, later in itertools.pairwise(years)}
    is_series = len(years) == len(value_columns) and len(steps) == 1 and steps != {0}
    # 3. A word above a column of values, such as "amount" above numbers, makes a header.
    for cell, cells_below in columns:
        is_word = any(map(str.isalpha, cell)) and not _is_value(cell) and cell not in MISSING
        if is_word and cell not in cells_below and _holds_values(cells_below):
            # Without either sign, a doubt remains: `unknown,5` above `3,7` may be data.
            return True, is_unlike_body or is_series
    if not value_columns:
        # 4. The row is all text. It is data if most of its cells recur in their columns. We are
        # unsure if any does, or if there are `known` names, none of which matched in step 1.
        recurring = sum(cell in cells_below for cell, cells_below in columns)
        return recurring <= len(columns) / 2, not recurring and not known
    # 5. The row has values, so any answer is a guess. Besides the signs of step 2, we accept 0,1,2,
    # which pandas writes for unnamed columns, and a file's only row if it is mostly text.
    is_range = len(first) > 2 and first == [*map(str, range(len(first)))]
    is_alone = not body and len(value_columns) < len(columns) / 2
    return is_unlike_body or is_series or is_range or is_alone, False


def _differs_in_kind(value: str, cells: list[str]) -> bool:
    """Return whether `value` is of another kind than the `cells` below it."""
    if _YEAR.fullmatch(value) and cells:
        return sum(bool(re.fullmatch(r"\d{4}", cell)) for cell in cells) < len(cells) / 2
    return bool(cells) and _cell_kind(value) not in map(_cell_kind, cells)


def _cell_kind(cell: str) -> str:
    if times.resembles(cell):
        return "date"
    if not _is_value(cell):
        return "text"
    # The letter e is left out, because it occurs in numbers such as 1e5.
    return "with a unit or a word" if re.search(r"(?i)[%$€£¥a-df-z]", cell) else "number"
