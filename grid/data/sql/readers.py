"""Reads CSV, JSON and Arrow files as a sequence of Arrow tables (blocks), and infers column types.

The tasks in `convert.py` use this module to turn such files into Parquet. Each block gets the
narrowest types that lose no information, and `widest` combines the types of several blocks.

CSV files are read by these rules:

- The first line is the header, and the delimiter is the most frequent candidate in that line.
- An empty field is null. In a column of numbers or dates, so are `NA` and similar markers.
- Numbers with leading zeros, phone numbers and integers beyond 64 bits remain text.
"""

from __future__ import annotations

import codecs
import contextlib
import csv
import io
import json
import lzma
import re
import shlex
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import grid
from grid.data.sql import formats
from grid.data.sql.errors import SqlError
from grid.data.sql.table import plain

BLOCK_BYTES = 2 << 20
"""The number of bytes that are parsed at once. No row of a CSV file may be longer."""
TRIED_ROWS = 16
"""A type is tried on this many values before the whole column is cast. A cast that fails on a whole
block is slow.
"""
DELIMITERS = "\t;,|"
"""The candidates for a CSV delimiter. If two are equally frequent in the header, the one that comes
first in this string wins. The header `name;price, net` is therefore split at `;`.
"""
DELIMITER_LINE = re.compile(rb"(?:\xef\xbb\xbf)?sep=([\t -~])\r?\n")
"""Matches a line such as `sep=;`. Files exported for Excel declare their delimiter in this way."""
MISSING = ("", "NA", "N/A", "n/a", "#N/A", "NULL", "null", "None", "\\N")
"""The markers that R, Excel, Python and databases write for a missing value."""
NO_MEMBER = "(empty)"
"""The name of a dummy field for empty JSON objects, because Parquet can't store an empty struct."""
_NO_NUMBER = r"(?m)^[-+]?0[0-9xX]|^\+[0-9]{8,}$"
"""Matches values that only look like numbers, such as 007, 0x1F and phone numbers."""
_NO_FLOAT = _NO_NUMBER + r"|^[-+]?[0-9]{19,}$"


class CutInQuotes(Exception):
    """A CSV file may have been split into chunks in the middle of a quoted value."""


class Chunk(NamedTuple):
    """A whole file, or a run of complete lines from a file, with instructions for reading it."""

    file: grid.File
    kind: str
    """The file's format: "csv", "tsv", "json" or "arrow"."""
    constants: dict[str, Any]
    """The extra columns that come from folder names such as `year=2024`, with their values."""
    first_line: bytes = b""
    """The first line of the whole file if this chunk is only a part of it, and otherwise empty."""
    start: int = 0
    """The offset of this chunk in the whole file."""
    columns: tuple[str, ...] = ()
    """The lower-case names of the columns that the query may need. Empty means all columns."""
    rows: int | None = None
    """Reading may stop after this many rows. None means that all rows are read."""


@contextlib.contextmanager
def opened(file: grid.File) -> Iterator[Any]:
    """Open `file` for binary reading, and decompress it if its suffix says so."""
    import pyarrow as pa

    codec = formats.codec_of(file)
    with file.open("rb") as raw:
        if codec == "xz":
            with lzma.open(raw) as data:
                yield data
        else:
            yield raw if codec is None else io.BufferedReader(pa.input_stream(raw, codec))


def is_record(line: bytes, kind: str) -> bool:
    """Return whether `line` is a complete record: a JSON object, or CSV with balanced quotes."""
    if kind != "json":
        return line.count(b'"') % 2 == 0
    try:
        return isinstance(json.loads(line), dict)
    except ValueError:
        return False


def read(chunk: Chunk, schema: Any) -> Iterator[Any]:
    """Yield the rows of `chunk` as Arrow tables.

    CSV and JSON are parsed with the types of `schema`, or with inferred types if it is None. Raises
    SqlError if the file is unreadable, and CutInQuotes if the chunk has unbalanced quotes.
    """
    import pyarrow as pa

    rows = 0
    try:
        with opened(chunk.file) as data:
            read_blocks = {"json": _json, "arrow": _arrow}.get(chunk.kind, _csv)
            for block in read_blocks(chunk, data, schema):
                for key, value in chunk.constants.items():
                    block = block.drop_columns([key] if key in block.schema.names else [])
                    block = block.append_column(key, pa.repeat(value, len(block)))
                yield block
                rows += len(block)
                if chunk.rows is not None and rows >= chunk.rows:
                    return
    except (
        ValueError,
        OSError,
        EOFError,
        lzma.LZMAError,
        csv.Error,
        pa.ArrowNotImplementedError,
    ) as error:
        raise SqlError(f"can't read {chunk.file.name}: {_reason(error, chunk.file)}") from None


def _reason(error: Exception, file: grid.File) -> str:
    """Explain why `file` could not be parsed, with advice for the common causes."""
    said = " ".join(str(error).split())
    if isinstance(error, UnicodeError) or "invalid UTF8" in said:
        with opened(file) as data:
            encoding = (
                "UTF-16"
                if data.read(2) in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
                else "WINDOWS-1252"
            )
        return (
            'it is not UTF-8. Save it as "CSV UTF-8", or try: '
            f"iconv -f {encoding} -t UTF-8 {shlex.quote(file.name)} > new.csv"
        )
    if found := re.search(r"Expected (\d+) columns, got (\d+): (.*)", said):
        return (
            f"its first line, the header, has {found[1]} fields, but this row has {found[2]}: "
            f"{found[3]}"
        )
    if "straddl" in said:
        return f"a quote is never closed, or a row is longer than {BLOCK_BYTES >> 20} MB"
    if "new-line character" in said:
        return (
            r"its header has a stray quote, or its lines end in CR alone (convert those with: "
            r"tr '\r' '\n')"
        )
    return said


def _arrow(chunk: Chunk, data: Any, schema: Any) -> Iterator[Any]:
    import pyarrow as pa

    reader = pa.ipc.open_file(data)
    own = pa.schema((each.name, plain(each.type)) for each in reader.schema)
    yield own.empty_table()
    for index in range(reader.num_record_batches):
        yield pa.table(reader.get_batch(index)).cast(own)


def _json(chunk: Chunk, data: Any, schema: Any) -> Iterator[Any]:
    import pyarrow as pa
    import pyarrow.json

    head = data.readline().removeprefix(codecs.BOM_UTF8)
    # The file is one JSON array, or its objects span several lines. Read all of it at once.
    if not chunk.first_line and not is_record(head, "json"):
        head += data.read()
        if head.lstrip().startswith(b"["):
            head, data = b"", io.BytesIO("\n".join(map(json.dumps, json.loads(head))).encode())
    parsing = pyarrow.json.ParseOptions(explicit_schema=schema, newlines_in_values=True)
    while block := head + data.read(BLOCK_BYTES) + data.readline():
        head = b""
        if not block.isspace():
            yield pyarrow.json.read_json(
                pa.BufferReader(block), pyarrow.json.ReadOptions(False, len(block) + 1), parsing
            )


def _csv(chunk: Chunk, data: Any, schema: Any) -> Iterator[Any]:
    import pyarrow as pa
    import pyarrow.csv

    header = chunk.first_line if chunk.start else data.readline()
    if declared := DELIMITER_LINE.match(header):
        header = b""
    while (
        (not header.strip() or not is_record(header, "csv"))
        and len(header) < BLOCK_BYTES
        and (line := data.readline())
    ):
        header += line
    if not (text := header.decode("utf-8-sig").strip("\r\n")):
        return
    delimiter = (
        declared[1].decode() if declared else "\t" if chunk.kind == "tsv" else _delimiter(text)
    )
    names: list[str] = []
    for at, name in enumerate(map(str.strip, next(csv.reader([text], delimiter=delimiter)))):
        names.append(f"{name}_{at}" if name in names else name or f"column{at}")
    if chunk.first_line:
        rest = data.read()
        if not is_record(rest, "csv"):
            raise CutInQuotes
        data = io.BufferedReader(io.BytesIO(rest))
    kept = [name for name in names if not chunk.columns or name.lower() in chunk.columns]
    kept = kept or names[:1]
    if not data.peek(1):
        yield pa.schema(dict.fromkeys(kept, pa.null())).empty_table()
        return
    # Always read the last column, because the check for an unclosed quote (after this loop) needs
    # the last value in the file.
    types, last = {names[-1]: pa.binary()} | dict.fromkeys(kept, pa.string()), None
    for batch in pyarrow.csv.open_csv(
        data,
        pyarrow.csv.ReadOptions(use_threads=False, block_size=BLOCK_BYTES, column_names=names),
        pyarrow.csv.ParseOptions(
            delimiter=delimiter, newlines_in_values=True, ignore_empty_lines=len(names) > 1
        ),
        pyarrow.csv.ConvertOptions(
            column_types=types, include_columns=[*types], null_values=[""], strings_can_be_null=True
        ),
    ):
        last = batch[names[-1]][-1].cast(pa.binary()).as_py() if len(batch) else last
        if schema is None:
            yield pa.table([_inferred(batch[name]) for name in kept], kept)
        else:
            yield conformed(
                pa.table({name: _cast(batch[name], schema.field(name).type) for name in kept}),
                schema,
            )
    # After an unclosed quote, Arrow silently puts all remaining rows into that one value.
    if last and b"\n" in last and not _ends_with_quote(chunk.file):
        raise ValueError(
            f'a quote is never closed: "{last.splitlines()[0].decode(errors="replace")[:50]}'
        )


def _delimiter(header: str) -> str:
    bare = re.sub(r'"[^"]*"', "", header)
    return max((each for each in DELIMITERS if each in bare), key=bare.count, default=",")


def _ends_with_quote(file: grid.File) -> bool:
    end = b""
    with opened(file) as data:
        while block := data.read(BLOCK_BYTES):
            end = block.rstrip() or end
    return end.endswith(b'"')


def _trimmed(texts: Any) -> Any:
    """Strip whitespace from the values, and replace the markers in `MISSING` with null."""
    import pyarrow as pa
    import pyarrow.compute as pc

    trimmed = pc.ascii_trim_whitespace(texts)
    is_missing = pc.is_in(trimmed, pa.array(MISSING))
    return pc.if_else(is_missing, None, trimmed) if is_missing.true_count else trimmed


def _cast(texts: Any, kind: Any) -> Any:
    return (
        texts
        if kind == texts.type or texts.null_count == len(texts)
        else _trimmed(texts).cast(kind)
    )


def _inferred(texts: Any) -> Any:
    """Cast a column of strings to the first type that fits all its values, or leave it as text."""
    import pyarrow as pa
    import pyarrow.compute as pc

    if texts.null_count == len(texts):
        return pa.nulls(len(texts))
    bare = _trimmed(texts)
    # A column that has only markers from `MISSING` remains text, since "NA" may mean North America.
    if not len(first := bare.drop_null()[:TRIED_ROWS]):
        return texts
    times = [
        pa.date32(),
        *(pa.timestamp(unit, zone) for unit in ("us", "ns") for zone in (None, "UTC")),
    ]
    # Each type is paired with a pattern. Values that match the pattern must remain text, even if
    # they could be cast to the type.
    for kind, unless in {
        pa.int64(): _NO_NUMBER,
        pa.float64(): _NO_FLOAT,
        pa.bool_(): "[01]",
        **dict.fromkeys(times, ""),
    }.items():
        with contextlib.suppress(pa.ArrowInvalid):
            first.cast(kind)
            if (
                not unless
                or not pc.any(pc.match_substring_regex(_as_one_string(bare), unless)).as_py()
            ):
                return bare.cast(kind)
    return texts


def _as_one_string(texts: Any) -> Any:
    """Join the values with newlines, because searching one long string is many times faster."""
    import pyarrow as pa
    import pyarrow.compute as pc

    values = texts.drop_null()
    return pc.binary_join(pa.ListArray.from_arrays([0, len(values)], values), "\n")


def conformed(block: Any, schema: Any) -> Any:
    """Cast the table `block` to `schema`. Columns that `block` lacks are filled with nulls."""
    import pyarrow as pa

    filled = {
        name: column
        for name, column in zip(block.schema.names, block.columns, strict=True)
        if column.null_count < len(block)
    }
    columns = [
        filled[each.name].cast(each.type)
        if each.name in filled
        else pa.nulls(len(block), each.type)
        for each in schema
    ]
    return pa.table(columns, schema=schema)


def widest(schemas: Sequence[Any]) -> Any:
    """Return a schema that can hold the rows of all `schemas`.

    Columns are matched by name. A column whose types are incompatible becomes text.
    """
    import pyarrow as pa

    kinds: dict[str, Any] = {}
    for schema in schemas:
        for each in schema:
            kinds[each.name] = _wider(kinds.get(each.name, pa.null()), each.type)
    return pa.schema(kinds)


def _wider(one: Any, other: Any) -> Any:
    import pyarrow as pa

    if pa.types.is_null(one):
        one = other
    if pa.types.is_struct(one) and pa.types.is_struct(other):
        members = [member for member in widest([one, other]) if member.name != NO_MEMBER]
        return pa.struct(members or {NO_MEMBER: pa.null()})
    if pa.types.is_list(one) and pa.types.is_list(other):
        return pa.list_(_wider(one.value_type, other.value_type))
    if one == other:
        return one
    if {one, other} == {pa.date32(), pa.timestamp("us")}:
        return pa.timestamp("us")
    try:
        return pa.unify_schemas(
            [pa.schema({"": one}), pa.schema({"": other})], promote_options="permissive"
        ).types[0]
    except pa.ArrowException:
        return pa.string()
