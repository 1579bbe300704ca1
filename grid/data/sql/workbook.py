"""Writes a query's rows as an Excel workbook (`.xlsx`) with one sheet.

Text is always written as text, so a value that begins with `=` never becomes a formula. Numbers,
booleans, dates and times get Excel's own types. A value that those types would change is written as
text instead, with a warning. A result that exceeds a limit of Excel is refused.
"""

from __future__ import annotations

import datetime
import decimal
import math
import shutil
import sys
from collections.abc import Iterator
from typing import Any

from grid.data.sql import formats
from grid.data.sql.arrow import pa, pc
from grid.data.sql.engine import local
from grid.data.sql.errors import SqlError
from grid.data.sql.formats import StrPath

ROWS_MAX = 1_048_575
"""The most rows below a sheet's header. This and the next three limits are Excel's."""
COLUMNS_MAX = 16_384
CELL_CHARS_MAX = 32_767
DIGITS_MAX = 15
"""The number of significant digits that Excel keeps. It replaces further digits with zeros."""
WIDTH_CHARS = range(12, 51)
"""The widths that a column may get. Excel shows `####` for a number that doesn't fit."""
DAYS = range(61, 2_958_466)
"""The days from 1900-03-01 to 9999-12-31, as Excel numbers them. Programs disagree about earlier
days, because Excel takes 1900 for a leap year.
"""
_DAY_OF_1970 = 25_569
"""Excel's number for 1970-01-01."""
_DAY_US = datetime.timedelta(days=1) // datetime.timedelta(microseconds=1)
_INSTEAD = "Write a .csv or .parquet file instead"


class _Float(float):
    """A float that is written with all its digits. XlsxWriter asks for 16, and some need 17."""

    def __format__(self, spec: str) -> str:
        return float.__repr__(self).removesuffix(".0")


def write(reader: Any, rows: int, path: StrPath) -> None:
    """Write the `rows` rows of a `RecordBatchReader` to the workbook `path`.

    Raises SqlError if they don't fit into a sheet. An existing file then remains as it was.
    """
    for count, limit, unit in (
        (rows, ROWS_MAX, "rows"),
        (len(reader.schema), COLUMNS_MAX, "columns"),
    ):
        if count > limit:
            raise SqlError(
                f"the result has {count:,} {unit}, and an Excel sheet holds {limit:,}. {_INSTEAD}"
            )
    try:
        import xlsxwriter
    except ImportError:
        raise SqlError("writing a workbook needs a package. Try: pip install xlsxwriter") from None
    with local.scratch() as folder:
        options = {"constant_memory": True, "tmpdir": folder, "use_zip64": True}
        with xlsxwriter.Workbook(folder / "rows.xlsx", options) as book:
            inexact = _fill(book, reader)
        with formats.created(path) as out, open(folder / "rows.xlsx", "rb") as written:
            shutil.copyfileobj(written, out)
    if inexact:
        examples = ", ".join(f"{name} ({value})" for name, value in inexact.items())
        print(
            f"warning: values that Excel can't hold exactly were written as text, in {examples}. "
            f"Its numbers are finite and have {DIGITS_MAX} digits, and its dates begin in March "
            "1900. Use round() or a cast to get numbers",
            file=sys.stderr,
        )


def _fill(book: Any, reader: Any) -> dict[str, str]:
    """Add the sheet. Return one example from each column in which a value had to become text."""
    sheet = book.add_worksheet()
    names = reader.schema.names
    styles = [book.add_format({"num_format": _style(kind)}) for kind in reader.schema.types]
    widths = list(map(len, names))
    bold = book.add_format({"bold": True})
    inexact_examples: dict[str, str] = {}
    sheet.freeze_panes(1, 0)
    for column_index, name in enumerate(names):
        _write_text(sheet, 0, column_index, name, name, bold)
    for row, cells in enumerate(_rows(reader), 1):
        for column_index, (text, value) in enumerate(cells):
            if text is None:
                continue
            widths[column_index] = max(widths[column_index], len(text))
            if isinstance(value, bool):
                sheet.write_boolean(row, column_index, value)
            elif isinstance(value, int | float):
                sheet.write_number(row, column_index, _Float(value), styles[column_index])
            else:
                _write_text(sheet, row, column_index, text, names[column_index])
                if value is None:
                    inexact_examples.setdefault(names[column_index], text)
    for column_index, width in enumerate(widths):
        sheet.set_column(
            column_index, column_index, min(max(width + 2, WIDTH_CHARS[0]), WIDTH_CHARS[-1])
        )
    return inexact_examples


def _write_text(
    sheet: Any, row: int, column_index: int, text: str, column_name: str, *style: Any
) -> None:
    # Excel counts UTF-16 code units, so an emoji counts twice.
    if (length := len(text.encode("utf-16-le")) // 2) > CELL_CHARS_MAX:
        raise SqlError(
            f"{column_name[:50]} has {length:,} characters in row {row:,}, and an Excel cell holds "
            f"{CELL_CHARS_MAX:,}. {_INSTEAD}, or shorten the text with left()"
        )
    # XlsxWriter takes such a string for its own markup, and would copy it into the file unescaped.
    if text.startswith("<r>") and text.endswith("</r>"):
        sheet.write_rich_string(row, column_index, text[0], text[1], text[2:], *style)
    else:
        sheet.write_string(row, column_index, text, *style)


def _rows(reader: Any) -> Iterator[tuple[tuple[str | None, Any], ...]]:
    """Yield each row as pairs of a cell's text and its entry in `_values`."""
    for batch in reader:
        columns = []
        for column in batch.columns:
            texts = formats.as_text(column).to_pylist()
            columns.append(zip(texts, _values(column) or texts, strict=True))
        yield from zip(*columns, strict=True)


def _values(column: Any) -> list[Any] | None:
    """Return a column's values as the numbers or booleans that Excel stores.

    An entry is None if Excel can't hold the value. The result is None for a column of text, or of
    a type that Excel lacks.
    """
    kind = column.type
    if pa.types.is_boolean(kind):
        return list(column.to_pylist())
    if pa.types.is_floating(kind):
        # The detour through text keeps a 32-bit 0.1 from becoming 0.10000000149.
        floats = column.cast(pa.string()).cast(pa.float64()).to_pylist()
        return [each if each is not None and math.isfinite(each) else None for each in floats]
    if pa.types.is_integer(kind) or pa.types.is_decimal(kind):
        return [None if each is None else _exact(each) for each in column.to_pylist()]
    if pa.types.is_time(kind):
        return _days(column.cast(pa.time64("us"), safe=False), 0, range(1))
    if pa.types.is_duration(kind):
        return _days(column.cast(pa.duration("us"), safe=False), 0, range(DAYS.stop))
    if pa.types.is_date(kind) or pa.types.is_timestamp(kind):
        # Excel has no time zones, so a cell gets the time on the clock in the column's zone.
        clock = pc.local_timestamp(column) if getattr(kind, "tz", None) else column
        return _days(clock.cast(pa.timestamp("us"), safe=False), _DAY_OF_1970, DAYS)
    return None


def _exact(number: int | decimal.Decimal) -> float | None:
    """Return `number` as a float, or None if Excel would lose some of its digits."""
    is_short = abs(number) < 10**DIGITS_MAX
    shown = decimal.Decimal(f"{float(number):.{DIGITS_MAX}g}")
    return float(number) if is_short and shown == number else None


def _days(column: Any, first: int, valid: range) -> list[float | None]:
    """Convert microseconds to Excel's times, which count days. A day outside `valid` becomes None.

    `first` is Excel's number for the day on which the microseconds begin.
    """
    return [
        None if us is None or first + us // _DAY_US not in valid else first + us / _DAY_US
        for us in column.cast("int64").to_pylist()
    ]


def _style(kind: Any) -> str:
    """Return Excel's number format for the Arrow type `kind`."""
    if pa.types.is_decimal(kind) and 0 < kind.scale <= DIGITS_MAX:
        return "0." + "0" * int(kind.scale)
    styles = {
        pa.types.is_integer: "0",
        pa.types.is_date: "yyyy-mm-dd",
        pa.types.is_timestamp: "yyyy-mm-dd hh:mm:ss",
        pa.types.is_time: "hh:mm:ss",
        pa.types.is_duration: "[h]:mm:ss",
    }
    return next((style for fits, style in styles.items() if fits(kind)), "General")
