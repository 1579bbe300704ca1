"""`Table`, the form in which every input of a SQL query reaches the planner.

A table is a list of Parquet files. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from grid.data.sql.arrow import pa

# The command line imports this module, and `File` would load all of the API.
if TYPE_CHECKING:
    from grid import File

NULL_PARTITION = "__HIVE_DEFAULT_PARTITION__"
"""The value that stands for null in a folder name, by Hive's convention."""


Partitions: TypeAlias = dict[str, list[Any]]
"""The columns that are constant within each file of a table, with one value for each file."""

ViewScope: TypeAlias = dict[str, str]
"""The key in `Tables` of each name that a view's query uses."""


@dataclass(frozen=True)
class Reader:
    """The instructions in a call such as `read_csv('a.txt', header = false)`.

    A table that is named by its path alone has the default `Reader`, so all is guessed.
    """

    format: str = ""
    """One of "csv", "json", "parquet" and "xlsx", or "" if the query doesn't name the format."""
    options: dict[str, Any] = field(default_factory=dict)
    """The call's keyword arguments, by their lower-case names. They have not been checked.

    A value is a string, a number, a boolean, None, or a list or dict of such values.
    """
    as_text: tuple[str, ...] = ()
    """The columns that the query treats as text, as `reading/text_uses.py` finds them."""
    takes_parts: bool = False
    """Nothing reads this. It is part of the pickles by which stored results are found."""


class Remark(NamedTuple):
    """A sentence about a guess that was made while a table was read."""

    text: str
    when: str = "always"
    """The queries for which `reading/advice.py` prints the remark:

    - "always": every query.
    - "described": only DESCRIBE, which prints all other remarks too.
    - "used": those that use `column` at all.
    - "compared": those that depend on its order, or compare it with a number.
    - "matched": those that test it for equality or group by it.
    - "unparsed": those that do more with it than to select it or to parse it.
    - "computed": those that do more than to show, sort, group, match or count it.
    - "identified": those that may use it as an identifier, and not only as an amount.
    - "refused": only DESCRIBE. For a query that uses `column`, it is an error (`files/drift.py`).
    """
    column: str = ""


@dataclass(frozen=True)
class Table:
    """A list of Parquet files that a query reads as one table, or else the definition of a view.

    If a file lacks one of the table's columns, that column is null in the file's rows.
    """

    files: Sequence[File]
    schema: Any = None
    """The table's `pyarrow.Schema`, or None to derive it from the files."""
    partitions: Partitions = field(default_factory=dict)
    """The columns that are constant within each file, with one value for each entry of `files`."""
    view: tuple[str, ViewScope] | None = None
    """The view's definition if this table is a view, and otherwise None. A view has no files.

    The definition consists of the view's query and a dict. All tables that the user's query needs,
    directly or through views, are kept in one mapping. The dict translates each table name in the
    view's query into a key of that mapping.
    """
    hidden: bool = False
    """True if only views use this table, so that the user's query must not see it."""
    asked: str = ""
    """The SQL statement that fetched the rows, if they come from a database."""
    paths: Sequence[str] = ()
    """The path by which the user knows each entry of `files`, for messages. It may be empty."""
    mixes: bool = False
    """True if a column becomes text when its types in different files have no common type."""
    is_rewritable: bool = False
    """Nothing reads this. It is part of the pickles by which stored results are found."""
    why_text: dict[str, str] = field(default_factory=dict)
    """A sentence for each column that is text although the user may expect another type. It names
    the column, the table and the cause.
    """
    remarks: tuple[Remark, ...] = ()
    spelled: dict[str, list[str]] = field(default_factory=dict)
    """The text of those `partitions` that come from folder names, and whose types are a guess."""
    parts: tuple[Table, ...] = ()
    """Further files of the table, in groups that store its columns under other names. Each group's
    schema has those names, in the order of the table's columns. `gather` makes a view of them all.
    """
    is_guessed: bool = False
    """True if the table was converted from files such as CSV, whose types are a guess."""

    def __getstate__(self) -> dict[str, Any]:
        """Leave out what only the script needs, since stored results are found by these pickles."""
        return {name: value for name, value in vars(self).items() if name != "is_guessed"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Load a pickle. A stored one may lack some fields, which get their defaults."""
        vars(self).update(vars(Table(())) | state)

    def path(self, index: int) -> str:
        """Return the name by which a message refers to the entry of `files` with this index."""
        return self.paths[index] if self.paths else self.files[index].name


Tables: TypeAlias = dict[str, Table]
"""The tables and views that a query uses, directly or through views, by their keys."""


def queries_of(query: str, tables: Tables) -> list[str]:
    """Return `query` and the queries of the views among its `tables`."""
    return [query, *(table.view[0] for table in tables.values() if table.view)]


def files_of(tables: Tables) -> list[File]:
    """Return the files of all `tables`, in order."""
    return [file for table in tables.values() for file in table.files]


def plain(kind: Any) -> Any:
    """Return the Arrow type `kind` without dictionary or view encoding.

    Some file formats and libraries don't support those encodings.
    """
    if pa.types.is_dictionary(kind):
        return plain(kind.value_type)
    if pa.types.is_string_view(kind):
        return pa.string()
    return pa.binary() if pa.types.is_binary_view(kind) else kind


def plain_schema(schema: Any) -> Any:
    """Return a schema with the names of `schema` and its `plain` types."""
    return pa.schema((each.name, plain(each.type)) for each in schema)
