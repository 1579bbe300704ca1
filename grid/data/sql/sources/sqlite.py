"""Reads a table of a SQLite file for a SQL query.

SQLite allows a value of any type in any column, whatever the column's declaration says. The Arrow
type of each column is therefore chosen by examining the values in all rows. An empty string
among numbers is read as null, because that is how the `sqlite3` program imports an empty CSV field.
"""

from __future__ import annotations

import os
import re
import shutil
import urllib.parse
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import grid
from grid.api.extension import StoredFile, current
from grid.data.sql.arrow import pa
from grid.data.sql.errors import SqlError
from grid.data.sql.sources.databases import CELL_CHARS, Column, Statement, TableDescription, warn
from grid.data.sql.text import quoted

BATCH_ROWS = 16384
_CLASSES = {"blob": "binary", "text": "string", "real": "double", "integer": "int64"}
"""The Arrow type for each of SQLite's storage classes. Each type can hold the values of the classes
that are listed after it.
"""
_CLASS = """CASE typeof({0})
    WHEN 'text' THEN CASE WHEN trim({0}) COLLATE BINARY = '' THEN 'blank' ELSE 'text' END
    WHEN 'integer' THEN CASE WHEN {1} THEN 'integer huge' ELSE 'integer' END
    ELSE typeof({0}) END"""
"""SQL that names the storage class of a value in the column {0}, with two additions.

Text that is empty or all spaces is 'blank'. An integer that a float would round is 'integer huge',
and {1} is the test for that, `_IS_HUGE`.
"""
_IS_HUGE = "{0} COLLATE BINARY != CAST({0} AS real)"
_CUSTOM_COLLATION = re.compile(r"(?i)\bcollate\b\W*+(?!(binary|nocase|rtrim)\b)")
_SAMPLES = {"binary": "x'00'", "string": "'a'", "double": "0.5"}
"""A SQL literal for each Arrow type other than int64. `Sqlite.batches` explains their use."""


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
    used: tuple[str, ...] | None = None
    """The lower-case names of the columns that the query may read, or None for all."""
    bytewise = "BINARY"
    """The collation that compares strings byte by byte."""

    def __str__(self) -> str:
        return f"{self.file.name}/{self.table}".rstrip("/")

    def connect(self) -> Any:
        from adbc_driver_sqlite import dbapi

        path = os.path.abspath(self.file)
        mode = "immutable=1"
        # `setup.code` is the folder with a submitted job's copy of its files. Without one, we read
        # the user's original file, unless the file is stored on the grid. Another program may be
        # writing to the original, so it must not be opened as immutable.
        if not current().setup.code and not isinstance(self.file, StoredFile):
            mode = "mode=ro"
        elif self.log is not None:
            # SQLite needs write access to apply the log, so open a private copy of both files.
            path = str(shutil.copyfile(path, grid.scratch("copy.db")))
            mode = "mode=rw"
            shutil.copyfile(self.log, path + "-wal")
        return dbapi.connect(f"file:{urllib.parse.quote(path)}?{mode}")

    def describe(self, cursor: Any) -> TableDescription:
        """Choose an Arrow type for each column. Raises SqlError if the table doesn't exist.

        1. Find the table and the declared types of its columns.
        2. Scan all rows for the storage classes that each column really holds.
        3. Choose the types (`_column`). If a column that the query uses turns numbers into text or
           rounds integers, fetch an example cell for the message.
        """

        def rows(statement: str) -> Any:
            cursor.execute(statement)
            return cursor.fetchall()

        table, declared_types = self._declared_types(rows)
        # One pass over the table lists the classes in each column, such as "integer,null".
        class_expressions = (
            _CLASS.format(name, _IS_HUGE.format(name)) for name in map(quoted, declared_types)
        )
        aggregates = ", ".join(
            f"coalesce(group_concat(DISTINCT ({each}) COLLATE BINARY), '')"
            for each in class_expressions
        )
        (classes_by_column,) = rows(f"SELECT {aggregates} FROM {quoted(table)}")
        ((encoding,),) = rows("PRAGMA encoding")
        # The program that wrote the file may have defined a collation that we lack, and SQLite
        # fails wherever it needs that one. COLLATE BINARY overrides it, here and in `_CLASS`.
        schema = rows("SELECT CAST(sql AS text) FROM sqlite_master WHERE sql LIKE '%collate%'")
        has_own_collation = any(_CUSTOM_COLLATION.search(sql) for (sql,) in schema)
        collation = " COLLATE BINARY" if has_own_collation else ""

        def cell(name: str, condition: str) -> str:
            """Return the start of the first value in the column `name` that meets `condition`."""
            # Fetch it as hex, because the stored bytes may be invalid in their encoding.
            ((data,),) = rows(
                f"SELECT hex(substr({quoted(name)}, 1, {CELL_CHARS})) FROM {quoted(table)} "
                f"WHERE {condition.format(quoted(name))} LIMIT 1"
            ) or [("",)]
            return bytes.fromhex(data).decode(encoding, "replace")

        columns = {}
        # For each text column that also holds numbers, this has an explanation for the user.
        why_text = {}
        for (name, declared_type), value_classes in zip(
            declared_types.items(), classes_by_column, strict=True
        ):
            columns[name] = _column(
                quoted(name) + collation, declared_type, value_classes, encoding == "UTF-8"
            )
            if self.used is not None and name.lower() not in self.used:
                continue
            if columns[name].kind == "string" and re.search("integer|real", value_classes):
                value = cell(name, "typeof({0}) = 'text' AND trim({0}) COLLATE BINARY != ''")
                why_text[name] = (
                    f"the column {name} of {self} is text, because it holds {value!r} among its "
                    f"numbers. Write try_cast({quoted(name)} AS DOUBLE)"
                )
            elif columns[name].kind == "double" and "huge" in value_classes:
                value = cell(name, f"typeof({{0}}) = 'integer' AND {_IS_HUGE}")
                warn(
                    f"the column {name} of {self} holds floats, so its integer {value} is rounded. "
                    "To keep it, cast the column to text in a view in the database"
                )
        return TableDescription(self, quoted(table), columns, why_text)

    def _declared_types(self, rows: Callable[[str], Any]) -> tuple[str, dict[str, str]]:
        """Return the table's name and its columns' declared types. `rows` runs a statement."""
        tables = [
            name
            for (name,) in rows(
                "SELECT name FROM sqlite_master WHERE type IN ('table', 'view') ORDER BY name"
            )
        ]
        tables = [name for name in tables if not name.startswith("sqlite_")]
        table = self.table or (tables[0] if len(tables) == 1 else self.alias)
        # Leave out the hidden columns of a virtual table (1). A generated column (2) may call a
        # function that only the file's own program has, so leave it out unless the query needs it.
        declared_types = {
            name: declared_type
            for name, declared_type, hidden in rows(
                f"SELECT name, lower(type), hidden FROM pragma_table_xinfo({self.string(table)})"
            )
            if hidden != 1 and (hidden != 2 or self.used is None or name.lower() in self.used)
        }
        if not declared_types:
            name = self.file.name
            what = f"no table {table}" if self.table else f"{len(tables)} tables"
            raise SqlError(
                f"{name} has {what}. Write {name}/TABLE with one of: {', '.join(tables)}"
            )
        return table, declared_types

    def can_compare(self, sign: str, value: str) -> bool:
        # SQLite's LIKE stops at a NUL character. Text that is not UTF-8 is decoded only after it
        # has been read, so it could equal `value` in the query but not in the file.
        return sign != "LIKE" and value.isascii()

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


def _column(name: str, declared_type: str, held: str, is_utf8: bool) -> Column:
    """Return the Arrow type and SQL expressions for the column `name`.

    `declared_type` is the column's declared type, and `held` lists the classes of its values, as
    `_CLASS` names them. The widest class decides, so "integer,real" gives floats and "integer,text"
    gives strings. A column without values follows its declared type.

    `is_utf8` is false for a UTF-16 file. Its text sorts by other bytes than in DataFusion, so
    filters on its text columns are not passed to SQLite.
    """
    hints = {
        "integer": "int|bool",
        "text": "char|clob|text",
        "blob": "blob",
        "real": "real|floa|doub|num|dec",
    }
    # "Affinity" is SQLite's term for the storage class that a declared type suggests.
    affinity = next((kind for kind, words in hints.items() if re.search(words, declared_type)), "")
    # This list is ordered from the widest class to the narrowest.
    classes = [kind for kind in _CLASSES if kind in held]
    # Blank strings are null among numbers. Otherwise they count as text, which is wider than
    # every class but "blob".
    if "blank" in held:
        if (classes or [affinity])[0] in ("integer", "real"):
            name = f"CASE typeof({name}) WHEN 'text' THEN NULL ELSE {name} END"
        elif "text" not in classes:
            classes.insert(1 if "blob" in classes else 0, "text")
    widest, *narrower_classes = classes or [affinity or "text"]
    # SQLite stores 3.00 in a DECIMAL(10,2) column as an integer, but the user expects a float.
    if (widest, affinity) == ("integer", "real") and "," in declared_type:
        widest = "real"
        narrower_classes = ["integer"]
    # Cast mixed values to one type. Text also needs a cast if its column isn't declared as text.
    # Otherwise SQLite would treat '10' as a number in comparisons with that column.
    value = (
        f"CAST({name} AS {widest})" if narrower_classes or widest == "text" != affinity else name
    )
    # The two expressions are for SELECT and for WHERE. With "" for WHERE, SQLite gets no filters.
    return Column(
        pa.type_for_alias(_CLASSES[widest]), value, value if is_utf8 or widest != "text" else ""
    )
