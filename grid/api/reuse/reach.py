"""Finds out what a call can reach besides its pickles, from the names in its code.

A pickle names a module, but doesn't show the module's code or the files that a task opens. `Reach`
collects the names in the pickled code, and in all of the job's own modules that it may import. All
conclusions err towards reaching more:

- A call is *confined* if it uses only modules that compute, and no name that opens or imports
  anything. It then can't depend on files, `sys.argv`, or anything outside the job.
- A call is *dynamic* if it may find code by a name that is known only at run time. It then depends
  on all of the script's definitions and modules.
- A call *looks for files* if it may notice a file that it doesn't need. Any other call that has
  succeeded is not affected by further files, such as its own output from the earlier job.
- A call *reads source* if it may see the text or the line numbers of Python files. Comments then
  count as changes.
"""

from __future__ import annotations

import dis
import functools
import importlib.util
import os
import types
import warnings
from collections.abc import Hashable, Iterable, Mapping
from pathlib import Path
from typing import Final

from grid.api.pickling.definitions import nested
from grid.api.pickling.module_origin import is_own
from grid.api.pickling.pickler import cloud_dumps
from grid.api.reuse.outline import Outline, code_of


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


_COMPUTING: Final = _names(
    "__future__ _abc _collections _functools _hashlib _operator _random _struct _thread abc array "
    "base64 binascii bisect builtins cloudpickle cmath collections contextlib copy copyreg "
    "dataclasses datetime decimal enum fractions functools hashlib heapq itertools json math "
    "numbers numpy operator random re reprlib secrets statistics string struct textwrap time types "
    "typing unicodedata uuid zlib"
)
"""The packages that read nothing from outside, unless one of `_OPENING` is used."""
_HARMLESS: Final = {
    "grid": _names("context map map_unordered options submit"),
    "os": _names("getpid urandom"),
    "sys": _names("stdout stderr maxsize float_info"),
}
"""The attributes that a confined call may use of packages that also offer more."""
_OPENING: Final = _names(
    "open input breakpoint __builtins__ __globals__ __subclasses__ chdir ctypeslib f2py DataSource "
    "load loadtxt genfromtxt fromfile fromregex memmap open_memmap save savez savez_compressed "
    "savetxt tofile"
)
_WRITING: Final = _names(
    "PIL _io csv gzip grid io matplotlib os pandas pathlib posix posixpath shutil sys"
)
"""The packages that open only the files that they are given, unless one of `_LOOKING` is used."""
_LOOKING: Final = _names(
    "access exists lexists isfile isdir islink is_file is_dir is_symlink stat lstat getsize "
    "getmtime listdir scandir walk fwalk iterdir glob rglob tell seek suppress copytree "
    "make_archive files sql read_parquet genericpath"
)
_DYNAMIC_GLOBALS: Final = _names(
    "eval exec globals vars __import__ __main__ importlib pkgutil runpy pydoc pickle dill joblib "
    "shelve subprocess multiprocessing ctypes"
)
_DYNAMIC_ATTRIBUTES: Final = _names(
    "modules system popen __globals__ f_globals read_pickle allow_pickle get_type_hints"
)
_SOURCE: Final = _names(
    "inspect traceback linecache _getframe __code__ __traceback__ subprocess system popen"
)
_SEEDED: Final = _names("random seed stage task context map_unordered submit")
_STORED: Final = "grid.api.refs"
"""The module of the handles of stored objects, whose own pickles can't be seen from here."""


class Reach:
    """The names that some pickles and modules use."""

    def __init__(self, outlines: Iterable[Outline] = ()) -> None:
        self.imports: set[str] = set()
        """The dotted names of the modules that are imported or referred to."""
        self.globals: set[str] = set()
        self.attributes: set[str] = set()
        self.is_whole = True
        self.catches = False
        """True if some code handles exceptions, and so may try to open a file that is missing."""
        self.names_source = False
        """True if a string may be the name of a Python file."""
        for outline in outlines:
            self.add_outline(outline)

    def add_outline(self, outline: Outline) -> None:
        """Add the names in a pickle."""
        self.is_whole &= outline.is_whole
        self.names_source |= b".py" in outline.text
        for module, name in outline.globals:
            if (module, name) == ("grid.api.pickling.main_module", "named"):
                self.globals.add("__main__")
            elif (module, name) == ("grid.api.pickling.placeholders", "load_stored"):
                self.imports.add(_STORED)
            elif not module.startswith("grid.api.pickling."):
                self.imports.add(module)
                if not module.startswith(("cloudpickle", "copyreg")):
                    self.attributes.update(name.split("."))
                if module == "builtins":
                    self.globals.add(name)
        for fields in outline.codes:
            self.add_code(code_of(fields))

    def add_code(self, code: types.CodeType) -> None:
        """Add the names in one code object, without those of the code that is nested in it."""
        imported = previous = ""
        for instruction in dis.get_instructions(code):
            name = instruction.argval
            self.catches |= previous == "PUSH_EXC_INFO" and "WITH" not in instruction.opname
            previous = instruction.opname
            if instruction.opname == "IMPORT_NAME":
                self.imports.add(imported := name)
            elif instruction.opname == "IMPORT_FROM":
                self.imports.add(f"{imported}.{name}")
                self.attributes.add(name)
            elif instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
                self.globals.add(name)
            elif instruction.opname in ("LOAD_ATTR", "LOAD_METHOD"):
                self.attributes.add(name)

    def update(self, other: Reach) -> None:
        """Add the names of `other`."""
        self.imports |= other.imports
        self.globals |= other.globals
        self.attributes |= other.attributes
        self.is_whole &= other.is_whole
        self.catches |= other.catches
        self.names_source |= other.names_source

    def frozen(self) -> Hashable:
        """Return a value that is equal for equal reaches."""
        names = map(frozenset, (self.imports, self.globals, self.attributes))
        return *names, self.is_whole, self.catches, self.names_source

    def copy(self) -> Reach:
        """Return a copy that can be changed."""
        twin = Reach()
        twin.update(self)
        return twin

    @property
    def packages(self) -> set[str]:
        """All parts of the names in `imports`."""
        return {part for name in self.imports for part in name.split(".")}

    @property
    def has_stored(self) -> bool:
        """True if the call gets a stored object, as from `grid.put`, which may be of any class."""
        return _STORED in self.imports

    @property
    def is_dynamic(self) -> bool:
        return not (
            self.is_whole
            and _DYNAMIC_GLOBALS.isdisjoint(self.globals | self.packages)
            and _DYNAMIC_ATTRIBUTES.isdisjoint(self.attributes)
        )

    @property
    def reads_source(self) -> bool:
        return self.names_source or not _SOURCE.isdisjoint(self.attributes | self.packages)

    @property
    def is_seeded(self) -> bool:
        """True if a confined call may use its seed. Any other call may, through a library."""
        return not _SEEDED.isdisjoint(self.attributes | self.packages)

    def looks_for_files(self, own: set[str]) -> bool:
        """Return True if the call looks for files. `own` is as for `is_confined`."""
        packages = {name.partition(".")[0] for name in self.imports}
        return (
            self.catches
            or self.is_dynamic
            or self.has_stored
            or not _LOOKING.isdisjoint(self.attributes | self.packages)
            or bool(packages - _COMPUTING - _WRITING - own - {""})
        )

    def is_confined(self, own: set[str]) -> bool:
        """Return True if the call is confined. `own` has the names of the job's own packages."""
        if self.is_dynamic or not _OPENING.isdisjoint(self.globals | self.attributes):
            return False
        for name in self.imports:
            package, _, rest = name.partition(".")
            if package in _HARMLESS:
                module = __import__(package)
                offered = {*vars(module), *getattr(module, "__all__", ())}
                used = offered & self.attributes - {"__name__", "__doc__", "__class__"}
                if "getattr" in self.globals or not {*used, rest} <= {*_HARMLESS[package], ""}:
                    return False
            elif package and package not in _COMPUTING and package not in own:
                return False
        return True


class Sources:
    """The job's own Python files, and how they differ from those of the earlier job."""

    def __init__(self, root: str, workdir: str, script: str, before: Mapping[str, bytes | None]):
        """`root` holds the job's files as they were submitted. `workdir` and `script` lie in it.

        `before` is `Book.sources`.
        """
        self._edited = {
            Path(os.path.normpath(Path(workdir, name))): before[name] for name in before
        }
        self._files = sorted({*Path(root).rglob("*.py"), *self._edited})
        self.is_edited = bool(self._edited)
        """True if any Python file differs, even if only in its comments."""
        self._changed = {path for path, text in self._edited.items() if _differs(path, text)}
        imported = self.follow(_reach_of(Path(script)).copy())
        self.has_changed_data = not {*imported, Path(script)}.issuperset(self._edited)
        """True if an edited file is not imported by name, and so may be read as data."""
        self.has_changed_modules = bool(self._changed - {Path(script)})

    def follow(self, reach: Reach) -> list[Path]:
        """Add the names of all own modules that `reach` may import, and return their files.

        A file is matched by its name alone, so that the order of `sys.path` doesn't matter.
        """
        found: dict[Path, None] = {}
        while True:
            packages = reach.packages
            more = [
                path
                for path in self._files
                if path not in found and _may_import(path, packages, reach)
            ]
            if not more:
                return [*found]
            for path in more:
                found[path] = None
                reach.update(_reach_of(path))

    def any_changed(self, files: Iterable[Path]) -> bool:
        """Return True if the code in one of these files has changed."""
        return not self._changed.isdisjoint(files)


def names_of(files: Iterable[Path]) -> set[str]:
    """Return the names under which these files may be imported."""
    names = (path.parent.name if path.stem == "__init__" else path.stem for path in files)
    return {name for name in names if not _is_library(name)}


@functools.lru_cache(4096)
def _is_library(name: str) -> bool:
    """Return True if `import name` finds a library, as it does despite a file `mine/socket.py`."""
    try:
        spec = importlib.util.find_spec(name) if name.isidentifier() else None
    except (ImportError, ValueError):
        return True
    return spec is not None and not is_own(spec.origin)


def _may_import(path: Path, packages: set[str], reach: Reach) -> bool:
    # A package's module may be reached as an attribute, or through `import *` in any package.
    is_member = path.parent.name in packages or (path.parent / "__init__.py").exists()
    if path.stem == "__init__":
        return path.parent.name in packages
    return path.stem in packages or (
        is_member and (path.stem in reach.attributes or path.stem in reach.globals)
    )


def _compiled(text: bytes | None) -> types.CodeType | None:
    try:
        with warnings.catch_warnings(action="ignore"):
            return None if text is None else compile(text, "", "exec", dont_inherit=True)
    except (SyntaxError, ValueError, RecursionError):
        return None


def _text(path: Path) -> bytes | None:
    return path.read_bytes() if path.is_file() else None


def _differs(path: Path, before: bytes | None) -> bool:
    old, new = _compiled(before), _compiled(_text(path))
    if old is None or new is None:
        return True
    return Outline(cloud_dumps(old)).text != Outline(cloud_dumps(new)).text


@functools.lru_cache(4096)
def _reach_of(path: Path) -> Reach:
    """Return the names in a file. The result is shared, and must not be changed."""
    reach, code = Reach(), _compiled(_text(path))
    for part in nested(code) if code is not None else ():
        reach.add_code(part)
        reach.names_source |= any(type(each) is str and ".py" in each for each in part.co_consts)
    return reach
