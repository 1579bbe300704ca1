"""Lets a job use any version of sqlglot, although our SQL code works with only one.

A script may pin sqlglot, or get it through a package such as ibis. `import sqlglot` then gives that
version, and must go on doing so. peergrid's own copy can still be reached in a job's processes and
under `grid run`, behind the script's packages. In this case we import that copy under the name
`ALIAS`, and make the modules of `grid.data.sql` import it instead.

If peergrid itself is installed beside another version, there is no own copy to reach. The peer then
gives a job a private copy, and a user's own process fetches one into the user's cache when it first
parses a query.

`install` adds an import hook, `_Finder`. With it, `from sqlglot import exp` in one of our modules
is compiled as `from _grid_sqlglot import exp`, and that name leads to the suitable copy.

sqlglot refers to itself by name, in imports and in strings, so the name is replaced in the source
text. A sandbox can't cache the bytecode of such modules, which costs each process about a second.
None of this happens if `import sqlglot` gives a suitable copy.
"""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from grid.api.extension import sql_parser

ALIAS = "_grid_sqlglot"
FETCHER = "grid.worker.private_sqlglot"
"""The module that is run as a program to fetch a private copy into a folder."""
CACHED = "*/lib/*/site-packages/sqlglot"
"""Matches the copies in the cache. An unfinished one lies a level deeper."""


def install() -> None:
    """Redirect our imports of sqlglot if they would get an unsuitable copy."""
    first = next(_copies(), None)
    # The package sqlglotc adds compiled modules, whose classes our dialect can't inherit from.
    if first is None or not sql_parser.is_tested(first) or _is_compiled(first):
        sys.meta_path.insert(0, _Finder())


def _copies() -> Iterator[Path]:
    """Yield the folder of each sqlglot within reach, first the one that `import` would take."""
    for finder in [each for each in sys.meta_path if hasattr(each, "find_spec")]:
        # Ask about each entry of `sys.path` by itself, or the first copy would hide the others.
        for path in ([entry] for entry in sys.path) if finder is PathFinder else [None]:
            if (spec := finder.find_spec("sqlglot", path)) and spec.origin:
                yield Path(spec.origin).parent


def _is_compiled(folder: Path) -> bool:
    return any((folder / f"parser{suffix}").exists() for suffix in EXTENSION_SUFFIXES)


def _tested(folders: Iterator[Path]) -> Path | None:
    """Return the first of `folders` that has the version of sqlglot that we support, or None."""
    return next(filter(sql_parser.is_tested, folders), None)


def _private_copy() -> Path:
    """Return the folder of the copy in the user's cache, fetched if need be. Raises SqlError."""
    from grid.api.extension import own_python
    from grid.data.sql.errors import SqlError

    reason = ""
    # A job's processes may lack platformdirs. They depend on the peer, which has tried already.
    with contextlib.suppress(ImportError):
        import platformdirs

        cache = platformdirs.user_cache_path("peergrid") / "sqlglot"
        if not _tested(cache.glob(CACHED)):
            command = [own_python(), "-P", "-X", "peergrid", "-m", FETCHER, str(cache)]
            reason = subprocess.run(command, input="", capture_output=True, text=True).stdout
        if folder := _tested(cache.glob(CACHED)):
            return folder
    raise SqlError(
        f"SQL needs sqlglot {sql_parser.VERSION}, which is not installed and can't be fetched. "
        "Try again when the package index is reachable, or install it beside peergrid: "
        f"pip install 'sqlglot=={sql_parser.VERSION}.*'\n"
        + (reason.strip() or "The peer's log has the reason.")
    )


class _Finder:
    """Finds the modules below `ALIAS`, and those of our own modules that import sqlglot."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        # `stem` is the module's path without a suffix, which is a folder for a package.
        if name == ALIAS:
            stem = _tested(_copies()) or _private_copy()
        elif path and name.startswith((f"{ALIAS}.", "grid.data.sql.")):
            stem = Path(path[0], name.rpartition(".")[2])
        else:
            return None
        file = stem / "__init__.py" if stem.is_dir() else stem.with_suffix(".py")
        if file.exists() and (name.startswith(ALIAS) or b"from sqlglot" in file.read_bytes()):
            return spec_from_file_location(name, file, loader=_Loader(name, str(file)))
        return None


class _Loader(SourceFileLoader):
    """Renames sqlglot in a module's source, and caches the bytecode apart from the original's."""

    def source_to_code(self, data: bytes, *_: object) -> CodeType:  # type: ignore[override]
        # sqlglot warns if it can import sqlglotrs, which belongs to the user's older version.
        source = re.sub(rb"\bsqlglot(?=\b|rs\b)", ALIAS.encode(), data)
        return compile(source, self.path, "exec", dont_inherit=True)

    def get_data(self, path: str) -> bytes:
        return super().get_data(_renamed_if_bytecode(path))

    def set_data(self, path: str, data: Any, **options: Any) -> None:
        super().set_data(_renamed_if_bytecode(path), data, **options)


def _renamed_if_bytecode(path: str) -> str:
    return re.sub(r"\.pyc$", f".{ALIAS}.pyc", path)
