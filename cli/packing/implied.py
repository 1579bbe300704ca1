"""Packages that a script needs because of what it uses of `grid`, though it never imports them."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from packaging.requirements import Requirement

from grid.data import sql

_ALIAS = re.compile(r"\bgrid\s+as\s+(\w+)")
_IMPORTS_SQL = re.compile(r"\bfrom\s+grid\s+import\s+(\([^)]*|[^\n]*)\bsql\b")
_CONVERTS = re.compile(r"\.to_(pandas|polars)\(")


def requirements(modules: Iterable[Path]) -> list[Requirement]:
    """Return what these files of a job need for `grid.sql` and its results."""
    code = "\n".join(path.read_text("utf-8", "replace") for path in modules if path.suffix in (".py", ""))
    names = "|".join(["grid", *_ALIAS.findall(code)])
    if not (re.search(rf"\b({names})\.sql\b", code) or _IMPORTS_SQL.search(code)):
        return []
    return [Requirement(text) for text in (*sql.REQUIREMENTS, *sorted({*_CONVERTS.findall(code)}))]
