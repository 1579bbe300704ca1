"""Chooses the source of a job's packages.

Users declare packages in many places, or nowhere. The aim is that a job gets the versions with
which its script runs locally. uv resolves the requirements, and this module decides what to ask it.

- A script's *header* is its `# /// script` comment (PEP 723).
- The *named* packages are those of the header, `--with` and `-r`.
- A *foreign* module is an imported one that is neither the user's own nor in the standard library.
  It is *absent* while no chosen package provides it.
- An import is *conditional* if the job may never run it, as inside a function of a local module.
- A *private* package comes from somewhere other than PyPI or this machine's default index.
- The script's *surroundings* are its project and the user's virtual or conda environments.

The rules are:

1. A script with a header gets the packages in its header, and those of `--with` and `-r`.
2. A script without a header gets those of `--with` and `-r`, at the versions that its project pins.
   If they provide all that it imports, it gets nothing else. A plain script thus stays light, even
   beside a project with large packages.
3. Otherwise it also gets the *project's packages*, if they provide the missing modules. Those are
   all that are installed in the user's virtual environment, or else the default groups of
   `uv.lock`. Libraries load each other in ways that a script's text doesn't show, and every kind of
   job in a project should share one environment. `optional.py` says what is left out.
4. Without those, it gets all packages of `pyproject.toml` or of `requirements.txt`, unless the user
   has other versions installed.
5. Otherwise the imported packages and their dependencies are taken from the environment in which
   the user works, such as conda's base.

For example, a script without a header imports numpy and pandas, beside a `uv.lock` that has both.
With `--with numpy`, rule 2 gives it the locked numpy. pandas is still absent, so rule 3 adds all of
the lock. With `--with pandas`, which depends on numpy, rule 2 is enough.

A job whose imports don't show what it loads gets the project's packages too, unless it has a header
or `-r`. That is a command which starts Python, a tool, a shell, or a script that loads modules by
name. Without such packages, all but the script take the environment whose `python` is on the PATH.

A file of `-r` may also be a conda environment file. If its packages include Python, they replace
the project and the user's environment, and only `--with`, `-r` and the header add to them.
"""

from __future__ import annotations

import contextlib
import os
import platform
import re
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Final

from grid.ipc.errors import PackError
from grid.ipc.inherited_variables import Code
from grid.ipc.phrases import format_size, series, warning_note
from grid.ipc.script_header import Header
from grid.packing import project as projects
from grid.packing.own_code.import_path import compiles
from grid.packing.packages import provided, settings, sources, wheels
from grid.packing.packages.pinned import OWN_NAME, Package, Packages, names_in
from grid.packing.packages.resolver import Request, Resolver, name_of
from grid.packing.packages.sources import Source
from grid.packing.terms import (
    ForeignImports,
    ImportSites,
    JobOptions,
    Notes,
    RoutineNote,
    Show,
    TomlTable,
    Variables,
    top_level,
)

if TYPE_CHECKING:
    from grid.packing.packages.conda import Solved
    from grid.packing.packages.installed import Installed

CONDA_SUFFIXES: Final = ".yml", ".yaml"
MSGSPEC: Final = "msgspec>=0.21"
"""The only compiled package that peergrid needs in conda's Python."""
WHOLE_BYTES_WARN: Final = 200 << 20
"""The user is told how to avoid installing a whole environment of more than this size."""


@dataclass
class Wanted:
    """Everything that says which packages a job needs."""

    script: Path
    header: Header
    options: JobOptions = field(default_factory=dict)
    """The options of the command line, of which "with" and "requirements" matter."""
    imports: ForeignImports = field(default_factory=ForeignImports)
    """Packages must provide the `foreign` modules, though the job may lack `conditional` ones."""
    implied: Sequence[str] = ()
    """The requirements of `grid.sql`, if the script uses it."""
    any_python: bool = True
    """False if the job must run on this process's version of Python."""
    typed: str = ""
    """The script as it is given to `grid submit`, if that is not its path."""
    runs_script: bool = False
    """True for a Python job, whose processes import peergrid. False for a batch job."""
    is_python: bool = False
    """True for a batch job whose program is a Python script."""
    loads_any: bool = False
    """True if the job may load packages that its `imports` don't show."""
    is_shell: bool = False
    """True for a shell job, from which no package is left out."""
    code: Code = field(default_factory=lambda: Code([]))
    """The job's code, whose words show which private or large packages it uses."""

    @property
    def is_script(self) -> bool:
        """True if the job's own modules are found by following its imports."""
        return self.runs_script or self.is_python


def declared_by(header: Header, options: JobOptions) -> list[str]:
    """Return the requirements that a header and the command line's options name."""
    return [*header.dependencies, *header.options.get("with", ()), *(options.get("with") or ())]


@dataclass
class Choice:
    """The packages of a job."""

    resolver: Resolver
    packages: Packages = field(default_factory=list)
    notes: Notes = field(default_factory=list)
    absent: ImportSites = field(default_factory=dict)
    """The part of `ForeignImports.foreign` that nothing provides."""
    private: Collection[str] = ()
    """The packages that would provide `absent` modules, but that the default index doesn't have."""
    conda: Solved | None = None
    variables: Variables = field(default_factory=dict)
    """The `variables:` of conda's environment files."""


def choose(wanted: Wanted, cache: Path | None = None, show: Show = lambda text: None) -> Choice:
    """Return a job's packages. `cache` replaces the usual folder for cached choices.

    Raises PackError if the requirements are invalid or can't be satisfied.
    """
    resolver = Resolver(cache=cache, show=show) if cache else Resolver(show=show)
    return _Chooser(wanted, resolver).choose()


def choose_additions(wanted: Wanted, resolver: Resolver, present: Packages) -> Packages:
    """Return what the named packages need beyond `present`, and the changes that they force."""
    return _Chooser(wanted, resolver).additions(present)


class _Chooser:
    """Makes the choice for one job. `_required` is the main path.

    Two difficulties cause most of the special cases:

    - A package's name need not match its modules, as with PyYAML and `yaml`. The module `provided`
      guesses from names, so a module that seems absent may not be. `is_certain` tracks that doubt.
    - A stranger may publish a package under a private package's name. Whenever the project or the
      environment shows that a package is private, it must not be taken from the default index.

    The methods set the resolver's Python and settings as they go. The resolver is returned in the
    `Choice`, so that wheels are later built under the same conditions.

    The named packages are in `_declared` and `_requirement_files`. `_named` is `_declared` plus the
    requirements of `grid.sql`. An `Installed` is one environment: its `owners` are the packages
    that provide given modules, and `private` picks the private ones among given packages.
    """

    def __init__(self, wanted: Wanted, resolver: Resolver) -> None:
        self._wanted = wanted
        self._resolver = resolver
        self._imports = wanted.imports
        self._script = wanted.script.absolute()
        header = wanted.header
        in_header = [*header.dependencies, *header.options.get("with", ())]
        # The requirements of the header and of `--with`, such as "numpy>=2".
        self._declared = [
            *_requirements(in_header, self._script.parent),
            *_requirements(wanted.options.get("with") or (), Path.cwd()),
        ]
        # The files of `-r`, from the header and from the command line.
        self._requirement_files = [
            *(self._script.parent / file for file in header.options.get("requirements", ())),
            *(Path(file).absolute() for file in wanted.options.get("requirements") or ()),
        ]
        self._notes: Notes = []
        self._project = projects.find(self._script)

    @property
    def _named(self) -> list[str]:
        """The requirements that the user has named, and those that the script implies."""
        return [*self._declared, *self._wanted.implied]

    @property
    def _names_with_version(self) -> set[str]:
        """The names of the packages for which the user has given a version or a URL."""
        return {name_of(text) for text in self._declared if re.search(r"[<>=~@]", text)}

    def choose(self) -> Choice:
        """Solve conda's environment files, if there are any, and then choose pip's packages."""
        conda_files = [
            file for file in self._requirement_files if file.suffix.lower() in CONDA_SUFFIXES
        ]
        if not conda_files:
            return self._required()
        from grid.packing.packages import conda

        wanted = self._wanted
        resolver = self._resolver
        conda_spec = conda.read(conda_files)
        # From here on, the `pip:` sections count as if they were given with `-r` and `--with`.
        # Options such as `--index-url` are valid only in a file, so they get a temporary one.
        self._requirement_files = [
            file for file in self._requirement_files if file not in conda_files
        ] + conda_spec.pip_files
        for text, folder in conda_spec.pip:
            self._declared += _requirements([text], folder)
        if conda_spec.pip_options:
            self._requirement_files.append(resolver.temporary / "pip-section.txt")
            self._requirement_files[-1].write_text("\n".join(conda_spec.pip_options), "utf-8")
        solved = conda.solve(conda_spec, resolver, wanted.runs_script)
        choice = self._for_conda(solved, conda_spec.names) if solved.python else self._required()
        return replace(choice, conda=solved, variables=conda_spec.variables)

    def additions(self, present: Packages) -> Packages:
        """Do what `choose_additions` says. The project's pins and private sources apply."""
        self._resolver.settings = self._settings()
        names = names_in(present)
        pins = [each for each in self._pins_for_named() if each.name not in names]
        # An older release of a named package may fit, so first require the present versions.
        try:
            return self._resolve_named(pins, present=present, kept=present)
        except PackError:
            return self._resolve_named(pins, present=present)

    def _for_conda(self, solved: Solved, file_names: str) -> Choice:
        """Return the packages that conda's Python needs in addition to conda's own.

        `solved` is conda's solution, and `file_names` names its environment files for messages.
        """
        wanted = self._wanted
        resolver = self._resolver
        requires = wanted.header.requires_python
        if not sources.allows(requires, solved.python, f"in the header of {wanted.script}"):
            raise PackError(
                f"{wanted.script} requires Python {requires}, but {file_names} has {solved.python}",
                "change the version of python there, or requires-python in the script's header",
            )
        named = self._named
        if wanted.runs_script:
            named.append(MSGSPEC)
        resolver.python = solved.python.rpartition(".")[0]
        if not named and not self._requirement_files:
            return Choice(resolver)
        if solved.is_free_threaded:
            raise PackError(
                f"{file_names} has a free-threaded Python, "
                "for which a job can't have packages from pip",
                "add the package python-gil to the file",
            )
        resolver.settings = self._settings()
        # `solved.provided` has the Python packages that conda installs. Passed as `installed`, they
        # appear in uv's result only where a requirement rules conda's version out.
        request = Request(
            named, self._requirement_files, installed=solved.provided, caches_files=True
        )
        # conda's packages are compiled against each other, so first require their versions (a `pin`
        # is `name==version`). Let pip's packages replace them only if that fails.
        pins = [each.pin for each in solved.provided if self._allows(each.name, each.version)]
        try:
            packages = resolver.resolve(replace(request, constraints=pins))
        except PackError:
            packages = resolver.resolve(request)
        conda_versions = {each.name: each.version for each in solved.provided}
        notes = [
            f"{each.name} {each.version} from pip replaces conda's {conda_versions[each.name]}"
            for each in packages
            if each.name in conda_versions
        ]
        return Choice(resolver, packages, notes)

    def _required(self) -> Choice:
        """Apply the numbered rules in the module's docstring. Raises PackError.

        The named packages are resolved first. If modules are still absent, the project and the
        user's environment are searched. A module that the job may never import only causes a note.
        One that is certainly missing is returned in `Choice.absent`.
        """
        wanted = self._wanted
        resolver = self._resolver
        header = wanted.header
        where = f"in the header of {wanted.script}"
        if not sources.allows(header.requires_python, platform.python_version(), where):
            raise PackError(
                f"{wanted.script} requires Python {header.requires_python}, "
                f"but this grid runs {platform.python_version()}",
                "submit the script from a machine that runs peergrid on a suitable Python version",
            )
        # Fail early if a requirements file is unreadable.
        for file in self._requirement_files:
            settings.text_of(file)
        if self._takes_all() and (choice := self._all()):
            return choice
        has_named_packages = self._named or self._requirement_files
        if not has_named_packages and not self._imports.foreign:
            return Choice(resolver)
        resolver.settings = self._settings()
        # Rules 1 and 2: resolve the named packages.
        packages = self._resolve_named(self._pins_for_named()) if has_named_packages else []
        # The user may have installed a package of `-r` from a private source. That one then wins.
        if self._requirement_files and not header.exists:
            environment = next(filter(_is_users_environment, self._environments), None)
            if environment:
                packages = self._as_installed(packages, environment)
        absent, is_certain = self._absent_from_named(packages)
        # The job may run as it is if a named package might provide the absent modules, and none of
        # their imports is `eager` (sure to be executed). We then add no packages.
        may_run_as_is = not is_certain and absent.keys().isdisjoint(self._imports.eager)
        # Rules 3 to 5: search the surroundings for the absent modules.
        must_search = absent and not header.exists and not may_run_as_is
        for modules in self._module_sets_to_try(absent) if must_search else ():
            if modules and (providers := self._from_surroundings(modules, is_certain)):
                packages = (
                    self._resolve_named(providers, keep_all=True)
                    if has_named_packages
                    else providers
                )
                other_modules = {name: absent[name] for name in absent if name not in modules}
                absent = provided.missing(other_modules, names_in(packages))
                break
        # If the job may do without the modules that are still absent, a note is enough. Otherwise
        # they are returned, provided that their absence is certain, and the job is refused.
        if absent and (may_run_as_is or all(name in self._imports.conditional for name in absent)):
            names = series(list(dict.fromkeys(map(top_level, absent))))
            self._notes.append(
                f"the job gets no package for {names}, so it fails if it runs an import "
                f"such as the one at {next(iter(absent.values()))}; "
                "if it needs one, add --with PACKAGE"
            )
            absent = {}
        if not absent or not is_certain:
            return Choice(resolver, packages, self._notes)
        return Choice(resolver, packages, self._notes, absent, self._private_among(absent))

    def _module_sets_to_try(self, absent: ImportSites) -> Iterator[ImportSites]:
        """Yield subsets of `absent` to find packages for. The caller takes the first that works.

        One source must provide a whole subset. A conditional import that the user has never
        installed would thus rule out every source, so we ask for less and less:

        1. All absent modules.
        2. Those that are installed in the environment that has all required (unconditional) ones.
        3. Only the required ones or, if there are none, each conditional module by itself.
        """
        yield absent
        required = {name: absent[name] for name in absent if name not in self._imports.conditional}
        if required == absent:
            return
        if (environment := self._environment_with(required)) is not None:
            yield {name: absent[name] for name in absent if environment.has(name)}
        # A project's file gives all its packages, so one module is enough to choose that file.
        yield from [required] if required else ({name: absent[name]} for name in absent)

    def _settings(self) -> TomlTable:
        """Return the job's settings of uv, from its project and the script's header."""
        header = self._wanted.header
        table = header.tool.uv if header.exists else None
        uv_settings = settings.combined(self._project, table, self._script.parent)
        # A version that the user asks for beats the project's `LIMITS`, which are lists such as
        # "constraint-dependencies". A script with a header doesn't inherit those lists.
        for name in settings.LIMITS if table is None else ():
            if isinstance(limits := uv_settings.get(name), list):
                uv_settings[name] = [
                    each for each in limits if name_of(str(each)) not in self._names_with_version
                ]
        return uv_settings

    def _private_among(self, absent: Collection[str]) -> set[str]:
        """Return the packages of these modules that the user doesn't get from the index."""
        names = set().union(*map(provided.candidates, absent))
        private_names = names & settings.sources_of(self._project).keys()
        for environment in filter(_is_users_environment, self._environments):
            owners = environment.owners(*absent)
            private_names |= names_in(environment.private(owners, self._resolver))
        return private_names

    # ---- packages that the user has named ----

    def _pins_for_named(self) -> Packages:
        """Return the versions that the named packages should have, if they allow them.

        For a script with a header, they come from the script's own lock file. Otherwise the first
        of the project's files that lists a package decides, unless the user has installed a private
        package of that name. The resolver then also gets the project's `[tool.uv.sources]` for the
        named packages that have no pin.
        """
        if self._wanted.header.exists:
            return sources.of_script(self._script, self._resolver)
        names = {*map(name_of, self._named)}
        environment = self._environment_with(self._imports.foreign)
        # 1. Read the project's files until every named package has a pin. `pins` maps a name to its
        # versions, which may differ by platform. `locked` has the names that a lock pinned.
        pins: dict[str, Packages] = {}
        locked: set[str] = set()
        for source in self._project_files(environment, names):
            try:
                packages = source.read()
            except PackError:
                # A broken file is skipped only if it mentions no named package. Otherwise we might
                # look up a package on the public index that the file declares private.
                words = re.findall(r"[\w.-]+", settings.text_of(source.path))
                if names & {*map(name_of, words)}:
                    raise
                continue
            pinned_earlier = {*pins}
            if source.is_lock:
                locked |= names_in(packages) - pinned_earlier
            for package in packages:
                if package.name not in pinned_earlier:
                    pins.setdefault(package.name, []).append(package)
            if names <= pins.keys():
                break
        # 2. Packages that the user has installed from a private source replace those pins.
        pins |= {each.name: [each] for each in self._installed_privately(pins, locked)}
        # 3. If the user asks for another version than the pinned one, the package must still come
        # from the project's source for it. Drop the pin, and give uv that source instead.
        uv_sources = settings.sources_of(self._project)
        for name in [name for name in pins if uv_sources.get(name)]:
            if not any(self._allows(name, pin.version) for pin in pins[name]):
                del pins[name]
        # A requirement of the form `name @ URL` has its own source already.
        names_with_url = {name_of(text) for text in self._declared if "@" in text}
        self._resolver.settings = {
            **self._resolver.settings,
            "sources": {
                name: entries
                for name, entries in uv_sources.items()
                if entries and name in names - names_with_url and name not in pins
            },
        }
        return [package for versions in pins.values() for package in versions]

    def _installed_privately(
        self, pins: Mapping[str, Packages], locked: Collection[str]
    ) -> Packages:
        """Return the named packages that the user has installed from elsewhere than the index.

        Their dependencies of that kind are included. A package is left out if a lock says where it
        comes from, or if the user or the project asks for another version.
        """
        for environment in filter(_is_users_environment, self._environments):
            versions = {each.name: each.version for each in environment.versions()}
            # These are installed at a version that the user accepts. If the project pins the
            # package, the last of its pins must have that version too.
            names = {
                name
                for name in map(name_of, self._declared)
                if name in versions
                and name not in locked
                and self._allows(name, versions[name])
                and all(pin.version == versions[name] for pin in pins.get(name, ())[-1:])
            }
            if private_packages := environment.private(names, self._resolver):
                needed = environment.needed_by(names_in(private_packages))
                return environment.private(needed - {*locked}, self._resolver)
        return []

    def _allows(self, name: str, version: str) -> bool:
        """Return whether the named requirements accept a version, which is "" if it's unknown."""
        from packaging.requirements import Requirement

        named = (Requirement(text) for text in self._declared if name_of(text) == name)
        return all(not each.url and (not version or version in each.specifier) for each in named)

    def _resolve_named(
        self,
        pins: Sequence[Package],
        keep_all: bool = False,
        present: Sequence[Package] = (),
        kept: Sequence[Package] = (),
    ) -> Packages:
        """Return the named packages and their dependencies, preferring the versions in `pins`.

        A pinned package that isn't public can only come from where it is pinned, unless the user
        names another path or URL. If `keep_all` is true, the result includes all of `pins`.
        The job has the packages `present` already, and those in `kept` must not change.
        """
        resolver = self._resolver
        named = self._named
        names_with_url = {name_of(text) for text in named if "@" in text}
        # uv may overrule a preferred version. A pin that is not from the default index therefore
        # also becomes a constraint, `name @ URL` (`exact`), which keeps uv from consulting an
        # index.
        private_pins = [each for each in pins if not resolver.is_default(each)]
        if self._wanted.header.exists:
            # The header's own settings say where its packages come from.
            private_pins = []
        request = Request(
            named,
            self._requirement_files,
            preferred=[each for each in pins if each.version],
            constraints=[each.exact for each in private_pins if each.name not in names_with_url]
            + [each.pin for each in kept],
            installed=present,
        )
        resolution = resolver.resolve(request)
        chosen: Packages = []
        for package in resolution:
            # uv saw only one URL of a private package. Restore the pinned entry, which has the
            # index and the files for other platforms, but keep the platform marker that uv chose.
            pin = next((each for each in private_pins if each.name == package.name), None)
            if pin is not None and package.name not in names_with_url:
                marker = {"marker": package.entry["marker"]} if "marker" in package.entry else {}
                package = pin.changed(**marker)
            chosen.append(package)
        names = names_in(resolution)
        return [*chosen, *(each for each in pins if keep_all and each.name not in names)]

    def _absent_from_named(self, packages: Sequence[Package]) -> tuple[ImportSites, bool]:
        """Return the imports that the named packages seem to lack, and whether that is certain.

        It is uncertain if a named package matches no import. Such a package may provide the module
        in a way that not even its files show.
        """
        imported = self._imports.foreign
        declared_names = {*map(name_of, self._declared)}
        absent = provided.missing(imported, declared_names | names_in(packages))
        # A package is unexplained if its name fits no import. That includes every path or URL,
        # whose name is "".
        is_certain = not provided.has_unexplained(imported, declared_names)
        # In doubt, trust the user if rules 3 to 5 could add nothing anyway: a header rules them
        # out, or there is nothing to search. That saves fetching the wheels.
        if not is_certain and (
            self._wanted.header.exists or not (self._project or self._environment_with(absent))
        ):
            return {}, False
        try:
            return self._absent_from(packages, absent), is_certain
        except PackError:
            # The wheels can't be inspected, so only the guess from names is left. It is not used
            # with `-r`, because `is_certain` doesn't take those files' packages into account.
            return (absent if is_certain and not self._requirement_files else {}), is_certain

    # ---- packages from the project or the environment ----

    def _takes_all(self) -> bool:
        """Return whether the job gets the project's packages even if its imports lack nothing."""
        wanted, imports = self._wanted, self._imports
        if self._requirement_files or wanted.header.exists or not wanted.any_python:
            return False
        if wanted.is_script:
            # `--with` makes a script light, except with `--as-is`, whose libraries load plug-ins.
            if self._declared and "as-is" not in wanted.options:
                return False
            modules = imports.mentioned - sys.stdlib_module_names - {"grid"}
            if environment := self._projects_environment:
                is_complete = all(map(environment.has, imports.foreign))
                return is_complete and (wanted.loads_any or bool(environment.owners(*modules)))
            # The other rules find the lock, and the extras that the imports call for.
            return not imports.foreign and (wanted.loads_any or bool(modules))
        return wanted.loads_any

    def _all(self) -> Choice | None:
        """Return the project's packages and the named ones, or None if it has none."""
        wanted = self._wanted
        environment, is_whole = self._projects_environment, True
        locks = [each for each in self._project_files(None, ()) if each.is_lock]
        if wanted.is_shell and _is_users_environment(self._environments[0]):
            environment = self._environments[0]
        elif not (environment or locks or wanted.is_script):
            on_path = projects.environment_on_path()
            if on_path and (wanted.is_shell or not on_path.is_conda):
                from grid.packing.packages.installed import Installed

                environment = Installed(on_path)
            elif self._is_used_by_command(self._environments[0]):
                environment, is_whole = self._environments[0], False
        if environment is None and not locks:
            return None
        self._resolver.settings = self._settings()
        self._choose_python(environment)
        if environment is None:
            packages: Packages | None = self._locked(locks[0])
        else:
            packages = self._installed(environment, is_whole=is_whole)
        if packages is None:
            return None
        if self._named:
            packages = self._resolve_named(packages, keep_all=True)
        return Choice(self._resolver, packages, self._notes)

    def _is_used_by_command(self, environment: Installed) -> bool:
        """Return whether a command names a package of conda's base, or of the system's Python."""
        is_general = _is_users_environment(environment) or sys.prefix == sys.base_prefix
        return is_general and not self._wanted.is_shell and bool(self._used_from(environment))

    def _installed(self, environment: Installed, *, is_whole: bool = True) -> Packages | None:
        """Return an environment's packages, or only the needed ones unless it `is_whole`.

        Return None if other machines can't get one that a script imports.
        """
        from grid.packing.packages import optional

        resolver, imports = self._resolver, self._imports
        names = environment.distributions.keys() - self._names_with_version
        used = self._used_from(environment)
        needed = set().union(*map(environment.required_by, used)) - self._names_with_version
        others = names if is_whole else ()
        added, notes = optional.select(environment, resolver, needed, others, used)
        names &= needed | added
        packages = environment.packages(names, resolver, required=False)
        lacking = sorted(names - names_in(packages))
        required = [name for name in imports.foreign if name not in imports.conditional]
        if self._wanted.is_script:
            owners = environment.owners(*required)
            is_unowned = any(not environment.owners(name) for name in required)
            if is_unowned or set(lacking) & set().union(*map(environment.required_by, owners)):
                return None
        self._notes += [_about_size(environment, names), *notes]
        if lacking:
            self._notes.append(
                warning_note(
                    f"PyPI can't supply {series(lacking)} to the job; "
                    "if the job needs such a package, give its wheel or folder to --with"
                )
            )
        return optional.only_where_built(self._with_locked_sources(packages), added)

    def _used_from(self, environment: Installed) -> set[str]:
        """Return the packages that the job imports, runs or names."""
        from grid.packing.packages import optional

        wanted = self._wanted
        names = environment.owners(*self._imports.foreign, *self._imports.mentioned)
        names |= environment.distributions.keys() & map(name_of, self._declared)
        for name in environment.distributions:
            folder = environment.editable_folder(name)
            modules = {*environment.modules[name], name.replace("-", "_")}
            is_used = optional.is_used(wanted.code, modules, environment.programs(name))
            # A script is sent the source of the editable packages that it imports.
            is_source = folder and wanted.is_script
            is_own = folder and projects.is_own(folder)
            if wanted.is_shell or is_own or (is_used and not is_source):
                names.add(name)
        return names

    def _with_locked_sources(self, packages: Packages) -> Packages:
        """Take private packages from where the lock says, which has them for other platforms."""
        has_private = any(each.wheel for each in packages)
        lock = next((each for each in self._project_files(None, ()) if each.is_lock), None)
        locked = {}
        with contextlib.suppress(PackError):
            for each in lock.read() if lock and has_private else ():
                if each.index and not self._resolver.is_default(each):
                    locked[each.name, each.version] = each
        return [locked.get((each.name, each.version), each) for each in packages]

    def _locked(self, lock: Source) -> Packages:
        """Return a lock's packages, except the unused tools that would have to be sent or built."""
        from grid.packing.packages import optional

        packages = lock.read()
        unused = {
            each.name
            for each in packages
            if not (self._resolver.is_default(each) and "wheels" in each.entry)
            and not optional.is_used(self._wanted.code, [each.name.replace("-", "_")], [each.name])
            and not (self._wanted.is_shell or each.folder)
        }
        if unused and lock.read_main:
            unused -= names_in(lock.read_main())
        self._notes += optional.left_out(unused, "they are tools without a public wheel")
        self._notes.append(RoutineNote(f"packages come from {os.path.relpath(lock.path)}"))
        return [each for each in packages if each.name not in unused]

    def _from_surroundings(self, absent: ImportSites, is_certain: bool) -> Packages:
        """Return packages that provide the `absent` modules, or [] if none are found.

        A fruitless search leaves the job's Python and the notes as they were. Its PackError is
        raised only if the absence `is_certain`, since the job may otherwise run as it is.
        """
        saved_state = self._resolver.python, self._resolver.interpreter, [*self._notes]
        try:
            if packages := self._search_surroundings(absent):
                return packages
        except PackError:
            if is_certain:
                raise
        self._resolver.python, self._resolver.interpreter, self._notes = saved_state
        return []

    def _search_surroundings(self, absent: ImportSites) -> Packages:
        """Return the packages of the first source that provides all `absent` modules, or [].

        This also chooses the job's Python and adds notes, which the caller undoes if nothing is
        found. Raises PackError.
        """
        environment = self._environment_with(absent)
        self._choose_python(environment)
        # `grid run` sends nothing, and `-r` is the way to get less than all.
        takes_all = self._wanted.any_python and not self._requirement_files
        is_projects = environment is not None and environment.environment.is_projects
        if environment and is_projects and takes_all and (packages := self._installed(environment)):
            return packages
        candidate_names = set().union(*map(provided.candidates, absent if self._project else ()))
        failure: PackError | None = None
        # The names select the project's extras and groups that list them. They are passed only if
        # no environment has the modules, since one that does shows what the user has chosen.
        for source in self._project_files(
            environment, candidate_names if environment is None else ()
        ):
            try:
                packages = source.read()
            except PackError as error:
                failure = failure or error
                continue
            # Leave out the package that is built from the project's own folder, `root`, because
            # its code is sent as source files. Keep it if its name fits an absent module, or if
            # installing it compiles code.
            assert self._project is not None
            root = sources.declaring(self._project).root
            packages = [
                package
                for package in packages
                if package.folder != root or package.name in candidate_names or compiles(root)
            ]
            # Skip a file whose packages lack a module. If their wheels can't be fetched or built to
            # check that, assume that they have it.
            with contextlib.suppress(PackError):
                if self._absent_from(packages, absent, environment):
                    continue
            if source.is_lock and takes_all:
                return self._locked(source)
            if environment is not None and not source.is_lock:
                if _is_users_environment(environment) and self._is_stale(packages, environment):
                    continue
                packages = self._as_installed(packages, environment)
            self._notes.append(RoutineNote(f"packages come from {os.path.relpath(source.path)}"))
            return packages
        # Rule 5. If a project file was broken, only an environment in which the user works may
        # stand in for it, and not the one in which peergrid happens to be installed.
        if environment is not None and (failure is None or _is_users_environment(environment)):
            return self._from_environment(environment, absent, failure)
        if failure is not None:
            raise failure
        return []

    def _from_environment(
        self, environment: Installed, absent: Collection[str], failure: PackError | None
    ) -> Packages:
        """Return the installed packages that the script imports, with their dependencies. `failure`
        says why the project's files could not be used. Raises PackError.
        """
        from grid.packing.packages import optional

        # A module that is installed, but belongs to no package, can't be installed elsewhere.
        if unowned := {top_level(name) for name in absent if not environment.owners(name)}:
            raise environment.not_on_index(sorted(unowned))
        # `mentioned` adds the optional imports, so that the job has those that the user has.
        modules = (*self._imports.foreign, *self._imports.mentioned)
        names = environment.needed_by(environment.owners(*modules))
        plugins = optional.plugins(environment, names) if "as-is" in self._wanted.options else ()
        added, notes = optional.select(environment, self._resolver, names, plugins)
        packages = environment.packages((names | added) - self._names_with_version, self._resolver)
        self._notes.append(
            f"packages come from the environment {environment.environment.prefix}"
            + (f", because {failure.message}" if failure else "")
        )
        self._notes += notes
        return optional.only_where_built(packages, added)

    def _is_stale(self, packages: Sequence[Package], environment: Installed) -> bool:
        """Return whether `python` would run an imported package in another version."""
        owners = environment.owners(*self._imports.foreign) - self._names_with_version
        for installed in environment.versions():
            versions = [each.version for each in packages if each.name == installed.name]
            if installed.name in owners and any(versions) and installed.version not in versions:
                return True
        return False

    def _as_installed(self, packages: Packages, environment: Installed) -> Packages:
        """Replace packages by installed ones that have the same names but other code.

        A requirements file doesn't tell if the user has installed it with `pip --index-url`, nor
        which commit a Git branch had at that time.
        """
        names = {
            each.name
            for each in packages
            if self._resolver.is_default(each) or environment.has_other_commit(each)
        }
        private_packages = environment.private(names - self._names_with_version, self._resolver)
        replaced = names_in(private_packages)
        return [*(each for each in packages if each.name not in replaced), *private_packages]

    def _absent_from(
        self,
        packages: Sequence[Package],
        absent: ImportSites,
        environment: Installed | None = None,
    ) -> ImportSites:
        """Return the modules in `absent` that `packages` lack.

        An `environment` records which package owns each module. Without one, we guess from the
        packages' names. If modules remain, we fetch the wheels and look inside, which may raise
        PackError.
        """
        names = names_in(packages)
        if environment is not None:
            return {name: absent[name] for name in absent if not environment.owners(name) & names}
        absent = provided.missing(absent, names)
        if not absent:
            return {}
        folders = wheels.unpacked(self._resolver, packages).values()
        modules = set().union(*map(provided.modules_in, folders))
        return {name: absent[name] for name in absent if top_level(name) not in modules}

    def _project_files(self, environment: Installed | None, names: Collection[str]) -> list[Source]:
        """Return the project's files that list packages, in the order of rules 3 and 4."""
        if self._project is None:
            return []
        preferred = environment.versions() if environment is not None else []
        return list(sources.of_project(self._project, self._resolver, preferred, names))

    @cached_property
    def _environments(self) -> list[Installed]:
        """The user's environments, the most likely one first."""
        from grid.packing.packages.installed import Installed

        return [*map(Installed, projects.environments(self._project))]

    @property
    def _projects_environment(self) -> Installed | None:
        """The user's most likely environment, if it holds the project's packages."""
        first = self._environments[0]
        return first if first.environment.is_projects else None

    def _environment_with(self, modules: Collection[str]) -> Installed | None:
        """Return the first of the user's environments that has all of these modules."""
        return next((each for each in self._environments if all(map(each.has, modules))), None)

    def _choose_python(self, environment: Installed | None) -> None:
        """Give the job the Python of the user's environment, or else the project's."""
        resolver = self._resolver
        default_python = self._resolver.python
        if not self._wanted.any_python:
            return
        if environment is not None and environment.environment.version != default_python:
            version = environment.environment.version
            if sources.is_supported(version):
                resolver.python, resolver.interpreter = version, str(environment.environment.python)
            else:
                self._notes.append(
                    warning_note(
                        f"jobs can't use Python {version}, so this uses {default_python}; "
                        "no action is needed if the script works on that version"
                    )
                )
        elif self._project:
            try:
                if project_python := sources.python_of(self._project, resolver):
                    resolver.python, resolver.interpreter = project_python
            except PackError:
                # The script runs in the user's environment, whatever its project declares.
                if environment is None or not _is_users_environment(environment):
                    raise
        if resolver.python != default_python:
            self._notes.append(RoutineNote(f"the job runs on Python {resolver.python}"))


def _is_users_environment(installed: Installed) -> bool:
    return projects.is_users(installed.environment)


def _about_size(environment: Installed, names: Collection[str]) -> str:
    """Return the note that names an environment, and says how to install less of a large one."""
    prefix = environment.environment.prefix
    if (size := environment.size(names)) <= WHOLE_BYTES_WARN:
        return RoutineNote(f"packages come from the environment {prefix}")
    largest = sorted(names, key=lambda name: -environment.size([name]))
    return (
        f"each machine installs {len(names)} packages of {prefix} once ({format_size(size)}): "
        f"{series(largest, 3)}. To install fewer, list those that the job needs in a file, and "
        "add -r FILE"
    )


def _requirements(texts: Sequence[str], folder: Path) -> list[str]:
    """Check requirements, make their paths absolute, and omit peergrid itself. Raises PackError."""
    requirements = []
    for text in texts:
        is_file = text.endswith((".whl", ".tar.gz", ".zip")) and "@" not in text
        if re.fullmatch(r"[\w+]+://\S+", text) or (name_of(text) and not is_file):
            requirements.append(text)
            continue
        place, bracket, extras = text.partition("[")
        path = folder / os.path.expanduser(place)
        if not text or not path.exists():
            is_path = is_file or "/" in text
            raise PackError(
                f"no such package: {text}" if is_path else f"{text!r} is not a valid requirement",
                "write a package's name, as in --with 'numpy>=2', or a wheel's or folder's path",
            )
        requirements.append(path.resolve().as_uri() + bracket + extras)
    return [text for text in requirements if name_of(text) != OWN_NAME]
