"""Reads the packages that a project declares in `uv.lock`, `pyproject.toml` or `requirements.txt`.

Like `uv run`, this module obeys `uv.lock` while it is up to date. If `pyproject.toml` has changed
since, the lock's versions are kept where they still fit. Unlike `uv run`, it never writes the lock.
"""

from __future__ import annotations

import contextlib
import platform
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from packaging.specifiers import InvalidSpecifier, SpecifierSet

from grid.ipc.errors import PackError
from grid.packing.packages import settings
from grid.packing.packages.pinned import Package
from grid.packing.packages.resolver import Request, Resolver
from grid.packing.project import PYPROJECT, REQUIREMENTS, Project

PYTHON_MIN: Final = (3, 11)
"""The oldest Python in which peergrid's own code runs."""


@dataclass(frozen=True)
class Source:
    """A file that declares packages."""

    path: Path
    read: Callable[[], list[Package]]
    """A function that returns the packages with all of their dependencies. Raises PackError."""

    @property
    def is_lock(self) -> bool:
        """True if the file says exactly where each package comes from."""
        return self.path.suffix == ".lock"


def of_project(
    project: Project, resolver: Resolver, preferred: Sequence[Package]
) -> Iterator[Source]:
    """Yield the project's sources, the most exact one first.

    A file that allows several versions of a package gets the one in `preferred`.
    """
    document, lock = project.pyproject, settings.workspace(project).root / "uv.lock"

    def compiled(name: str, versions: Sequence[Package]) -> list[Package]:
        request = Request(files=[project.root / name], preferred=versions)
        return resolver.resolve(request, project)

    def locked(*options: str) -> list[Package]:
        # uv writes paths relative to the workspace's root.
        export = partial(resolver.export, lock.parent, "--package", project.name, *options)
        with contextlib.suppress(PackError):
            return export("--locked")
        return compiled(PYPROJECT, export("--frozen"))

    if project.name and lock.is_file():
        yield Source(lock, partial(locked, "--no-default-groups"))
        # `uv run` also installs the tools for development, but few scripts need them.
        yield Source(lock, locked)
    elif project.name and (
        "dependencies" in document["project"]
        or "dependencies" in document["project"].get("dynamic", ())
    ):
        yield Source(project.root / PYPROJECT, partial(compiled, PYPROJECT, preferred))
    if REQUIREMENTS in project.files:
        yield Source(project.root / REQUIREMENTS, partial(compiled, REQUIREMENTS, preferred))


def of_script(script: Path, resolver: Resolver) -> list[Package]:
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
    table = project.pyproject["project"] if project.name else {}
    requires = str(table.get("requires-python", ""))
    where = f"in {project.root / PYPROJECT}"
    fits = allows(requires, platform.python_version(), where)
    if fits and not (project.root / ".python-version").is_file():
        return None
    with contextlib.suppress(PackError):
        version = resolver.run(["python", "find", "--show-version"], project.root).strip()
        minor = ".".join(version.split(".")[:2])
        if is_supported(minor) and allows(requires, version, where):
            return minor, resolver.run(["python", "find"], project.root).strip()
    if fits:
        return None
    raise PackError(
        f"{project.root / PYPROJECT} requires Python {requires}, but this machine has no such "
        f"version that is at least {'.'.join(map(str, PYTHON_MIN))}",
        f"uv python install '{requires}'",
    )


def is_supported(python: str) -> bool:
    """Return whether a job can run on a minor version of Python, such as "3.12"."""
    return tuple(int(part) for part in python.split(".") if part.isdigit()) >= PYTHON_MIN


def allows(requires: str, version: str, where: str) -> bool:
    """Return whether a version satisfies a `requires-python`. Raises PackError if it's invalid."""
    try:
        return SpecifierSet(requires).contains(version, prereleases=True)
    except InvalidSpecifier:
        raise PackError(
            f"{where}, requires-python {requires!r} is not a valid version specifier"
        ) from None
