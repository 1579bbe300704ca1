"""Reads one sheet of a workbook: `.xlsx`, `.xlsm`, `.xlsb`, `.xls` or `.ods`.

The library calamine parses the cells. The title and the header are found as in a CSV file, and
empty rows and columns are left out. A column whose cells all have one type keeps that type. Any
other column is passed on as text, and `columns.py` decides its type, so that a number which was
typed as text counts as a number.
"""

from __future__ import annotations

import datetime
import io
import re
import zipfile
from collections.abc import Iterator
from functools import partial
from typing import Any
from xml.etree import ElementTree

from grid.data.sql.arrow import pa
from grid.data.sql.readers import Chunk, Note
from grid.data.sql.reading import columns, csv_files, csv_layout
from grid.data.sql.reading.csv_text import shown
from grid.data.sql.reading.options import RANGE, Options, literal
from grid.data.sql.reading.schemas import folded

TITLE_ROWS_MAX = 10
"""The number of rows within which an empty row may set a title off from the table."""
_DATES = {datetime.date, datetime.datetime}
_NO_VALUE = re.compile(
    rb'<(?:\w+:)?c r="([A-Z]+\d+)"(?:[^>]* t="e"[^>]*>(?:<(?:\w+:)?f\b[^>]*>(?:[^<]*</[^>]*>)?)?'
    rb'<(?:\w+:)?v>([^<]*)|(?![^>]* t="str")[^>]*><f\b[^>]*>(?:[^<]*</f>)?(?:<v ?/>|<v></v>)?</c>)'
)
"""Matches an error such as #DIV/0!, or a formula without a stored result, in a sheet's XML.

Group 1 is the cell's address, and group 2 is the error, if it has one.
"""


def blocks(chunk: Chunk, data: Any, schema: Any) -> Iterator[Any]:
    """Yield notes about the workbook `data`, and then one table with the rows of a sheet."""
    options = chunk.options or {}
    content = data.read()
    sheet, cells, other_sheet = _sheet(content, options.get("sheet"))
    # 1. Cut out the user's range. Without a right edge, 2**20 stands for all columns.
    top, left, bottom, right = _bounds(options.get("range", "A1"))
    top += options.get("skip", 0)
    rows = [row[left:right] for row in cells[top:bottom]]
    notes = _valueless(content, sheet, range(top, top + len(rows)), range(left, right or 1 << 20))
    if other_sheet:
        notes["sheet"] = (
            f"has several sheets, and only {literal(sheet)} was read. To choose one, write "
            f"read_xlsx(…, sheet = {literal(other_sheet)})"
        )
    # 2. Drop the empty columns, the title, the empty rows and the repetitions of the header.
    used_columns = [
        index for index, column in enumerate(zip(*rows, strict=True)) if any(map(_is_set, column))
    ]
    rows = [_picked(row, used_columns) for row in rows]
    start, names, has_header = _layout(rows, options, top, notes)
    body_start = start + 1 if has_header else start
    header = rows[start:body_start]
    body = rows[body_start:]
    body = [row for row in body if row.count(None) < len(row)]
    if header and len(used_columns) > 1 and header[0] in body:
        notes["repeated"] = csv_files.WARNINGS["repeated"]
        body = [row for row in body if row != header[0]]
    for name, column in zip(names, zip(*body, strict=True), strict=False):
        # calamine turns a negative day number into a time of day.
        if (classes := {*map(type, column)}) & _DATES and datetime.time in classes:
            notes["early"] = (
                f"has bare times among the dates of the column {shown(name)}. They may be dates "
                "before 1900, which can only be read if they are stored as text. "
                "If so, enter them as text in the workbook"
            )
    skip = options.get("skip", 0) + start
    notes["layout"] = f"sheet = {literal(sheet)}, skip = {skip}, header = {literal(has_header)}"
    for kind, text in notes.items():
        yield Note(kind, chunk.file.name, text)
    # 3. Build the columns. One is passed on as text if the user has chosen its type, or if it is
    # text in `schema`, which has the whole table's types when a file is read a second time.
    # `folded` drops a name's case and spaces, in which files often differ.
    text_columns = {folded(each.name) for each in schema or () if each.type == pa.string()}
    text_columns |= {
        *map(folded, names if options.get("all_varchar") else options.get("types", ()))
    }
    fields_and_values = [
        _column(name, [row[index] for row in body], folded(name) in text_columns)
        for index, name in enumerate(names)
    ]
    if fields_and_values:
        yield pa.table(
            [values for _, values in fields_and_values],
            pa.schema(field for field, _ in fields_and_values),
        )


def _sheet(content: bytes, wanted: str | None) -> tuple[str, list[list[Any]], str]:
    """Return the name and the cells of the sheet `wanted`, or else of the first visible one that
    isn't empty. The third result is the name of another such sheet, or "".
    """
    try:
        import python_calamine as calamine
    except ImportError:
        raise ValueError("a workbook needs a package. Try: pip install python-calamine") from None
    try:
        book = calamine.CalamineWorkbook.from_filelike(io.BytesIO(content))
        load: Any = book.get_sheet_by_name
        # calamine warns from 0.12 on unless it gets this argument, which earlier versions reject.
        if "load_merged_cells" in (load.__text_signature__ or ""):
            load = partial(load, load_merged_cells=False)
        sheets = [s for s in book.sheets_metadata if s.typ == calamine.SheetTypeEnum.WorkSheet]
        names = [each.name for each in sheets]
        if wanted is None:
            visible_names = [
                s.name for s in sheets if s.visible == calamine.SheetVisibleEnum.Visible
            ]
            candidates = (each for each in map(load, visible_names) if each.height)
        else:
            matching = [name for name in names if name.strip().lower() == wanted.strip().lower()]
            if not matching:
                raise ValueError(
                    f"it has no sheet {literal(wanted)}, only {literal(names)[1:-1]}. "
                    "Correct the option sheet"
                )
            candidates = (load(name) for name in matching[:1])
        first = next(candidates, None)
        second = next(candidates, None)
    except calamine.CalamineError as error:
        # Excel stores an encrypted workbook as a stream of this name.
        is_encrypted = "EncryptedPackage".encode("utf-16-le") in content
        if is_encrypted or isinstance(error, calamine.PasswordError):
            raise ValueError("it is protected by a password. Save a copy without one") from None
        raise ValueError(
            f"it is damaged, or not a workbook ({error}). Save it again from a spreadsheet"
        ) from None
    if first is None or not first.height:
        return "", [], ""
    return first.name, first.to_python(skip_empty_area=False), second.name if second else ""


def _bounds(cells: str) -> tuple[int, int, int | None, int | None]:
    """Return the top, left, bottom and right of a range such as `B2:D`, for use in slices."""

    def number(letters: str) -> int:
        return sum((ord(each) - 64) * 26**at for at, each in enumerate(letters[::-1]))

    match = RANGE.fullmatch(cells.upper().replace("$", ""))
    assert match, cells
    left, top, right, bottom = match.groups("")
    return (
        int(top or 1) - 1,
        number(left or "A") - 1,
        int(bottom or 0) or None,
        number(right) or None,
    )


def _valueless(content: bytes, sheet: str, rows: range, column_range: range) -> dict[str, str]:
    """Return warnings about the cells with errors or uncomputed formulas, by their kind.

    calamine reports such cells as empty, so we look for them in the XML of `.xlsx` and `.xlsm`.
    """
    try:
        with zipfile.ZipFile(io.BytesIO(content)) as book:
            # The workbook maps a sheet's name to an id, and its relationships map that to a file.
            entries = ElementTree.fromstring(book.read("xl/workbook.xml")).iterfind(".//{*}sheet")
            (entry,) = (each for each in entries if each.get("name") == sheet)
            (key,) = (value for name, value in entry.items() if name.endswith("}id"))
            links = ElementTree.fromstring(book.read("xl/_rels/workbook.xml.rels"))
            (path,) = (each.attrib["Target"] for each in links if each.get("Id") == key)
            xml = book.read(path[1:] if path.startswith("/") else f"xl/{path}")
    except (zipfile.BadZipFile, KeyError, ValueError, ElementTree.ParseError):
        return {}
    notes: dict[str, str] = {}
    for match in _NO_VALUE.finditer(xml) if b' t="e"' in xml or b"</f>" in xml else ():
        row, column, _, _ = _bounds(cell := match[1].decode())
        if row not in rows or column not in column_range:
            continue
        if match[2]:
            text = (
                f"has errors, which were read as null, such as {shown(match[2])} in cell {cell}"
                ". Correct those cells if you need their values"
            )
            notes.setdefault("error", text)
        else:
            notes.setdefault(
                "formula",
                f"has formulas that were never computed, such as in cell {cell}. They were read as "
                "null. Open the workbook in a spreadsheet and save it",
            )
    return notes


def _layout(
    rows: list[list[Any]], options: Options, top: int, notes: dict[str, str]
) -> tuple[int, list[str], bool]:
    """Return the index of the table's first row, the column names, and whether that row has them.

    `top` is the number of the sheet's rows above `rows`. Doubts are added to `notes`.
    """
    start = next((at for at, row in enumerate(rows) if row.count(None) < len(row)), None)
    if start is None:
        return 0, [], False
    sample = [_stripped(row) for row in rows[start : start + csv_layout.SAMPLE_ROWS]]
    if "skip" not in options and "range" not in options:
        title_rows = _title_above_gap(sample) or csv_layout.title_rows(
            sample, options.get("header", True)
        )
        if title_rows:
            notes["skip"] = (
                f"begins with a title, which was left out: '{shown(max(sample[0], key=len))}'. To "
                f"say where the table begins, write read_xlsx(…, skip = {top + start + title_rows})"
            )
        start += title_rows
        sample = sample[title_rows:]
    first_row, *body = sample
    has_header = options.get("header")
    if has_header is None:
        # The last argument lists column names that are known in advance, and there are none.
        has_header, is_sure = csv_layout.is_header(first_row, body, ())
        if not is_sure:
            notes["header"] = (
                f"begins with '{shown(', '.join(first_row))}', which was read as "
                f"{'the header' if has_header else 'data'}. To say whether it is a header, write "
                "read_xlsx(…, header = true) or header = false"
            )
    names = [" ".join(name.split()) if has_header else "" for name in first_row]
    return start, csv_layout.unique(names), bool(has_header)


def _title_above_gap(rows: list[list[str]]) -> int:
    """Return the number of rows above a header that follows an empty row and is wider than they."""
    filled = [sum(map(bool, row)) for row in rows[:TITLE_ROWS_MAX]]
    widest = filled.index(max(filled))
    is_set_off = widest > 0 and not filled[widest - 1]
    return (
        widest
        if is_set_off and csv_layout.is_header(rows[widest], rows[widest + 1 :], ())[0]
        else 0
    )


def _is_set(cell: Any) -> bool:
    return not isinstance(cell, str) or bool(cell.strip())


def _column(name: str, cells: list[Any], as_text: bool) -> tuple[Any, Any]:
    """Return the field and the values of one column."""
    cells = [int(cell) if _is_whole(cell) else cell for cell in cells]
    classes = {*map(type, cells)} - {type(None)}
    if as_text or str in classes or (len(classes) > 1 and classes != {int, float}):
        texts = pa.array([None if cell is None else _text(cell) for cell in cells], pa.string())
        # This field leaves the type open, for `columns.py` to decide from the whole table.
        return columns.guessed(name, has_floats=float in classes), texts
    values = pa.array(cells)
    return pa.field(name, values.type), values


def _is_whole(cell: Any) -> bool:
    """Return whether `cell` is an integer. A workbook stores those as floats, like all numbers."""
    return isinstance(cell, float) and cell.is_integer() and abs(cell) <= 1 << 53


def _picked(row: list[Any], used: list[int]) -> list[Any]:
    """Return the cells of `row` in the columns `used`, with None for those that are not set."""
    return [row[at] if _is_set(row[at]) else None for at in used]


def _stripped(row: list[Any]) -> list[str]:
    """Return the text of each cell of `row`, without the spaces around it."""
    return ["" if cell is None else _text(cell).strip() for cell in row]


def _text(cell: Any) -> str:
    if isinstance(cell, bool):
        return str(cell).lower()
    if isinstance(cell, datetime.timedelta):
        minutes, seconds = divmod(abs(cell).total_seconds(), 60)
        sign = "-" if cell.days < 0 else ""
        return f"{sign}{minutes // 60:.0f}:{minutes % 60:02.0f}:{seconds:02g}"
    return str(int(cell) if _is_whole(cell) else cell)
