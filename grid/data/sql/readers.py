"""Reads CSV, JSON and Arrow files block by block, each block with the narrowest types that lose
nothing.

CSV has a header; its delimiter is the commonest one there. An empty field is null, and so is `NA`
among numbers or dates. Numbers with leading zeros, phone numbers and those beyond 64 bits are text.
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
"""Parsed at once; no row of a CSV file may be longer."""
TRIED_ROWS = 16
"""A type is tried on these first: a cast that fails is slow."""
DELIMITERS = "\t;,|"
"""Of two that are equally common the first counts: `name;price, net`."""
DELIMITER_LINE = re.compile(rb"(?:\xef\xbb\xbf)?sep=([\t -~])\r?\n")
"""Exports that are meant for Excel begin with it."""
MISSING = ("", "NA", "N/A", "n/a", "#N/A", "NULL", "null", "None", "\\N")
"""What R, Excel, Python and databases write for no value."""
NO_MEMBER = "(empty)"
"""Parquet can't hold an object without members."""
_NO_NUMBER = r"(?m)^[-+]?0[0-9xX]|^\+[0-9]{8,}$"
_NO_FLOAT = _NO_NUMBER + r"|^[-+]?[0-9]{19,}$"


class CutInQuotes(Exception):
    """A CSV file may have been cut within a value."""


class Chunk(NamedTuple):
    """A file, or whole lines of one."""

    file: grid.File
    kind: str
    constants: dict[str, Any]
    """Columns from its folders' names."""
    first_line: bytes = b""
    """Of the whole file, if this is a part."""
    start: int = 0
    columns: tuple[str, ...] = ()
    """If any: others may be left out. In lower case."""
    rows: int | None = None
    """So many are enough."""


@contextlib.contextmanager
def opened(file: grid.File) -> Iterator[Any]:
    """Open a file for reading, decompressed."""
    import pyarrow as pa

    codec = formats.codec_of(file)
    with file.open("rb") as raw:
        if codec == "xz":
            with lzma.open(raw) as data:
                yield data
        else:
            yield raw if codec is None else io.BufferedReader(pa.input_stream(raw, codec))


def is_record(line: bytes, kind: str) -> bool:
    """Return whether a file's first line is complete in itself."""
    if kind != "json":
        return line.count(b'"') % 2 == 0
    try:
        return isinstance(json.loads(line), dict)
    except ValueError:
        return False


def read(chunk: Chunk, schema: Any) -> Iterator[Any]:
    """Yield Arrow tables, with the types of `schema` if that isn't None. Raises SqlError,
    CutInQuotes.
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
    if not chunk.first_line and not is_record(head, "json"):  # an array, or objects that span lines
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
    # an open quote shows in the last column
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
    # Arrow takes all later rows for that value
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
    """Return values without spaces around them, and null for those that stand for none."""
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
    import pyarrow as pa
    import pyarrow.compute as pc

    if texts.null_count == len(texts):
        return pa.nulls(len(texts))
    bare = _trimmed(texts)
    if not len(first := bare.drop_null()[:TRIED_ROWS]):  # NA alone may be North America
        return texts
    times = [
        pa.date32(),
        *(pa.timestamp(unit, zone) for unit in ("us", "ns") for zone in (None, "UTC")),
    ]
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
    """Return all values as the lines of one: it is searched many times faster."""
    import pyarrow as pa
    import pyarrow.compute as pc

    values = texts.drop_null()
    return pc.binary_join(pa.ListArray.from_arrays([0, len(values)], values), "\n")


def conformed(block: Any, schema: Any) -> Any:
    """Return a table with the columns of `schema`; those that it lacks are null."""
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
    """Return the schema that holds the rows of all these; where types have nothing in common,
    text.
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
