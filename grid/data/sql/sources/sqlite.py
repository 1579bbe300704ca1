"""A table of a SQLite file. Any value can stand in any column, so types follow from all the
rows.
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
"""SQLite's storage classes with their Arrow types. Each holds the values of the later ones."""
_SAMPLES = {"binary": "x'00'", "string": "'a'", "double": "0.5"}


@dataclass(frozen=True)
class Sqlite:
    """See `databases.Database`."""

    file: grid.File
    log: grid.File | None
    """Its write-ahead log, with the latest rows."""
    table: str
    """If it is empty: the file's only table, or that called `alias`."""
    alias: str
    bytewise = "BINARY"

    def __str__(self) -> str:
        return f"{self.file.name}/{self.table}".rstrip("/")

    def connect(self) -> Any:
        from adbc_driver_sqlite import dbapi

        path, mode = os.path.abspath(self.file), "immutable=1"
        # the user's own file, which may be in use
        if not current().setup.code and not isinstance(self.file, StoredFile):
            mode = "mode=ro"
        elif self.log is not None:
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
        # The driver takes the types from the first rows, which may all be null: a row of samples
        # leads.
        samples = ", ".join(_SAMPLES.get(str(kind), "0") for kind in statement.schema.types)
        cursor.adbc_statement.set_options(**{"adbc.sqlite.query.batch_rows": str(BATCH_ROWS)})
        cursor.execute(f"SELECT {samples} UNION ALL SELECT * FROM ({statement.text})")
        for number, batch in enumerate(cursor.fetch_record_batch()):
            yield batch if number else batch[1:]


def _column(name: str, declared: str, held: str, is_utf8: bool) -> Column:
    import pyarrow as pa

    hints = {
        "integer": "int|bool",
        "text": "char|clob|text",
        "blob": "blob",
        "real": "real|floa|doub|num|dec",
    }
    affinity = next((kind for kind, words in hints.items() if re.search(words, declared)), "")
    widest, *others = [kind for kind in _CLASSES if kind in held] or [affinity or "text"]
    # DECIMAL(10,2) keeps 3.00 as an integer
    if (widest, affinity) == ("integer", "real") and "," in declared:
        widest, others = "real", ["integer"]
    # Beside a column that isn't declared as text, SQLite takes '10' for a number.
    value = f"CAST({name} AS {widest})" if others or widest == "text" != affinity else name
    return Column(
        pa.type_for_alias(_CLASSES[widest]), value, value if is_utf8 or widest != "text" else ""
    )
