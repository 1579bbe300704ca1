"""Reads the packages that a project declares in `uv.lock`, `pyproject.toml` or `requirements.txt`.

Like `uv run`, this module obeys `uv.lock` while it is up to date. If `pyproject.toml` has changed
since, the lock's versions are kept where they still fit. Unlike `uv run`, it never writes the lock.

A project may declare packages in several places, and reading one means running uv, which is slow.
`of_project` therefore yields lazy `Source` objects, and the caller reads only those that it needs.
To *resolve* is to choose a version of every package, and to *export* is to read them from a lock.
"""

from __future__ import annotations

import contextlib
import platform
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from grid.ipc.errors import PackError
from grid.ipc.phrases import command
from grid.packing.packages import settings
from grid.packing.packages.pinned import Package, Packages
from grid.packing.packages.resolver import Request, Resolver, name_of, without_build_artifacts
from grid.packing.project import PYPROJECT, REQUIREMENTS, Project, read_toml

PYTHON_MIN: Final = (3, 11)
"""The oldest Python in which peergrid's own code runs."""


@dataclass(frozen=True)
class Source:
    """A file that declares packages."""

    path: Path
    read: Callable[[], Packages]
    """A function that returns the packages with all of their dependencies. Raises PackError."""
    read_main: Callable[[], Packages] | None = None
    """A function that returns the packages without the development tools. Only a lock has one."""

    @property
    def is_lock(self) -> bool:
        """True if the file says exactly where each package comes from."""
        return self.path.suffix == ".lock"


def of_project(
    project: Project, resolver: Resolver, preferred: Sequence[Package], names: Collection[str] = ()
) -> Iterator[Source]:
    """Yield the sources of a project and of the project around it, the most exact one first.

    A file that allows several versions of a package gets the one in `preferred`. An extra or a
    dependency group is included if it lists one of `names`.

    The order is:

    1. `uv.lock` with its default groups, as `uv run` installs it.
    2. Without a lock, `pyproject.toml`, first without the tools for development and then with them.
    3. The nearest `requirements.txt`.

    The inner functions become `Source.read`, so uv runs only for the sources that the caller tries.
    They share the variables at the end: `main_project` is the project that `uv run` would use, and
    `group_options` are the `--extra` and `--group` options that `names` call for.
    """

    def resolve_pyproject(versions: Sequence[Package], *options: str) -> Packages:
        """Resolve `pyproject.toml`, and add the project itself if it can be built."""
        file = main_project.pyproject_path
        # uv runs in a temporary project, so each group must name the file that defines it.
        uv_options = (each.replace("--group=", f"--group={file}:") for each in options)
        packages = _resolve_file(resolver, file, versions, *uv_options)
        if not main_project.name or "build-system" not in main_project.pyproject:
            return packages
        # The project is installed from its folder, in place of any published package of its name.
        project_package = Package(
            {"name": main_project.name, "directory": {"path": str(main_project.root)}}
        )
        return [*(each for each in packages if each.name != project_package.name), project_package]

    def export_lock(*options: str) -> Packages:
        """Export `uv.lock`. If it is outdated, resolve again and prefer its versions.

        `options` is empty, or is `--no-default-groups` to leave out the tools for development.
        """
        # Run uv in the workspace's root, where the lock is, because it writes paths relative to
        # that. `--package` then selects this member of the workspace.
        member_options = ["--package", main_project.name] if main_project.name else []
        export = partial(resolver.export, lock.parent, *member_options, *options)
        # uv leaves passwords out of its answer, so remember those in the project's URLs.
        resolver.logins += settings.logins_in([main_project.pyproject_path])
        with contextlib.suppress(PackError), without_build_artifacts([main_project.root]):
            return export(*group_options, "--locked")
        # `--locked` fails if the lock is outdated, whereas `--frozen` reads it as it is. Ignore the
        # settings, which may demand another version of uv, and the extras, which the lock may lack.
        locked_versions = export("--frozen", "--no-config")
        if not main_project.name:
            return locked_versions
        # Unlike an export, a resolution includes the group "dev" only if it is named.
        selected = group_options if options else group_options + dev_options
        return resolve_pyproject(locked_versions, *selected)

    main_project = declaring(project)
    lock = settings.workspace(main_project).root / "uv.lock"
    groups = main_project.pyproject.get("dependency-groups") or ()
    group_options = _options_for(main_project, names)
    dev_options = ["--group=dev"] if "dev" in groups else []
    # A project's `files` are the names of the project files in its folder. `pyproject` is the
    # parsed file, and `name` is "" unless its table `[project]` gives one.
    if PYPROJECT in main_project.files and main_project.pyproject and lock.is_file():
        yield Source(lock, export_lock, partial(export_lock, "--no-default-groups"))
    elif main_project.name:
        yield Source(
            main_project.pyproject_path, partial(resolve_pyproject, preferred, *group_options)
        )
        if dev_options:
            yield Source(
                main_project.pyproject_path,
                partial(resolve_pyproject, preferred, *group_options, *dev_options),
            )
    elif PYPROJECT in project.files:
        yield Source(project.pyproject_path, partial(_check_pyproject, project))
    # `outwards` lists the project and then those around it, so this takes the nearest file.
    for each in [each for each in project.outwards if REQUIREMENTS in each.files][:1]:
        file = each.root / REQUIREMENTS
        yield Source(file, partial(_resolve_file, resolver, file, preferred))


def _resolve_file(
    resolver: Resolver, file: Path, versions: Sequence[Package], *options: str
) -> Packages:
    """Resolve the requirements in `file`, preferring `versions`."""
    request = Request(files=[file], preferred=versions, folder=file.parent, options=options)
    return resolver.resolve(request)


def _check_pyproject(project: Project) -> Packages:
    """Report the syntax error, if any, of a `pyproject.toml` that names no project."""
    read_toml(project.pyproject_path)
    return []


def declaring(project: Project) -> Project:
    """Return the project that `uv run` would use: the nearest with a name or with members."""
    candidates = (
        # `settings.table` returns the table `[tool.uv]`.
        each
        for each in project.outwards
        if each.name or "workspace" in settings.table(each)
    )
    return next(candidates, project)


def _options_for(project: Project, names: Collection[str]) -> list[str]:
    """Return uv's options for the first extra or group that lists each of these packages.

    If only the extra "plot" lists matplotlib, `{"matplotlib"}` gives `["--extra=plot"]`.
    """
    table = project.table if project.name else {}
    # Each item is (option, name of the extra or group, its requirements). The main dependencies
    # come first, and need no option.
    lists = [("", "", table.get("dependencies"))]
    for option, lists_by_name in (
        ("--extra", table.get("optional-dependencies")),
        ("--group", project.pyproject.get("dependency-groups")),
    ):
        if isinstance(lists_by_name, dict):
            lists += [(option, *item) for item in lists_by_name.items()]
    unlisted_names = {*names}
    options = []
    for option, name, requirements in lists:
        listed_names = (
            {name_of(str(text)) for text in requirements}
            if isinstance(requirements, list)
            else set()
        )
        if option and listed_names & unlisted_names:
            options.append(f"{option}={name}")
        unlisted_names -= listed_names
    return options


def of_script(script: Path, resolver: Resolver) -> Packages:
    """Return the packages in the lock that `uv lock --script` has written beside a script.

    Return [] if there is no such lock. Raises PackError.
    """
    if not script.with_name(f"{script.name}.lock").is_file():
        return []
    return resolver.export(script.parent, "--script", str(script), "--frozen")


def python_of(project: Project, resolver: Resolver) -> tuple[str, str] | None:
    """Return the version and the path of the Python that the project asks for.

    Return None if this process's Python will do. Raises PackError if no installed Python does.
    """
    project = declaring(project)
    table = project.table if project.name else {}
    requires = str(table.get("requires-python", ""))
    where = f"in {project.pyproject_path}"
    fits = allows(requires, platform.python_version(), where)
    if fits and not (project.root / ".python-version").is_file():
        return None
    # Ask uv, which obeys both `requires-python` and `.python-version`.
    with contextlib.suppress(PackError):
        version = resolver.run(["python", "find", "--show-version"], project.root).strip()
        minor = ".".join(version.split(".")[:2])
        if is_supported(minor) and allows(requires, version, where):
            return minor, resolver.run(["python", "find"], project.root).strip()
    if fits:
        return None
    raise PackError(
        f"{project.pyproject_path} requires Python {requires}, but this machine has no such "
        f"version that is at least {'.'.join(map(str, PYTHON_MIN))}",
        command("uv", "python", "install", requires),
    )


def is_supported(python: str) -> bool:
    """Return whether a job can run on a minor version of Python, such as "3.12"."""
    return tuple(int(part) for part in python.split(".") if part.isdigit()) >= PYTHON_MIN


def allows(requires: str, version: str, where: str) -> bool:
    """Return whether a version satisfies a `requires-python`. Raises PackError if it's invalid."""
    if not requires:
        return True
    from packaging.specifiers import InvalidSpecifier, SpecifierSet

    try:
        return SpecifierSet(requires).contains(version, prereleases=True)
    except InvalidSpecifier:
        raise PackError(
            f"{where}, requires-python {requires!r} is not a valid version specifier",
            "write it as in '>=3.11'",
        ) from None
