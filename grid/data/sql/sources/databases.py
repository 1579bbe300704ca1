"""The tasks that ask a database through ADBC: for a table's columns, and for its rows.

A table is read with one statement, so its rows are one snapshot. They pass through in batches.
"""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Iterator
from typing import Any, NamedTuple, Protocol

import grid
from grid.api.folders.sandbox_messages import how_to_share
from grid.api.session.current import current
from grid.data.sql import formats
from grid.data.sql.engine import local
from grid.data.sql.errors import SqlError
from grid.data.sql.table import Table

FILE_BYTES = 256 << 20
"""Of rows in memory. Several files spread over peers."""


class Column(NamedTuple):
    """A column of a database's table."""

    kind: Any
    """Its Arrow type."""
    selected: str
    """The expression that reads it."""
    compared: str = ""
    """The expression that filters use; "": the database would compare it in another way."""


class Statement(NamedTuple):
    """A SELECT, and the Arrow schema of its rows."""

    text: str
    schema: Any


class Database(Protocol):
    """One table of a database, and the database's dialect."""

    bytewise: str
    """The collation that compares strings as DataFusion does."""

    def connect(self) -> contextlib.AbstractContextManager[Any]:
        """Open a DB-API connection of ADBC. Raises SqlError."""

    def describe(self, cursor: Any) -> tuple[str, dict[str, Column]]:
        """Return the table's name in SQL, and its columns. Raises SqlError."""

    def string(self, value: str) -> str:
        """Return a string as a literal."""

    def batches(self, cursor: Any, statement: Statement) -> Iterator[Any]:
        """Yield the rows, with types that can be cast to the statement's."""


class Described(NamedTuple):
    """A table whose columns are known. `empty` stands in for it until its rows are."""

    database: Database
    name: str
    columns: dict[str, Column]
    empty: Table


@contextlib.contextmanager
def _cursor(database: Database) -> Iterator[Any]:
    import pyarrow as pa
    from adbc_driver_manager import Error

    try:
        with database.connect() as connection, connection.cursor() as cursor:
            yield cursor
    except (Error, OSError, pa.ArrowInvalid) as error:
        said = " ".join(str(error).partition("Query was")[0].rpartition("] ")[2].split())
        said = re.sub(r"password=[^&\s]*", "…", said)  # libpq repeats a URL that it can't parse
        how = ". Type: grid secret NAME, and end the URL with ?secret=NAME" * ("password" in said)
        if (walls := current().setup.walls) is not None and (
            socket := re.search(r'on socket "(/.*?)/\.s\..*No such', said)
        ):
            how = f". The sandbox hides that: write localhost, or type {how_to_share(socket[1])}"
        elif walls is not None and not walls.network and "://" in str(database):
            how = (
                ". The sandbox has no network: use grid submit --network, "
                "or grid.connect(network=True)"
            )
        raise SqlError(f"can't read {database}: {said.rstrip('.')}{how}") from None


def store(schema: Any, batches: Any) -> grid.File:
    """Store record batches as a Parquet file."""
    import pyarrow as pa

    path = grid.scratch("rows.parquet")
    formats.write_parquet(pa.RecordBatchReader.from_batches(schema, batches), path)
    return grid.store(path, move=True)


def describe_table(database: Database) -> Described:
    """Ask for a table's columns. Raises SqlError."""
    with local.scratch(), _cursor(database) as cursor:
        import pyarrow as pa

        name, columns = database.describe(cursor)
        schema = pa.schema({key: column.kind for key, column in columns.items()})
        return Described(database, name, columns, Table([store(schema, [])], schema))


def read_table(database: Database, statement: Statement) -> list[grid.File]:
    """Store a statement's rows; no file if there are none. Raises SqlError."""
    with local.scratch(), _cursor(database) as cursor:
        schema = statement.schema
        batches = (
            batch.rename_columns(schema.names).cast(schema)
            for batch in database.batches(cursor, statement)
        )
        return [store(schema, _one_file(itertools.chain([first], batches))) for first in batches]


def _one_file(batches: Iterator[Any]) -> Iterator[Any]:
    size = 0
    for batch in batches:
        yield batch
        size += batch.nbytes
        if size >= FILE_BYTES:
            return
