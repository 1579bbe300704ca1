"""Finds every table that a SQL query uses, directly or through views, and turns each into a
`Table`.

This is the first step of `grid.sql`, and it runs in the user's script. Files, data frames and lake
tables (Delta, Iceberg) become lists of Parquet files directly. Database tables take three steps, so
that only the necessary data is fetched:

1. A task fetches the table's columns.
2. A task plans the query with an empty table in place of the database table. From the plan, it
   derives a SELECT statement that fetches only the needed data.
3. A task runs that statement and stores the rows.

The result is one flat dict, although each view has its own table names. A *name* is what a query
calls a table, and a *key* is its entry in that dict. The keys have these forms:

    sales              a table or view that the user's query names
    sales of report    the table `sales` in the definition of the view `report`
    view totals        the view `totals`, which only other views use
    part 1 of sales    those files of `sales` that store its columns under other names

Only the first form is visible to the user's query. Each view has a *scope*, which maps the names
in its query to keys.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, TypeVar

import grid
from grid.api.extension import NoPeer, current, fs, is_session, script_folder
from grid.data.sql import errors, text
from grid.data.sql.engine import local
from grid.data.sql.errors import SqlError
from grid.data.sql.sources import (
    access,
    databases,
    delta,
    iceberg,
    libpq,
    places,
    pushdown,
    urls,
    view_copies,
    views,
)
from grid.data.sql.sources.places import Place
from grid.data.sql.sources.postgres import Postgres, is_completed
from grid.data.sql.sources.sqlite import Sqlite
from grid.data.sql.table import Reader, Table, Tables, files_of
from grid.data.sql.tables import resolve, shared

T = TypeVar("T")


@errors.without_traceback()
def gather(
    query: str, given: Mapping[str, Any], read: bool = True, types: Mapping[str, str] | None = None
) -> Tables:
    """Return the tables and views that `query` uses, by name. `given` has the user's named tables.

    If `read` is false, database tables are left empty. `types` has the SQL types of result columns,
    with which the files' columns behind them are read. Raises SqlError if a table can't be read.
    """
    from grid.data.sql.reading import text_uses
    from grid.data.sql.reading.options import TABLE_TYPES

    tables: Tables = {}
    database_tables: dict[str, databases.Described] = {}
    # A name in the query that the user has not given as a table may be a view.
    direct_names = views.named(query, given)
    used_views = _call(read_views, direct_names) if direct_names else {}
    view_copies.check_submitted(used_views)
    if used_views and _sees_users_files():
        view_copies.check(used_views)
    # These are the columns that the queries treat as text, whatever their values look like.
    queries = [query, *(view.query for view in used_views.values())]
    as_text = text_uses.find(queries)
    file_types = {
        origin: kind
        for name, kind in (types or {}).items()
        for origin in text_uses.origins(queries, name)
    }

    def add(key: str, name: str, source: Any, reader: Reader, within: str, is_own: bool) -> None:
        """Add `source` to `tables` under `key`. The query `within` calls it `name`.

        `is_own` is true if `within` is the user's query, and false if it is a view's.
        """
        reader = replace(reader, as_text=as_text, takes_parts=True)
        if file_types:
            reader = replace(reader, options=reader.options | {TABLE_TYPES: file_types})
        try:
            found = _open(name, source, reader, within, is_own)
        except FileNotFoundError as error:
            raise errors.at_word(str(error), within, name) from None
        # Describing a column may scan its values, so say which columns the query can read. None
        # stands for all of them, as with `SELECT *`.
        if isinstance(found, Postgres | Sqlite):
            found = replace(found, used=text.columns(within) or None)
        # This is step 1. An empty table with the same columns takes the place of a database table.
        if not isinstance(found, Table):
            database_tables[key] = _call(
                databases.describe_table, found, tags=pushdown.tags_of(found)
            )
            found = database_tables[key].empty
        _keep(tables, key, found, is_own)

    for key, (name, source, reader) in _named(query, given).items():
        add(key, name, source, reader, query, is_own=True)
    # Add each view, together with the tables in its definition.
    view_keys = {name: name if name in direct_names else f"view {name}" for name in used_views}
    for name, view in used_views.items():
        scope = {other: view_keys[other] for other in view.uses if other in view_keys}
        view_sources = {
            key: each[0] if len(each) == 1 else each for key, each in view.tables.items()
        }
        for key, (table_name, source, reader) in _named(view.query, view_sources).items():
            scope[key] = f"{key} of {name}"
            add(scope[key], table_name, source, reader, view.query, is_own=False)
        tables[view_keys[name]] = Table(
            (), view=(view.query, scope), hidden=name not in direct_names
        )
    if database_tables:
        _read_databases(query, tables, database_tables, read)
    return tables


def _keep(tables: Tables, key: str, found: Table, is_own: bool) -> None:
    """Store `found` under `key`. A table with `parts` becomes a UNION ALL view of them.

    An Iceberg table has parts if columns were renamed. UNION ALL matches columns by position
    and takes their names from part 0, which has the files with the current names.
    """
    if parts := found.parts:
        scope = {f"part{index}": f"part {index} of {key}" for index in range(1 + len(parts))}
        for part_key, part in zip(scope.values(), (replace(found, parts=()), *parts), strict=True):
            _keep(tables, part_key, part, is_own=False)
        found = Table((), view=(" UNION ALL ".join(f"FROM {each}" for each in scope), scope))
    # `File.part()` is unrelated to those parts. It makes a file lazy, so that a task downloads
    # only the bytes that it reads.
    tables[key] = replace(
        found,
        files=[file.part() for file in found.files],
        hidden=not is_own,
        is_rewritable=True,
    )


def _read_databases(
    query: str, tables: Tables, database_tables: dict[str, databases.Described], read: bool
) -> None:
    """Do steps 2 and 3 for the database tables, which are still empty in `tables`."""
    # These are the tags that a machine needs in order to read all the tables' files.
    tags = local.tags_of(files_of(tables))
    statements = _call(pushdown.plan_reads, query, tables, database_tables, tags=tags)
    reads = {
        key: grid.options(pure=False, tags=pushdown.tags_of(database_tables[key].database)).submit(
            databases.read_table, database_tables[key].database, each
        )
        for key, each in statements.items()
        if read
    }
    for key, statement in statements.items():
        # If no rows were fetched, the table keeps its empty file from step 1. `asked` records
        # the statement that was sent to the database.
        files = reads[key].result() if read else []
        tables[key] = replace(tables[key], files=files or tables[key].files, asked=statement.text)


def _sees_users_files() -> bool:
    """Return whether this script runs on the user's machine and outside a sandbox."""
    setup = current().setup
    return is_session(setup) or not (setup.sandbox or setup.is_remote)


def _named(query: str, given: Mapping[str, Any]) -> dict[str, tuple[str, Any, Reader]]:
    """Return the name, source and reader of each table of `query`, by its key in `Tables`.

    `given` has the user's named tables. A path in the query, as in `FROM 'a.csv'`, is its own
    source, unless `given` maps that path to another location.
    """
    tables = {name: (name, given[name], Reader()) for name in text.used(query, given)}
    for key, paths, reader in text.sources(query):
        sources = [given.get(path, path) for path in paths]
        # `read_csv(['a.csv', 'b.csv'])` is one table, whose source is a flat list.
        if len(sources) > 1:
            merged = []
            for source in sources:
                merged += source if isinstance(source, list) else [source]
            sources = [merged]
        tables[key] = ", ".join(paths), sources[0], reader
    return tables


def _call(task: Callable[..., T], *args: Any, tags: tuple[str, ...] = ()) -> T:
    """Run `task` on a machine that has `tags`, and return its result. `pure=False` keeps the grid
    from starting a second copy of a slow task.
    """
    return grid.options(pure=False, tags=tags).submit(task, *args).result()


def read_views(names: list[str]) -> dict[str, views.View]:
    """Look up the named views and all views that they use. This function runs as a task."""
    try:
        return views.Views(current().setup.home).closure(names)
    except NoPeer:
        raise SqlError(
            f"no table is named {names[0]}, and views can't be looked up without a running peer. "
            "Start the peer with: grid join -d"
        ) from None


def _open(
    name: str, source: Any, reader: Reader, query: str, is_own: bool
) -> Table | databases.Database:
    """Return the `Table` for `source`, or a `Database` if it names a database's table.

    `is_own` is true for a table of the user's query, and false for a table of a view.
    """
    texts = source if isinstance(source, list | tuple) else [source]
    if any(isinstance(each, str) and urls.kind_of(each) for each in texts):
        return _open_remote(name, texts, reader, query, is_own)
    if isinstance(source, grid.File) or not isinstance(source, str | os.PathLike):
        return resolve(name, source, query, reader)
    place = places.parse(os.path.expanduser(source), lambda pattern: bool(_matching(pattern)[1]))
    if place.kind == "files":
        return resolve(name, source, query, reader)
    access.check_package(place.kind, name)
    if place.kind == "postgresql":
        # Tasks on a grid lack some of the user's settings, such as PGHOST, so the values are added
        # to the URL (see `libpq.py`). They must not affect a view's table. A URL with the option
        # `machine` comes from `grid sql`, which has added them already.
        if is_own and is_completed() and "machine" not in place.options:
            place = libpq.completed(place)
        database = Postgres(place)
        if is_own and not current().setup.is_remote:
            # A secret is a password that `grid secret` has stored on one machine, and tasks that
            # need it run only there. On the submitting machine (not `is_remote`), check that it has
            # the secret. If its name were misspelt, the query would otherwise wait forever for a
            # machine that has it.
            database.password()
        return database
    if place.kind == "sqlite":
        # The newest rows may still be in the write-ahead log beside the database file.
        file, *wal_files = (
            shared(file)
            for suffix in ("", "-wal")
            for file in _matching(glob.escape(place.path + suffix))[1]
        )
        return Sqlite(file, next(iter(wal_files), None), place.table, name)
    if place.kind == "delta":
        return delta.snapshot(place, _lake_files(place))
    return iceberg.snapshot(place, _lake_files(place))


def _open_remote(
    name: str, texts: Sequence[Any], reader: Reader, query: str, is_own: bool
) -> Table:
    """Return the table that consists of the S3 or web URLs in `texts`."""
    from grid.data.sql.sources.remote import objects
    from grid.data.sql.sources.remote.tables import open_table

    if not all(isinstance(each, str) and urls.kind_of(each) for each in texts):
        raise SqlError(f"{name} has both URLs and other files. Use two names and UNION ALL")
    remote_places = list(map(places.parse, texts))
    for place in remote_places:
        access.check_network(place.path)
        if place.kind == "s3":
            access.check_package(place.kind, name)
        # As for a database, a misspelt name must not make the query wait forever.
        if "secret" in place.options and is_own and not current().setup.is_remote:
            access.secret(place.options["secret"], place.path)
    return _call(open_table, name, remote_places, query, reader, tags=objects.tags(*remote_places))


def _matching(pattern: str) -> tuple[str, list[grid.File]]:
    """Return the folder in which `pattern` matches, and the matching files.

    A relative pattern is tried in the working directory first, and then in the script's folder. If
    nothing matches, both results are empty.
    """
    is_relative = not os.path.isabs(pattern) and not fs.is_url(pattern)
    # `grid.files` resolves a pattern against the script's folder. To search the working directory,
    # the first candidate is therefore rewritten relative to that folder.
    for base, candidate in (
        (".", os.path.relpath(pattern, script_folder()) if is_relative else pattern),
        (script_folder(), pattern),
    ):
        try:
            return base, grid.files(candidate)
        except FileNotFoundError:
            if not is_relative:
                break
    return "", []


def _lake_files(place: Place) -> dict[str, grid.File]:
    """Return all files of a lake table, by their paths relative to the table's folder."""
    if fs.is_url(place.path):
        return _call(list_table, place.path)
    base, files = _matching(glob.escape(place.path) + "/**")
    return {
        os.path.relpath(str(file), os.path.join(base, place.path)): shared(file).part()
        for file in files
    }


def list_table(url: str) -> dict[str, grid.File]:
    """Return the files below the folder `url`, by their relative paths. This runs as a task.

    The folder is in `grid://`, the file system that the grid's machines share.
    """
    return {os.path.relpath(fs.normal(file.url), fs.normal(url)): file for file in grid.files(url)}
