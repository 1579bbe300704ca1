"""Derives a table's schema from the footers of its files, and finds the files that don't fit it.

Columns are matched by name, in any case. A column whose types differ gets a type that holds them
all. A few such types hold only most values: a float holds integers up to 2**53, and nanoseconds
reach from 1677 to 2262. If a file's statistics don't prove that its values fit, the file is marked
for rewriting, which checks each value.

Such a file is *unfit* for that column. So is a file that spells the column's name differently, or
stores it in a type that DataFusion can't convert while it scans. For example:

    a.parquet     b.parquet      the table's column
    n: int32      n: int64       int64
    n: int64      n: float64     float64; a.parquet is unfit unless its values are within 2**53
    n: int64      N: int64       int64, named n; b.parquet is unfit
    n: int64      n: a list      a conflict: no query can read it

A `kind` is an Arrow type, and `types.queried` gives the type that a query sees for a stored one. A
*partition column* has one value for each file, such as that from the folder name `year=2024`.

A *declared* table already has a schema, for example from a Delta log or because `refit.py` has
rewritten its files. Its names and types are kept, and its values are trusted to fit.

Unfit files and clashing types are only recorded here, because the query may not use the column.
`catalog.py` acts on them if it does.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from grid.data.sql.arrow import pa
from grid.data.sql.engine import footers
from grid.data.sql.errors import SqlError
from grid.data.sql.parquet import nested, types
from grid.data.sql.table import Table


@dataclass
class TableLayout:
    """The schema of a table, and the columns that can't be scanned as they are."""

    schema: Any
    unfit: dict[str, list[int]] = field(default_factory=dict)
    """The indexes of the files that must be rewritten before a query can read each column."""
    conflicts: set[str] = field(default_factory=set)
    """The columns that can't be read at all, because their types have no common type."""
    differences: dict[str, str] = field(default_factory=dict)
    """A sentence that names two files and their types, for each column whose types differ."""
    gaps: dict[str, str] = field(default_factory=dict)
    """The error for each column that some files lack. `catalog.py` fills it in."""


@dataclass(frozen=True)
class _Variant:
    """The name and the stored type that a column has in some of the table's files."""

    name: str
    kind: Any
    files: list[int]


def of_table(
    table: Table, schemas: Sequence[tuple[Any, list[int]]], footer: Callable[[int], Any]
) -> TableLayout:
    """Return the layout of `table`. Raises SqlError if a file has two columns of one name.

    `schemas` pairs each distinct stored schema with the indexes of its files. `footer` reads the
    footer of the file with an index, and is called only where types differ.
    """
    is_declared = table.schema is not None
    variants_by_column = _variants(table, schemas)
    # Choose one type for each column, and find the files that are unfit for it.
    layout = TableLayout(None)
    fields = []
    for name, variants in variants_by_column.items():
        if is_declared:
            kind = types.queried(table.schema.field(name).type)
        else:
            kind, differing_pair = _common(variants, footer)
            if differing_pair:
                one, other = (
                    f"{types.queried(each.kind)} in {table.path(each.files[0])}"
                    for each in differing_pair
                )
                layout.differences[name] = f"the column {name} is {one}, but {other}"
        # None means that the files' types clash. That is harmless for a partition column, which is
        # not read from the files: the null type lets `catalog.py` use the type of its values. Any
        # other column gets a made-up type, so that the table can still be registered.
        if kind is None and name in table.partitions:
            kind = pa.null()
        elif kind is None:
            is_flat = not any(nested.shape(each.kind) for each in variants)
            kind = pa.string() if is_flat else types.queried(variants[0].kind)
            # With `union_by_name` (`mixes`), a flat column of clashing types is read as text.
            if not (table.mixes and is_flat):
                layout.conflicts.add(name)
        # Find the files that must be rewritten before the column can be scanned as `kind`.
        unfit_files: list[int] = []
        if name not in table.partitions:
            for variant in variants:
                unfit_files += _unfit(variant, name, kind, None if is_declared else footer)
        if unfit_files:
            layout.unfit[name] = unfit_files
        if is_declared:
            fields.append(table.schema.field(name).with_type(kind))
        else:
            # The column is NOT NULL only if all files have one schema, and that schema says so.
            is_required = len(schemas) == 1 and not all(
                schemas[0][0].field(each.name).nullable for each in variants
            )
            fields.append(pa.field(name, kind, not is_required))
    if not is_declared:
        # The partition columns were matched first, but they are shown last.
        fields = fields[len(table.partitions) :] + fields[: len(table.partitions)]
    layout.schema = pa.schema(fields)
    return layout


def _variants(table: Table, schemas: Sequence[tuple[Any, list[int]]]) -> dict[str, list[_Variant]]:
    """Return the spellings and types that each of the table's columns has in the files."""
    is_declared = table.schema is not None
    # Of two names that differ only in case, the first is used.
    names = dict.fromkeys(table.schema.names if is_declared else table.partitions)
    for schema, files in () if is_declared else schemas:
        file_columns = schema.names
        if len({*file_columns}) < len(file_columns):
            duplicate = next(name for name in file_columns if file_columns.count(name) > 1)
            raise SqlError(
                f"{table.path(files[0])} has two columns named {duplicate}. Rename one of them"
            )
        table_columns = list(names)
        names |= {
            name: None
            for name in file_columns
            # `match` finds the table's spelling of a name, so None means a new column.
            if types.match(name, file_columns, table_columns) is None
        }
    variants_by_column: dict[str, list[_Variant]] = {name: [] for name in names}
    for schema, files in schemas:
        file_columns = schema.names
        for each in schema:
            name = (
                each.name
                if each.name in names
                else types.match(each.name, file_columns, list(names))
            )
            if name is not None:
                variants_by_column[name].append(_Variant(each.name, each.type, files))

    return variants_by_column


def _common(variants: list[_Variant], footer: Callable[[int], Any]) -> tuple[Any, list[_Variant]]:
    """Return a column's type, or None if it has none, and two variants that differ, if any do.

    The two variants are only for messages. Unlike `_widest`, this function consults the footers.
    """
    kind, differing_pair = _widest(variants)
    if differing_pair:
        # A writer that sees no values has to make up a type, as pandas does with float. Choose
        # again without such files. If the types clash, ignore each file in which the column has
        # only nulls. Otherwise ignore only files without rows, so a float column of nulls beside
        # integers still makes the column a float.
        def has_a_say(file_index: int, name: str) -> bool:
            return (
                footers.has_values(footer(file_index), name)
                if kind is None
                else footer(file_index).num_rows > 0
            )

        non_empty = [
            _Variant(variant.name, variant.kind, files)
            for variant in variants
            if (
                files := [
                    file_index
                    for file_index in variant.files
                    if has_a_say(file_index, variant.name)
                ]
            )
        ]
        if kind is None or non_empty:
            kind, differing_pair = _widest(non_empty)
    is_widened_to_ns = (
        differing_pair and kind is not None and pa.types.is_timestamp(kind) and kind.unit == "ns"
    )
    # Unless the statistics prove that all values are in the range of nanoseconds, use microseconds.
    # Dates such as 9999-12-31 are more common than values that need nanoseconds.
    if is_widened_to_ns and any(
        _unfit(variant, variant.name, kind, footer) for variant in variants
    ):
        kind = pa.timestamp("us", kind.tz)
    return kind, differing_pair


def _widest(variants: list[_Variant]) -> tuple[Any, list[_Variant]]:
    """Return a type that holds all `variants`, or None, and two that differ, if any do."""
    typed = [each for each in variants if not pa.types.is_null(each.kind)]
    kinds = [types.queried(each.kind) for each in typed]
    kind = kinds[0] if kinds else pa.null()
    differing_pair = list[_Variant]()
    for index, variant_kind in enumerate(kinds):
        if variant_kind != kinds[0]:
            # The message names an earlier variant that clashes with this one, or else the first.
            other_index = next(
                (n for n in range(index) if types.wider(variant_kind, kinds[n]) is None), 0
            )
            differing_pair = [typed[other_index], typed[index]]
            if (kind := types.wider(kind, variant_kind)) is None:
                break
    return kind, differing_pair


def _unfit(
    variant: _Variant, name: str, kind: Any, footer: Callable[[int], Any] | None
) -> list[int]:
    """Return the files of `variant` that DataFusion can't scan as the column `name` of type `kind`.

    Without `footer`, all values are trusted to fit.
    """
    # This has (stored type, wanted type) for the column, or for each leaf of a nested one. It is
    # None if DataFusion can't convert them.
    pairs = types.pairs(variant.kind, kind)
    if pairs is None or variant.name != name:
        return variant.files
    # A limit is the greatest magnitude that survives a cast, such as 2**53 from int64 to float.
    limits = [limit for pair in pairs if (limit := types.limit(*pair)) is not None]
    if not limits or footer is None:
        return []
    return [at for at in variant.files if not footers.is_within(footer(at), name, min(limits))]
