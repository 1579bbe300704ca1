"""The tasks that copy a database's table into Parquet files for a SQL query.

`describe_table` fetches the table's columns, so that the query can be analysed. `read_table` then
fetches the rows. Both connect through ADBC, Arrow's database API, and leave the differences between
databases to the `Database` protocol.

A table is read with a single statement, so its rows form a consistent snapshot. The rows are
streamed in batches and need not fit into memory.

Stored results are found by the pickles of `Column`, `Statement` and `Described`, so a new field
would make a replay read its tables again.
"""

from __future__ import annotations

import contextlib
import itertools
import re
import sys
from collections.abc import Iterator
from typing import Any, NamedTuple, Protocol

import grid
from grid.api.extension import current, decoded, how_to_share, objection
from grid.data.sql import formats
from grid.data.sql.arrow import pa
from grid.data.sql.engine import local
from grid.data.sql.errors import SqlError
from grid.data.sql.table import Table

FILE_BYTES = 256 << 20
"""The in-memory size of the rows in one Parquet file. A large table is split into several files so
that several machines can process it.
"""
CELL_CHARS = 40
"""The number of characters of a cell that a message quotes."""


class Column(NamedTuple):
    """A column of a database's table."""

    kind: Any
    """The column's Arrow type."""
    selected: str
    """The part of a SELECT list that reads the column."""
    compared: str = ""
    """The SQL expression for the column in a WHERE clause.

    It is empty if the database and DataFusion (the grid's SQL engine) compare the column's values
    differently. Filters on such a column must not be passed to the database.
    """


class Statement(NamedTuple):
    """The text of a SELECT statement, and the Arrow schema of its rows."""

    text: str
    schema: Any


class TableDescription(NamedTuple):
    """The result of examining a database's table."""

    database: Database
    """The table, together with what was learned about its database."""
    name: str
    """The table's name as written in SQL."""
    columns: dict[str, Column]
    why_text: dict[str, str]
    """A sentence for each column that is text although the user may expect another type."""


class Database(Protocol):
    """The interface to one table of a database, in that database's SQL dialect."""

    bytewise: str
    """The name of the collation that compares strings byte by byte, as DataFusion does."""

    def connect(self) -> contextlib.AbstractContextManager[Any]:
        """Open an ADBC connection with the DB-API interface. May raise SqlError."""

    def describe(self, cursor: Any) -> TableDescription:
        """Examine the table. Raises SqlError if it doesn't exist."""

    def can_compare(self, sign: str, value: str) -> bool:
        """Return whether the database finds all rows that DataFusion would find if it compared a
        column with the string `value`. `sign` is an operator, such as "=" or "LIKE".
        """

    def string(self, value: str) -> str:
        """Return `value` as a SQL string literal."""

    def batches(self, cursor: Any, statement: Statement) -> Iterator[Any]:
        """Run `statement`, and yield record batches that can be cast to its schema."""


class Described(NamedTuple):
    """A database table whose columns are known, but whose rows have not been read yet.

    `empty` is a table with the same columns and no rows. It is used in planning.
    """

    database: Database
    name: str
    columns: dict[str, Column]
    empty: Table


def warn(message: str) -> None:
    """Print a warning. A task's stderr is shown to the user who ran the query."""
    print(f"warning: {message}", file=sys.stderr)


@contextlib.contextmanager
def _cursor(database: Database) -> Iterator[Any]:
    """Yield a cursor, and turn the database driver's errors into SqlErrors.

    The new message includes advice where possible, and never includes the password.
    """
    from adbc_driver_manager import Error

    try:
        with database.connect() as connection, connection.cursor() as cursor:
            yield cursor
    except (Error, OSError, pa.ArrowInvalid) as error:
        message = " ".join(str(error).partition("Query was")[0].rpartition("] ")[2].split())
        message = re.sub(r"^.*?\bPGRES_\w+\]: (ERROR|FATAL): ", "", message)
        # If libpq can't parse a URL, its error quotes the URL, including the password.
        message = re.sub(r"password=[^&\s]*", "…", message)
        remedy = ". Check that the database's own client (psql or sqlite3) can read the table"
        if "password" in message:
            remedy = ". Type: grid secret NAME, and end the URL with ?secret=NAME"
        # The drivers tell the following causes apart only in their text.
        if "no such collation" in message:
            remedy = (
                ". Only the program that wrote the file has that sort order. "
                "Read the tables behind the view instead, each as FILE/TABLE"
            )
        if (sandbox_info := current().setup.sandbox) is not None and (
            socket := re.search(r'on socket "(/.*?)/\.s\..*No such', message)
        ):
            remedy = ". The sandbox hides that socket: write localhost as the host"
            if not objection(socket[1]):
                remedy += f", or type {how_to_share(socket[1])}"
        elif sandbox_info is not None and not sandbox_info.network and "://" in str(database):
            remedy = (
                ". The sandbox has no network: use grid submit --network, "
                "or grid.connect(network=True)"
            )
        raise SqlError(f"can't read {database}: {message.rstrip('.')}{remedy}") from None


def store(schema: Any, batches: Any) -> grid.File:
    """Store record batches on the grid as one Parquet file."""
    path = grid.scratch("rows.parquet")
    formats.write_parquet(pa.RecordBatchReader.from_batches(schema, batches), path)
    return grid.store(path, move=True)


def describe_table(database: Database) -> Described:
    """Fetch the columns of a database's table. Raises SqlError if the database can't be read."""
    with local.scratch(), _cursor(database) as cursor:
        database, name, columns, why_text = database.describe(cursor)
        schema = pa.schema({key: column.kind for key, column in columns.items()})
        empty = Table([store(schema, [])], schema, why_text=why_text)
        return Described(database, name, columns, empty)


def read_table(database: Database, statement: Statement) -> list[grid.File]:
    """Run `statement` and store its rows as Parquet files. There are no files if there are no rows.

    Raises SqlError if the database can't be read.
    """
    with local.scratch(), _cursor(database) as cursor:
        schema = statement.schema
        not_utf8: dict[str, str] = {}
        batches = (
            _as_utf8(batch.rename_columns(schema.names), not_utf8).cast(schema)
            for batch in database.batches(cursor, statement)
        )
        # Each file takes further batches from the same iterator, so the loop runs once per file.
        files = [store(schema, _one_file(itertools.chain([first], batches))) for first in batches]
    for name, cell in not_utf8.items():
        warn(
            f"the column {name} of {database} has text that is not UTF-8. It was read as "
            f"Windows-1252, as in {cell[:CELL_CHARS]!r}. If that is wrong, convert the column in "
            "the database"
        )
    return files


def _as_utf8(batch: Any, not_utf8: dict[str, str]) -> Any:
    """Return `batch` with valid text. SQLite and PostgreSQL's SQL_ASCII store any bytes as text.

    A value that is not UTF-8 is decoded as Windows-1252, and the first such value of each column
    is added to `not_utf8`. Raises SqlError if a value is neither.
    """

    def text_of(name: str, data: bytes) -> str:
        try:
            text, encoding = decoded(data)
        except UnicodeError:
            raise SqlError(
                f"the column {name} has text that is neither UTF-8 nor Windows-1252: "
                f"{data[:CELL_CHARS]!r}. Convert the column in the database, or leave it out"
            ) from None
        if encoding != "utf-8":
            not_utf8.setdefault(name, text)
        return text

    def repaired(name: str, array: Any) -> Any:
        if pa.types.is_list(array.type):
            values = repaired(name, array.values)
            return pa.ListArray.from_arrays(array.offsets, values, mask=array.is_null())
        cells = array.view(pa.binary()).to_pylist()
        return pa.array([cell and text_of(name, cell) for cell in cells], pa.string())

    for number, name in enumerate(batch.schema.names):
        try:
            batch.column(number).validate(full=True)
        except pa.ArrowInvalid as error:
            # Arrow has no type or code for an encoding error.
            if "UTF8" not in str(error):
                raise
            batch = batch.set_column(number, name, repaired(name, batch.column(number)))
    return batch


def _one_file(batches: Iterator[Any]) -> Iterator[Any]:
    """Yield items of `batches` until they reach `FILE_BYTES`, and leave the rest unread."""
    size = 0
    for batch in batches:
        yield batch
        size += batch.nbytes
        if size >= FILE_BYTES:
            return
