"""Writes the warnings about types and layouts that were inferred from a table's files.

CSV files and sheets declare no types, so `columns.py` guesses them. A wrong guess can give a wrong
answer without any error. This module words each doubtful guess as a sentence that names the column
or the file, quotes a cell, and gives the option that settles the matter. For example:

    the column day is text, because day and month can't be told apart in '01/02/2024'
    (a.csv, row 1). Write read_csv(…, dateformat = '%d/%m/%Y') or …

`explained` is the entry point. Its input is:

- Each column's `Evidence`, which sums up its cells. `kinds` has the *notations* that fit all cells,
  each with its Arrow type. A notation is a way to write numbers or dates: `PLAIN` reads 1234.5,
  `POINT` reads 1,234.5, `COMMA` reads 1.234,5, and `EITHER` takes both signs as decimal separators.
  `rivals` are notations that fit equally well but give different values. `example` is a cell to
  quote, and `culprit` is the cell that ruled out the last notation.
- Each column's `Reading`, which is the type and the notation that were chosen.
- Each column's `Rules`, which are the choices that the user's options and query leave.
- `Note`s, which are the readers' warnings about single files. A note of the kind "layout" is no
  warning, but has the options with which a file was read, such as `delim = ';'`.

The output consists of `Remark(text, when, column)`s. `advice.py` prints one only if the query does
with the column what `when` says: it is "used" at all, "compared" by order, "matched" for equality,
"identified" (taken as a key), "computed" with, or used "unparsed". A "described" remark is only for
DESCRIBE.

Throughout, `function` is the SQL function to recommend, such as "read_csv".
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from grid.data.sql.arrow import pa
from grid.data.sql.errors import SqlError
from grid.data.sql.readers import Note
from grid.data.sql.reading import columns, notations, times
from grid.data.sql.reading.columns import Cell, Evidence, Reading, Readings, Rules, TableEvidence
from grid.data.sql.reading.csv_text import shown
from grid.data.sql.reading.notations import COMMA, EITHER, ORDERS, PLAIN, POINT, Calendar, Digits
from grid.data.sql.reading.options import Options, literal, sql_type
from grid.data.sql.table import Partitions, Remark
from grid.data.sql.text import quoted as quoted_name

LAYOUTS_SHOWN = 5
"""The number of different layouts among a table's files that DESCRIBE prints."""
_MONTH = re.compile(r"[0-5]?\d\.(19|20)\d\d|(19|20)\d\d\.(0?[1-9]|1[0-2])")
"""Matches a month or a week before its year, as in 10.2020, and a month after it."""
FUNCTIONS = {"tsv": "read_csv"}
"""The SQL function for each format that is not read by `read_` and its own name."""
_SEPARATOR_OPTIONS = ("decimal_separator", "thousands")
_NOT_REPEATED = (
    *("delim", "quote", "escape", "header", "skip", "encoding", "types", "format", "sheet"),
    "as_text",
)
"""The options that DESCRIBE doesn't copy from the query, because it prints their outcome."""


def explained(
    table: str,
    file_format: str,
    evidence: TableEvidence,
    readings: Readings,
    rules: Mapping[str, Rules],
    notes: Sequence[Note],
    options: Options,
    files: Sequence[TableEvidence],
) -> tuple[dict[str, str], tuple[Remark, ...]]:
    """Return why columns of `table` stayed text, and the remarks about the table.

    `files` has the evidence of each file by itself. Raises SqlError if a column's values don't fit
    the type that the user has given it.

    A column that was parsed gets a remark if its values could also mean something else. A column
    that stayed text gets a reason, which is shown below a type error. It also gets a remark if a
    query could silently go wrong, for example by sorting numbers alphabetically.
    """
    function = FUNCTIONS.get(file_format, f"read_{file_format}")
    why_text = {}
    remarks = [*warnings(notes)]
    # Semicolons between fields suggest a country with decimal commas. Workers report the delimiter
    # only in the notes' text.
    layouts = " ".join({note.text: None for note in notes if note.kind == "layout"})
    has_decimal_commas = "delim = ';'" in layouts or any(
        each.notation in (COMMA, EITHER) for each in readings.values()
    )
    for column, column_evidence in evidence.items():
        reading = readings[column]
        # The `kind` of a `Rules` or a `Reading` is an Arrow type. Here it is the user's, or None.
        declared_type = rules[column].kind
        # The column did not get the type that the user demanded, so some cell does not fit it.
        if declared_type not in (None, reading.kind):
            reason = _why_no_type(column, column_evidence, function)
            raise SqlError(
                f"the column {column} can't be {sql_type(declared_type)}, because {reason}"
            )
        # Nothing was guessed if the user chose the type, or if the values came with one. `is_text`
        # means that some arrived as text to be parsed, whatever their type is now.
        if declared_type is not None or not column_evidence.is_text:
            continue
        if reading.kind != pa.string():
            per_file = [file[column] for file in files if column in file]
            # The column was parsed. Report only the first doubt: that a file by itself would be
            # read differently, or else that the notation may be wrong. Without a doubt the remark
            # is empty, and is dropped at the end.
            expects_commas = has_decimal_commas or _has_other_decimals(per_file)
            doubts = itertools.chain(
                (
                    _doubt_about_file(column, file, reading, rules, function)
                    for file in files
                    if column in file
                ),
                (
                    _doubt_about_notation(column, each, reading, function, expects_commas)
                    for each in (*per_file, column_evidence)
                ),
            )
            remarks += [Remark(next(filter(None, doubts), ""), "used", column)]
            # Files with decimal commas rarely use commas between fields too.
            if "delim = ','" in layouts and options.keys().isdisjoint(_SEPARATOR_OPTIONS):
                remarks += _list_warnings(column, column_evidence, reading, function)
            remarks += _lossy_number_warnings(column, table, column_evidence, reading, function)
        elif rules[column].is_used_as_text and (
            why := _why_kept_as_text(column, column_evidence, function)
        ):
            # The column stayed text because the query parses it by itself.
            why_text[column] = why
            remarks.append(Remark(why, "unparsed", column))
        else:
            # The column stayed text because no notation fits, or because several disagree.
            reason = _why_no_type(column, column_evidence, function)
            why = why_text[column] = f"the column {column} is text, because {reason}"
            remarks += _remarks_on_text(column, column_evidence, why)
    calls = _explicit_calls(function, table, evidence, readings, notes, options)
    remarks += [Remark(call, "described") for call in calls]
    return why_text, tuple(remark for remark in remarks if remark.text)


def _remarks_on_text(column: str, evidence: Evidence, why: str) -> list[Remark]:
    """Return the remarks on a column that stayed text, for the reason `why`."""
    remarks = []
    # An ambiguous column deserves a warning on any use. One that merely looks like numbers
    # or dates does so only where comparing it as text would mislead. That excludes codes of
    # one length, such as 01234 (`sorts_as_text`).
    if evidence.rivals or (evidence.resembles_values and not evidence.sorts_as_text):
        remarks.append(Remark(why, "used" if evidence.rivals else "compared", column))
    # `invisible` is a cell with characters that can't be seen, such as trailing spaces.
    if evidence.invisible:
        remarks.append(Remark(_invisible_warning(column, evidence.invisible), "matched", column))
    return remarks


def warnings(notes: Sequence[Note]) -> Iterator[Remark]:
    """Yield one warning for each kind of note, however many files have it."""
    for note_kind in dict.fromkeys(note.kind for note in notes if note.kind != "layout"):
        first, *others = (note for note in notes if note.kind == note_kind)
        more = " (like other files)" if any(note.file != first.file for note in others) else ""
        # A kind such as "column price" concerns only the queries that use that column.
        yield Remark(f"{first.file}{more} {first.text}", "used", note_kind.partition(" ")[2])


def of_folders(partitions: Partitions, spelled: Mapping[str, list[str]]) -> Iterator[Remark]:
    """Yield a warning for each column from folder names whose type misorders or merges its values.

    `partitions` has each column's values, and `spelled` has the same values as they are written.
    """
    for key in filter(spelled.__contains__, partitions):
        pairs = zip(spelled[key], partitions[key], strict=True)
        values = {text: value for text, value in pairs if value is not None}
        value_like = [
            v for v in values.values() if isinstance(v, str) and notations.resembles_value(v)
        ]
        # At least half look like numbers or dates. Codes of one length sort correctly as text.
        if 2 * len(value_like) >= len(values) and not notations.are_codes(value_like):
            time_type = "TIME" if ":" in value_like[0][:3] else "TIMESTAMP"
            cast_type = time_type if times.resembles(value_like[0]) else "DOUBLE"
            advice = (
                f"the column {key} is text, because it comes from folders such as "
                f"{key}={value_like[0]}"
                f". To order or compare its values, write try_cast({_as_name(key)} AS {cast_type})"
            )
            yield Remark(advice, "compared", key)
            # Nobody would spell such a time exactly as its folder does.
            if cast_type == "TIMESTAMP" and ":" in value_like[0]:
                yield Remark(advice, "matched", key)
        # Two spellings, such as month=1 and month=01, may have become the same integer.
        last_spelling = {value: text for text, value in values.items()}
        other_spellings = (
            text
            for text, value in values.items()
            if type(value) is int and last_spelling[value] != text
        )
        if duplicate := next(other_spellings, ""):
            yield Remark(
                f"the folders {key}={duplicate} and {key}={last_spelling[values[duplicate]]} were "
                "read as one number. "
                "To tell them apart, use the column that the option filename = true adds",
                "identified",
                key,
            )


def _cited(cell: Cell) -> str:
    """Return a cell with its place, as in `'1,5' (a.csv, row 3)`."""
    return f"'{shown(cell.text)}' ({cell.file}{f', row {cell.row}' if cell.row else ''})"


def _doubt_about_file(
    column: str,
    file: TableEvidence,
    reading: Reading,
    rules: Mapping[str, Rules],
    function: str,
) -> str:
    """Return a warning if one `file` by itself doesn't support `reading`, or else "".

    For example, a file with only `01/02/2024` is read day first because another file has
    `25/12/2024`, but it may come from another country.
    """
    evidence = file[column]
    # The column is ambiguous in this file, and the file's other columns don't settle it this way.
    if evidence.rivals and columns.decided(file, rules)[column].notation != reading.notation:
        return (
            f"the column {column} was read as the table's other files suggest, but "
            f"{_why_no_type(column, evidence, function)}. If the files differ, give each kind "
            "its own call and join the calls with UNION ALL"
        )
    # `best` is the first of the notations that fit.
    if evidence.best == EITHER and evidence.example:
        return (
            f"the column {column} has both points and commas in one file, as in "
            f"{_cited(evidence.example)}, and both were read as decimal separators. "
            f"{_keep_text_advice(column, function)}, and otherwise the type DOUBLE"
        )
    return ""


def _lossy_number_warnings(
    column: str, table: str, evidence: Evidence, reading: Reading, function: str
) -> Iterator[Remark]:
    """Yield a warning if `reading` makes one number of distinct cells, or numbers of months.

    It goes by `evidence.cells`, a sample of the column's distinct texts.
    """
    if (
        reading.kind == pa.float64()
        and evidence.cells
        and all(map(_MONTH.fullmatch, evidence.cells))
    ):
        # Prefer an example that visibly loses a digit, as 10.2020 does.
        cell = max(evidence.cells, key=lambda each: each.endswith("0"))
        yield Remark(
            f"the column {column} of {table} may hold months, but '{cell}' is read as the number "
            f"{float(cell)}. {_months_advice(cell, function)}. "
            f"{_keep_text_advice(column, function)}",
            "used",
            column,
        )
    if pair := notations.merged(
        pa.array(evidence.cells, pa.string()), reading.notation, reading.kind
    ):
        yield Remark(
            f"in the column {column} of {table}, '{pair[0]}' and '{pair[1]}' are read as the same "
            f"number. {_keep_text_advice(column, function)}, "
            f"and otherwise the type {sql_type(reading.kind)}",
            "identified",
            column,
        )


def _months_advice(cell: str, function: str) -> str:
    pattern = "%Y.%m" if cell.index(".") == 4 else "%m.%Y"
    return f"If all cells are months, write {function}(…, dateformat = '{pattern}')"


def _keep_text_advice(column: str, function: str) -> str:
    return f"To keep the text, write {function}(…, types = {literal({column: 'VARCHAR'})})"


def _has_other_decimals(files: Sequence[Evidence]) -> bool:
    """Return whether one file has `45.000` and another `19.5`.

    A program that writes `19.5` would write 45 as `45.0`. The point in `45.000` may thus be a
    thousands separator from another program.
    """
    cells = " ".join(each.example.text for each in files if each.example)
    return bool(re.search(r"\.\d\d0\b", cells) and re.search(r"\.(?!\d{3}\b)", cells))


def _doubt_about_notation(
    column: str,
    evidence: Evidence,
    reading: Reading,
    function: str,
    has_decimal_commas: bool,
) -> str:
    """Return a warning if a column's notation may be wrong although it fits, and otherwise "".

    Three cases are tested in turn: the century of a two-digit year, dates that may be codes or
    begin with the year, and points that may separate thousands.

    `has_decimal_commas` says that the table seems to come from a country with decimal commas.
    """
    notation = reading.notation
    example = evidence.example
    keep = _keep_text_advice(column, function)
    # `old_year` is a cell whose two-digit year may belong to the previous century.
    if evidence.old_year:
        return (
            f"the column {column} has two-digit years, such as {_cited(evidence.old_year)}. "
            f"Years up to 68 were read as 20xx. {keep}"
        )
    if example is None:
        return ""
    # A `Calendar` is a notation of dates. Those in `ORDERS` assume an order of day, month and year.
    # `has_year_last` means that some cell, such as 12/25/23, can't begin with the year.
    if isinstance(notation, Calendar) and notation in ORDERS:
        pattern = times.pattern_of(example.text, notation.order)
        year_first_pattern = (
            "" if evidence.has_year_last else times.year_first(example.text, notation.order)
        )
        # Versions and part numbers look like this. Of such dates, only 25.12.23 is common.
        is_code = re.fullmatch(r"\d\d[-.]\d\d[-.]\d\d", example.text) and pattern != "%d.%m.%y"
        if not year_first_pattern and not is_code:
            return ""
        choice = (
            f", or dateformat = {literal(year_first_pattern)} if the year comes first"
            if year_first_pattern
            else ""
        )
        return (
            f"the column {column}, with {_cited(example)}, was read as dates. {keep}, and "
            f"otherwise dateformat = {literal(pattern)}{choice}"
        )
    kinds = evidence.kinds or {}
    # All values are like `1.200`, which is either 1200 or 1.2.
    if has_decimal_commas and kinds.get(COMMA) == pa.int64() and kinds.get(PLAIN) == pa.float64():
        meaning = "thousands separators" if notation == COMMA else "decimal points"
        return (
            f"the points in the column {column}, as in {_cited(example)}, were read as {meaning}. "
            f"To choose, write {function}(…, thousands = '.') or decimal_separator = '.'"
        )
    return ""


def _list_warnings(
    column: str, evidence: Evidence, reading: Reading, function: str
) -> Iterator[Remark]:
    """Yield a warning if the numbers of a column may be lists, such as "3,10".

    `convert.py` reads such a column again as text, unless the query computes with it.
    """
    may_be_lists = all(re.fullmatch(r"-?\d+(,\d+)?", cell) for cell in evidence.cells)
    if reading == Reading(pa.float64(), COMMA) and may_be_lists and evidence.example:
        yield Remark(
            f"the column {column}, with {_cited(evidence.example)}, may hold lists, or numbers "
            f"with a decimal comma. {_keep_text_advice(column, function)}, and for numbers "
            "decimal_separator = ','",
            "computed",
            column,
        )


def _invisible_warning(column: str, cell: Cell) -> str:
    """Return the sentence for a text that doesn't equal what a user would type."""
    name = _as_name(column)
    if "\u00a0" in cell.text:
        what = "non-breaking spaces"
        remedy = f"Write replace({name}, chr(160), ' ')"
    elif cell.text != cell.text.strip():
        what = "spaces around its values"
        remedy = f"Write trim({name})"
    else:
        what = "accents apart from their letters"
        remedy = "Convert the file with: uconv -x nfc"
    return (
        f"the column {column} has {what}, as in {_cited(cell)}, so texts that look equal may "
        f"differ. {remedy}"
    )


def _as_name(column: str) -> str:
    return column if column.isidentifier() else quoted_name(column)


def _why_kept_as_text(column: str, evidence: Evidence, function: str) -> str:
    """Return the sentence for a column that stayed text only because the query treats it as text,
    as in `replace(n, '.', '')`. Return "" if its values would be text in any case.
    """
    cell = evidence.culprit or evidence.example
    if cell is None or evidence.is_quoted or not evidence.resembles_values:
        return ""
    # `has_unquoted` is False if all values are JSON strings, which may be dates but not numbers.
    candidates = notations.DATES + (notations.NUMBERS if evidence.has_unquoted else ())
    if not (parses := notations.parsed(pa.array([cell.text]), candidates)):
        return ""
    kind = next(iter(parses.values())).type
    choices = literal({column: "DOUBLE" if kind == pa.int64() else sql_type(kind)})
    return (
        f"the column {column} is kept as text, such as {_cited(cell)}, because the query "
        f"treats it as text. To choose, write {function}(…, types = {choices}) or "
        f"{literal({column: 'VARCHAR'})}"
    )


def _why_no_type(column: str, evidence: Evidence, function: str) -> str:
    """Return why no type fits a column, and what to do about it."""
    example = evidence.example
    culprit = evidence.culprit
    typed_call = f"{function}(…, types = {literal({column: 'DOUBLE'})})"
    # Only text that was parsed leaves an example. Without one, either the values came with types
    # that conflict, or there were no values, in which case `kinds` is None.
    if evidence.kinds is not None and example is None:
        return (
            "its values have different types. Give them one type in the files, "
            "or convert their text with try_cast in the query"
        )
    if example is None:
        return (
            f"it has nothing but markers such as NA. If they stand for numbers, write {typed_call}"
        )
    # The values are JSON strings such as "12", which never become numbers unasked.
    if evidence.is_quoted:
        typed_call = typed_call.replace(
            "DOUBLE", sql_type(next(iter((evidence.kinds or {}).values())))
        )
        return (
            f"its values are strings, such as {_cited(example)}. "
            f"To convert them, write {typed_call}"
        )
    # The rivals are either the two meanings of `1,500`, or orders of day, month and year.
    if evidence.rivals[:1] == [POINT]:
        thousands = " " if " " in example.text else ","
        return (
            f"{_cited(example)} may or may not have a thousands separator. Write "
            f"{function}(…, thousands = '{thousands}') or decimal_separator = ','"
        )
    if evidence.rivals:
        orders = [each.order for each in evidence.rivals if isinstance(each, Calendar)]
        patterns = (times.pattern_of(example.text, order) for order in orders)
        choices = " or ".join(f"{function}(…, dateformat = {literal(each)})" for each in patterns)
        doubt = f"day and month can't be told apart in {_cited(example)}"
        return f"{doubt}. Write {choices}"
    # No notation fits. Quote the cell that is to blame, and choose the advice by its looks: months,
    # codes such as 007, dates, amounts with a symbol, or anything else.
    culprit = culprit or example
    finding = f"it has {_cited(culprit)}"
    if example != culprit:
        finding += f" beside {_cited(example)}"
    if _MONTH.fullmatch(example.text):
        return f"{finding}. {_months_advice(example.text, function)}"
    if re.fullmatch(r"[-+]?\d+", culprit.text) and not times.resembles(example.text):
        return f"{finding}, which a number would not keep as it is. For numbers, write {typed_call}"
    if times.resembles(culprit.text):
        formatted = f"{function}(…, dateformat = '%d/%m/%Y')"
        return f"{finding}. Correct such cells, or give their format, as in {formatted}"
    if re.search(r"[%$€£¥]", culprit.text) and notations.resembles_value(culprit.text):
        has_comma = re.search(r",(\d\d?|\d{4,})(?!\d)", culprit.text)
        # Brackets mark a negative amount. They are kept, so that the cast fails on them.
        kept_chars = f"-0-9(){',' if has_comma else '.'}"
        digits = f"regexp_replace({_as_name(column)}, '[^{kept_chars}]', '', 'g')"
        digits = f"replace({digits}, ',', '.')" if has_comma else digits
        return f"{finding}. To drop such symbols, write {digits}::DOUBLE"
    cast_type = "TIMESTAMP" if times.resembles(example.text) else "DOUBLE"
    cast = f"try_cast({_as_name(column)} AS {cast_type})"
    remedy = f"{finding}. Correct such cells, or write {cast} to make them null"
    words = [each.text for each in (culprit, example) if not re.search(r"\d", each.text)]
    if words and function == "read_csv":
        remedy += f", or read_csv(…, nullstr = {literal(shown(words[0]))})"
    return remedy


def _explicit_calls(
    function: str,
    table: str,
    evidence: TableEvidence,
    readings: Readings,
    notes: Sequence[Note],
    options: Options,
) -> Iterator[str]:
    """Yield the call of `function`, such as `read_csv`, that would leave nothing to guess.

    DESCRIBE prints it. It has the files' layout, followed by the date formats, separators and types
    that were chosen. Files with different layouts get a call for each layout.
    """
    # Only the columns that arrived as text were guessed, so only they need options.
    parsed = {column: each for column, each in readings.items() if evidence[column].is_text}
    explicit_options: dict[str, Any] = {}
    patterns = {
        column: each.notation.pattern or times.pattern_of(cell.text, each.notation.order)
        for column, each in parsed.items()
        if isinstance(each.notation, Calendar) and (cell := evidence[column].example)
    }
    if any(patterns.values()):
        explicit_options["dateformat"] = {column: each for column, each in patterns.items() if each}
    # The separators hold for all columns, so they are given only if they suit all columns of
    # numbers. Those are the columns that some `Digits` notation fits.
    numbers = [
        column_evidence.kinds or {}
        for column_evidence in evidence.values()
        if any(isinstance(n, Digits) for n in column_evidence.kinds or ())
    ]
    for notation, thousands in ((POINT, ","), (COMMA, ".")):
        is_used = any(each.notation == notation for each in parsed.values())
        if is_used and all(notation in kinds for kinds in numbers):
            explicit_options |= {"decimal_separator": notation.decimal, "thousands": thousands}
    explicit_options["types"] = {
        column: type_name for column, each in parsed.items() if (type_name := sql_type(each.kind))
    }
    explicit_options |= {key: value for key, value in options.items() if key not in _NOT_REPEATED}
    options_text = "".join(
        f", {key} = {literal(value)}" for key, value in explicit_options.items() if value != {}
    )
    # Going backwards leaves each layout with the first file that has it.
    layouts = {note.text: note.file for note in reversed(notes) if note.kind == "layout"}
    if len(layouts) == 1:
        yield (
            f"the table was read as: "
            f"{function}({literal(table)}, {next(iter(layouts))}{options_text})"
        )
        return
    for layout, file in [*layouts.items()][-LAYOUTS_SHOWN:]:
        yield (
            f"files such as {file} were read as: "
            f"{function}({literal(file)}, {layout}{options_text})"
        )
