"""Follows a script's imports, to find its local modules and the modules that packages must supply.

`pack.py` calls this module during `grid submit`. The source is parsed and never executed. Each
imported module is one of three kinds:

- A local module lies in the script's folder, in a folder that the source adds to `sys.path`, or in
  another of the user's folders on the import path (see `own_code/`). It is packed with the script,
  and its imports are followed too.
- A module of the standard library needs nothing.
- Any other module is called foreign, and a package must provide it (see `packages/`).

An import may be allowed to fail, as in a `try` that catches ImportError. Its module doesn't count
as foreign, because a false error would block a valid script. Nor is the import path searched for
it, unless the job depends on that path anyway.

Libraries import some packages only inside a function or under an `if`, for a rare feature or for
another platform. Such an import in any module but the script is called conditional, and so are all
imports of a module that only it leads to. A package is sought for it, but the job may go without.

The *search folders* are the script's folder and the source's additions to `sys.path`. The *import
path* is the rest of Python's path. Searching it starts interpreters, so names are looked up there
in batches. A module's *place* is the path of its folder, or that of its file without the suffix.

For example, take these two files in the folder /p:

    job.py:   import util, numpy           util.py:   def plot(): import matplotlib
              try: import ujson
              except ImportError: pass

`util` is local, with the place /p/util, and is packed. `numpy` is foreign and required, and
`matplotlib` is foreign and conditional. `ujson` is *optional*, because its import may fail.
"""

from __future__ import annotations

import ast
import contextlib
import os
import re
import sys
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from grid.ipc.errors import PackError
from grid.ipc.patterns import is_hidden
from grid.packing import path_literals
from grid.packing.auto_files import FileCollector
from grid.packing.hash_cache import HashCache
from grid.packing.own_code import metadata
from grid.packing.own_code.import_path import (
    ImportPath,
    Location,
    extensions,
    has_python,
    is_importable,
    is_regular,
)
from grid.packing.own_code.metadata import Texts
from grid.packing.own_code.runnable import Runnable
from grid.packing.packages.provided import candidates
from grid.packing.packages.resolver import name_of
from grid.packing.source_file import SourceFile
from grid.packing.source_file import parse as parse
from grid.packing.terms import ForeignImports, ImportSites, Notes, top_level

FILES_MAX = 20_000
"""The maximum number of files in a local package. A folder with more files is probably a data
folder that happens to have the name of an imported module.
"""
FOLLOWED_MAX = 300
"""A package's files might be imported dynamically, for example as plugins. Up to this many Python
files of each local package are therefore analysed even without an import statement.
"""
MODULE = re.compile(r"([A-Za-z_]\w*)(?:([.:\0])|\Z)")
"""Matches a string that may be a module's name or begin with one, such as "plugins.csv:load". NUL
stands for an unknown part of the string (see `path_literals.UNKNOWN`).
"""
READS_METADATA = ("importlib.metadata", "importlib_metadata", "pkg_resources")
"""The modules through which code can read the version and the entry points of its project."""


@dataclass
class Imports(ForeignImports):
    """The result of following a script's imports."""

    files: set[Path] = field(default_factory=set)
    """All files of the local modules, without the script itself."""
    search: list[Path] = field(default_factory=list)
    """The folders searched for local modules: the script's folder and additions to `sys.path`."""
    places: dict[tuple[str, Path], None] = field(default_factory=dict)
    """The name and place of each top-level local module that lies outside those folders. A place is
    the path of a module's folder, or that of its file without the suffix.
    """
    path: list[Path] = field(default_factory=list)
    """The folders that contain `places`, in the order of the import path."""
    metadata: Texts = field(default_factory=dict)
    """The metadata of the user's own projects, as the text of each file by its relative path."""
    programs: Mapping[str, object] = field(default_factory=dict)
    """Says which Python programs a command gets. `grid.worker.child.programs` reads it."""
    imported: dict[Path, path_literals.References] = field(default_factory=dict)
    """The script, and the local modules that an import statement leads to, with their analyses."""
    notes: Notes = field(default_factory=list)
    uses_grid: bool = False
    """True if the script or one of the modules that it imports has an import of `grid`."""
    may_call: bool = False
    """True if any code that the job may run has a way to make calls."""


def walk(
    tree: ast.Module,
    collector: FileCollector,
    declared: Collection[str] = (),
    module: Runnable | None = None,
) -> Imports:
    """Return the imports of the collector's script and of its local modules.

    `tree` is the script's syntax tree, and `declared` lists the requirements that the user has
    named. `module` describes the module that `-m` names or an installed tool, and is None for a
    plain script. `collector` receives every file path that appears in the modules. Raises PackError
    for a syntax error or a local module named `grid`.
    """
    search_folders = [collector.script.parent if module is None else collector.cwd]
    # An installed tool such as `.venv/bin/pylint` is an ordinary script in its own folder.
    if module and module.tool:
        search_folders = [module.tool.parent]
        module = None
    declared_packages = {*map(name_of, declared)}
    # The lambda tells `ImportPath` which names not to search for. If a declared package may supply
    # a module (`candidates`), the job gets that package instead of a copy from the import path. The
    # exception is the user's own module that `-m` names.
    main_module = top_level(module.name) if module and not module.is_installed else ""
    import_path = ImportPath(
        collector.script,
        lambda top: bool(
            declared_packages and top != main_module and candidates(top) & declared_packages
        ),
    )
    import_path_places: set[Path] = set()
    while True:
        with contextlib.closing(HashCache()) as cache:
            traversal = _Walk(collector, search_folders, import_path, import_path_places, cache)
            imports = traversal.run(tree, module)
        if len(imports.search) == len(search_folders):
            return imports
        # The source adds folders to sys.path. Modules that seemed foreign may be in those folders,
        # so the walk is repeated.
        search_folders = imports.search
        # Suppose that src/lib was found through PYTHONPATH, and that setup.py adds src to sys.path.
        # The next walk finds lib in a search folder, and would leave src off the job's import path.
        # But the job may never run setup.py, and then couldn't import lib. The next walk is
        # therefore told about such places, unless code that surely runs adds their folder
        # (`traversal.added`).
        import_path_places.update(
            place for _, place in imports.places if place.parent not in traversal.added
        )


def of_script(path: Path, module: Runnable | None = None) -> Imports:
    """Return the imports of a script whose files are of no interest. Raises PackError."""
    return walk(parse(path)[1], FileCollector(Path.cwd(), path.absolute()), module=module)


class _Walk:
    """One traversal of the script's imports, with a fixed list of folders to search.

    A local module is *taken* and *analysed*. Taking (`_take`) adds all files of its top-level
    package to the result. Analysing (`_analyse_queued`) reads one file's imports, and sends each of
    them on one of three routes:

    - A required import goes to `_import`. If the import path must be searched for it, it first
      spends some time in `_to_locate`. A local module is taken, and the files that the import runs
      enter `_queue` to be analysed. A module that is neither local nor standard becomes foreign.
    - A conditional import waits in `_conditional`, and later takes the same route.
    - An optional import goes to `_may_import`. Its name waits in `_optional`, and its files in
      `_optional_files`. This route ignores broken files, and makes no module foreign.

    Throughout, `top` is the first part of a dotted name, and a `Location` is the import path's
    answer for it, whose `own` lists the places in the user's folders. A *regular* module is any but
    a namespace package.

    The `import_path_places` count as found through the import path, even if they lie in the search
    folders (see the end of `walk`).
    """

    def __init__(
        self,
        collector: FileCollector,
        search_folders: list[Path],
        import_path: ImportPath,
        import_path_places: Collection[Path],
        cache: HashCache,
    ) -> None:
        self._cache = cache
        self.added: set[Path] = set()
        """The additions to `sys.path` that the job can be trusted to make by itself: those in the
        script, and in the modules that it imports from the search folders.
        """
        self._import_path_places = import_path_places
        self._collector = collector
        # The result, which the traversal fills in.
        self._found = Imports(search=[*search_folders])
        self._search_folders = search_folders
        # The search folders' entries without suffixes. They rule out most names without any I/O.
        self._names_in_folders = {
            name.partition(".")[0] for folder in search_folders for name in os.listdir(folder)
        }
        self._import_path = import_path
        # The files that have been queued for analysis. Each is analysed only once.
        self._seen = {collector.script}
        # The name of each top-level module whose files are in the result, by its place.
        self._taken: dict[Path, str] = {}
        # The files of the modules that were found through the import path.
        self._import_path_files: set[Path] = set()
        # The modules to analyse, as (file, name of the containing package, syntax tree or None).
        self._queue: list[tuple[Path, str, ast.Module | None]] = []
        # These imports, with their "file:line", wait until the import path is searched for all of
        # them at once.
        self._to_locate: ImportSites = {}
        # Conditional imports wait until all others have been followed. This then becomes None,
        # and further ones are followed at once.
        self._conditional: ImportSites | None = {}
        # These modules might be imported dynamically. Errors in them are ignored.
        self._optional_files: list[Path] = []
        # The script can run without these top-level modules. A name's value is True if the source
        # may pass it to a function such as `import_module`.
        self._optional: dict[str, bool] = {}
        self._reads_metadata = False
        # The last parts of the names in the optional imports of the required modules.
        self._tried_names: set[str] = set()
        # The `FileCollector` makes one group of files for each path or pattern in the source. Some
        # of those files may be Python modules. This counts the groups that have already been
        # searched for modules.
        self._searched_group_count = 0

    def run(self, tree: ast.Module, module: Runnable | None) -> Imports:
        """Return the modules that are reachable from the script, whose syntax tree is `tree`.

        Required imports are followed first, then conditional ones and plugins, and optional ones
        last. A module that is reachable in several ways thus counts as the strictest of them.
        """
        imports = self._found
        script = self._collector.script
        package = module.package if module else None
        # 1. Follow the required imports.
        self._queue = [(script, package or "", tree)]
        if module is not None:
            self._import(module.name, f"-m {module.name}")
        self._follow_required()
        required = set(map(top_level, imports.foreign))
        # 2. Follow the conditional imports. Foreign modules that only turn up now are conditional.
        conditional = self._conditional or {}
        self._conditional = None
        for name, site in conditional.items():
            self._import(name, site)
        self._follow_required()
        # Code that reads entry points may load plugins without any import statement.
        if self._uses_import_path and self._reads_metadata:
            for name, site in metadata.plugins(self._import_path, self._metadata()).items():
                self._import(name, site)
            self._follow_required()
        imports.conditional = {name for name in imports.foreign if top_level(name) not in required}
        # 3. Follow the optional imports.
        self._follow_optional()
        # 4. Add the metadata of the user's projects, and the modules that their entry points name.
        if self._uses_import_path or self._reads_metadata:
            imports.metadata = self._metadata()
            # `lacking` returns a warning if the project's code is sent, but it has no metadata.
            if self._reads_metadata and (
                note := metadata.lacking(self._import_path, imports.files, imports.metadata)
            ):
                imports.notes.append(note)
            for name in metadata.entry_modules(imports.metadata):
                self._may_import(name)
            self._follow_optional()
        # 5. Build the job's import path. Folders of PYTHONPATH (`variable`) come first, in order.
        folders = [place.parent for _, place in imports.places]
        imports.path = [
            *dict.fromkeys([*filter(folders.__contains__, self._import_path.variable), *folders])
        ]
        admits = self._collector.gate.admits
        imports.files = {path for path in imports.files - {script} if admits(str(path))}
        imports.mentioned -= {*self._taken.values()}
        return imports

    @property
    def _uses_import_path(self) -> bool:
        """True if the job runs with `-m`, or has a local module from the import path."""
        # `collector.module` is the name after `-m`, or "" for a plain script.
        return bool(self._found.places or self._collector.module)

    def _metadata(self) -> Texts:
        """Return the metadata files of the user's projects whose code has been found so far."""
        folders = [*self._search_folders, *(place.parent for _, place in self._found.places)]
        return metadata.files(
            self._import_path, [self._collector.script, *self._found.files], folders
        )

    def _follow_required(self) -> None:
        """Analyse the queued modules and all that they require, and locate imports in batches."""
        while self._queue or self._to_locate:
            self._analyse_queued(strict=True)
            waiting = self._to_locate
            self._to_locate = {}
            locations = self._import_path.locate(map(top_level, waiting))
            for name, site in waiting.items():
                self._import(name, site, locations[top_level(name)])

    def _analyse_queued(self, strict: bool) -> None:
        """Analyse the queued modules. Unless `strict` is true, all their imports are optional."""
        while self._queue:
            path, package, tree = self._queue.pop()
            self._collector.show(
                f"Reading {path.name}, module {len(self._seen) - len(self._queue)}"
            )
            source = SourceFile(path, package, self._cache, tree)
            facts = source.imports()
            relative_path = os.path.relpath(path, self._search_folders[0])
            is_script = path == self._collector.script
            for name, line, may_fail, is_unconditional in facts.statements:
                self._reads_metadata |= name in READS_METADATA
                site = f"{relative_path}:{line}"
                # `eager` has the imports that surely run: the top-level statements of required
                # modules. `_conditional` is None once `run` has moved on from those modules.
                if strict and is_unconditional and self._conditional is not None:
                    self._found.eager.add(name)
                if may_fail and strict:
                    self._tried_names.add(name.rpartition(".")[2])
                if may_fail or not strict:
                    self._may_import(name)
                elif is_script or is_unconditional or self._conditional is None:
                    self._import(name, site)
                else:
                    self._conditional.setdefault(name, site)
            # `mentioned` collects even optional imports. `run` removes the local ones at the end.
            self._found.mentioned.update(facts.mentioned if strict else ())
            self._found.may_call |= facts.may_call
            self._follow_strings(path, source, strict)

    def _import(self, name: str, site: str, location: Location | None = None) -> None:
        """Follow an import that must succeed. `site` is its "file:line", for messages.

        `location` is the result of searching the import path, or None if that was not done yet.
        """
        top = top_level(name)
        if top == "grid":
            _check_grid(self._search_folders[0])
            self._found.uses_grid = True
            return
        if top in sys.builtin_module_names or top in ("__future__", "__main__"):
            return
        if location is None and self._needs_import_path(top):
            self._to_locate.setdefault(name, site)
            return
        places = self._places(name, location or Location())
        if not places and top not in sys.stdlib_module_names:
            self._found.foreign.setdefault(name, site)
        for place in places:
            self._take(top, place)
            for file, package in _files_run_by_import(place, name):
                if file not in self._seen:
                    self._seen.add(file)
                    self._queue.append((file, package, None))

    def _may_import(self, name: str, by_name: bool = False) -> None:
        """Take a module if it is local, without requiring it or anything that it imports.

        `by_name` is true if the source may pass the name to a function such as `import_module`.
        """
        top = top_level(name)
        if top == "grid" or top in sys.builtin_module_names:
            return
        if top in self._names_in_folders:
            with contextlib.suppress(PackError):
                for place in self._places(top, Location()):
                    self._take(top, place)
                    self._optional_files += [file for file, _ in _files_run_by_import(place, name)]
        if self._needs_import_path(top):
            self._optional[top] = by_name or self._optional.get(top, False)
        # The package may already have been taken from the import path. Analyse this submodule too.
        for module_name, place in self._found.places:
            if module_name == top:
                self._optional_files += [file for file, _ in _files_run_by_import(place, name)]

    def _follow_optional(self) -> None:
        """Add the local modules that the script may import but can run without, ignoring errors."""
        while True:
            while self._optional_files:
                if (path := self._optional_files.pop()) not in self._seen:
                    self._seen.add(path)
                    # A file that does not parse may be a template that is never imported.
                    with contextlib.suppress(PackError):
                        self._queue = [(path, self._package(path), None)]
                        self._analyse_queued(strict=False)
            # Search the import path only if the job uses it anyway, or for a name that may be
            # imported dynamically. `_take` then refills `_optional_files`, hence the outer loop.
            names = [
                name
                for name, by_name in self._optional.items()
                if by_name or self._uses_import_path
            ]
            if not names:
                return
            for name, location in self._import_path.locate(names).items():
                del self._optional[name]
                for place in filter(is_regular, location.own):
                    with contextlib.suppress(PackError):
                        self._take(name, place)

    def _needs_import_path(self, top: str) -> bool:
        """Return whether the import path decides where a top-level module is found.

        It doesn't if a search folder has a regular module of that name, which comes first. Nor does
        it for the standard library, unless a folder in PYTHONPATH shadows the module.
        """
        if top in self._names_in_folders and any(
            is_regular(folder / top) for folder in self._search_folders
        ):
            return False
        return top not in sys.stdlib_module_names or any(
            is_regular(folder / top) for folder in self._import_path.variable
        )

    def _places(self, name: str, location: Location) -> list[Path]:
        """Return the places of the top-level module of `name`, or [] if `name` is not local.

        As in Python, the first regular module wins, and otherwise all folders of that name make up
        a namespace package.
        """
        top = top_level(name)
        search_folder_places = [
            folder / top for folder in self._search_folders if top in self._names_in_folders
        ]
        if regular := next(filter(is_regular, (*search_folder_places, *location.own)), None):
            return [regular]
        if top in sys.stdlib_module_names:
            return []
        search_folder_places = [*filter(has_python, search_folder_places)]
        # For `google.cloud`, a folder `google` on the import path counts only if it has `cloud`.
        # Otherwise an installed package must supply that part. For a bare `google`, it counts only
        # if no search folder has one.
        parts = name.split(".")[1:2]
        import_path_places = [
            place
            for place in location.own
            if (is_importable(place / parts[0]) if parts else not search_folder_places)
        ]
        return [*dict.fromkeys([*search_folder_places, *import_path_places])]

    def _take(self, top: str, place: Path) -> None:
        """Add all files of a top-level module to the files to pack. Raises PackError."""
        if place in self._taken:
            return
        self._taken[place] = top
        files = module_files(place.parent, place.name)
        self._found.files.update(files)
        self._optional_files += [file for file in files if file.suffix == ".py"][:FOLLOWED_MAX]
        # If the search folders won't lead the job to this module, record its place, so that
        # `job_path.py` puts it on the job's import path. `place.name` differs from `top` if a
        # package is imported under another name than its folder's.
        if (
            place.parent not in self._search_folders
            or place.name != top
            or place in self._import_path_places
        ):
            self._found.places[top, place] = None
            self._import_path_files.update(files)
            # The collector may send the data files that the source names below `code_folders`.
            self._collector.code_folders[place.parent] = None
            # The project of a `src` folder has the data files that its code names.
            project_root = place.parent.parent
            if any(os.path.isfile(project_root / mark) for mark in ("pyproject.toml", "setup.py")):
                self._collector.code_folders[project_root] = None

    def _follow_strings(self, path: Path, source: SourceFile, strict: bool) -> None:
        """Follow the paths, additions to `sys.path` and module names in a module's strings."""
        # This passes the file paths to the collector. It returns the additions to `sys.path`
        # (`search`), and the strings that may name modules (`modules`).
        literals = source.references(self._collector)
        if strict or path.stem in self._tried_names:
            self._found.imported[path] = literals
        for text in literals.search:
            # A leading `ROOTED` only marks a path built from `__file__` or the working folder.
            folder = Path(os.path.normpath(self._collector.cwd / text.lstrip(path_literals.ROOTED)))
            if folder.is_dir() and folder not in self._found.search:
                self._found.search.append(folder)
            # Only code that surely runs can be trusted to add the folder in the job (see `added`).
            if strict and not self._collector.module and path not in self._import_path_files:
                self.added.add(folder)
        for text in literals.modules:
            # A bare word counts as a module only if the file imports modules by name. A word that
            # is followed by ".", ":" or an unknown part (group 2) needs no such evidence.
            match = MODULE.match(text)
            if (
                match
                and (match[2] or literals.imports_by_name)
                and match[1] not in sys.stdlib_module_names
            ):
                self._may_import(match[1], literals.imports_by_name)
        # Python files that the source names by their paths may be run, so analyse them as well.
        for group in [*self._collector.groups.values()][self._searched_group_count :]:
            self._searched_group_count += 1
            modules = [file for file in group.files or () if file.endswith(".py")]
            self._optional_files += map(Path, modules[:FOLLOWED_MAX])

    def _package(self, path: Path) -> str:
        """Return the dotted name of the package that contains a file, or "" if there is none."""
        for place, top in self._taken.items():
            if path.parent.is_relative_to(place):
                return ".".join((top, *path.parent.relative_to(place).parts))
        for folder in self._search_folders:
            if path.is_relative_to(folder):
                return ".".join(path.parent.relative_to(folder).parts)
        return ""


def _check_grid(folder: Path) -> None:
    """Raise PackError if a module in `folder` would hide peergrid's package `grid`."""
    for path in (folder / "grid.py", folder / "grid" / "__init__.py"):
        if path.exists() and not path.samefile(Path(__file__).parents[1] / "__init__.py"):
            shown = path if path.name == "grid.py" else path.parent
            raise PackError(
                f"{shown} shadows the grid package that the script imports", "rename it"
            )


# ---- local modules ----


def _files_run_by_import(place: Path, name: str) -> list[tuple[Path, str]]:
    """Return the source files that run when the dotted `name` is imported.

    `place` is that of the top-level module. Each file is paired with the name of its package. The
    last part of `name` may be an attribute instead of a module.
    """
    files: list[tuple[Path, str]] = []
    module_path = place.parent
    parts = name.split(".")
    for position, part in enumerate([place.name, *parts[1:]]):
        module_path = module_path / part
        if (file := module_path / "__init__.py").is_file():
            files.append((file, ".".join(parts[: position + 1])))
        elif (file := Path(f"{module_path}.py")).is_file():
            files.append((file, ".".join(parts[:position])))
            break
        elif extensions(module_path) or not module_path.is_dir():
            break
    return files


def module_files(folder: Path, top: str) -> list[Path]:
    """Return all files of the top-level module `top` in `folder`, including its data files.

    Raises PackError if there are more than `FILES_MAX`.
    """
    place = folder / top
    source = folder / f"{top}.py"
    if not place.is_dir():
        return [path for path in (source, *extensions(place)) if path.is_file()]
    if source.is_file() and not (place / "__init__.py").is_file():
        return [source]
    files = []
    for path in place.rglob("*"):
        relative = path.relative_to(folder)
        if "__pycache__" in relative.parts or is_hidden(str(relative), is_file=True):
            continue
        if path.is_file():
            files.append(path)
        if len(files) > FILES_MAX:
            raise PackError(
                f"the local package {top} holds more than {FILES_MAX} files",
                "move data out of it and send it with --file",
            )
    return files
