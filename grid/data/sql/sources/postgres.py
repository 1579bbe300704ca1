"""Reads a PostgreSQL table for a SQL query.

This module decides which machine connects to the server, finds the password, and examines the
table. `postgres_types.py` maps PostgreSQL's types to Arrow's.

A password is kept as a named secret (`grid secret NAME`) and never leaves its machine. The task
that connects is sent to a machine that has the secret, and reads it there. The password therefore
appears in no task argument, result or error message.
"""

from __future__ import annotations

import os
import urllib.parse
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

from grid.api.extension import current, how_to_share, is_session, objection
from grid.data.sql.errors import SqlError
from grid.data.sql.sources import access, libpq, postgres_types
from grid.data.sql.sources.databases import Statement, TableDescription, warn
from grid.data.sql.sources.places import Place
from grid.data.sql.sources.postgres_types import Declared, Measured
from grid.data.sql.sources.urls import UrlOptions
from grid.data.sql.text import quoted

DEFAULTS = {"connect_timeout": "15", "application_name": "grid", "keepalives_idle": "60"}
"""The default connection parameters. The timeouts make a query fail instead of hang if the server
is dead.
"""
_ENCODING = "current_setting('server_encoding')"
_COLUMNS = """
WITH RECURSIVE layers(number, depth, type, modifier, is_array) AS (
    SELECT attnum, 0, atttypid, atttypmod, false FROM pg_attribute
    WHERE attrelid = to_regclass({0}) AND attnum > 0 AND NOT attisdropped
    UNION ALL
    SELECT number, depth + 1, CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END,
           CASE typtype WHEN 'd' THEN typtypmod ELSE modifier END, is_array OR typtype != 'd'
    FROM layers JOIN pg_type ON pg_type.oid = type
    WHERE typtype = 'd' OR typinput = 'array_in'::regproc AND NOT is_array
)
SELECT DISTINCT ON (number) attrelid::regclass::text, attname::text,
       format_type(type, modifier), is_array, typtype = 'e'
FROM layers JOIN pg_type ON pg_type.oid = type
     JOIN pg_attribute ON attrelid = to_regclass({0}) AND attnum = number
ORDER BY number, depth DESC"""
"""Lists a table's columns. The recursion unwraps each column's domains and its array, if any.

Each row has the table's name, followed by the fields of `Declared`.
"""


@dataclass(frozen=True)
class Postgres:
    """A table of a PostgreSQL database. `databases.Database` documents the shared methods."""

    place: Place
    used: tuple[str, ...] | None = ()
    """The lower-case names of the columns that the query may read, or None for all. Only these
    are searched for their numbers of digits and dimensions, which takes a pass over the table.
    """
    encoding: str = "UTF8"
    """The database's encoding. `describe` finds it."""
    # The collation that compares strings byte by byte, as DataFusion does.
    bytewise = '"C"'

    def __str__(self) -> str:
        return f"{self.place.path}/{self.place.table}"

    def tags(self) -> tuple[str, ...]:
        """Return the tags (labels of machines) that a peer needs in order to connect to this
        database.

        If the URL names a secret, the peer must have that secret. If the URL names no secret, or if
        its host is an address such as `localhost`, the peer must be on one particular machine. That
        is the machine in the URL's option `machine`, or else the machine that submitted the job.
        """
        options = self.place.options
        tags = [f"secret:{options['secret']}"] if "secret" in options else []
        # Without a secret, the password may come from the file ~/.pgpass. Both that file and
        # `localhost` have their intended meaning only on the user's own machine.
        if self.place.is_local or not tags:
            tags.append(access.machine_tag(options.get("machine")))
        return tuple(tags)

    def password(self) -> UrlOptions:
        """Return the connection parameter with the password, or {} if the URL names no secret.

        Raises SqlError if this process can't read the secret.
        """
        name = self.place.options.get("secret")
        return {} if name is None else {"password": access.secret(name, str(self))}

    def connect(self) -> Any:
        from adbc_driver_postgresql import dbapi

        # SQL_ASCII stands for unknown bytes, and the server would refuse to send some as UTF-8.
        encoding = {"client_encoding": "SQL_ASCII" if self.encoding == "SQL_ASCII" else "UTF8"}
        options = DEFAULTS | self.place.options | self.password() | encoding
        options.pop("secret", None)
        if options.pop("numeric", "float") != "float":
            raise SqlError(f"the only value of ?numeric= is float. Correct the URL of {self}")
        machine = options.pop("machine", "")
        if self.place.is_local:
            access.check_machine(machine, str(self))
        query = urllib.parse.urlencode(options, quote_via=urllib.parse.quote)
        hidden_files = _hidden_files(options)
        sandbox_hint = "".join(
            f". The sandbox may hide {path}: {_remedy(option, path)}"
            for option, path in hidden_files.items()
        )
        # Without its root certificate, libpq would connect without checking the server's identity.
        if "sslrootcert" in hidden_files and "require" in (
            options.get("sslmode"),
            os.getenv("PGSSLMODE"),
        ):
            raise SqlError(f"can't read {self}: its root certificate is missing{sandbox_hint}")
        # On a grid, the URL has the service's settings, and this machine lacks the service file.
        if is_completed():
            os.environ.pop("PGSERVICE", None)
        try:
            return dbapi.connect(f"{self.place.path}?{query}")
        except dbapi.Error as error:
            raise OSError(str(error).rstrip(".\n") + sandbox_hint) from None

    def describe(self, cursor: Any) -> TableDescription:
        name, declared_columns = self._find(cursor)
        # With `?numeric=float`, a `numeric` is read as a float, so its digits need no measuring.
        wants_digits = "numeric" not in self.place.options
        # For each column, this maps the fields of `Measured` to the SQL aggregates that find them.
        measurements = {
            column.name: postgres_types.measuring_sql(column, wants_digits)
            for column in declared_columns
            if self.used is None or column.name.lower() in self.used
        }
        # One query measures all columns. Its single row is consumed below in the same order, and
        # ends with the encoding.
        aggregates = [sql for by_field in measurements.values() for sql in by_field.values()]
        query = f"SELECT {', '.join([*aggregates, _ENCODING])}"
        if aggregates:
            query += f" FROM {name} t"
        cursor.execute(query)
        results = iter(cursor.fetchall()[0])
        columns = {}
        # For a column that is read as text but is none in the database, this has the reason.
        why_text = {}
        for column in declared_columns:
            extremes = {field: next(results) for field in measurements.get(column.name, ())}
            measured = Measured(**{key: value for key, value in extremes.items() if value})
            # "scale" is among the extremes if the column's digits were measured.
            columns[column.name] = postgres_types.column(
                column, measured, "scale" in extremes, str(self)
            )
            if why := postgres_types.why_text(column, measured, str(self)):
                why_text[column.name] = why
        return TableDescription(replace(self, encoding=next(results)), name, columns, why_text)

    def _find(self, cursor: Any) -> tuple[str, list[Declared]]:
        """Return the table's name as written in SQL, and its columns."""
        table = self.place.table
        # A dot usually follows the name of a schema, but it may also be part of the table's name.
        for parts in (table.split(".", 1), table.lower().split(".", 1), [table]):
            name = ".".join(quoted(part.strip('"')) for part in parts)
            cursor.execute(_COLUMNS.format(self.string(name)))
            if rows := cursor.fetchall():
                return rows[0][0], [Declared(*row[1:]) for row in rows]
        raise SqlError(
            f"{self.place.path} has no table {table}. If it is in another schema, "
            "write SCHEMA.TABLE"
        )

    def can_compare(self, sign: str, value: str) -> bool:
        # Another encoding may lack a character, which the server treats as an error. In SQL_ASCII,
        # the wildcard `_` matches one byte instead of one character.
        if self.encoding == "SQL_ASCII" and sign == "LIKE" and "_" in value:
            return False
        return self.encoding == "UTF8" or value.isascii()

    def string(self, value: str) -> str:
        escaped = value.replace("\\", "\\\\").replace("'", "''")
        return f"E'{escaped}'" if "\\" in value else f"'{escaped}'"

    def batches(self, cursor: Any, statement: Statement) -> Iterator[Any]:
        cursor.execute(statement.text)
        columns_with_nan: dict[str, None] = {}
        for batch in cursor.fetch_record_batch():
            yield postgres_types.converted(batch, statement.schema, columns_with_nan)
        for name in columns_with_nan:
            warn(
                f"the column {name} of {self} holds NaN, which is read as NULL because a decimal "
                "can't be NaN. To keep NaN, cast the column to float8 in a view in the database"
            )


def _remedy(option: str, path: str) -> str:
    """Return the advice about a hidden file that this connection option names."""
    if option in ("sslkey", "passfile") or objection(path):
        return (
            "every member's jobs could read it if it were shared, "
            "so log in with a password from grid secret NAME"
        )
    return f"type {how_to_share(path)}"


def is_completed() -> bool:
    """Return whether this job adds the user's settings to its URLs (see `libpq.py`)."""
    return is_session(current().setup) or libpq.SUBMITTED in os.environ


def _hidden_files(options: UrlOptions) -> UrlOptions:
    """Return the files that libpq is told to read but that are not in this process's sandbox."""
    paths = {key: options.get(key, os.getenv(libpq.VARIABLES[key], "")) for key in libpq.FILES}
    return {
        key: path
        for key, path in paths.items()
        if current().setup.sandbox and os.path.isabs(path) and not os.path.exists(path)
    }
