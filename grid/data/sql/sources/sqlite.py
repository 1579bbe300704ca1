"""Reads a table of a SQLite file for a SQL query.

SQLite allows a value of any type in any column, whatever the column's declaration says. The Arrow
type of each column is therefore chosen by examining the values in all rows.
"""

from __future__ import annotations

import os
import re
import shutil
import urllib.parse
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import grid
from grid.api.files import StoredFile
from grid.api.session.current import current
from grid.data.sql.errors import SqlError
from grid.data.sql.sources.databases import Column, Statement
from grid.data.sql.text import quoted

BATCH_ROWS = 16384
_CLASSES = {"blob": "binary", "text": "string", "real": "double", "integer": "int64"}
"""The Arrow type for each of SQLite's storage classes. Each type can hold the values of the classes
that are listed after it.
"""
_SAMPLES = {"binary": "x'00'", "string": "'a'", "double": "0.5"}


@dataclass(frozen=True)
class Sqlite:
    """A table of a SQLite file. `databases.Database` documents the methods."""

    file: grid.File
    log: grid.File | None
    """The database's write-ahead log, if it has one. The log may hold the most recent rows."""
    table: str
    """The table's name. If the name is empty and the file has only one table, we read that table.
    If the name is empty and the file has several, we read the table named `alias`.
    """
    alias: str
    """The name by which the user's query refers to this table."""
    bytewise = "BINARY"

    def __str__(self) -> str:
        return f"{self.file.name}/{self.table}".rstrip("/")

    def connect(self) -> Any:
        from adbc_driver_sqlite import dbapi

        path, mode = os.path.abspath(self.file), "immutable=1"
        # Outside a submitted job, we read the user's original file. Another program may be writing
        # to it, so it must not be opened as immutable.
        if not current().setup.code and not isinstance(self.file, StoredFile):
            mode = "mode=ro"
        elif self.log is not None:
            # SQLite needs write access to apply the log, so open a private copy of both files.
            path, mode = str(shutil.copyfile(path, grid.scratch("copy.db"))), "mode=rw"
            shutil.copyfile(self.log, path + "-wal")
        return dbapi.connect(f"file:{urllib.parse.quote(path)}?{mode}")

    def describe(self, cursor: Any) -> tuple[str, dict[str, Column]]:
        def rows(statement: str) -> Any:
            cursor.execute(statement)
            return cursor.fetchall()

        tables = [
            name
            for (name,) in rows(
                "SELECT name FROM sqlite_master WHERE type IN ('table', 'view') ORDER BY name"
            )
        ]
        tables = [name for name in tables if not name.startswith("sqlite_")]
        table = self.table or (tables[0] if len(tables) == 1 else self.alias)
        declared = dict(
            rows(
                "SELECT name, "
                f"lower(type) FROM pragma_table_xinfo({self.string(table)}) WHERE hidden != 1"
            )
        )
        if not declared:
            name = self.file.name
            what = f"no table {table}" if self.table else f"{len(tables)} tables"
            raise SqlError(
                f"{name} has {what}. Write {name}/TABLE with one of: {', '.join(tables)}"
            )
        classes = ", ".join(
            f"coalesce(group_concat(DISTINCT typeof({quoted(name)})), '')" for name in declared
        )
        (found,) = rows(f"SELECT {classes} FROM {quoted(table)}")
        is_utf8 = rows("PRAGMA encoding") == [("UTF-8",)]
        columns = zip(declared.items(), found, strict=True)
        return quoted(table), {
            name: _column(quoted(name), kind, held, is_utf8) for (name, kind), held in columns
        }

    def string(self, value: str) -> str:
        return "'" + value.replace("'", "''") + "'"

    def batches(self, cursor: Any, statement: Statement) -> Iterator[Any]:
        # The database driver (`adbc_driver_sqlite`) infers types from the first rows, which may all
        # be null. We therefore put a row of sample values first, and drop that row from the first
        # batch.
        samples = ", ".join(_SAMPLES.get(str(kind), "0") for kind in statement.schema.types)
        cursor.adbc_statement.set_options(**{"adbc.sqlite.query.batch_rows": str(BATCH_ROWS)})
        cursor.execute(f"SELECT {samples} UNION ALL SELECT * FROM ({statement.text})")
        for number, batch in enumerate(cursor.fetch_record_batch()):
            yield batch if number else batch[1:]


def _column(name: str, declared: str, held: str, is_utf8: bool) -> Column:
    """Return the Arrow type and SQL expressions for the column `name`.

    `declared` is the column's declared type, and `held` lists the storage classes of its values.
    """
    import pyarrow as pa

    hints = {
        "integer": "int|bool",
        "text": "char|clob|text",
        "blob": "blob",
        "real": "real|floa|doub|num|dec",
    }
    affinity = next((kind for kind, words in hints.items() if re.search(words, declared)), "")
    widest, *others = [kind for kind in _CLASSES if kind in held] or [affinity or "text"]
    # SQLite stores 3.00 in a DECIMAL(10,2) column as an integer, but the user expects a float.
    if (widest, affinity) == ("integer", "real") and "," in declared:
        widest, others = "real", ["integer"]
    # Cast mixed values to one type. Text also needs a cast if its column isn't declared as text.
    # Otherwise SQLite would treat '10' as a number in comparisons with that column.
    value = f"CAST({name} AS {widest})" if others or widest == "text" != affinity else name
    return Column(
        pa.type_for_alias(_CLASSES[widest]), value, value if is_utf8 or widest != "text" else ""
    )
