"""Reads JSON Lines files, and files of JSON arrays or of objects that span several lines.

A file is read in *pieces* of a few megabytes, and the rows that end in a piece become one table.
Arrow's parser is fast, but it rejects a field whose type changes, and rounds large integers. Each
piece is given to Arrow first (`_by_arrow`). If that fails or may have lost something, Python parses
the piece instead (`_by_python`, with `json_records.py`). Both ways give the same values.

Several tasks read one table, each some *chunks*, which are files or ranges of their lines. A chunk
may be read twice. In the *first pass*, its own rows decide the types. If those are not the types of
the whole table, a *second pass* is given the table's schema. For example, if one file has
`{"a": 1}` and another `{"a": "x"}`, the first is read again with `a` as text.

A string never becomes a number on its own, but strings may become dates or times. Both parsers
leave them as text at first. For a top-level column, `columns.py` decides later. Within an object or
an array, `_with_times` gives each piece the type that fits its strings, and the second pass settles
any disagreement.

Throughout, `kind` is an Arrow type, and `tell(warning, example)` records one of the `WARNINGS`.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import re
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

from grid.data.sql.arrow import pa, pc
from grid.data.sql.readers import Chunk, CutInQuotes, Note
from grid.data.sql.reading import columns, csv_text, json_records, notations, times
from grid.data.sql.reading.json_records import Scanner, Tell
from grid.data.sql.reading.options import literal
from grid.data.sql.reading.schemas import NO_MEMBER, folded

WARNINGS = {
    "encoding": "is not UTF-8, so it was read as Windows-1252: '{}'. To name its encoding, write "
    "read_json(…, encoding = 'windows-1252')",
    "duplicate": "has an object with the key '{}' twice. The last value was read. "
    "To keep both, rename one of the keys in the file",
    "rounded": "has the integer {} among fractions, so it was rounded. To keep its digits, give "
    "its column a type, as in read_json(…, types = {{'id': 'VARCHAR'}})",
}
PROBE_BYTES = 32 << 10
"""This much of a large file is parsed in advance, so that its first block need not be parsed twice
because it has times.
"""
DEPTH_MAX = 50
"""The deepest nesting of objects and arrays in a column. Arrow can't read a schema of 64 levels."""
_LONG_INTEGER = re.compile(rb"[:,\[]\s*-?\d{16,}\s*[,\]}]")


def is_record(line: bytes) -> bool:
    """Return whether `line` is a complete JSON object, in an encoding that extends ASCII."""
    try:
        return isinstance(json.loads(line.decode("utf-8-sig", "replace")), dict)
    except (ValueError, RecursionError):
        return False


def blocks(chunk: Chunk, data: Any, schema: Any) -> Iterator[Any]:
    """Yield the rows of `chunk` as tables, and notes.

    Raises ValueError for invalid JSON. A part of a file raises CutInQuotes instead, because it may
    have been cut within a row, and because only the whole file tells the number of a line.
    """
    # Its `setdefault` serves as `tell`, and so keeps the first example of each warning.
    warning_examples: dict[str, Any] = {}
    encoding = csv_text.encoding_of(data.peek(4), chunk.options.get("encoding", ""))
    # Pieces end at line ends. With `splits`, a very long line is cut instead of being refused.
    pieces = csv_text.lines(
        data, chunk.options.get("encoding", ""), warning_examples.setdefault, splits=True
    )
    parser = _Parser(chunk, schema, warning_examples.setdefault)
    try:
        for piece in itertools.chain(pieces, [b""]):
            table = parser.table(piece)
            for warning, example in warning_examples.items():
                yield Note(
                    warning, chunk.file.name, WARNINGS[warning].format(csv_text.shown(example))
                )
            if table is not None:
                yield table
    except RecursionError:
        raise ValueError("its values are nested too deeply. Flatten them in the file") from None
    except ValueError:
        # Only a part of a file has a `first_line`. `convert.py` then retries with whole files.
        if chunk.first_line:
            raise CutInQuotes from None
        raise
    # Report once for each file how it was read, as the options that DESCRIBE prints.
    if not chunk.start:
        encoding_option = f", encoding = {literal(encoding)}" if encoding else ""
        yield Note("layout", chunk.file.name, f"format = '{parser.scanner.form}'{encoding_option}")


class _Parser:
    """Turns consecutive pieces of a file into tables.

    In the first pass, `schema` is None. The rows decide the types, and `_expected_fields` follows
    the last piece that Arrow has parsed. In the second pass, every table must get the columns and
    types of `schema`, which are kept in `_final_fields`.

    The columns to yield are `_fixed_names`, if the schema or the user gives any. Otherwise they are
    those keys of the rows that are among `_query_names`.
    """

    def __init__(self, chunk: Chunk, schema: Any, tell: Tell) -> None:
        self._options = chunk.options or {}
        self._tell = tell
        self.scanner = Scanner(tell, self._options.get("ignore_errors", False))
        self._final_fields = {} if schema is None else {each.name: each for each in schema}
        # The columns from folder names (`constants`) are added by the caller.
        self._final_fields = {
            n: each for n, each in self._final_fields.items() if n not in chunk.constants
        }
        self._is_second_pass = schema is not None
        # Errors cite line numbers, which are unknown if the chunk is only a part of its file.
        self._counts_lines = not chunk.first_line
        self._fixed_names: list[str] = [*(self._final_fields or self._options.get("names", ()))]
        """The columns to yield. If there are none, the rows tell."""
        self._query_names = {*map(folded, self._fixed_names or chunk.columns)}
        """The names that the query may need, `folded` to match in any case. Empty means all."""
        # These are the columns that the option `types` names.
        self._user_typed = {*map(folded, self._options.get("types", ()))}
        self._expected_fields = (
            _without_times([*self._final_fields.values()]) if self._is_second_pass else None
        )
        """The fields with which Arrow's parser is tried first."""

    def table(self, piece: bytes) -> Any:
        """Return the rows that end in `piece`, or None. The last piece must be empty."""
        if (table := self._by_arrow(piece)) is not None:
            if self._counts_lines:
                self.scanner.line += piece.count(b"\n") or piece.count(b"\r")
            row_count = len(table)
            names = self._output_names(table.schema.names)
            # Each column is one array, `chunk(0)`. Arrow makes text only of strings, hence `{str}`.
            fields_and_values = [self._column(name, table[name].chunk(0), {str}) for name in names]
        elif rows := [*self.scanner.rows(piece.decode(), is_last=not piece)]:
            row_count = len(rows)
            # This turns the rows into a list of values for each column.
            values = json_records.members(rows, self._fixed_names)
            fields_and_values = [
                self._by_python(name, values[name]) for name in self._output_names([*values])
            ]
        else:
            return None
        if not fields_and_values:
            # Rows such as `{}` still count, so return a table with a length but no columns.
            return pa.table({"": pa.nulls(row_count)}).select([])
        return pa.table(
            [each for _, each in fields_and_values],
            pa.schema(field for field, _ in fields_and_values),
        )

    def _output_names(self, names: list[str]) -> list[str]:
        """Return the columns to yield. The first pass keeps one even if none is wanted."""
        wanted = [
            name for name in names if not self._query_names or folded(name) in self._query_names
        ]
        fallback = [] if self._is_second_pass else names[:1]
        return self._fixed_names or wanted or fallback

    def _is_user_typed(self, name: str) -> bool:
        """Return whether the user has chosen the column's type. It is then parsed from text."""
        return bool(self._options.get("all_varchar")) or folded(name) in self._user_typed

    def _by_arrow(self, piece: bytes) -> Any:
        """Return the rows of `piece` with all strings unparsed, or None if that isn't safe."""
        # Arrow reads only a sequence of objects, so the piece must not begin within a row or an
        # array.
        if not self.scanner.is_between_rows or not re.match(rb"\s*{", piece):
            return None
        # 1. Parse with the types of the previous piece, or at first with those of a short probe. If
        # they don't fit, the first pass lets Arrow infer new ones.
        if self._expected_fields is None:
            head = _parsed(piece[: piece.find(b"\n", PROBE_BYTES) + 1], None)
            self._expected_fields = [] if head is None else _without_times([*head.schema])
        table = _parsed(piece, self._expected_fields)
        if table is None and self._expected_fields and not self._is_second_pass:
            table = _parsed(piece, None)
        if table is None:
            return None
        # 2. Arrow parses some times by itself, and drops their zones. If it has, parse again with
        # those fields as text.
        if (fields := _without_times([*table.schema])) != [*table.schema]:
            table = _parsed(piece, fields)
        if not self._is_second_pass:
            self._expected_fields = fields
        # 3. Leave the piece to Python if a column is missing, doesn't have its final type, is
        # needed as text for a type that the user chose, or may have lost digits. Python also
        # handles keys that differ only in case.
        if table is None or not {*self._fixed_names} <= {*table.schema.names}:
            return None
        for name in self._output_names(table.schema.names):
            kind = table[name].type
            if self._is_second_pass and pa.field(name, kind) not in (self._expected_fields or ()):
                return None
            if self._is_user_typed(name) and kind not in (pa.string(), pa.null()):
                return None
            if not _is_lossless(table[name].chunk(0), piece):
                return None
        return table if _are_distinct(table.schema.names) else None

    def _by_python(self, name: str, values: list[Any]) -> tuple[Any, Any]:
        """Return the Arrow field and array for the Python `values` of the column `name`."""
        kind = pa.string() if self._is_user_typed(name) else None
        if self._is_second_pass:
            (field,) = _without_times([self._final_fields[name]])
            kind = field.type
        classes = {*map(type, values)} - {type(None)}
        return self._column(name, json_records.array(values, kind, self._tell), classes)

    def _column(self, name: str, values: Any, classes: set[type]) -> tuple[Any, Any]:
        """Return a column's Arrow field and final values.

        `classes` has the Python types of the JSON values. They show whether a column of text came
        from strings alone, or also from numbers, objects or arrays.
        """
        field = self._final_fields.get(name)
        if pa.types.is_nested(values.type):
            if _depth(values.type) > DEPTH_MAX:
                raise ValueError(
                    f"{name} is nested more than {DEPTH_MAX} levels deep. To read it as JSON text, "
                    f"write read_json(…, types = {literal({name: 'JSON'})})"
                )
            # Nested times are parsed here, in one notation: the user's format if there is one, and
            # otherwise the one for dates whose order is beyond doubt.
            allowed = columns.rules_of(name, self._options).notations
            calendars = (each for each in allowed if isinstance(each, notations.Calendar))
            notation = next(calendars, notations.DATES[0])
            values = _with_times(values, None if field is None else field.type, notation)
        # In the second pass, the field is given. In the first, it carries a mark for `columns.py`.
        # `any_case` marks final values, namely typed ones and the JSON text of objects or arrays,
        # and lets their members' names match in any case. `guessed` marks text whose type is still
        # to be decided. If that came from strings alone, it may become only a date or a time.
        if field is not None:
            return field, values
        if values.type != pa.string() or (classes & {dict, list} and not self._is_user_typed(name)):
            return columns.any_case(name, values.type), values
        return columns.guessed(name, classes == {str}, has_floats=Decimal in classes), values


def _parsed(piece: bytes, fields: list[Any] | None) -> Any:
    """Return Arrow's table of `piece`, with the types of `fields`, or None if Arrow rejects it."""
    import pyarrow.json

    schema = pa.schema(fields) if fields else None
    # Arrow first looks for the end of the last row. With `newlines_in_values`, that search parses
    # all rows an extra time. Without it, Arrow cuts at the last LF, which is harmless at the very
    # end of the piece. Rows may span lines either way.
    must_search = not piece.endswith(b"\n")
    with contextlib.suppress(pa.ArrowInvalid, pa.ArrowNotImplementedError):
        table = pyarrow.json.read_json(
            pa.BufferReader(piece),
            pyarrow.json.ReadOptions(use_threads=False, block_size=len(piece) + 1),
            pyarrow.json.ParseOptions(explicit_schema=schema, newlines_in_values=must_search),
        )
        # Older versions of Arrow lose items of an array that begins with nulls.
        table.validate()
        return table.combine_chunks()
    return None


def _depth(kind: Any) -> int:
    return max((1 + _depth(kind.field(at).type) for at in range(kind.num_fields)), default=0)


def _are_distinct(names: list[str]) -> bool:
    """Return whether `names` still differ if they are `folded`, which ignores case."""
    return len({*map(folded, names)}) == len(names)


def _is_lossless(values: Any, piece: bytes) -> bool:
    """Return False if `values` may have a rounded integer, or keys that differ only in case."""
    if pa.types.is_struct(values.type):
        names = [each.name for each in values.type]
        return _are_distinct(names) and all(_is_lossless(each, piece) for each in values.flatten())
    if pa.types.is_list(values.type):
        return _is_lossless(values.values, piece)
    # Floats are exact for integers below 2**53, which has 16 digits. A larger value is harmless
    # unless the text spells it as an integer.
    if values.type == pa.float64() and (pc.max(pc.abs(values)).as_py() or 0) >= 1 << 53:
        return not _LONG_INTEGER.search(piece)
    return True


def _without_times(fields: list[Any]) -> list[Any]:
    """Return `fields` with text in place of dates and times, at any depth."""

    def changed(kind: Any) -> Any:
        if pa.types.is_struct(kind):
            return pa.struct(_without_times([*kind]))
        if pa.types.is_list(kind):
            return pa.list_(changed(kind.value_type))
        return pa.string() if pa.types.is_temporal(kind) else kind

    return [pa.field(each.name, changed(each.type)) for each in fields]


def _with_times(values: Any, kind: Any, notation: notations.Calendar) -> Any:
    """Return the nested `values` with their strings of dates and times parsed.

    `kind` is the type that the result must have. If it is None, each member becomes a date or a
    time if all its strings fit `notation`.
    """
    if pa.types.is_struct(values.type):
        # Parquet can't store an empty struct, so `{}` gets the dummy member `NO_MEMBER`.
        members = {
            each.name: _with_times(inner, None if kind is None else kind[each.name].type, notation)
            for each, inner in zip(values.type, values.flatten(), strict=True)
        } or {NO_MEMBER: pa.nulls(len(values))}
        return pa.StructArray.from_arrays([*members.values()], [*members], mask=values.is_null())
    if pa.types.is_list(values.type):
        items = _with_times(values.values, None if kind is None else kind.value_type, notation)
        return pa.ListArray.from_arrays(values.offsets, items, mask=values.is_null())
    if values.type != pa.string() or kind == pa.string():
        return values
    if values.null_count == len(values):
        return pa.nulls(len(values), kind)
    # The first string that is not null rules out ordinary text cheaply. That test knows only the
    # usual spellings, so it is skipped if the user has given a format (`pattern`).
    first = values[pc.index(values.is_valid(), True).as_py()].as_py()
    if not notation.pattern and not times.resembles(first):
        return values
    # `parsed` returns the parsed values by notation, and leaves out a notation that doesn't fit.
    return notations.parsed(values, [notation], kind).get(notation, values)
