"""Recognises file formats by their suffixes, and writes a query's rows in each format.

The output formats are Parquet, Arrow, CSV, TSV, JSON Lines and an aligned table for people to read.
Each writer takes a `pyarrow.RecordBatchReader` and streams it, so the rows need not fit into
memory. Excel workbooks are written by `workbook.py`.

Numbers are written with all their digits. In CSV, a null is an empty field and an empty string is a
pair of quotes.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import re
import sys
import unicodedata
from collections.abc import Callable, Iterable, Iterator
from pathlib import PurePath
from typing import IO, Any, TypeAlias

import msgspec

import grid
from grid.api.extension import fs, plural
from grid.data.sql.arrow import pa, pc, pq
from grid.data.sql.parquet import nested, types

StrPath: TypeAlias = str | os.PathLike[str]

SUFFIXES = {
    **dict.fromkeys((".parquet", ".parq", ".pq"), "parquet"),
    **dict.fromkeys((".json", ".jsonl", ".ndjson"), "json"),
    **dict.fromkeys((".arrow", ".feather", ".ipc"), "arrow"),
    ".csv": "csv",
    ".tsv": "tsv",
    **dict.fromkeys((".xlsx", ".xlsm", ".xlsb", ".xls", ".ods"), "xlsx"),
}
UNWRITABLE = {
    ".xls": "Excel 97 workbooks",
    ".xlsb": "binary Excel workbooks",
    ".xlsm": "Excel workbooks with macros",
    ".ods": "OpenDocument spreadsheets",
    ".orc": "ORC files",
    ".avro": "Avro files",
    ".zip": "ZIP archives",
    **dict.fromkeys((".sqlite", ".sqlite3", ".db", ".duckdb"), "databases"),
}
"""The formats that people ask for and that we can't write. Other unknown suffixes mean CSV."""
CODECS = {".gz": "gzip", ".bz2": "bz2", ".zst": "zstd", ".lz4": "lz4", ".xz": "xz"}
FORMULA = r"^(=|[-+@][A-Za-z][\w.]*[(|])"
"""Matches text that a spreadsheet runs: `=A1`, or a call such as `+SUM(`, but no phone number."""
ROW_GROUP_BYTES = 16 << 20
"""The in-memory size of a Parquet row group, which is the smallest unit that a task can read."""
MEASURED_ROWS = 1000
"""The number of leading rows that determine the column widths of an aligned table."""
_TYPE_NAMES = {
    "bool": "BOOLEAN",
    "int8": "TINYINT",
    "int16": "SMALLINT",
    "int32": "INTEGER",
    "int64": "BIGINT",
    "string": "VARCHAR",
    "binary": "BLOB",
    "date32": "DATE",
    "date64": "DATE",
    "time32": "TIME",
    "time64": "TIME",
    "duration": "INTERVAL",
    "month_day_nano_interval": "INTERVAL",
}
"""The SQL names of Arrow's types. The others, such as `double`, have the same name in both."""


def _name(path: StrPath) -> PurePath:
    # Prefer the `name` attribute, because asking a stored `grid.File` for its path would download
    # the file.
    return PurePath(getattr(path, "name", path))


def codec_of(path: StrPath) -> str | None:
    """Return the compression codec that the suffix of `path` indicates, or None."""
    return CODECS.get(_name(path).suffix.lower())


def _suffix(path: StrPath) -> str:
    name = _name(path)
    return (name.with_suffix("") if codec_of(name) else name).suffix.lower()


def of_path(path: StrPath, default: str = "csv") -> str:
    """Return the format that the suffix of `path` indicates, ignoring a compression suffix."""
    return SUFFIXES.get(_suffix(path), default)


def of_output(path: StrPath) -> str:
    """Return the format in which to write `path`. Raises ValueError if we can't write it."""
    if name := UNWRITABLE.get(_suffix(path)):
        raise ValueError(
            f"{name} ({_suffix(path)}) can't be written. Name a file that ends in .xlsx, .csv, "
            ".json or .parquet"
        )
    return of_path(path)


@contextlib.contextmanager
def created(path: StrPath) -> Iterator[Any]:
    """Open a local path or a `grid://` URL for binary writing. The suffix selects the compression.

    A `grid://` file is written locally and is uploaded when the block ends without an exception.
    """
    import lzma

    name = os.fspath(path)
    codec = codec_of(path)
    local_path = str(grid.scratch()) if fs.is_url(name) else name
    with (
        lzma.open(local_path, "wb") if codec == "xz" else pa.output_stream(local_path, codec) as out
    ):
        yield out
    if local_path != name:
        fs.put([(local_path, name)])
        os.unlink(local_path)


def write_parquet(
    reader: Any, out: Any, metadata: dict[bytes, bytes] | None = None, **options: Any
) -> None:
    """Write a `RecordBatchReader`'s rows as Parquet. Intervals become text (`types.storable`)."""
    schema = types.storable(reader.schema)
    with pq.ParquetWriter(out, schema, **options) as writer:
        writer.add_key_value_metadata(metadata or {})
        row_group = []
        size = 0
        for batch in reader:
            if schema != reader.schema:
                batch = pa.record_batch(list(map(_without_intervals, batch.columns)), schema=schema)
            row_group.append(batch)
            size += batch.nbytes
            if size >= ROW_GROUP_BYTES:
                writer.write_table(pa.Table.from_batches(row_group))
                row_group = []
                size = 0
        if row_group:
            writer.write_table(pa.Table.from_batches(row_group))


def write_arrow(reader: Any, out: IO[bytes]) -> None:
    """Write the rows in Arrow's IPC file format."""
    with pa.ipc.new_file(out, reader.schema) as writer:
        for batch in reader:
            writer.write_batch(batch)


def write_csv(reader: Any, out: IO[bytes], delimiter: str = ",") -> None:
    """Write a header and the rows as CSV.

    We don't use Arrow's own CSV writer, because it quotes every string and rejects list columns.
    """

    # Quote the texts that are empty or contain a quote, a line break or the delimiter. At the start
    # of a line, also quote a text that would look like a comment.
    special = f'^$|["\r\n{delimiter}]'
    patterns = [f"^#|{special}", *[special] * (len(reader.schema) - 1)]

    def cells(column: Any, pattern: str) -> Any:
        texts = as_text(column)
        if (
            not _is_number(column.type)
            and pc.any(needs_quotes := pc.match_substring_regex(texts, pattern)).as_py()
        ):
            # The last argument of `binary_join_element_wise` is the separator.
            texts = pc.if_else(
                needs_quotes,
                pc.binary_join_element_wise('"', pc.replace_substring(texts, '"', '""'), '"', ""),
                texts,
            )
        return texts.fill_null("")

    header = [pa.array([name]) for name in reader.schema.names]
    for columns in itertools.chain([header], (batch.columns for batch in reader)):
        lines = pc.binary_join_element_wise(*map(cells, columns, patterns), delimiter)
        out.write("\n".join([*lines.to_pylist(), ""]).encode())


def watched_for_formulas(reader: Any) -> Any:
    """Return a reader of the same rows that warns of the first text that looks like a formula.

    A spreadsheet runs such text when it opens a CSV file, even if the text is in quotes.
    """

    # `warn` returns True if it has printed a warning.
    def warn(name: str, column: Any) -> bool:
        if column.type not in (pa.string(), pa.large_string(), pa.string_view()):
            return pa.types.is_dictionary(column.type) and warn(name, column.dictionary_decode())
        texts = column.cast(pa.large_string())
        if formulas := texts.filter(pc.match_substring_regex(texts, FORMULA))[:1].to_pylist():
            print(
                f"warning: the column {_shown(name)} has the text {formulas[0][:50]!r}, which a "
                "spreadsheet would run as a formula. To keep it text there, write an .xlsx file",
                file=sys.stderr,
            )
        return bool(formulas)

    def batches() -> Iterator[Any]:
        names = reader.schema.names
        warned = any(warn(name, pa.array([name])) for name in names)
        for batch in reader:
            warned = warned or any(map(warn, names, batch.columns))
            yield batch

    return pa.RecordBatchReader.from_batches(reader.schema, batches())


def write_json(reader: Any, out: IO[bytes]) -> None:
    """Write the rows as JSON Lines, with one object for each row."""
    names = reader.schema.names
    for batch in reader:
        columns = [
            as_text(column).to_pylist() if _is_temporal(column.type) else _values(column)
            for column in batch.columns
        ]
        out.write(
            _JSON.encode_lines(
                [dict(zip(names, row, strict=True)) for row in zip(*columns, strict=True)]
            )
        )


def write_table(reader: Any, out: IO[bytes], rows_max: int | None = None, total: int = 0) -> None:
    """Write the rows in aligned columns, followed by a line that counts them.

    If `rows_max` is given, stop after that many rows, and mention the `total` if rows were left
    out.
    """
    rows = itertools.islice(_shown_rows(reader), rows_max)
    head = [tuple(map(_shown, reader.schema.names)), *itertools.islice(rows, MEASURED_ROWS)]
    widths = [max(map(_width, column)) for column in zip(*head, strict=True)]
    numeric_columns = [_is_number(data_type) for data_type in reader.schema.types]
    head.insert(1, tuple("─" * width for width in widths))
    # The header and the rule below it don't count as rows.
    count = -2
    for row in itertools.chain(head, rows):
        gaps = (" " * (width - _width(cell)) for cell, width in zip(row, widths, strict=True))
        cells = (
            gap + cell if is_numeric else cell + gap
            for cell, gap, is_numeric in zip(row, gaps, numeric_columns, strict=True)
        )
        out.write(("  ".join(cells).rstrip() + "\n").encode())
        count += 1
    out.write(
        (
            f"(the first {count:,} of {total:,} rows)\n"
            if total > count
            else f"({plural(count, 'row')})\n"
        ).encode()
    )


WRITERS: dict[str, Callable[[Any, Any], None]] = {
    "table": write_table,
    "csv": write_csv,
    "tsv": functools.partial(write_csv, delimiter="\t"),
    "json": write_json,
    "parquet": write_parquet,
    "arrow": write_arrow,
}
_JSON = msgspec.json.Encoder(enc_hook=str, decimal_format="number")


def _is_number(data_type: Any) -> bool:
    return bool(
        pa.types.is_integer(data_type)
        or pa.types.is_floating(data_type)
        or pa.types.is_decimal(data_type)
    )


def _is_temporal(data_type: Any) -> bool:
    return bool(pa.types.is_temporal(data_type)) or types.is_interval(data_type)


def _without_intervals(column: Any) -> Any:
    """Return the column with its intervals as text, including those inside lists and structs."""
    return nested.converted(column, types.is_interval, types.interval_texts)


def _values(column: Any) -> list[Any]:
    """Return a column's values for the JSON encoder."""
    try:
        return list(_without_intervals(column).to_pylist())
    # Python's times end in the year 9999 and have no nanoseconds.
    except (OverflowError, ValueError):
        return list(nested.converted(column, _is_temporal, as_text).to_pylist())


def type_name(kind: Any) -> str:
    """Return DuckDB's name for an Arrow type."""
    name = re.split(r"[\[(<]", str(kind))[0].removeprefix("large_").removesuffix("_view")
    if name == "dictionary":
        return type_name(kind.value_type)
    if name == "extension":
        return str(kind.extension_name).removeprefix("arrow.").upper()
    if name.endswith("list"):
        return f"{type_name(kind.value_type)}[]"
    if name == "struct":
        return f"STRUCT({', '.join(f'{each.name} {type_name(each.type)}' for each in kind)})"
    if name.startswith("decimal"):
        return f"DECIMAL({kind.precision},{kind.scale})"
    if name.startswith("uint"):
        return f"U{_TYPE_NAMES[name[1:]]}"
    if name == "timestamp" and kind.tz:
        return "TIMESTAMP WITH TIME ZONE"
    return _TYPE_NAMES.get(name, name.upper())


def as_text(column: Any) -> Any:
    """Convert an Arrow column to strings. Nulls remain null."""

    def format_in_python(show: Callable[[Any], str], values: Any = column) -> Any:
        return pa.array(
            [None if value is None else show(value) for value in values.to_pylist()], pa.string()
        )

    data_type = column.type
    if pa.types.is_nested(data_type):
        lines = (None if value is None else _JSON.encode(value) for value in _values(column))
        return pa.array(lines, pa.string())
    if (
        pa.types.is_binary(data_type)
        or pa.types.is_large_binary(data_type)
        or pa.types.is_fixed_size_binary(data_type)
    ):
        return format_in_python(lambda value: "\\x" + value.hex())
    if pa.types.is_duration(data_type):
        return format_in_python(str, column.cast(pa.duration("us"), safe=False))
    if types.is_interval(data_type):
        return types.interval_texts(column)
    texts = column.cast(pa.string())
    # Arrow writes some decimals with an exponent, as in 0E-10, so Python formats such a column
    # instead.
    if pa.types.is_decimal(data_type) and pc.any(pc.match_substring(texts, "E")).as_py():
        return format_in_python("{:f}".format)
    # Arrow writes floats of 1e10 and above with an exponent, while Python writes all digits up to
    # 1e16. We therefore let Python format such a column.
    if pa.types.is_float64(data_type) and pc.any(pc.match_substring(texts, "e+")).as_py():
        return format_in_python(repr)
    # Append ".0" to whole numbers, so that they are read back as floats.
    if pa.types.is_floating(data_type):
        return pc.replace_substring_regex(texts, r"^(-?\d+)$", r"\1.0")
    # DuckDB stores the date and the time "infinity" as the largest integer, which Arrow writes as
    # "<value out of range: N>".
    if _is_temporal(data_type) and pc.any(pc.starts_with(texts, "<")).as_py():
        largest = f"^<value out of range: (-?)({(1 << 31) - 1}|{(1 << 63) - 1})>$"
        texts = pc.replace_substring_regex(texts, largest, r"\1infinity")
    # Drop a fraction of a second that has only zeros.
    if pa.types.is_timestamp(data_type) or pa.types.is_time(data_type):
        return pc.replace_substring_regex(texts, r"\.0+($|[Z+-])", r"\1")
    return texts


def _shown_rows(batches: Iterable[Any]) -> Iterator[tuple[str, ...]]:
    for batch in batches:
        yield from zip(
            *(map(_shown, as_text(column).to_pylist()) for column in batch.columns), strict=True
        )


def _shown(text: str | None) -> str:
    """Return a cell's text with control characters escaped, so that it is safe to print."""
    if text is None:
        return "NULL"
    return text if text.isprintable() else repr(text)[1:-1]


def _width(text: str) -> int:
    """Return the number of terminal columns that `text` occupies."""
    if text.isascii():
        return len(text)
    # A combining character takes no column, and a wide (W) or full-width (F) one takes two.
    spacing = (char for char in text if not unicodedata.combining(char))
    return sum(2 if unicodedata.east_asian_width(char) in "WF" else 1 for char in spacing)
