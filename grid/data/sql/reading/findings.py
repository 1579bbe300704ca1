"""Puts the guesses about a table's files into sentences for the user.

Each sentence names the column or the file, quotes a cell, and gives the option that settles the
matter. `advice.py` prints those that concern a query.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from grid.data.sql.errors import SqlError
from grid.data.sql.readers import Note
from grid.data.sql.reading import times
from grid.data.sql.reading.columns import Cell, Evidence, Reading
from grid.data.sql.reading.csv_text import shown
from grid.data.sql.reading.notations import COMMA, POINT, Calendar, Digits
from grid.data.sql.reading.options import literal, sql_type
from grid.data.sql.table import Remark

LAYOUTS_SHOWN = 5
"""The number of different layouts among a table's files that DESCRIBE prints."""
FUNCTIONS = {"tsv": "read_csv"}


def explained(
    name: str,
    kind: str,
    evidence: Mapping[str, Evidence],
    readings: Mapping[str, Reading],
    demanded: Mapping[str, Any],
    notes: Sequence[Note],
    options: Mapping[str, Any],
) -> tuple[dict[str, str], tuple[Remark, ...]]:
    """Return why columns of the table `name` stayed text, and the remarks about the table.

    `kind` is the files' format, and `demanded` has the types that the user gave. Raises SqlError if
    a column's values don't fit such a type.
    """
    import pyarrow as pa

    function = FUNCTIONS.get(kind, f"read_{kind}")
    why_text, remarks = {}, [*warnings(notes)]
    has_commas = any(each.notation == COMMA for each in readings.values()) or any(
        note.kind == "layout" and "delim = ';'" in note.text for note in notes
    )
    for column, known in evidence.items():
        reading, wanted = readings[column], demanded.get(column)
        if wanted not in (None, reading.kind):
            reason = _reason(column, known, function)
            raise SqlError(f"the column {column} can't be {sql_type(wanted)}, because {reason}")
        if reading.kind == pa.string() and wanted is None and known.is_text:
            why_text[column] = (
                f"the column {column} is text, because {_reason(column, known, function)}"
            )
            if known.rivals or (known.resembles_values and not known.sorts_as_text):
                when = "used" if known.rivals else "compared"
                remarks.append(Remark(why_text[column], when, column))
        elif (cell := known.old_year) and wanted is None:
            said = (
                f"the column {column} has two-digit years, such as {_quoted(cell)}. Years up to 68 "
                f"were read as 20xx. To keep the text, write {function}(…, types = "
                f"{literal({column: 'VARCHAR'})})"
            )
            remarks.append(Remark(said, "used", column))
        elif (
            has_commas
            and known.example
            and pa.types.is_floating(reading.kind)
            and ((known.kinds or {}).get(COMMA) == pa.int64())
        ):
            said = (
                f"the points in the column {column}, as in {_quoted(known.example)}, were read as "
                f"decimal points. To choose, write {function}(…, thousands = '.') or "
                "decimal_separator = '.'"
            )
            remarks.append(Remark(said, "used", column))
    calls = _calls(function, name, evidence, readings, notes, options)
    remarks += [Remark(call, "described") for call in calls]
    return why_text, tuple(remarks)


def warnings(notes: Sequence[Note]) -> Iterator[Remark]:
    """Yield one warning for each kind of note, however many files have it."""
    for kind in dict.fromkeys(note.kind for note in notes if note.kind != "layout"):
        first, *others = (note for note in notes if note.kind == kind)
        more = " (like other files)" * any(note.file != first.file for note in others)
        yield Remark(f"{first.file}{more} {first.text}")


def _quoted(cell: Cell) -> str:
    return f"'{shown(cell.text)}' ({cell.file}{f', row {cell.row}' if cell.row else ''})"


def _reason(column: str, known: Evidence, function: str) -> str:
    """Return why no type fits a column, and what to do about it."""
    example, culprit = known.example, known.culprit
    typed = f"{function}(…, types = {literal({column: 'DOUBLE'})})"
    if known.kinds is not None and example is None:
        return "its values have different types"
    if example is None:
        return f"it has nothing but markers such as NA. If they stand for numbers, write {typed}"
    if known.is_quoted:
        typed = typed.replace("DOUBLE", sql_type(next(iter((known.kinds or {}).values()))))
        return f"its values are strings, such as {_quoted(example)}. To convert them, write {typed}"
    if known.rivals[:1] == [POINT]:
        gap = " " if " " in example.text else ","
        return (
            f"{_quoted(example)} may or may not have a thousands separator. Write "
            f"{function}(…, thousands = '{gap}') or decimal_separator = ','"
        )
    if known.rivals:
        orders = [each.order for each in known.rivals if isinstance(each, Calendar)]
        patterns = (times.pattern_of(example.text, order) for order in orders)
        choices = " or ".join(f"dateformat = {literal(each)}" for each in patterns)
        doubt = f"day and month can't be told apart in {_quoted(example)}"
        return f"{doubt}. Write {function}(…, {choices})"
    culprit = culprit or example
    has = f"it has {_quoted(culprit)}" + f" beside {_quoted(example)}" * (example != culprit)
    if re.fullmatch(r"[-+]?\d+", culprit.text) and not times.resembles(example.text):
        return f"{has}, which a number would not keep as it is. For numbers, write {typed}"
    if times.resembles(culprit.text):
        formatted = f"{function}(…, dateformat = '%d/%m/%Y')"
        return f"{has}. Correct such cells, or give their format, as in {formatted}"
    kind = "TIMESTAMP" if times.resembles(example.text) else "DOUBLE"
    quoted = column if column.isidentifier() else '"' + column.replace('"', '""') + '"'
    remedy = f"{has}. Correct such cells, or write try_cast({quoted} AS {kind}) to make them null"
    words = [each.text for each in (culprit, example) if not re.search(r"\d", each.text)]
    if words and function == "read_csv":
        remedy += f", or read_csv(…, nullstr = {literal(shown(words[0]))})"
    return remedy


def _calls(
    function: str,
    name: str,
    evidence: Mapping[str, Evidence],
    readings: Mapping[str, Reading],
    notes: Sequence[Note],
    options: Mapping[str, Any],
) -> Iterator[str]:
    """Yield the call of `function`, such as `read_csv`, that would leave nothing to guess."""
    parsed = {column: each for column, each in readings.items() if evidence[column].is_text}
    fixed: dict[str, Any] = {}
    patterns = {
        column: each.notation.pattern or times.pattern_of(cell.text, each.notation.order)
        for column, each in parsed.items()
        if isinstance(each.notation, Calendar) and (cell := evidence[column].example)
    }
    if any(patterns.values()):
        fixed["dateformat"] = {column: each for column, each in patterns.items() if each}
    # The separators hold for all columns, so they are given only if they suit all.
    numbers = [
        known.kinds or {}
        for known in evidence.values()
        if any(isinstance(n, Digits) for n in known.kinds or ())
    ]
    for notation, thousands in ((POINT, ","), (COMMA, ".")):
        is_used = any(each.notation == notation for each in parsed.values())
        if is_used and all(notation in kinds for kinds in numbers):
            fixed |= {"decimal_separator": notation.decimal, "thousands": thousands}
    fixed["types"] = {
        column: kind for column, each in parsed.items() if (kind := sql_type(each.kind))
    }
    settled = ("delim", "quote", "escape", "header", "skip", "encoding", "types", "format", "sheet")
    fixed |= {key: value for key, value in options.items() if key not in settled}
    rest = "".join(f", {key} = {literal(value)}" for key, value in fixed.items() if value != {})
    layouts = {note.text: note.file for note in reversed(notes) if note.kind == "layout"}
    if len(layouts) == 1:
        yield f"the table was read as: {function}({literal(name)}, {next(iter(layouts))}{rest})"
        return
    for layout, file in [*layouts.items()][-LAYOUTS_SHOWN:]:
        yield f"files such as {file} were read as: {function}({literal(file)}, {layout}{rest})"
