"""Converts CSV, JSON, Excel and Arrow files to Parquet, in tasks, before a query is planned.

Converting first has three advantages: column types are inferred from all rows rather than a sample,
the columns of different files are matched by name, and the planner knows the table's size.

The files are divided into shares of about `TASK_BYTES`, and each task converts one share with the
types that its rows suggest. It also returns its evidence about each column. The script combines the
evidence and decides for the whole table (`reading/columns.py`). Any task that decided otherwise
runs again. For example, if a column has integers in one share and floats in another, the first
share is converted again with floats.

A *chunk* is a file or a piece of one, and a share is a list of chunks. *Evidence* sums up which
kinds of values a column has. A *reading* is the decision for a column: its type and its notation,
such as the order of day and month.

A large text file is cut at line ends. If a cut may have fallen inside a quoted value, the
conversion starts again with whole files.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterator, Sequence
from typing import Any, NamedTuple

import grid
from grid.data.sql import formats, progress, readers, text
from grid.data.sql.arrow import pa
from grid.data.sql.errors import SqlError
from grid.data.sql.files import drift
from grid.data.sql.readers import Chunk, CutInQuotes
from grid.data.sql.reading import advice, blocks, columns, csv_files, findings, json_files, schemas
from grid.data.sql.reading.columns import Evidence, TableEvidence
from grid.data.sql.reading.options import checked
from grid.data.sql.reading.share import Share, read_share
from grid.data.sql.table import Partitions, Table

TASK_BYTES = 32 << 20
"""The amount of input for one task. Parsing this much takes about half a second.

If the script's machine fails, another machine runs the script again and reuses the results of
identical tasks. A different amount would give different tasks. The amount therefore doesn't depend
on the number of machines, which may have changed by then.
"""
FILE_BYTES_MIN = 128 << 10
"""The minimum size that is assumed for a file when work is divided among tasks. Opening a file
takes as long as parsing this many bytes.
"""
COMPRESSION_RATIO = 4
"""The factor by which a compressed file is assumed to expand."""
CSV = ("csv", "tsv")


class Converted(NamedTuple):
    """Nothing makes this, but stored pickles name it."""

    schema: Any
    file: grid.File | None


def to_table(
    name: str,
    kind: str,
    files: Sequence[grid.File],
    partitions: Partitions,
    query: str,
    options: dict[str, Any],
    as_text: tuple[str, ...],
    union_by_name: bool,
) -> Table:
    """Convert `files`, whose format is `kind`, and return them as the table `name`.

    `partitions` has the columns that come from folder names, with a value for each file. A large
    table may omit columns and rows that `query` doesn't need. `options` are those of a call such as
    `read_csv(...)`, and `as_text` names the columns that the query treats as text. With
    `union_by_name`, the files' columns may differ. Raises SqlError if the files
    can't be read or don't fit together.
    """
    options = checked(kind, options) | {"as_text": as_text}
    whole_files = [
        Chunk(
            file,
            kind,
            {key: values[index] for key, values in partitions.items()},
            options=options,
        )
        for index, file in enumerate(files)
    ]
    if kind in CSV and (len(whole_files) > 1 or isinstance(options.get("types"), list)):
        whole_files = _with_model(whole_files)
    # Only a large table is reduced to what the query needs. A small table keeps all its columns, so
    # that the error for a misspelt column can suggest the right name.
    if sum(map(_cost, whole_files)) > TASK_BYTES:
        # An empty `needed_columns` means all columns. `row_limit` is n for
        # `SELECT * FROM t LIMIT n`, and otherwise None.
        needed_columns = text.columns(query)
        row_limit = text.rows(query)
        whole_files = [
            chunk._replace(columns=needed_columns, rows=row_limit) for chunk in whole_files
        ]
    table = _converted_in_parts(name, whole_files, union_by_name)
    # Only the whole table shows whether a column may hold lists. Few tables have one, and the tasks
    # of all others stay the same whichever columns a query computes with.
    if lists := advice.lists_to_keep(query, table.remarks):
        options = whole_files[0].options | {"as_text": (*as_text, *lists)}
        whole_files = [chunk._replace(options=options) for chunk in whole_files]
        return _converted_in_parts(name, whole_files, union_by_name)
    return table


def _converted_in_parts(name: str, whole_files: list[Chunk], union_by_name: bool) -> Table:
    """Convert large files in several chunks each, or whole if a cut falls within quotes."""
    try:
        return _converted(
            name, [chunk for whole_file in whole_files for chunk in _cut(whole_file)], union_by_name
        )
    except CutInQuotes:
        return _converted(name, whole_files, union_by_name)


def _with_model(chunks: list[Chunk]) -> list[Chunk]:
    """Give the other CSV files the first one's layout as their `model`.

    A file without a header takes its column names from the model. If the option `types` is a list,
    it also becomes a dict by those names.
    """
    # `explaining` turns an error of reading into a SqlError that names the file.
    with blocks.explaining(chunks[0]):
        model, _ = csv_files.layout_of(chunks[0])
    names = model.names
    options = dict(chunks[0].options or {})
    if isinstance(types := options.get("types"), list):
        if len(types) > len(names):
            raise SqlError(
                f"{len(types)} types are given, but {chunks[0].file.name} has {len(names)} "
                "columns. Give at most one type for each column"
            )
        options["types"] = dict(zip(names, types, strict=False))
    first, *others = (chunk._replace(options=options) for chunk in chunks)
    return [first, *(chunk._replace(model=model) for chunk in others)]


def _converted(name: str, chunks: list[Chunk], union_by_name: bool) -> Table:
    """Convert the chunks to Parquet in up to two rounds of tasks, and return the table.

    In the first round, each task picks the types that suit its own share. The second round repeats
    the shares that were not written with the types and notations of the whole table.
    """
    # 1. Run the first round. Each result is a `Share`: the evidence, the readings that the task
    # used, its notes, and its Parquet file, which is None if later rows overturned those readings.
    shares = list(_shares(chunks))
    read_task = progress.Named("read", read_share)
    results = list(progress.counted(grid.map(read_task, shares), "reading files", len(shares)))
    evidence = _combined(results)
    options = chunks[0].options or {}
    if not evidence:
        raise SqlError(f"{name} is empty: it has no columns. Name a file that holds data")
    # If only the query's columns were read, an option may rightly name one that has no evidence.
    if not chunks[0].columns:
        _check_named_columns(name, options, evidence)
    # 2. Decide how to read each column of the whole table. Its rules are what the user's options
    # allow, such as a given type or date format.
    rules = {column: columns.rules_of(column, options) for column in evidence}
    readings = columns.decided(evidence, rules)
    # 3. Word the warnings. They come from the tasks' notes, from columns that only some files have
    # (`drift`), and from doubtful readings.
    notes = [note for result in results for note in result.notes]
    file_columns = (each for result in results for each in result.file_columns)
    notes += drift.notes(chunks[0].kind, file_columns, is_partial=bool(chunks[0].columns))
    # The second round will repeat notes of these kinds, which must not be reported twice.
    noted_kinds = {note.kind for note in notes}
    if union_by_name:
        notes = [note for note in notes if not note.kind.startswith(drift.KIND)]
    file_evidence = _by_file(shares, results, evidence)
    # `why_text` says for each column why it stayed text, in case the query gets a type error.
    why_text, remarks = findings.explained(
        name,
        chunks[0].kind,
        evidence,
        readings,
        rules,
        notes,
        options,
        [*itertools.chain(*file_evidence)],
    )
    # 4. Run the second round. Its readers get this schema. A column that the files hold as
    # text gets a string field (`guessed`), which the task then parses as the column's reading says.
    # Any other column gets its final type (`reading.kind`).
    input_schema = pa.schema(
        columns.guessed(column) if evidence[column].is_text else pa.field(column, reading.kind)
        for column, reading in readings.items()
    )
    results = _repeated(shares, results, file_evidence, readings, input_schema, name)
    files = [result.file for result in results if result.file is not None]
    # Some losses show only when values get the type of the whole table.
    late_notes = [
        note for result in results for note in result.notes if note.kind not in noted_kinds
    ]
    return Table(files, why_text=why_text, remarks=(*remarks, *findings.warnings(late_notes)))


def _repeated(
    shares: list[list[Chunk]],
    results: list[Share],
    file_evidence: list[list[TableEvidence]],
    readings: columns.Readings,
    input_schema: Any,
    name: str,
) -> list[Share]:
    """Run the second round, and return the final results of all shares of the table `name`."""
    # One file may have decimal commas and the next one points, so `for_file` adapts the readings to
    # each file. A task reads all its chunks alike, so a share is split where the readings change.
    # If a.csv and b.csv have commas and c.csv has points, their share becomes [a, b] and [c].
    # Each part is (its chunks, their readings, the share's first result, the whole share).
    parts = [
        ([chunk for chunk, _ in part], wanted_readings, result, whole_share)
        for whole_share, per_chunk, result in zip(shares, file_evidence, results, strict=True)
        for wanted_readings, part in itertools.groupby(
            zip(whole_share, per_chunk, strict=True),
            lambda pair: columns.for_file(readings, pair[1]),
        )
    ]
    # From here on, each part is a share of its own.
    shares = [part for part, _, _, _ in parts]
    results = [first_result for _, _, first_result, _ in parts]
    # A first result stands only if the task wrote a file, its share is unsplit, and it used the
    # wanted readings. Those are compared as lists, so that the order of columns counts too.
    to_repeat = {
        index: wanted_readings
        for index, (part, wanted_readings, result, whole_share) in enumerate(parts)
        if result.file is None
        or len(part) < len(whole_share)
        or [*result.readings.items()] != [*wanted_readings.items()]
    }
    # Each call is `read_share(chunks, readings, input_schema)`.
    new_results = grid.map(
        progress.Named("read", read_share),
        [shares[index] for index in to_repeat],
        [*to_repeat.values()],
        [input_schema] * len(to_repeat),
    )
    for index, result in zip(to_repeat, new_results, strict=True):
        if result.file is None:
            raise SqlError(
                f"the columns of {shares[index][0].file.name} don't fit those of the other files "
                f"of {name}. Read that file as a table of its own"
            )
        results[index] = result
    return results


def _combined(results: list[Share]) -> TableEvidence:
    """Add up the evidence of all shares, for each column."""
    evidence: TableEvidence = {}
    for result in results:
        for name, column_evidence in _respelled(result, evidence):
            evidence[name] = evidence.get(name, Evidence()) + column_evidence
    return evidence


def _by_file(
    shares: list[list[Chunk]], results: list[Share], names: Collection[str]
) -> list[list[TableEvidence]]:
    """Return the evidence of whole files: `result[i][j]` is for the file of chunk j of share i.

    A large file spans several shares, but must be read in one notation. Its chunks therefore all
    get the same dict, to which each adds its evidence. For example:

        shares:  [a.csv, start of b.csv]  [end of b.csv]
        result:  [A, B]                   [B]              (both B are one object)

    The dict covers only columns whose notation differs between countries. `names` has the table's
    spelling of each column.
    """
    by_share = []
    current_file: TableEvidence = {}
    for chunks, result in zip(shares, results, strict=True):
        per_chunk = []
        for chunk in chunks:
            if not chunk.start:  # A new file begins.
                current_file = {}
            per_chunk.append(current_file)
        # `by_chunk` has a column's separate evidence for each chunk of the share. `kinds` has the
        # notations that fit a chunk's values, and is false if it has no values or only text.
        for name, column_evidence in _respelled(result, names):
            for file_evidence, chunk_evidence in zip(
                per_chunk, column_evidence.by_chunk, strict=False
            ):
                if chunk_evidence.kinds:
                    file_evidence[name] = (
                        file_evidence[name] + chunk_evidence
                        if name in file_evidence
                        else chunk_evidence
                    )
        by_share.append(per_chunk)
    return by_share


def _respelled(result: Share, names: Collection[str]) -> Iterator[tuple[str, Evidence]]:
    """Pair the evidence of each column of `result` with its spelling among the table's `names`."""
    return zip(schemas.respelled([*result.evidence], names), result.evidence.values(), strict=True)


def _check_named_columns(name: str, options: dict[str, Any], column_names: Collection[str]) -> None:
    """Raise SqlError if an option is about a column that the table `name` doesn't have."""
    folded_names = {*map(schemas.folded, column_names)}
    for key in ("types", "dateformat", "timestampformat"):
        for column in options[key] if isinstance(options.get(key), dict) else ():
            if schemas.folded(column) not in folded_names:
                raise SqlError(
                    f"the option {key} names the column {column}, but {name} has only "
                    f"{', '.join(column_names)}. Correct the name in the option"
                )


def _cut(chunk: Chunk) -> Iterator[Chunk]:
    """Split a large text file into chunks at line ends. Yield it whole if it can't be split."""
    # Binary and compressed files can't be read from the middle. If `rows` is set, the query needs
    # only the start of the file.
    file = chunk.file
    if (
        file.size <= TASK_BYTES
        or chunk.kind in ("arrow", "xlsx")
        or formats.codec_of(file)
        or chunk.rows is not None
    ):
        yield chunk
        return
    # Later chunks don't see the header, so each carries the file's layout and first line.
    layout = None
    if chunk.kind in CSV:
        with blocks.explaining(chunk):
            layout, can_cut = csv_files.layout_of(chunk)
    with file.open("rb") as data:
        first_line = data.readline(readers.BLOCK_BYTES)
        if chunk.kind not in CSV:
            # JSON can be cut only if it has one record on each line.
            can_cut = first_line.endswith(b"\n") and json_files.is_record(first_line)
        if not can_cut:
            yield chunk
            return
        start = 0
        while start < file.size:
            data.seek(min(start + TASK_BYTES, file.size))
            data.readline()
            yield chunk._replace(
                file=file.part(start, data.tell() - start),
                first_line=first_line,
                start=start,
                layout=layout,
            )
            start = data.tell()


def _cost(chunk: Chunk) -> int:
    """Estimate the work of parsing `chunk`, as a number of uncompressed bytes."""
    is_compressed = formats.codec_of(chunk.file) or chunk.kind == "xlsx"
    return max(FILE_BYTES_MIN, chunk.file.size * (COMPRESSION_RATIO if is_compressed else 1))


def _shares(chunks: list[Chunk]) -> Iterator[list[Chunk]]:
    """Group consecutive chunks into one list for each task."""
    share = []
    size = 0
    for chunk in chunks:
        share.append(chunk)
        size += _cost(chunk)
        if size >= TASK_BYTES:
            yield share
            share = []
            size = 0
    if share:
        yield share


read_files = read_share
"""Nothing calls this, but stored pickles name it."""
