"""Converts a share of a table's files, which is the input of one task, to a Parquet file.

Text files declare no types, and no task sees all rows of a table. `convert.py` therefore submits
`read_share` as a task for each share, and chooses one schema from what the tasks report.

- A *share* is a list of *chunks*, which are whole files or ranges of lines. The reader of a format
  yields a chunk as *blocks*, which are Arrow tables whose text has not been parsed yet, and as
  `Note`s, which are warnings.
- A column's *evidence* says which types and notations fit all cells so far. A notation is a way to
  write values, such as with a decimal comma.
- A column's *reading* is the type and the notation that are chosen from its evidence.

To read most data only once, the task guesses the readings from its first block and starts writing.
Suppose that `price` has only integers there, and a later block has `2.5`. That *overturns* the
guess. The task reads on to complete its evidence, but returns no file. The script then submits the
share again, with the readings of the whole table. That second pass adds nothing to the evidence.

`_Reader.tables` is a pipeline that Parquet's writer pulls:

1. `_blocks` reads the chunks, and sets their notes aside.
2. `_block_groups` groups small blocks, so that they can be handled in one step.
3. `_examine_and_parse` adds the rows to the share's evidence, checks the guess, and parses them.
4. `_record_details` records the spellings of numbers, and the evidence of each chunk by itself.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, NamedTuple

import grid
from grid.data.sql import formats
from grid.data.sql.arrow import pa
from grid.data.sql.engine import local
from grid.data.sql.errors import SqlError
from grid.data.sql.readers import Chunk, Note
from grid.data.sql.reading import blocks, columns, schemas
from grid.data.sql.reading.columns import Evidence, Readings, TableEvidence

DICTIONARY_BYTES_MAX = 128 << 10
"""The size at which Parquet's writer gives up a column's dictionary. With its default of 1 MiB, it
spends half of its time on dictionaries for columns whose values don't repeat.
"""
RUN_BYTES = 1 << 20
"""The amount of small blocks that are typed together."""


class Share(NamedTuple):
    """The outcome of reading one share."""

    evidence: TableEvidence
    readings: Readings
    """The type and notation of each column, as guessed from the first block or as given."""
    file: grid.File | None
    """The Parquet file, or None if later rows overturned `readings`."""
    notes: list[Note]
    file_columns: tuple[tuple[str, tuple[str, ...]], ...] = ()
    """The file's name and the names of the columns, for each chunk. One without rows has none."""


def read_share(
    chunks: list[Chunk], decided: Readings | None = None, input_schema: Any = None
) -> Share:
    """Store the rows of `chunks` as one Parquet file.

    In the second pass, `decided` has the type and notation of each column, and `input_schema` is
    the matching Arrow schema for `blocks.read`. Without `decided`, the types are guessed from the
    first block. Raises SqlError if a file can't be read.
    """
    with local.scratch() as folder:
        reader = _Reader(chunks, decided, input_schema)
        tables = reader.tables()
        # The writer needs its schema up front, and reading the first block sets `reader.readings`.
        head = [*itertools.islice(tables, 1)]
        schema = pa.schema({name: each.kind for name, each in (reader.readings or {}).items()})
        batches = (
            batch
            for table in itertools.chain(head, tables)
            for batch in schemas.conformed(table, schema, reader.file).to_batches()
        )
        try:
            formats.write_parquet(
                pa.RecordBatchReader.from_batches(schema, batches),
                folder / "rows.parquet",
                dictionary_pagesize_limit=DICTIONARY_BYTES_MAX,
            )
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as error:
            raise SqlError(
                f"can't read {reader.file}: {error}. "
                "If the file is valid, report this as a bug of peergrid"
            ) from None
        file = grid.store(folder / "rows.parquet", move=True) if reader.is_whole else None
        notes = [*reader.notes.values()]
        file_columns = tuple((name, (*names,)) for name, names in reader.file_columns)
        return Share(reader.outcome(), dict(reader.readings or {}), file, notes, file_columns)


class _Block(NamedTuple):
    rows: Any
    """An Arrow table, as a reader has yielded it."""
    file: str
    row: int | None
    """The number of its first row in the file, or None if that is unknown."""
    chunk: int
    """The index of its chunk in the share."""


def _block_groups(blocks: Iterator[_Block]) -> Iterator[list[_Block]]:
    """Group consecutive blocks that have the same schema, until a group has `RUN_BYTES`.

    The first block stays alone. It always adds to the evidence, so `_Reader.tables` would have to
    process its group twice.
    """
    yield from ([first] for first in itertools.islice(blocks, 1))
    group: list[_Block] = []
    size = 0
    for block in blocks:
        if group and not block.rows.schema.equals(group[0].rows.schema, check_metadata=True):
            yield group
            group = []
            size = 0
        group.append(block)
        size += block.rows.get_total_buffer_size()
        if size >= RUN_BYTES:
            yield group
            group = []
            size = 0
    if group:
        yield group


class _Reader:
    """Gathers the evidence of a share's blocks, and parses them until the guess is overturned.

    `evidence` changes with the blocks, whereas `readings` is fixed by the first block, or given in
    the second pass. `is_whole` turns false for good once the two disagree. `_chunk_evidence` and
    `_spellings` don't affect the file. They are only reported to the script, by `outcome`.
    """

    def __init__(self, chunks: list[Chunk], decided: Readings | None, input_schema: Any) -> None:
        self.readings = decided
        """The types in which the file is written. Once set, they stay, even if overturned."""
        self.evidence: TableEvidence = {}
        self.notes: dict[tuple[str, str], Note] = {}
        """One note for each kind of note and file name."""
        self._chunk_evidence: dict[tuple[str, int], Evidence] = {}
        """The evidence of single chunks, by the column's name and the chunk's index."""
        self._spellings: dict[str, Any] = {}
        """The distinct texts that were seen in each numeric column, up to a limit."""
        self.is_whole = True
        """True as long as `readings` suits all blocks, so that the written file is complete."""
        first = chunks[0]
        self.file = first.file.name
        """The name of the file that is being parsed, for error messages."""
        self.file_columns = [(chunk.file.name, dict[str, None]()) for chunk in chunks]
        """Each chunk's file name, and an ordered set of the columns in which it has rows."""
        self._chunks = chunks
        self._input_schema = input_schema
        self._is_second_pass = decided is not None
        # `_rules(name)` gives the types and notations that the user's options allow for a column.
        self._rules = functools.cache(functools.partial(columns.rules_of, options=first.options))

    def tables(self) -> Iterator[Any]:
        """Yield the typed rows. After a decision is overturned, only gather evidence."""
        for group in _block_groups(self._blocks()):
            # Typing a block has a high fixed cost, so the blocks of small files are typed together.
            # But new evidence quotes cells with their file and row, which the joined block doesn't
            # know. If the evidence changes, we therefore roll back and take the blocks one by one.
            if len(group) > 1:
                saved_state = dict(self.evidence), self.readings, self.is_whole
                table = self._examine_and_parse(
                    group[0]._replace(rows=pa.concat_tables(b.rows for b in group))
                )
                # The evidence is unchanged, so the result for the joined block stands.
                if self.evidence == saved_state[0]:
                    self._record_details(group)
                    if self.is_whole:
                        yield table
                    continue
                self.evidence, self.readings, self.is_whole = saved_state
            for block in group:
                table = self._examine_and_parse(block)
                self._record_details([block])
                if self.is_whole:
                    yield table

    def outcome(self) -> TableEvidence:
        """Return the evidence of all blocks, with that of each chunk and a sample of the cells."""
        chunks = range(len(self._chunks))
        nothing = Evidence()
        by_column = {}
        for name, evidence in self.evidence.items():
            by_chunk = tuple(self._chunk_evidence.get((name, index), nothing) for index in chunks)
            cells: tuple[str, ...] = ()
            if name in self._spellings:
                cells = columns.sampled(self._spellings[name], evidence, self._rules(name))
            by_column[name] = replace(evidence, by_chunk=by_chunk, cells=cells)
        return by_column

    def _record_details(self, group: list[_Block]) -> None:
        """Update `_spellings` and `_chunk_evidence` from blocks that are already in `evidence`.

        They answer two questions that the share's combined evidence can't:

        - `_spellings`: would two texts become one number, like the codes 250.1 and 250.10?
        - `_chunk_evidence`: which notations does each file allow by itself? One file may have
          decimal commas and another decimal points.
        """
        rows = pa.concat_tables(block_rows.rows for block_rows in group)
        # These are the numbers of distinct cells to collect. Integers have few spellings, so we
        # keep only a small sample, in case later rows turn the column into floats.
        limits = {pa.int64(): columns.RETURNED_CELLS_MAX, pa.float64(): columns.CELLS_MAX}
        for index, (name, field) in enumerate(zip(self._names(rows), rows.schema, strict=True)):
            share_evidence = self.evidence.get(name) or Evidence()
            cells = self._spellings.get(name, pa.array([], pa.string()))
            # `kinds` maps each notation that still fits to its type. The limit is 0 for a column
            # that can't be numeric.
            limit = max(
                (limits.get(kind, 0) for kind in (share_evidence.kinds or {}).values()), default=0
            )
            # A "guessed" field is text that awaits parsing. The format's reader has typed the
            # others.
            if columns.is_guessed(field) and len(cells) < limit:
                self._spellings[name] = pa.chunked_array(
                    [cells, *rows.column(index).chunks]
                ).unique()
            # A chunk needs its own evidence only if the column's spelling may vary by country
            # (`is_regional`).
            for block_rows, file, first_row, chunk_index in (
                group if share_evidence.is_regional else ()
            ):
                # Take the chunk's evidence so far. If the group ends in chunk 0, no other chunk
                # has been read yet, so that is the share's evidence.
                chunk_evidence = (
                    self._chunk_evidence.get((name, chunk_index), Evidence())
                    if group[-1].chunk
                    else share_evidence
                )
                self._chunk_evidence[name, chunk_index] = columns.examined_alone(
                    chunk_evidence,
                    share_evidence,
                    block_rows.column(index),
                    field,
                    self._rules(name),
                    file,
                    first_row,
                )

    def _names(self, rows: Any) -> list[str]:
        """Return the block's column names as earlier blocks spell them, such as `id` for `ID`."""
        return schemas.respelled(rows.schema.names, self.evidence or self.readings or ())

    def _blocks(self) -> Iterator[_Block]:
        """Yield the blocks of all chunks, and record their notes and their columns."""
        for index, chunk in enumerate(self._chunks):
            row = 1
            for block in blocks.read(chunk, self._input_schema):
                if isinstance(block, Note):
                    self.notes.setdefault((block.kind, block.file), block)
                    continue
                # Row numbers are unknown in a chunk that starts in the middle of its file.
                yield _Block(block, chunk.file.name, None if chunk.start else row, index)
                row += len(block)
                unnamed = block.schema.metadata or ()
                names = (name for name in block.schema.names if name.encode() not in unnamed)
                self.file_columns[index][1].update(dict.fromkeys(names if len(block) else ()))

    def _examine_and_parse(self, block: _Block) -> Any:
        """Add a block to the evidence, and return its rows parsed by `readings`.

        If `is_whole` is false afterwards, the rows are returned unparsed and must not be written.
        """
        rows, self.file, row, _ = block
        names = self._names(rows)
        # Examining a column parses it in each notation that fits. Keep those results, by column, so
        # that it needn't be parsed again below.
        parsed_values: dict[str, Any] = {}
        fields = [*zip(names, rows.schema, rows.columns, strict=True)]
        if not self._is_second_pass:
            for name, field, values in fields:
                earlier_evidence = self.evidence.get(name) or Evidence()
                self.evidence[name], parsed_values[name] = columns.examined(
                    earlier_evidence, values, field, self._rules(name), self.file, row
                )
            new_readings = columns.decided(
                self.evidence, {n: self._rules(n) for n in self.evidence}
            )
            # The first block fixes the guess. It is overturned if the evidence so far calls for
            # other types, or if only reading the file again can give a column its type.
            self.readings = new_readings if self.readings is None else self.readings
            self.is_whole = self.is_whole and new_readings == self.readings
            self.is_whole = self.is_whole and not any(
                _needs_rereading(field, new_readings[name].kind) for name, field, _ in fields
            )
        assert self.readings is not None
        # A column that first appears in a later block is not in the file's schema.
        self.is_whole = self.is_whole and self.readings.keys() >= {*names}
        if not self.is_whole or not names:
            return rows
        # Only "guessed" fields, which are still text, need parsing.
        return pa.table(
            {
                name: columns.typed(
                    values, self.readings[name], self._rules(name), parsed_values.get(name, {})
                )
                if columns.is_guessed(field)
                else values
                for name, field, values in fields
            }
        )


def _needs_rereading(field: Any, kind: Any) -> bool:
    """Return whether a cast can't be trusted to give the values of `field` the type `kind`.

    A number or a time that is cast to text loses the file's spelling. A cast between structs drops
    the member `ID` if `kind` calls it `id`. In both cases, the file must be read again as `kind`.
    """
    if columns.is_guessed(field) or field.type in (kind, pa.null()):
        return False
    return bool(kind == pa.string() or columns.is_any_case(field))
