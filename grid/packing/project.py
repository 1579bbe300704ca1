"""Finds the project that a script belongs to, and the Python environments that its user works in.

A project is a folder with a `pyproject.toml`, a `requirements.txt` or a `uv.toml`. These files
decide which packages a job installs and where they come from. Anybody can put such a file into a
shared folder like /tmp, so a file counts only if it belongs to the user, to root, or to the owner
of the script.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import sys
import sysconfig
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from grid.ipc.errors import PackError
from grid.packing import repositories
from grid.packing.inputs import holds_home
from grid.packing.terms import TomlTable

PYPROJECT: Final = "pyproject.toml"
REQUIREMENTS: Final = "requirements.txt"
MARKS: Final = (PYPROJECT, REQUIREMENTS, "uv.toml")
"""The files that make a folder a project."""
OWN_ENVIRONMENTS: Final = ".venv", ".pixi/envs/default"
"""The places in a project of the environments that count without being activated."""


@dataclass(frozen=True)
class Project:
    """A folder whose files describe a script's packages."""

    root: Path
    files: frozenset[str]
    """The names of those files in `MARKS` that the folder has, and that can be trusted."""
    owners: frozenset[int]
    """The ids of the users whose files are trusted."""

    def at(self, folder: Path) -> Project | None:
        """Return the project in another folder, if that has files of the trusted users."""
        files = frozenset(name for name in MARKS if _owner(folder / name) in self.owners)
        return Project(folder, files, self.owners) if files else None

    @property
    def outwards(self) -> list[Project]:
        """This project and those around it, the nearest first.

        A folder of scripts may have its own `requirements.txt`, and yet belong to a larger project.
        """
        return [*filter(None, map(self.at, _upwards(self.root)))]

    @property
    def pyproject_path(self) -> Path:
        """The path of `pyproject.toml`, whether or not the file exists."""
        return self.root / PYPROJECT

    @property
    def pyproject(self) -> TomlTable:
        """The contents of `pyproject.toml`, or {} if there is none.

        An invalid file raises PackError only if it has settings of uv, which may name a private
        index. Otherwise it needn't stop a script that takes nothing from the project.
        """
        if PYPROJECT not in self.files:
            return {}
        try:
            return read_toml(self.pyproject_path)
        except PackError:
            with contextlib.suppress(OSError):
                if b"tool.uv" not in (self.pyproject_path).read_bytes():
                    return {}
            raise

    @property
    def table(self) -> TomlTable:
        """The table `[project]`, or {} if there is none. Raises PackError."""
        table = self.pyproject.get("project")
        return table if isinstance(table, dict) else {}

    @property
    def name(self) -> str:
        """The name in the table `[project]`, or "" if there is none. Raises PackError."""
        return str(self.table.get("name", ""))


@dataclass(frozen=True)
class PythonEnvironment:
    """A virtual environment, a conda environment or an installation of Python."""

    prefix: Path
    python: Path
    """The path of the interpreter."""
    version: str
    """The minor version of Python, such as "3.11"."""
    sites: tuple[str, ...]
    """The folders in which its packages are installed."""

    @property
    def is_conda(self) -> bool:
        """True if conda manages the environment."""
        return (self.prefix / "conda-meta").is_dir()

    @property
    def is_projects(self) -> bool:
        """True if the user works in the environment, and it was not made for all kinds of work."""
        is_made = self.is_conda or (self.prefix / "pyvenv.cfg").exists()
        return is_made and is_users(self) and not _is_conda_base(self.prefix)


def find(script: Path) -> Project | None:
    """Return the nearest project at or above the script's folder, or else the working folder's.

    The search doesn't leave a Git repository.
    """
    folder = script.absolute().parent.resolve()
    # This object only carries the trusted owners (0 is root) into the calls of `at`.
    empty_project = Project(folder, frozenset(), frozenset({0, os.getuid(), _owner(script) or 0}))
    folders = (*_upwards(folder), *_upwards(Path.cwd()))
    return next(filter(None, map(empty_project.at, folders)), None)


def environments(project: Project | None) -> list[PythonEnvironment]:
    """Return the environments in which the user may run a script, the most likely one first.

    These are the activated environment, the nearest `.venv` at or above the project or the working
    folder, and the environment that peergrid itself runs in.
    """
    running_environment = PythonEnvironment(
        Path(sys.prefix),
        Path(sys.executable),
        sysconfig.get_python_version(),
        tuple(entry for entry in sys.path if entry.endswith(("site-packages", "dist-packages"))),
    )
    active_prefix = os.environ.get("VIRTUAL_ENV") or os.environ.get("CONDA_PREFIX")
    active = [Path(active_prefix)] if active_prefix else []
    owners = project.owners if project else {0, os.getuid()}
    folders = _upwards(project.root if project else Path.cwd())
    own = (folder / name for folder in folders for name in OWN_ENVIRONMENTS)
    nearest = [prefix for prefix in own if _owner(prefix) in owners][:1]
    # Each new terminal activates conda's base, so that says nothing about the project.
    is_base = any(map(_is_conda_base, active))
    prefixes = nearest + active if is_base else active + nearest
    prefixes.append(running_environment.prefix)
    candidates = (
        running_environment
        if prefix.resolve() == running_environment.prefix.resolve()
        else _environment(prefix)
        for prefix in prefixes
    )
    return list(dict.fromkeys(filter(None, candidates)))


def is_own(folder: Path) -> bool:
    """Return whether a folder lies in the working folder, its repository or a project around it."""
    cwd = Path.cwd()
    project = find(cwd / PYPROJECT)
    around = [each.root for each in project.outwards] if project else []
    roots = filter(None, (cwd, repositories.root_of(cwd), *around))
    return any(folder.is_relative_to(root) and not holds_home(root) for root in roots)


def is_users(environment: PythonEnvironment) -> bool:
    """Return whether the user works in an environment, which is not just peergrid's own."""
    prefix = environment.prefix
    # The environment that runs peergrid counts only if it is activated, or is the project's .venv.
    active = (os.environ.get("VIRTUAL_ENV"), os.environ.get("CONDA_PREFIX"))
    is_near = Path.cwd().is_relative_to(prefix.parent) and prefix.name == ".venv"
    return str(prefix) != sys.prefix or sys.prefix in active or is_near


def _is_conda_base(prefix: Path) -> bool:
    is_named_base = os.environ.get("CONDA_DEFAULT_ENV") == "base"
    is_active = os.environ.get("CONDA_PREFIX") == str(prefix)
    return (prefix / "condabin").is_dir() or (is_named_base and is_active)


def environment_on_path() -> PythonEnvironment | None:
    """Return the virtual or conda environment that the command `python` runs, if there is one.

    An empty VIRTUAL_ENV says that the user works in no environment.
    """
    python = shutil.which("python")
    if not python or os.environ.get("VIRTUAL_ENV") == "":
        return None
    prefix = Path(python).absolute().parent.parent
    is_environment = (prefix / "pyvenv.cfg").exists() or (prefix / "conda-meta").exists()
    return _environment(prefix) if is_environment else None


def read_toml(path: Path) -> TomlTable:
    """Return the contents of a TOML file. Raises PackError."""
    import tomllib

    try:
        return tomllib.loads(path.read_text("utf-8-sig"))
    except OSError as error:
        raise PackError(
            f"{os.path.relpath(path)} can't be read: {error.strerror}",
            "check the file's permissions",
        ) from None
    except ValueError as error:
        raise PackError(
            f"{os.path.relpath(path)} is not valid TOML: {error}", "correct its syntax"
        ) from None


def _environment(prefix: Path) -> PythonEnvironment | None:
    """Describe the environment in the folder `prefix`, or return None if it has no Python."""
    # conda adds the link "python3.1" beside "python3.11". Resolving it leaves only the real folder.
    sites = sorted({site.resolve() for site in prefix.glob("lib/python3.*/site-packages")})[-1:]
    if not sites or not (prefix / "bin/python").exists():
        return None
    # The folder of a free-threaded Python is named like "python3.13t".
    version = sites[-1].parent.name.removeprefix("python").rstrip("t")
    with contextlib.suppress(OSError, ValueError):
        text = (prefix / "pyvenv.cfg").read_text("utf-8")
        config = dict(re.findall(r"(?m)^([\w-]+) *= *(.*\S)", text))
        if config.get("include-system-site-packages") == "true":
            base = Path(config.get("home", "")).parent
            for folder in (Path.home() / ".local", base / "local", base):
                sites += sorted(folder.glob(f"lib/{sites[0].parent.name}/*-packages"))
            sites += base.glob("lib/python3/dist-packages")
    return PythonEnvironment(prefix, prefix / "bin/python", version, tuple(map(str, sites)))


def _upwards(start: Path) -> Iterator[Path]:
    """Yield a folder and those above it, up to the root of its Git repository."""
    for folder in (start, *start.parents):
        yield folder
        if os.path.exists(folder / ".git"):
            return


def _owner(path: Path) -> int | None:
    try:
        return path.stat().st_uid
    except OSError:
        return None
