"""Reads CSV and TSV files as blocks of text columns.

`csv_layout.py` guesses each file's layout, and `csv_text.py` supplies well-formed rows, which Arrow
parses. Comments, empty rows and repetitions of the header are left out, and an empty field is null.
Any row that was left out or repaired is reported in a `Note`.

A `Chunk` is a file or a range of its lines. Its `start` is 0 if it begins with the file, and it has
a `first_line` if it is only a part. A `Layout` has a file's delimiter and quote (`syntax`), its
header and its column names. A chunk's `model` is the layout of the table's first file. Types are
decided later, for the whole table (`columns.py`). `tell(kind, row)` records one of the `WARNINGS`.

In the regular expressions, D is the delimiter and Q is the quote (`Syntax.pattern`).
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator
from typing import Any

from grid.api.extension import plural
from grid.data.sql.arrow import pa, pc
from grid.data.sql.readers import Chunk, Note, opened
from grid.data.sql.reading import columns, csv_layout, csv_text
from grid.data.sql.reading.csv_layout import Layout
from grid.data.sql.reading.csv_text import Tell, shown
from grid.data.sql.reading.options import Options, literal
from grid.data.sql.reading.schemas import folded

WARNINGS = {
    "encoding": "is not UTF-8, so it was read as Windows-1252: '{}'. To name its encoding, write "
    "read_csv(…, encoding = 'windows-1252')",
    "quote": "has a stray quote, which was kept in its value: {}. If no value is in quotes, write "
    "read_csv(…, quote = '')",
    "joined": "has quotes that join lines which look like whole rows: {}. If they are rows, write "
    "read_csv(…, quote = ''), and otherwise quote = '\"'",
    "empty": "has rows of empty fields, which were left out. To choose, write "
    "read_csv(…, keep_empty_rows = true) or false",
    "repeated": "repeats its header further down, and those rows were left out. "
    "This needs no action",
}
"""The sentence for each kind of repair. It follows the file's name, and quotes a row."""
_UNIT_SEPARATOR = "\x1f"
_SPREADSHEET_ERROR = re.compile(rb"#(N/A|[A-Z/0]+[!?])(?![\w ])")
"""Matches a cell such as `#N/A` or `#DIV/0!`, which begins no comment."""


def layout_of(chunk: Chunk) -> tuple[Layout, bool]:
    """Return the layout of a whole file, and whether the file can be cut after any LF byte."""
    with opened(chunk.file) as data:
        head = data.read(csv_layout.SAMPLE_BYTES)
    options = chunk.options or {}
    with opened(chunk.file) as data:
        lines = csv_text.lines(
            data, options.get("encoding", ""), lambda kind, text: None, csv_layout.SAMPLE_BYTES
        )
        layout, _ = csv_layout.guess(lines, chunk.kind, options, chunk.model)
    encoding = csv_text.encoding_of(head, options.get("encoding", "")) or "utf-8"
    # LF must also end the lines below the header, since some files use CR alone. In UTF-16 and
    # UTF-32, a line end includes zero bytes, so a cut after the LF byte could split a character.
    has_lines = head.count(b"\n") > layout.skip + layout.header.count(b"\n")
    return layout, has_lines and b"\0" not in "\n".encode(encoding)


def blocks(chunk: Chunk, data: Any, schema: Any) -> Iterator[Any]:
    """Yield the rows of `chunk` as tables of text, with `Note`s between them."""
    options = chunk.options
    repair_examples = dict[str, bytes]()
    # Keep the first example of each kind of repair.
    tell: Tell = repair_examples.setdefault  # type: ignore[assignment]
    encoding = csv_text.encoding_of(data.peek(4), options.get("encoding", ""))
    lines = csv_text.lines(data, options.get("encoding", ""), tell)
    # 1. Get the layout. The chunk at the start of a file guesses it, and skips the title and the
    # header. Later chunks bring it along.
    layout = chunk.layout
    if not chunk.start:
        layout, lines = csv_layout.guess(lines, chunk.kind, options, chunk.model)
        lines = csv_layout.without_lines(lines, len(layout.header.splitlines()))
    if not layout.names:
        return
    # 2. Choose the columns. If the query needs none, keep one, so that the rows still count.
    wanted = {*map(folded, chunk.columns)}
    kept_names = [name for name in layout.names if not wanted or folded(name) in wanted]
    kept_names = kept_names or [layout.names[0]]
    # If rows end with a delimiter, the last `layout.unnamed` columns have no name in the file.
    unnamed = layout.names[len(layout.names) - layout.unnamed :]

    def notes() -> Iterator[Note]:
        description = {
            kind: WARNINGS[kind].format(shown(repair_examples[kind]))
            for kind in WARNINGS
            if kind in repair_examples
        }
        # `doubts` has a sentence about each guess at the layout that may be wrong.
        for kind, text in (description | layout.doubts).items():
            yield Note(kind, chunk.file.name, text)

    def as_untyped_text(table: Any) -> Any:
        """Mark the columns as text to be typed, and drop those with neither a name nor values."""
        names = [n for n in kept_names if n not in unnamed or table[n].null_count < len(table)]
        names = names or kept_names
        # The metadata lists the columns without a name, which other files may lack (`share.py`).
        schema = pa.schema(map(columns.guessed, names), dict.fromkeys(unnamed, ""))
        return pa.table([table[n] for n in names], schema)

    # 3. Parse the rows. The notes so far precede each table, because the caller may stop once it
    # has enough rows. Only one note of each kind is printed.
    block = b""
    uncommented = functools.partial(_without_comments, layout=layout, options=options)
    for block in csv_text.rows(lines, layout.syntax, tell, bool(chunk.first_line), uncommented):
        rows = as_untyped_text(_table(block, layout, kept_names, options, tell))
        if "joined" not in repair_examples and "quote" not in options:
            _check_joined(block, len(rows), layout, tell)
        yield from notes()
        yield rows
    # A file without rows still contributes its columns.
    if not block:
        yield as_untyped_text(pa.schema(map(columns.guessed, kept_names)).empty_table())
    yield from notes()
    # 4. Report the layout once for each file, as the options that DESCRIBE prints.
    layout_options = {
        "header": bool(layout.header),
        # `is_padded` means that a space follows each delimiter. It is unrelated to `null_padding`.
        "delim": layout.syntax.delim + (" " if layout.is_padded else ""),
        "skip": layout.skip,
        "quote": layout.syntax.quote,
        "escape": layout.syntax.escape or layout.syntax.quote,
        "encoding": encoding or ("windows-1252" if "encoding" in repair_examples else "utf-8"),
    }
    if not chunk.start:
        description = ", ".join(
            f"{key} = {literal(value)}" for key, value in layout_options.items()
        )
        yield Note("layout", chunk.file.name, description)


def _without_comments(block: bytes, layout: Layout, options: Options) -> bytes:
    """Remove the comment lines. Raises ValueError for a line behind `#` that could also be data."""

    def is_comment(line: bytes) -> bool:
        if "comment" in options:
            return True
        if line == layout.header or _SPREADSHEET_ERROR.match(line):
            return False
        lacking = len(layout.names) - len(layout.syntax.fields(line))
        # A row may go on in the next line if it has an open quote.
        may_be_short = options.get("null_padding") or (
            layout.syntax.delim.encode() + b'"' in line and line.count(b'"') % 2
        )
        if lacking == 0 or (lacking > 0 and may_be_short):
            raise csv_layout.comment_or_data(line)
        return True

    mark = options.get("comment", "" if layout.has_marked_rows else "#")
    return csv_text.without_comments(block, layout.syntax, mark.encode(), is_comment)


def _table(block: bytes, layout: Layout, kept: list[str], options: Options, tell: Tell) -> Any:
    """Parse the columns `kept` of the well-formed rows in `block`.

    If the block may have empty rows or repetitions of the header, those are removed from its text,
    and it is parsed again.
    """
    syntax = layout.syntax
    width = len(layout.names)
    if options.get("null_padding"):
        # `cut` splits a block into its rows.
        block = b"".join(_padded(row, layout) for row in syntax.cut(block))
    table = _parsed(block, layout, kept, options)
    if width == 1:
        return table
    # Looking at each row is slow, so first check whether the block can have a row to leave out. The
    # tests for an empty row go from cheap to costly: each column has a null, some row is all null,
    # and some line is like `,"",`. Only the last test sees the columns that are not kept.
    drops_empty = not options.get("keep_empty_rows")
    if (layout.header and layout.header in block) or (
        drops_empty
        and all(column.null_count for column in table.columns)
        and pc.any(functools.reduce(pc.and_, map(pc.is_null, table.columns))).as_py()
        and re.search(syntax.pattern(r"(?m)^(?:QQ)?D(?:D|QQ)*\r?$|\rD+\r"), block)
    ):
        rows = []
        is_empty = re.compile(syntax.pattern(r"(?:QQ)?D(?:D|QQ)*[\r\n]*")).fullmatch
        for row in syntax.cut(block):
            # If files were concatenated, a repeated header may begin with a byte order mark. `or
            # None` keeps a blank row from matching in a file without a header.
            if row.removeprefix(b"\xef\xbb\xbf").rstrip(b"\r\n") == (layout.header or None):
                tell("repeated", row)
            elif not drops_empty or not is_empty(row):
                rows.append(row)
            elif "keep_empty_rows" not in options:
                tell("empty", row)
        table = _parsed(b"".join(rows) or b"\n", layout, kept, options)
    return table


def _padded(row: bytes, layout: Layout) -> bytes:
    """Append delimiters to a short row, so that its missing fields are read as null."""
    lacking = len(layout.names) - len(layout.syntax.fields(row)) if row.strip() else 0
    return row.rstrip(b"\r\n") + layout.syntax.delim.encode() * lacking + b"\n"


def _check_joined(block: bytes, rows: int, layout: Layout, tell: Tell) -> None:
    """Report two stray quotes, such as ditto marks, that may have joined lines into one value.

    These two lines are valid CSV for a single row, but each has as many delimiters as a whole row:

        1,",x
        2,",y

    `rows` is the number of rows that `block` has given.
    """
    syntax = layout.syntax
    delims_per_row = len(layout.names) - 1
    if b'"' not in block:
        return
    line_end = b"\n" if b"\n" in block else b"\r"
    line_count = csv_text.positions(block, line_end).true_count
    if not block.endswith(line_end):
        line_count += 1
    # A value can span lines only if there are more lines than rows.
    if line_count <= rows:
        return
    # A value that joins two rows holds at least as many delimiters as one row. Search for one
    # before looking at each row. Arrow's regular expressions allow at most 1000 repetitions.
    value = rf"Q(?:(?:[^QD]|QQ)*D){{{min(delims_per_row, 1000)}}}"
    if delims_per_row and csv_text.matches(block, syntax.pattern(rf"(?:\A|[D\n]){value}")):
        for row in syntax.cut(block):
            lines = row.splitlines()
            if len(lines) > 1 and all(
                line.count(syntax.delim.encode()) == delims_per_row for line in lines
            ):
                tell("joined", row)
                return


def _parsed(block: bytes, layout: Layout, kept: list[str], options: Options) -> Any:
    """Parse `block` with Arrow. Raises ValueError for a row with too few or too many fields."""
    import pyarrow.csv

    syntax = layout.syntax
    ragged = []
    delim = syntax.delim
    # Arrow's delimiter is a single byte, so replace a longer one with a control character. Group 1
    # matches a quoted value, which is kept as it is.
    if len(delim.encode()) > 1:
        quoted_or_delim = syntax.pattern(
            r"((?:(?<![^\r\n])|(?<=D))Q(?:[^Q]++|QQ)*+Q)|D" if syntax.quote else "()D"
        )
        block = re.sub(quoted_or_delim, lambda found: found[1] or _UNIT_SEPARATOR.encode(), block)
        delim = _UNIT_SEPARATOR

    def on_ragged(row: Any) -> str:
        # Arrow calls this for a row of the wrong width. 0x1A is the end-of-file mark of DOS.
        is_blank = not row.text.strip(f' \t\x1a"{delim}')
        if is_blank or options.get("ignore_errors") or row.text.encode() == layout.header:
            return "skip"
        ragged.append(row)
        return "error"

    nulls = options.get("nullstr", [])
    try:
        table = pyarrow.csv.read_csv(
            pa.BufferReader(block),
            pyarrow.csv.ReadOptions(
                use_threads=False, block_size=len(block) + 1, column_names=layout.names
            ),
            pyarrow.csv.ParseOptions(
                delimiter=delim,
                quote_char=syntax.quote or False,
                ignore_empty_lines=len(layout.names) > 1,
                invalid_row_handler=on_ragged,
            ),
            pyarrow.csv.ConvertOptions(
                check_utf8=False,
                column_types=dict.fromkeys(kept, pa.string()),
                include_columns=kept,
                null_values=["", *([nulls] if isinstance(nulls, str) else nulls)],
                strings_can_be_null=True,
            ),
        )
    except pa.ArrowInvalid:
        if not ragged:
            raise
        row = ragged[0]
        remedy = (
            "null_padding = true" if row.actual_columns < row.expected_columns else "delim = '…'"
        )
        raise ValueError(
            f"its {'header' if layout.header else 'first row'} has "
            f"{plural(row.expected_columns, 'field')}, but this row has {row.actual_columns}: "
            f"{shown(row.text)}. Correct the row, or write read_csv(…, {remedy}), or skip = N to "
            "leave out a title, or ignore_errors = true to leave out such rows"
        ) from None
    if layout.is_padded:
        trimmed = (pc.ascii_ltrim(column, " ") for column in table.columns)
        table = pa.table([pc.if_else(pc.equal(each, ""), None, each) for each in trimmed], kept)
    return table
