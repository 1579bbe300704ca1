"""Finds out what a call can reach besides its pickles, from the names in its code.

`--reuse` may keep a call's earlier result only if nothing that the call can reach has changed. For
example, a function that uses only `math` keeps its results after `data.csv` was edited. One that
mentions `open` runs again.

A pickle names a module, but doesn't show the module's code or the files that a task opens. `Reach`
collects the names in the pickled code, and in all of the job's own modules that it may import. All
conclusions err towards reaching more:

- A call is *confined* if it uses only modules that compute, and no name that opens or imports
  anything. It then can't depend on files, `sys.argv`, or anything outside the job.
- A call is *dynamic* if it may find code by a name that is known only at run time. It then depends
  on all of the script's definitions and modules.
- A call is *opaque* if it is dynamic, or uses a library that we don't know. Such a library may look
  for files, read `sys.argv`, or import a module whose name it finds in a configuration.
- A call *looks for files* if it may notice a file that it doesn't need. Any other call that has
  succeeded is not affected by further files, such as its own output from the earlier job.
- A call *reads source* if it may see the text or the line numbers of Python files. Comments then
  count as changes.
"""

from __future__ import annotations

import builtins
import dis
import functools
import importlib.util
import os
import re
import types
import warnings
from collections.abc import Hashable, Iterable, Mapping
from pathlib import Path
from typing import Final

from grid.api.module_lookup import top_package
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
    "annotationlib": _names("ForwardRef"),
    "argparse": _names("Namespace"),
    "grid": _names("context map map_unordered options submit"),
    "logging": _names("getLogger debug info warning error exception log"),
    "os": _names("getpid urandom"),
    "sys": _names("stdout stderr maxsize float_info"),
}
"""The attributes that a confined call may use of packages that also offer more."""
_OPENING: Final = _names(
    "open input breakpoint __subclasses__ chdir ctypeslib f2py DataSource "
    "load loadtxt genfromtxt fromfile fromregex memmap open_memmap save savez savez_compressed "
    "savetxt tofile"
)
"""The built-ins and attributes through which a call may do I/O or find other code."""
_REFLECTING: Final = _names("getattr vars attrgetter methodcaller __dict__")
"""The names with which code can reach an attribute that it doesn't spell out."""
_EXPLICIT: Final = _names(
    "PIL _csv _io _pickle argparse bz2 csv dateutil grid gzip io logging lzma matplotlib networkx "
    "os pandas pathlib pickle posix posixpath pprint pyarrow pytz scipy seaborn shutil sklearn "
    "statsmodels sympy sys tempfile threading tomllib tqdm warnings yaml zoneinfo"
)
"""The packages that do only what the names in the calling code show. They open the files that they
are given, and neither read `sys.argv` nor import the job's modules by themselves.
"""
_LOOKING: Final = _names(
    "access exists lexists isfile isdir islink is_file is_dir is_symlink stat lstat getsize "
    "getmtime listdir scandir walk fwalk iterdir glob rglob tell seek suppress copytree "
    "make_archive files sql read_parquet read_table dataset ParquetDataset load_files genericpath"
)
"""The names that suggest that code tests for files, lists them or tolerates their absence."""
_SPECIFIC_ERRORS: Final = frozenset(
    name
    for name, value in vars(builtins).items()
    if isinstance(value, type) and not (issubclass(value, OSError) or issubclass(OSError, value))
)
"""The built-in classes that don't catch the error about a missing file."""
_DYNAMIC: Final = _names(
    "eval exec globals __import__ __builtins__ __main__ __globals__ f_globals importlib pkgutil "
    "runpy pydoc shelve subprocess multiprocessing ctypes dill joblib"
)
"""The built-ins, attributes and packages that make a call dynamic."""
_DYNAMIC_ATTRIBUTES: Final = {
    "sys": _names("modules"),
    "os posix": _names("system popen execv execvp spawnv spawnvp posix_spawn posix_spawnp"),
    "pickle _pickle": _names("load loads Unpickler"),
    "pandas": _names("read_pickle"),
    "typing": _names("get_type_hints"),
}
"""The attributes that find code by its name, for each group of packages."""
_SOURCE: Final = _names("inspect traceback linecache _getframe __code__ __traceback__ subprocess")
"""The names through which code can see the text or the line numbers of Python files."""
_FOLDER_OF_FILE: Final = _names("parent parents dirname with_name")
"""Code that uses `__file__` with one of these is assumed to want only the file's folder."""
_ARGV: Final = _names("argv orig_argv parse_args parse_known_args __file__")
"""The names through which code can see the command line, including the script's name."""
_PYTHON_FILE: Final = re.compile(rb"\.py\b")
_SEEDED: Final = _names("random seed stage task context map_unordered submit")
"""The names through which a call can depend on its position, as its random seed does."""
_STORED: Final = "grid.api.refs"
"""The module of the handles of stored objects, whose own pickles can't be seen from here."""


class Reach:
    """The names that some pickles and modules use."""

    def __init__(self, outlines: Iterable[Outline] = ()) -> None:
        self.imports: set[str] = set()
        """The dotted names of the modules that are imported or referred to."""
        self.globals: set[str] = set()
        """The globals and built-ins that the code reads, such as "open"."""
        self.attributes: set[str] = set()
        """The attributes that it reads of any object. `np.load` and `json.load` both add "load"."""
        self.is_whole = True
        """False if a pickle could not be analysed, so that names may be missing."""
        self.catches = False
        """True if some code may handle the error about a missing file."""
        self.names_source = False
        """True if a string, or `__file__`, may be used to open a Python file."""
        for outline in outlines:
            self.add_outline(outline)

    def add_outline(self, outline: Outline) -> None:
        """Add the names in a pickle.

        An `Outline` describes a pickle without running it. `text` is the pickle without line
        numbers, and `codes` has the fields of its code objects. `globals` has the (module, name)
        pairs that it refers to. A whole module has the name "", and a method has the module "".
        """
        self.is_whole &= outline.is_whole
        self.add_text(outline.text)
        # The grid's own unpickling helpers are ignored, except for three that widen the reach.
        # `named` looks a name up in the script, `load_stored` loads another call's stored result,
        # and a `DirEntry` stands for an item of `os.scandir`.
        for module, name in outline.globals:
            if (module, name) == ("grid.api.pickling.main_module", "named"):
                self.globals.add("__main__")
            elif (module, name) == ("grid.api.pickling.placeholders", "load_stored"):
                self.imports.add(_STORED)
            elif (module, name) == ("grid.api.pickling.reducers", "DirEntry"):
                self.imports.add("os.scandir")
            elif not module.startswith("grid.api.pickling."):
                # Every pickled function names cloudpickle's helpers, which are harmless. The module
                # itself (the name "") or its loaders mean that the user's code may unpickle data.
                # That can import anything, so it counts as a use of `pickle`.
                is_pickler = module.startswith("cloudpickle") and name in ("", "loads", "load")
                self.imports.add("pickle" if is_pickler else module)
                self.attributes.update(name.split("."))
                if module == "builtins" and name != "getattr":  # Pickles bind methods with it.
                    self.globals.add(name or "__builtins__")
        for fields in outline.codes:
            self.add_code(code_of(fields))

    def add_text(self, text: bytes) -> None:
        """Search a pickle or a constant for names of `.py` files and numpy's `allow_pickle`."""
        self.names_source |= _PYTHON_FILE.search(text) is not None
        if b"allow_pickle" in text:
            self.imports.add("pickle")

    def add_code(self, code: types.CodeType) -> None:
        """Add the names in one code object, without those of the code that is nested in it."""
        last_import = ""
        instructions = list(dis.get_instructions(code))
        for instruction in instructions:
            operation = instruction.opname
            name = instruction.argval
            # As in `add_outline`, cloudpickle counts as `pickle`. The module `builtins` gives
            # access to `eval` and the like, so it counts as `__builtins__`.
            if operation == "IMPORT_NAME":
                self.imports.add(last_import := "pickle" if name == "cloudpickle" else name)
                self.globals.update({"__builtins__"} if name == "builtins" else ())
            elif operation == "IMPORT_FROM":
                self.imports.add(f"{last_import}.{name}")
                self.attributes.add(name)
            elif operation in ("LOAD_GLOBAL", "LOAD_NAME"):
                self.globals.add(name)
            elif operation in ("LOAD_ATTR", "LOAD_METHOD"):
                self.attributes.add(name)
        self.catches |= _catches(instructions)
        self.names_source |= "__file__" in code.co_names and _FOLDER_OF_FILE.isdisjoint(
            code.co_names
        )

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
        copied = Reach()
        copied.update(self)
        return copied

    @property
    def packages(self) -> set[str]:
        """All parts of the names in `imports`. For "os.path", these are "os" and "path"."""
        return {part for name in self.imports for part in name.split(".")}

    @property
    def has_stored(self) -> bool:
        """True if the call gets a stored object, as from `grid.put`, which may be of any class."""
        return _STORED in self.imports

    def _mentions(self, names: frozenset[str]) -> bool:
        """Return True if one of `names` is used as an attribute or as a package."""
        return not names.isdisjoint(self.attributes | self.packages)

    def _uses(self, package_group: str) -> bool:
        """Return True if the call uses a package in `package_group` and one of the group's
        `_DYNAMIC_ATTRIBUTES`. A group is a key of that table, such as "os posix".
        """
        return not (
            self.packages.isdisjoint(package_group.split())
            or _DYNAMIC_ATTRIBUTES[package_group].isdisjoint(self.attributes)
        )

    @property
    def is_dynamic(self) -> bool:
        """True if the call may find code by a name that is known only at run time."""
        # These three are harmless as attributes, as in `model.eval()` or `array.ctypes`.
        names = self.globals | self.packages | (self.attributes - {"eval", "exec", "ctypes"})
        has_only_static_names = self.is_whole and _DYNAMIC.isdisjoint(names)
        return not has_only_static_names or any(map(self._uses, _DYNAMIC_ATTRIBUTES))

    @property
    def reads_source(self) -> bool:
        # A program that is started with `os.system` or the like may read any source file.
        return self.names_source or self._mentions(_SOURCE) or self._uses("os posix")

    @property
    def is_seeded(self) -> bool:
        """True if a confined call may use its seed. Any other call may, through a library."""
        return self._mentions(_SEEDED)

    def is_opaque(self, own_modules: set[str]) -> bool:
        """Return True if the call is opaque. `own_modules` is the result of `names_of`."""
        # The name "" comes from a pickled method, and is no package.
        top_packages = {top_package(name) for name in self.imports}
        unknown_packages = top_packages - _COMPUTING - _EXPLICIT - own_modules - {""}
        return self.is_dynamic or self.has_stored or bool(unknown_packages)

    @property
    def looks_for_files(self) -> bool:
        """True if the call's own code looks for files. An opaque call may do so anyway."""
        return self.catches or self._mentions(_LOOKING)

    @property
    def reads_argv(self) -> bool:
        """True if the call's own code reads the command line. An opaque call may do so anyway."""
        return not _ARGV.isdisjoint(self.attributes | self.globals)

    def is_confined(self, own_modules: set[str]) -> bool:
        """Return True if the call is confined. `own_modules` is as for `is_opaque`."""
        # The pickle of any bound method adds "getattr" to the attributes, so only the global shows
        # that the code itself reflects.
        names = self.globals | (self.attributes - {"getattr"})
        if self.is_dynamic or not _OPENING.isdisjoint(names):
            return False
        is_reflecting = not _REFLECTING.isdisjoint(names)
        for name in self.imports:
            package, _, member = name.partition(".")
            # These packages also offer I/O, which reflection could reach without naming it.
            if is_reflecting and package in ("numpy", "os", "sys", "grid", "logging"):
                return False
            if package in _HARMLESS:
                # We don't know on which object an attribute is read. Any attribute that this
                # package has therefore counts as read from it, and must be listed as harmless. So
                # must `member`, the x of `from package import x`, which is "" for a plain import.
                module = __import__(package)
                package_attributes = {*vars(module), *getattr(module, "__all__", ())}
                specific_attributes = self.attributes - {"__name__", "__doc__", "__class__"}
                used_attributes = package_attributes & specific_attributes
                if not {*used_attributes, member} <= {*_HARMLESS[package], ""}:
                    return False
            elif package and package not in _COMPUTING and package not in own_modules:
                return False
        return True


def _catches(instructions: list[dis.Instruction]) -> bool:
    """Return True if an `except` clause of this code may catch the error about a missing file."""
    index_by_offset = {op.offset: index for index, op in enumerate(instructions)}
    for index, instruction in enumerate(instructions):
        if instruction.opname == "PUSH_EXC_INFO" and instructions[index + 1].opname == "POP_TOP":
            return True  # This is a bare `except`.
        # CHECK_EXC_MATCH and CHECK_EG_MATCH test for the class, or the tuple of classes, that was
        # just loaded. The next jump leads to the next clause, which is a bare `except` if it begins
        # with POP_TOP.
        if instruction.opname.startswith("CHECK_E"):
            previous = instructions[index - 1]
            tuple_size = previous.arg if previous.opname == "BUILD_TUPLE" else 0
            classes = instructions[index - 1 - tuple_size : index - 1] if tuple_size else [previous]
            jump = next(op for op in instructions[index:] if "JUMP" in op.opname)
            if instructions[index_by_offset[jump.argval]].opname == "POP_TOP" or not all(
                op.opname in ("LOAD_GLOBAL", "LOAD_NAME") and op.argval in _SPECIFIC_ERRORS
                for op in classes
            ):
                return True
    return False


class Sources:
    """The job's own Python files, and how they differ from those of the earlier job."""

    def __init__(self, root: str, workdir: str, script: str, before: Mapping[str, bytes | None]):
        """`root` holds the job's files as they were submitted. `workdir` and `script` lie in it.

        `before` has the earlier text of each Python file that was edited, added or removed, by its
        path from `workdir`. An added file has None.
        """
        self._edited = {
            Path(os.path.normpath(Path(workdir, name))): before[name] for name in before
        }
        self._files = sorted({*Path(root).rglob("*.py"), *self._edited})
        self.is_edited = bool(self._edited)
        """True if any Python file differs, even if only in its comments."""
        self._changed = {path for path, text in self._edited.items() if _differs(path, text)}
        """The edited files whose code differs, and not only their comments or layout."""
        imported = self.follow(_reach_of(Path(script)).copy())
        self.has_changed_data = not {*imported, Path(script)}.issuperset(self._edited)
        """True if an edited file is not imported by name, and so may be read as data."""
        self.has_changed_modules = bool(self._changed - {Path(script)})
        """True if the code differs in a file other than the script."""

    def follow(self, reach: Reach) -> list[Path]:
        """Add the names of all own modules that `reach` may import, and return their files.

        A file is matched by its name alone, so that the order of `sys.path` doesn't matter.
        """
        reached_files: dict[Path, None] = {}
        while True:
            packages = reach.packages
            new_files = [
                path
                for path in self._files
                if path not in reached_files and _may_import(path, packages, reach)
            ]
            if not new_files:
                return [*reached_files]
            for path in new_files:
                reached_files[path] = None
                reach.update(_reach_of(path))

    def any_changed(self, files: Iterable[Path]) -> bool:
        """Return True if the code in one of these files has changed."""
        return not self._changed.isdisjoint(files)


def names_of(files: Iterable[Path]) -> set[str]:
    """Return the names under which these files of the job may be imported, except libraries'."""
    names = (path.parent.name if path.stem == "__init__" else path.stem for path in files)
    return {name for name in names if not _is_library(name)}


@functools.lru_cache(4096)
def _is_library(name: str) -> bool:
    """Return True if `import name` finds a library.

    Files are matched by name alone. Without this check, a file `mine/socket.py` would make
    `import socket` pass for an import of the job's own code.
    """
    try:
        spec = importlib.util.find_spec(name) if name.isidentifier() else None
    except (ImportError, ValueError):
        return True
    return spec is not None and not is_own(spec.origin)


def _may_import(path: Path, packages: set[str], reach: Reach) -> bool:
    """Return True if code with this reach may import `path`. `packages` is `reach.packages`."""
    # A package's module need not be named in an import. Code may reach it as an attribute of the
    # package, or as a global after `import *`.
    is_in_package = path.parent.name in packages or (path.parent / "__init__.py").exists()
    if path.stem == "__init__":
        return path.parent.name in packages
    return path.stem in packages or (
        is_in_package and (path.stem in reach.attributes or path.stem in reach.globals)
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
    """Return True unless both versions of a file compile to the same code, apart from positions."""
    old = _compiled(before)
    new = _compiled(_text(path))
    if old is None or new is None:
        return True
    return Outline(cloud_dumps(old)).text != Outline(cloud_dumps(new)).text


@functools.lru_cache(4096)
def _reach_of(path: Path) -> Reach:
    """Return the names in a file. The result is shared, and must not be changed."""
    reach = Reach()
    code = _compiled(_text(path))
    for part in nested(code) if code is not None else ():
        reach.add_code(part)
        constants = [each for each in part.co_consts if not isinstance(each, types.CodeType)]
        reach.add_text(ascii(constants).encode())
    return reach
