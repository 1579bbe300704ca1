"""Reads a PostgreSQL table for a SQL query.

This module decides which machine connects to the server, finds the password, and maps PostgreSQL's
types to Arrow's.

A password is kept as a named secret (`grid secret NAME`) and never leaves its machine. The task
that connects is sent to a machine that has the secret, and reads it there. The password therefore
appears in no task argument, result or error message.
"""

from __future__ import annotations

import os
import re
import urllib.parse
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from grid.api.session.current import current
from grid.data.sql.errors import SqlError
from grid.data.sql.sources.databases import Column, Statement
from grid.data.sql.sources.places import Place
from grid.data.sql.text import quoted
from grid.ipc import secrets
from grid.ipc.control_client import home_folder

DEFAULTS = {"connect_timeout": "15", "application_name": "grid", "keepalives_idle": "60"}
"""The default connection parameters. The timeouts make a query fail instead of hang if the server
is dead.
"""
DECIMAL_DIGITS_MAX = 38
_COLUMNS = """
SELECT attrelid::regclass::text, attname::text,
       CASE typtype WHEN 'd' THEN format_type(typbasetype, typtypmod)
                    ELSE format_type(atttypid, atttypmod) END
FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid
WHERE attrelid = to_regclass({}) AND attnum > 0 AND NOT attisdropped ORDER BY attnum"""


@dataclass(frozen=True)
class Postgres:
    """A table of a PostgreSQL database. `databases.Database` documents the shared methods."""

    place: Place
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
            tags.append(
                f"machine:{options['machine']}"
                if "machine" in options
                else f"peer:{current().setup.origin[:16]}"
            )
        return tuple(tags)

    def password(self) -> dict[str, str]:
        """Return the connection parameter with the password, or {} if the URL names no secret.

        Raises SqlError if this process can't read the secret.
        """
        name, home = self.place.options.get("secret"), current().setup.home
        if name is None:
            return {}
        try:
            return {"password": (secrets.folder(home_folder(home)) / name).read_text("utf-8")}
        except FileNotFoundError:
            # Without a grid, an environment variable can supply the secret. On a grid, the task is
            # sent to a machine that has the secret instead.
            if not home and name in os.environ:
                return {"password": os.environ[name]}
            setup = current().setup
            if setup.sandbox and not setup.sandbox.network:
                raise SqlError(
                    f"reading {self} needs grid submit --network, or grid.connect(network=True)"
                ) from None
            if setup.sandbox and not secrets.folder(home).exists():
                how = f"On that machine, type: grid trust {setup.origin[:16]}"
                raise SqlError(
                    f"{setup.name} shows its secret {name} only to machines that it trusts. {how}"
                ) from None
            raise SqlError(f"this machine has no secret {name}. Type: grid secret {name}") from None

    def connect(self) -> Any:
        from adbc_driver_postgresql import dbapi

        options = DEFAULTS | self.place.options | self.password() | {"client_encoding": "UTF8"}
        options.pop("secret", None)
        machine = options.pop("machine", "")
        if machine not in ("", secrets.machine()) and self.place.is_local:
            raise SqlError(
                f"{self} is on the machine {machine}. Run this with grid submit or grid sql"
            )
        return dbapi.connect(
            f"{self.place.path}?{urllib.parse.urlencode(options, quote_via=urllib.parse.quote)}"
        )

    def describe(self, cursor: Any) -> tuple[str, dict[str, Column]]:
        for spelling in (self.place.table, self.place.table.lower()):
            name = ".".join(quoted(part.strip('"')) for part in spelling.split(".", 1))
            cursor.execute(_COLUMNS.format(self.string(name)))
            if rows := cursor.fetchall():
                return rows[0][0], {
                    column: _column(quoted(column), kind) for _, column, kind in rows
                }
        raise SqlError(
            f"{self.place.path} has no table {self.place.table}. If it is in another schema, "
            "write SCHEMA.TABLE"
        )

    def string(self, value: str) -> str:
        return "E" * ("\\" in value) + "'" + value.replace("\\", "\\\\").replace("'", "''") + "'"

    def batches(self, cursor: Any, statement: Statement) -> Iterator[Any]:
        cursor.execute(statement.text)
        yield from cursor.fetch_record_batch()


def _column(name: str, declared: str) -> Column:
    """Return the Arrow type and SQL expressions for the column `name`. `declared` is the column's
    PostgreSQL type.

    Types that have no Arrow equivalent here are read as text.
    """
    import pyarrow as pa

    found = re.fullmatch(r"numeric\((\d+),(\d+)\)", declared)
    if found and int(found[2]) <= int(found[1]) <= DECIMAL_DIGITS_MAX:
        return Column(pa.decimal128(int(found[1]), int(found[2])), f"{name}::text", name)
    declared = (
        re.sub(r"\(.*\)", "", declared)
        .replace("character varying", "text")
        .replace(" without time zone", "")
    )
    kinds = {
        "boolean": pa.bool_(),
        "smallint": pa.int16(),
        "integer": pa.int32(),
        "bigint": pa.int64(),
        "real": pa.float32(),
        "double precision": pa.float64(),
        "text": pa.string(),
        "bytea": pa.binary(),
        "time": pa.time64("us"),
    }
    moments = {
        "date": pa.date32(),
        "timestamp": pa.timestamp("us"),
        "timestamp with time zone": pa.timestamp("us", "UTC"),
    }
    if declared in kinds:
        return Column(kinds[declared], name, name)
    # Arrow has no infinite dates, and the database driver would turn one into a date in the distant
    # past. Use the year 9999 for `infinity` and the year 1 for `-infinity` instead.
    if declared in moments:
        ends = "WHEN 'infinity' THEN '9999-12-31 00:00Z' WHEN '-infinity' THEN '0001-01-01 00:00Z'"
        return Column(moments[declared], f"CASE {name} {ends} ELSE {name} END", name)
    if declared.removesuffix("[]") in kinds:
        return Column(pa.list_(kinds[declared[:-2]]), name)
    if declared == "money":
        return Column(pa.decimal128(22, 3), f"{name}::numeric::text")
    if declared == "numeric":
        return Column(pa.float64(), f"{name}::float8", name)
    return Column(pa.string(), f"{name}::text", f"{name}::text")
