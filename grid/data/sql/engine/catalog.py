"""Declares a query's tables in a DataFusion session, from the footers of their Parquet files.

This code runs in a task, before the query is planned. Each table becomes a folder of symbolic links
to its files, and a DataFusion view that scans this folder. A partition column, which has one value
for each file, becomes a level of Hive-style folders: `table0/year=2024/00000007.parquet`.

A table's files may disagree about their columns. `layout.py` merges their schemas into a
`TableLayout`, which also lists the columns that DataFusion can't scan as they are stored. A column
is *unfit* if some files must be rewritten first (`refit.py`), and *conflicting* if its types in
different files have no common type. A *gap* is a column that some files lack (`files/drift.py`).

None of this matters unless the query reads that column. To find out, we scan the column under a
made-up name, called its *mark*, and search the optimized plan for that name. If the mark is there,
`register` asks for the rewrite or refuses the query.

For example, the column `id` holds UUIDs and is scanned as `grid_unfit_0_3_` (table 0, column 3).
The optimizer removes unused columns, so that name is in the plan of `SELECT id FROM t`, but not in
the plan of `SELECT count(*) FROM t`.

While it reads the footers, `register` also gathers what planning needs from them: the size of the
data, the sums that may overflow, and whether the files' statistics can be trusted.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import urllib.parse
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from grid.data.sql import text
from grid.data.sql.arrow import pa, pq
from grid.data.sql.engine import footers, layout, refit
from grid.data.sql.engine.session import configure, frame_of, register_views
from grid.data.sql.errors import SqlError
from grid.data.sql.files import drift, partitions, signatures
from grid.data.sql.parquet import types
from grid.data.sql.table import NULL_PARTITION, Partitions, Table, Tables, queries_of

NAME_BYTES_MAX = 255
"""The longest name that file systems allow for a folder."""
PIECE_CHARS = 16
"""A partition value that is too long for one folder name is cut into pieces of this many
characters. A character takes up to 12 bytes once it is percent-encoded.
"""
SAMPLED_FILES_MAX = 3
SAMPLED_ROWS = 1000
"""The number of rows that `sample` reads from each of up to `SAMPLED_FILES_MAX` files."""
SAMPLE_BUFFER_BYTES = 64 << 10
"""The size of one read for a sample. Without it, Arrow would read a row group's whole column."""

_Layouts: TypeAlias = dict[str, layout.TableLayout]
"""The layout of each table, by its name."""

_Column: TypeAlias = tuple[str, str]
"""The names of a table and of one of its columns."""


class Registered(NamedTuple):
    """The facts that `register` learned from the footers of a query's Parquet files."""

    size: int
    """The estimated memory for the columns that the query reads, in bytes."""
    huge: set[str]
    """The names of the integer columns whose sums might overflow 64 bits."""
    check: Callable[..., None]
    """The function that warns of doubtful comparisons of text, to be passed to `frame_of`."""


def register(
    session: Any,
    tables: Tables,
    paths: Sequence[str],
    folder: Path,
    query: str = "",
    frugal: bool = False,
) -> Registered:
    """Register `tables` in the session, and return what their files' footers reveal.

    `paths` has the local path of each file, in the order of the tables and their files. DataFusion
    would treat special characters in a path as patterns or escapes, so it is given symbolic links
    in `folder` instead. Each link is named after the file's index in `paths`.

    If `query` is given, text is scanned as Arrow's string views, which filters read faster. The
    query still sees ordinary strings. `frugal` asks for views that need less memory.

    Raises SqlError if a file is not valid Parquet, a view is invalid, or `query` uses a column
    that some files lack or whose types are incompatible. Raises `refit.Needed` if `query` can't
    read some files as they are.
    """
    from grid.data.sql.language.checker import Checker

    queries = queries_of(query, tables)
    totals = _FooterTotals(queries)
    # Each table takes its own files from this one iterator. `first_file` counts those taken.
    numbered_paths = enumerate(paths)
    first_file = 0
    layouts: _Layouts = {}
    linked_tables: list[tuple[Table, list[Path]]] = []
    # This maps the marks of all tables to the columns that they stand for.
    marks: dict[str, _Column] = {}
    for table_index, (name, table) in enumerate(tables.items()):
        # An SQL view has no files, and is registered in step 4.
        if table.view:
            continue
        # 1. Link each file into the folder of its partition, and gather facts from its footer.
        root = folder / f"table{table_index}"
        root.mkdir()
        table = _as_declared(table, paths[first_file:])
        first_file += len(table.files)
        linked = _link_files(table, root, numbered_paths, totals)
        linked_tables.append((table, linked.links))
        # 2. Merge the files' schemas into one, and mark the columns that can't be scanned.
        table_layout = layouts[name] = _layout_of(table, linked, totals.read_columns, queries)
        marked_columns = {*table_layout.unfit, *table_layout.conflicts, *table_layout.gaps}
        mark_by_column = {
            column: f"grid_unfit_{table_index}_{position}_"
            for position, column in enumerate(table_layout.schema.names)
            if column in marked_columns
        }
        marks |= {mark: (name, column) for column, mark in mark_by_column.items()}
        # 3. Register the scan. With nested columns, reading only the needed fields saves more than
        # string views do.
        schema = table_layout.schema
        uses_string_views = bool(query) and not any(map(pa.types.is_nested, schema.types))
        frame = _scan(session, root, table, schema, linked, mark_by_column, uses_string_views)
        session.register_view(text.quoted(name), frame)
    # DataFusion answers from a file's statistics where it can, so it must not see misleading ones.
    # For example, they ignore NaN, and a column of 1.0 and NaN would be read as all 1.0.
    if totals.has_bad_stats:
        configure(session, {"execution.collect_statistics": False})
    huge_columns = {name for name, bound in totals.sum_bounds.items() if bound >= 1 << 63}
    # A view may compute a column of any name.
    has_views = len(linked_tables) < len(tables)
    check = Checker(
        lambda name, column: sample(tables[name], column),
        has_nulls=lambda column: (
            has_views or any(_has_nulls(*each, column) for each in linked_tables)
        ),
    ).check
    # 4. Now that all tables exist, add the SQL views, and search the query's plan for marks.
    facts = Registered(totals.size, huge_columns, check)
    _add_views_and_check_marks(session, tables, query, facts, layouts, marks, frugal)
    return facts


class _FooterTotals:
    """Adds up what the footers of all tables' files say about the columns that `queries` use."""

    def __init__(self, queries: list[str]) -> None:
        self._summed_columns = {name for each in queries for name in text.summed(each)}
        self.read_columns = _read_columns(queries)
        """The columns that a search of the queries' text has found. An empty set means all."""
        self.size = 0
        self.sum_bounds: Counter[str] = Counter()
        """This bounds the absolute sum of each summed column, over all files that have its name."""
        self.has_bad_stats = False

    def add(self, footer: Any) -> None:
        """Count one file."""
        self.size += footers.memory_bytes(footer, self.read_columns)
        self.sum_bounds.update(footers.sum_bounds(footer, self._summed_columns))
        self.has_bad_stats = (
            self.has_bad_stats
            or footers.has_constant_floats(footer, self.read_columns)
            or footers.has_partial_statistics(footer, self.read_columns)
        )


class _Linked(NamedTuple):
    """A table's files, as links in the folders of their partitions."""

    links: list[Path]
    levels_by_partition: Mapping[str, Collection[str]]
    """Maps each partition column to the keys of its folder levels."""
    files_by_schema: dict[Any, list[int]]
    """The positions within the table of the files that have each schema."""
    example_by_schema: dict[Any, str]
    """The name of one file for each schema. A file without rows can't spoil a result."""
    has_enum: bool
    """True if the first file has an ENUM, which DataFusion by itself would take for bytes."""


def _link_files(
    table: Table, root: Path, numbered_paths: Iterator[tuple[int, str]], totals: _FooterTotals
) -> _Linked:
    """Take the table's files from `numbered_paths`, link them below `root`, and count them."""
    # A partition column that is a gap gets no folders, because it is scanned under a mark.
    folder_gaps = drift.recorded_gaps(table, table.partitions)
    levels_by_partition = {
        key: _folder_levels(f"{key}_0_" if _may_be_stored(table, key) else key, values)
        for key, values in table.partitions.items()
        if key not in folder_gaps
    }
    links: list[Path] = []
    files_by_schema: dict[Any, list[int]] = {}
    example_by_schema: dict[Any, str] = {}
    # Each entry is (Parquet schema, Arrow schema, stored schema). `_stored_schema` fills it.
    schema_cache: list[tuple[Any, Any, Any]] = []
    for position, (path_index, path) in enumerate(
        itertools.islice(numbered_paths, len(table.files))
    ):
        # The folder has one level for each key, as in `table0/year=2024/month=5`.
        link_folder = root.joinpath(
            *(
                f"{key}={values[position]}"
                for each in levels_by_partition.values()
                for key, values in each.items()
            )
        )
        link_folder.mkdir(parents=True, exist_ok=True)
        links.append(link_folder / f"{path_index:08}.parquet")
        links[position].symlink_to(path)
        footer = _footer(table, links, position)
        totals.add(footer)
        schema = _stored_schema(footer, schema_cache)
        files_by_schema.setdefault(schema, []).append(position)
        if footer.num_rows:
            example_by_schema.setdefault(schema, table.path(position))
    has_enum = any(each.converted_type == "ENUM" for first in schema_cache[:1] for each in first[0])
    return _Linked(links, levels_by_partition, files_by_schema, example_by_schema, has_enum)


def _layout_of(
    table: Table, linked: _Linked, read_columns: set[str], queries: list[str]
) -> layout.TableLayout:
    """Return the table's layout, with the columns that some of its files lack."""
    table_layout = layout.of_table(
        table, list(linked.files_by_schema.items()), functools.partial(_footer, table, linked.links)
    )
    columns = table_layout.schema.names
    examples = [(file, schema) for schema, file in linked.example_by_schema.items()]
    gaps = drift.parquet_gaps(table, examples, read_columns, queries)
    table_layout.gaps = drift.recorded_gaps(table, columns) | {
        column: gaps[column.lower()] for column in columns if column.lower() in gaps
    }
    return table_layout


def _may_be_stored(table: Table, key: str) -> bool:
    """Return whether files without a folder for the partition column `key` supply its values."""
    return table.mixes and None in table.partitions.get(key, ())


def _has_nulls(table: Table, links: list[Path], column: str) -> bool:
    """Return whether `table` has a column of this lower-case name that may have a null."""
    for key, values in table.partitions.items():
        if key.lower() == column:
            return None in values or NULL_PARTITION in values
    all_footers = (_footer(table, links, at) for at in range(len(links)))
    counts = [footers.null_counts(each, column) for each in all_footers if each.num_rows]
    # A file that lacks the column has no counts.
    return any(counts) and any(each != {0} for each in counts)


def _read_columns(queries: list[str]) -> set[str]:
    """Return lower-case words that include each column that `queries` read.

    The result is empty if they may read any column.
    """
    words_by_query = list(map(text.columns, queries))
    if not all(words_by_query):
        return set()
    return {name for words in words_by_query for name in words}


def _as_declared(table: Table, paths: Sequence[str]) -> Table:
    """Return `table` with its partitions in the types that its first file declares.

    Their present types are guesses from the folder names, whose text is in `table.spelled`. For
    example, `state=06` was taken for an integer. `paths` begins with the first file's local path.
    """
    if not table.spelled:
        return table
    footer = _footer(table, [Path(paths[0])], 0)
    own, hinted = partitions.own_types(footer), partitions.hinted_types(footer)
    typed = dict(table.partitions)
    for key, texts in table.spelled.items():
        if key.lower() in own:
            typed[key] = partitions.as_written(typed[key], texts, own[key.lower()])
        elif key.lower() in hinted:
            typed[key] = partitions.as_hinted(typed[key], texts, hinted[key.lower()])
    return dataclasses.replace(table, partitions=typed)


def sample(table: Table, column: str) -> list[str]:
    """Return a text column's first values in a few files, and the bounds of their row groups.

    A table from a database (`table.asked`) yields none, because `sources/pushdown.py` has checked
    it before its rows were filtered.
    """
    # A partition column has its values at hand. For any other, read evenly spaced files.
    values = [*table.partitions.get(column, ())]
    for file in (
        () if values or table.asked else table.files[:: len(table.files) // SAMPLED_FILES_MAX + 1]
    ):
        # The sample only serves a warning, so a file that Arrow can't decode must not stop a query.
        with contextlib.suppress(pa.ArrowException, UnicodeError, OSError), file.open("rb") as data:
            parquet = pq.ParquetFile(data, buffer_size=SAMPLE_BUFFER_BYTES, pre_buffer=False)
            if column in (names := [each.path for each in parquet.schema]):
                batches = parquet.iter_batches(SAMPLED_ROWS, columns=[column], use_threads=False)
                values += next((batch[0].to_pylist() for batch in batches), [])
                groups = footers.row_groups(parquet.metadata)
                statistics = (group.column(names.index(column)).statistics for group in groups)
                values += [value for each in statistics if each for value in (each.min, each.max)]
    return [each for each in dict.fromkeys(values) if isinstance(each, str)]


def _add_views_and_check_marks(
    session: Any,
    tables: Tables,
    query: str,
    facts: Registered,
    layouts: _Layouts,
    marks: dict[str, _Column],
    frugal: bool,
) -> None:
    """Register the SQL views, and check that `query` reads no marked column.

    `marks` maps the made-up name of each such column to its table and its real name. Raises
    SqlError for a conflict or a gap, and `refit.Needed` for an unfit column.
    """
    try:
        register_views(session, tables, facts.huge, facts.check, frugal)
        # `frame_of` translates the query into a DataFusion `DataFrame`, without running it.
        plan = frame_of(session, query, tables, facts.huge) if marks and query else None
        plan_text = "" if plan is None else plan.optimized_logical_plan().display_indent()
    # DataFusion raises plain `Exception`s.
    except Exception:
        # The query may have failed because of the type that we made up for a conflicting column.
        words = {word for each in queries_of(query, tables) for word in text.names(each)}
        _refuse_conflicts(layouts, [each for each in marks.values() if each[1].lower() in words])
        raise
    if used_columns := [each for mark, each in marks.items() if mark in plan_text]:
        _refuse_conflicts(layouts, used_columns)
        for name, column in used_columns:
            if column in layouts[name].gaps:
                raise SqlError(layouts[name].gaps[column])
        raise _rewrite_request(tables, layouts, used_columns, queries_of(query, tables))


def _footer(table: Table, links: Sequence[Path], index: int) -> Any:
    """Read the footer of one of the table's files. Raises SqlError if there is none."""
    try:
        return pq.read_metadata(links[index])
    except (OSError, pa.ArrowException):
        name = table.path(index)
        with links[index].open("rb") as data:
            signatures.refuse_unsupported(name, data.read(signatures.HEAD_BYTES))
        raise SqlError(
            f"{name} is not a Parquet file, or it is damaged. "
            "Write the file again, or leave it out of the table"
        ) from None


def _stored_schema(footer: Any, cache: list[tuple[Any, Any, Any]]) -> Any:
    """Return the Arrow schema that describes how a file stores its columns.

    It can tell more than the schema that Arrow itself derives, for example that some bytes are an
    interval. Most files are alike, so `cache` keeps each (Parquet schema, Arrow's schema, answer).
    """
    form = footer.schema, footer.schema.to_arrow_schema()
    for *cached_form, schema in cache:
        if tuple(cached_form) == form:
            return schema
    cache.append((*form, types.stored_schema(footer)))
    return cache[-1][2]


def _folder_levels(key: str, values: Sequence[Any]) -> dict[str, list[str]]:
    """Map the key of each folder level of a partition column to its text for each file.

    Most columns need one level, as in `{"year": ["2023", "2024"]}`. If a value is too long for a
    folder's name, as a file's path may be, all values are cut into pieces. The column `path` then
    has the levels `path_0_`, `path_16_` and so on, which `_scan` concatenates again.
    """
    # DataFusion 55 can't read a decimal with an exponent, such as 0E-8.
    decimals = pa.Decimal128Scalar, pa.Decimal256Scalar
    values = [f"{each.as_py():f}" if isinstance(each, decimals) else each for each in values]
    texts = [
        NULL_PARTITION if value is None else urllib.parse.quote(str(value), safe="")
        for value in values
    ]
    if len(key.encode()) + max(map(len, texts), default=0) < NAME_BYTES_MAX:
        return {key: texts}
    texts = [NULL_PARTITION if value is None else str(value) for value in values]
    return {
        f"{key}_{start}_": [
            urllib.parse.quote(each[start : start + PIECE_CHARS], safe="") for each in texts
        ]
        for start in range(0, max(map(len, texts)), PIECE_CHARS)
    }


def _scan(
    session: Any,
    root: Path,
    table: Table,
    schema: Any,
    linked: _Linked,
    mark_by_column: Mapping[str, str],
    uses_string_views: bool,
) -> Any:
    """Return a `DataFrame` of the Parquet files below `root`, with its partition columns typed.

    It has two layers. The lower one reads raw columns, and the upper one gives them their real
    names and types. For a table with a text column, a UUID column and a partition, it is roughly

        SELECT CAST(city AS TEXT) AS city, grid_unfit_0_1_ AS id, CAST(year AS BIGINT) AS year
        FROM 'table0/'

    `mark_by_column` maps each unfit, conflicting or missing column to its mark. No file has a
    column with the mark's name, so DataFusion doesn't touch the real column. With
    `uses_string_views`, text is read in Arrow's type `string_view`, which is unrelated to SQL
    views.
    """
    from datafusion import column, functions, literal

    null_text = literal(pa.scalar(NULL_PARTITION))
    levels_by_partition = linked.levels_by_partition
    string_view_columns = {
        each.name for each in schema if uses_string_views and each.type == pa.string()
    } - {*mark_by_column}

    type_of = functools.partial(_type_of, table, schema)

    def as_scanned(field: Any) -> Any:
        if field.name in mark_by_column:
            return pa.field(mark_by_column[field.name], type_of(field.name))
        return field.with_type(pa.string_view()) if field.name in string_view_columns else field

    # First read the raw columns. Each folder level is one column of text.
    scan_schema = pa.schema(
        as_scanned(each)
        for each in schema
        if each.name not in levels_by_partition
        or (_may_be_stored(table, each.name) and not pa.types.is_null(each.type))
    )
    partition_columns = [
        (key, pa.string()) for each in levels_by_partition.values() for key in each
    ]
    # DataFusion can infer the schema by itself if all files have exactly the table's schema.
    is_as_stored = not (levels_by_partition or mark_by_column or string_view_columns)
    is_uniform = [*linked.files_by_schema] == [schema] and not linked.has_enum
    frame = session.read_parquet(
        f"{root}/",
        table_partition_cols=partition_columns,
        schema=None if is_as_stored and is_uniform else scan_schema,
    )
    if is_as_stored:
        return frame

    def output_column(name: str, nulls: Collection[str]) -> Any:
        """Return the column `name`, for the files whose partition columns `nulls` are null."""
        if name not in levels_by_partition:
            stored = column(text.quoted(mark_by_column.get(name, name)))
            return stored.cast(pa.string()) if name in string_view_columns else stored
        kind = type_of(name)
        if name in nulls and name in scan_schema.names:
            return column(text.quoted(name)).cast(kind)
        if name in nulls:
            return literal(pa.scalar(None, pa.string())).cast(kind)
        # `nullif` hides the column's statistics from the optimizer. They are in text order, where
        # "10" < "9", and so would be wrong after the cast.
        return functions.nullif(_partition_text(levels_by_partition[name]), null_text).cast(kind)

    names = dict.fromkeys([*schema.names, *levels_by_partition])
    return _union_by_nulls(
        frame,
        table,
        levels_by_partition,
        lambda nulls: [output_column(name, nulls).alias(name) for name in names],
    )


def _union_by_nulls(
    frame: Any,
    table: Table,
    levels_by_partition: Mapping[str, Collection[str]],
    columns_for: Callable[[Collection[str]], list[Any]],
) -> Any:
    """Return a union with one scan for each set of partition columns that are null together.

    `_null_patterns` says why. `columns_for` gives the expressions to select for such a set.
    """
    from datafusion import literal

    null_text = literal(pa.scalar(NULL_PARTITION))
    patterns = _null_patterns({name: table.partitions[name] for name in levels_by_partition})
    scans = []
    for nulls in sorted(patterns) or [()]:
        scan = frame
        # If there are other patterns, restrict this scan to the files that have this one.
        for name, levels in levels_by_partition.items() if patterns - {nulls} else ():
            spelled = _partition_text(levels)
            scan = scan.filter(spelled == null_text if name in nulls else spelled != null_text)
        scans.append(scan.select(*columns_for(nulls)))
    return functools.reduce(lambda one, other: one.union(other), scans)


def _type_of(table: Table, schema: Any, name: str) -> Any:
    """Return the schema's type, or else that of a partition's values, or else text."""
    kinds = [each.type for each in schema if each.name == name]
    kinds += [pa.array(table.partitions.get(name, [])).type, pa.string()]
    return next(each for each in kinds if not pa.types.is_null(each))


def _partition_text(levels: Collection[str]) -> Any:
    """Return the expression for the text of a partition column with these folder levels."""
    from datafusion import column, functions

    first, *rest = (column(text.quoted(key)) for key in levels)
    return functions.concat(first, *rest) if rest else first


def _null_patterns(columns: Partitions) -> set[tuple[str, ...]]:
    """Return each combination of partition columns that are null together in one of the files.

    If a filter on a partition is null, DataFusion may take it for true. So each combination gets a
    scan of its own, in which those columns are constants. Most tables have only the empty one, and
    none has more combinations than files.
    """
    patterns = set()
    for row in zip(*columns.values(), strict=True):
        values = zip(columns, row, strict=True)
        patterns.add(tuple(name for name, each in values if each in (None, NULL_PARTITION)))
    return patterns


def _refuse_conflicts(layouts: _Layouts, used: list[_Column]) -> None:
    """Raise SqlError if one of the `used` pairs of a table and a column has no common type."""
    for name, column in used:
        # `differences` has a sentence that names two files and their types for the column.
        if column in layouts[name].conflicts:
            raise SqlError(
                f"{layouts[name].differences[column]}. {refit.UNION}, or read a plain column as "
                "text with read_parquet(PATH, union_by_name = true)"
            ) from None


def _rewrite_request(
    tables: Tables,
    layouts: _Layouts,
    used: list[_Column],
    queries: list[str],
) -> Exception:
    """Return the exception that asks the script to rewrite files for the `used` columns."""
    read_columns = _read_columns(queries)
    # For `SELECT * FROM t LIMIT n`, the rewrite can stop after n rows.
    row_limit = text.rows(queries[0]) if len(queries) == 1 else None
    orders = {}
    for name in dict.fromkeys(name for name, _ in used):
        table_layout = layouts[name]
        unfit_columns = [column for table, column in used if table == name]
        # A rewritten file replaces the original, so it also needs the other columns that the query
        # may read.
        other_columns = [
            column
            for column in table_layout.schema.names
            if (not read_columns or column.lower() in read_columns)
            and column not in {*table_layout.unfit, *table_layout.conflicts}
            and (column not in tables[name].partitions or _may_be_stored(tables[name], column))
        ]
        order = refit.Order(
            table_layout.schema,
            [*unfit_columns, *other_columns],
            row_limit,
            table_layout.differences,
        )
        # Each table gets the order, and the positions of the files to which it applies. `unfit`
        # lists those positions for each column.
        orders[name] = (
            order,
            sorted({index for column in unfit_columns for index in table_layout.unfit[column]}),
        )
    return refit.Needed(orders)
