"""Finds the packages that a script needs because it uses `grid.sql`.

A script that calls `grid.sql` needs the query engine, and perhaps a database driver or pandas,
although it never imports them. `grid submit` and `grid run` add these packages to those that the
user has declared. This module only searches the script's text, and never executes it.

For example, `grid.sql("select * from 's3://b/t.parquet'").to_pandas()` adds the engine, pandas, and
the packages that read S3. The same search refuses a table's URL that contains a password.
"""

from __future__ import annotations

import ast
import contextlib
import re
from collections.abc import Collection
from pathlib import Path

from grid.data import sql
from grid.ipc.errors import PackError
from grid.packing import cells
from grid.packing.path_literals import strings_in

_ALIAS = re.compile(r"\bgrid\s+as\s+(\w+)")
_IMPORTS_SQL = re.compile(r"\bfrom\s+grid\s+import\s+(\([^)]*|[^\n]*)\bsql\b")
_SCHEMES = {
    "postgres": "postgresql",
    "postgresql": "postgresql",
    "sqlite": "sqlite",
    "s3": "s3",
    "s3a": "s3",
}
"""Maps a URL's scheme to the kind of table, which decides the packages that read it."""
_TABLE_URL = re.compile(r"\.(parquet|[ct]sv|xlsx|metadata\.json)(\.\w+)?(\?|$)")
_CONVERTS = re.compile(r"\.to_(pandas|polars)\(")
"""Matches the conversion of a query's result. The group names the package that it needs."""


def requirements(modules: Collection[Path]) -> list[str]:
    """Return the packages that these source files need for `grid.sql` and its results.

    Raises PackError if the URL of a table contains a password or another credential, or if the SQL
    parser can't be fetched.
    """
    sources = {
        path: path.read_text("utf-8", "replace") for path in modules if path.suffix in (".py", "")
    }
    sources |= {path: ast.unparse(cells.parse(path)) for path in modules if path.suffix == ".ipynb"}
    code = "\n".join(sources.values())
    if "sql" not in code:
        return []
    grid_aliases = "|".join(["grid", *_ALIAS.findall(code)])
    if not (re.search(rf"\b({grid_aliases})\.sql\b", code) or _IMPORTS_SQL.search(code)):
        return []
    return [*sql.REQUIREMENTS, *sorted({*_CONVERTS.findall(code)}), *_reader_packages(sources)]


def _reader_packages(sources: dict[Path, str]) -> list[str]:
    """Return the packages that are needed to read the tables in `sources`.

    The packages depend on each table's kind, such as PostgreSQL or Delta. Any string literal may be
    a table's location or a query, so all literals are examined. If a query uses views, the tables
    behind those views are included.
    """
    from grid.data.sql import text
    from grid.data.sql.errors import SqlError
    from grid.data.sql.sources import places, urls, views
    from grid.ipc.control_client import ControlError

    # Tokenizing nothing just loads the SQL parser. If that failed within the loop below, the error
    # would be ignored like a mistake in a query.
    try:
        text.tokens("")
    except SqlError as error:
        raise PackError(str(error)) from None
    kinds: set[str] = set()
    for path, code in sources.items():
        for string in _strings(code):
            # A query begins with an SQL keyword or comment, and may read several tables. Any other
            # string is tried as the location of one table.
            is_query = bool(re.match(r"(?is)\W*(select|with|from|describe)\s|\s*--", string))
            try:
                locations = text.paths(string) if is_query else [string]
            # The query reports its own mistake when it runs.
            except SqlError:
                continue
            for location in locations:
                # A script may use web URLs for other purposes than tables.
                if urls.kind_of(location) == "web" and not (
                    is_query or _TABLE_URL.search(location)
                ):
                    continue
                # The script's text goes to other machines, so a table's URL must hold no password.
                # That applies to any S3 URL, any URL in a query, and postgres://HOST/DB/TABLE.
                is_table = urls.kind_of(location) == "s3" or (is_query and urls.kind_of(location))
                if is_table or re.match(r"postgres(ql)?://.*/.+/.", location):
                    try:
                        places.refuse_password(location)
                    except SqlError as error:
                        raise PackError(f"{path.name}: {error}") from None
                # Checking the scheme alone also covers the constant start of an f-string, such as
                # f"postgresql://{host}/db".
                if scheme := _SCHEMES.get(location.partition("://")[0]):
                    kinds.add(scheme)
                # A relative path may start at the working folder or at the source file.
                for candidate in (location, str(path.parent / location)):
                    # Most strings don't name a table, so errors are ignored. If the string does
                    # name one, the query reports the error when it runs.
                    with contextlib.suppress(SqlError, OSError, ValueError, ControlError):
                        kinds |= places.parse(candidate.partition("?")[0]).kinds
            # A view is a saved query, whose own tables need their packages too.
            with contextlib.suppress(SqlError, OSError, ControlError):
                kinds |= views.kinds(string, ()) if is_query else set()
    return places.requirements(kinds)


def _strings(code: str) -> set[str]:
    with contextlib.suppress(SyntaxError, ValueError):
        return set(strings_in(ast.walk(ast.parse(code))))
    return set()
