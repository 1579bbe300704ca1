"""Lets a job use any version of sqlglot, although our SQL code works with only one.

A script may pin sqlglot, or get it through a package such as ibis. `import sqlglot` then gives that
version, and must go on doing so. peergrid's own copy can still be reached in a job's processes and
under `grid run`, behind the script's packages. In this case we import that copy under the name
`ALIAS`, and make the modules of `grid.data.sql` import it instead.

sqlglot refers to itself by name, in imports and in strings, so the name is replaced in the source
text. Such modules have no cached bytecode, which costs each process about a second. None of this
happens if `import sqlglot` gives a suitable copy.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType

VERSION = "30.41"
"""The minor version that pyproject.toml requires. Each one may change the syntax trees."""
ALIAS = "_grid_sqlglot"


def install() -> None:
    """Redirect our imports of sqlglot if they would get an unsuitable copy."""
    first = next(_copies(), None)
    # The package sqlglotc adds compiled modules, whose classes our dialect can't inherit from.
    if first is None or _version(first) != VERSION or _is_compiled(first):
        sys.meta_path.insert(0, _Finder())


def _copies() -> Iterator[Path]:
    """Yield the folder of each sqlglot within reach, first the one that `import` would take."""
    for finder in [each for each in sys.meta_path if hasattr(each, "find_spec")]:
        for path in ([entry] for entry in sys.path) if finder is PathFinder else [None]:
            if (spec := finder.find_spec("sqlglot", path)) and spec.origin:
                yield Path(spec.origin).parent


def _version(folder: Path) -> str:
    try:
        found = re.search(r"__version__ = .*?(\d+\.\d+)", (folder / "_version.py").read_text())
    except OSError:
        found = None
    return found[1] if found else "an unknown version"


def _is_compiled(folder: Path) -> bool:
    return any((folder / f"parser{suffix}").exists() for suffix in EXTENSION_SUFFIXES)


def _suitable() -> Path:
    """Return the folder of a copy with the right version. Raises SqlError if there is none."""
    from grid.data.sql.errors import SqlError

    copies = list(_copies())
    for folder in copies:
        if _version(folder) == VERSION:
            return folder
    raise SqlError(
        f"SQL needs sqlglot {VERSION}; {sys.executable} has "
        f"{_version(copies[0]) if copies else 'none'}. Try: pip install 'sqlglot=={VERSION}.*'. "
        "A script that needs another version can name it with grid run --with or grid submit --with"
    )


class _Finder:
    """Finds the modules below `ALIAS`, and those of our own modules that import sqlglot."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name == ALIAS:
            stem = _suitable()
        elif path and name.startswith((f"{ALIAS}.", "grid.data.sql.")):
            stem = Path(path[0], name.rpartition(".")[2])
        else:
            return None
        file = stem / "__init__.py" if stem.is_dir() else stem.with_suffix(".py")
        if file.exists() and (name.startswith(ALIAS) or b"from sqlglot" in file.read_bytes()):
            return spec_from_file_location(name, file, loader=_Loader(name, str(file)))
        return None


class _Loader(SourceFileLoader):
    def get_code(self, fullname: str) -> CodeType:
        source = re.sub(rb"\bsqlglot\b", ALIAS.encode(), self.get_data(self.path))
        return compile(source, self.path, "exec", dont_inherit=True)
