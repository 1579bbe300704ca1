"""Reads conda's environment files, and chooses the exact packages for them.

`read` parses files such as `environment.yml`, and `solve` turns them into a *lock*: the file name
and hash of every package. `grid.worker.processes.conda` installs that lock on each machine.

The lock covers x86-64 Linux, which most of a grid's machines run, and this machine's platform.
py-rattler solves each platform, and its solutions are cached (see `resolver.is_fresh`).

The `pip:` section is resolved by uv like any other requirements. As under pip, a package that conda
provides is not installed again, unless a requirement rules its version out.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias

import msgspec
import trio
import yaml
from packaging.specifiers import SpecifierSet

from grid.ipc.errors import PackError
from grid.packing.packages import settings
from grid.packing.packages.pinned import Package, Packages
from grid.packing.packages.resolver import RESOLVE_S_MAX, Resolver, cache_key, is_fresh
from grid.packing.terms import canonicalize_name
from grid.worker.processes import environment
from grid.worker.processes.conda import lock, prefix
from grid.worker.processes.conda.channels import Channels
from grid.worker.processes.tools import CANT_BUILD, EnvironmentFailed

COMMON_PLATFORM: Final = "linux-64"
USUAL_CHANNEL: Final = "conda-forge"
"""The channel that is used if neither the file nor the user's settings name one."""
SCRIPTS_PYTHON: Final = ">=3.11,<3.16"
"""The versions of Python that conda may supply for a script, except free-threaded builds."""
PYPI_NAMES: Final = {
    "dask-core": "dask",
    "matplotlib-base": "matplotlib",
    "msgpack-python": "msgpack",
    "py-opencv": "opencv-python",
    "py-xgboost": "xgboost",
    "pytables": "tables",
    "python-duckdb": "duckdb",
    "python-graphviz": "graphviz",
    "pytorch": "torch",
    "seaborn-base": "seaborn",
}
"""The names on PyPI of common packages that have another name in conda."""
PRIORITIES: Final = {"strict": "Strict", "disabled": "VersionFirst", "false": "VersionFirst"}
"""py-rattler's names for the values of `channel_priority`, other than "flexible"."""
_PATH_OPTION: Final = re.compile(r"(-[rcf]|--requirement|--constraint|--find-links)[\s=]*(file:)?")


class _File(msgspec.Struct):
    """The contents of an environment file. Other keys, such as `name`, are ignored."""

    dependencies: list[str | dict[Literal["pip"], list[str] | Literal[""]]]
    channels: list[str] = []
    variables: dict[str, str] = {}


class _IndexEntry(msgspec.Struct):
    """The description of a package in a channel's index."""

    name: str
    version: str
    channel: str
    subdir: str
    fn: str
    """The name of the package's file."""
    sha256: str
    depends: list[str] = []


_Records: TypeAlias = list[_IndexEntry]
"""The packages that the solver has chosen for one platform."""


@dataclass
class Declared:
    """The combined contents of a job's environment files."""

    names: str
    """The files' paths, for messages."""
    text: str = ""
    """The files' text. A lock may spell out a channel's URL only if this text does."""
    specs: list[str] = field(default_factory=list)
    channels: list[str] = field(default_factory=list)
    variables: dict[str, str] = field(default_factory=dict)
    pip: list[tuple[str, Path]] = field(default_factory=list)
    """The requirements in the `pip:` sections, each with the folder of its file."""
    pip_files: list[Path] = field(default_factory=list)
    """The files that those sections include with `-r`."""
    pip_options: list[str] = field(default_factory=list)
    """The other lines of those sections, such as `-c FILE`, with absolute paths."""


@dataclass
class Solved:
    """A job's conda packages."""

    lock: lock.Lock
    python: str
    """The full version of their Python, or "" if they include none."""
    provided: Packages
    """The Python packages among them, under their names on PyPI."""
    is_free_threaded: bool


def read(paths: Sequence[Path]) -> Declared:
    """Read and check environment files. Raises PackError."""
    declared = Declared(", ".join(map(os.path.relpath, paths)))
    for path in paths:
        text = settings.text_of(path)
        content = _parse(text, os.path.relpath(path))
        declared.text += text
        declared.channels += content.channels
        declared.variables |= content.variables
        declared.specs += [each for each in content.dependencies if isinstance(each, str) and each]
        sections = (each.get("pip", ()) for each in content.dependencies if isinstance(each, dict))
        for line in (line.strip() for section in sections for line in section):
            # An editable install would only point to its folder, which is not sent.
            line = re.sub(r"^(-e|--editable)[\s=]*", "", line)
            # The path after an option such as `-r` is relative to the environment file.
            option = None if "://" in line else _PATH_OPTION.match(line)
            if option and option[1] in ("-r", "--requirement"):
                declared.pip_files.append(path.parent / line[option.end() :])
            elif option:
                declared.pip_options.append(f"{option[1]} {path.parent / line[option.end() :]}")
            elif line.startswith("-") or " --" in line:
                declared.pip_options.append(line)
            elif line:
                declared.pip.append((line, path.parent))
    return declared


def _parse(text: str, name: str) -> _File:
    try:
        # This loader keeps all values as text, so "3.10" doesn't become 3.1.
        table = yaml.load(text, yaml.BaseLoader)
        if isinstance(table, dict):
            table = {key: value for key, value in table.items() if value != ""}
        content = msgspec.convert(table, _File)
    except (yaml.YAMLError, RecursionError) as error:
        mark = getattr(error, "problem_mark", None)
        why = f" at line {mark.line + 1}: {getattr(error, 'problem', '')}" if mark else ""
        raise PackError(
            f"{name} is not valid YAML{why}", "correct its syntax, and indent with spaces"
        ) from None
    except msgspec.ValidationError as error:
        raise PackError(
            f"{name} is not a conda environment file: {str(error).replace('`$.', '`')}",
            "it needs the line `dependencies:`, and below it a line like `- jq` for each package",
        ) from None
    for key, value in content.variables.items():
        if not key or "=" in key or "\0" in key + value:
            raise PackError(
                f"in {name}, {key!r} is not a valid environment variable",
                "correct it under `variables:`. A name can't be empty or contain =, "
                "and neither a name nor a value can contain a NUL byte",
            )
    return content


def solve(declared: Declared, resolver: Resolver, runs_script: bool) -> Solved:
    """Choose the packages for each platform. Raises PackError if that fails for all platforms.

    `runs_script` means that their Python, if they include one, must be able to run peergrid.
    `resolver` otherwise runs uv, and lends only its cache and its temporary folder here.
    """
    with _as_pack_error(declared):
        # These are the user's settings from `.condarc`, such as channels and mirrors.
        channels = Channels.configured()
    records_by_platform: dict[str, _Records] = {}
    failures: list[PackError] = []
    constraints: list[str] = []
    for platform in dict.fromkeys((COMMON_PLATFORM, lock.own_platform())):
        solve_with = partial(_solve_platform, declared, channels, resolver, platform)
        try:
            records = solve_with(constraints)
            # If the solver chose an unsuitable Python, solve again with a constraint. The build
            # strings of free-threaded Pythons end in "t".
            if runs_script and not _can_run_scripts(records):
                try:
                    records = solve_with([f"python[version='{SCRIPTS_PYTHON}', build='^.*[^t]$']"])
                except PackError:
                    suffix = "t" if _is_free_threaded(records) else ""
                    raise PackError(
                        f"{declared.names} has Python {_python_version(records)}{suffix}, "
                        "but a script needs 3.11 to 3.15",
                        "list such a version of python there. "
                        "A script that doesn't import grid can run as a command: "
                        "grid submit -r FILE -- python SCRIPT",
                    ) from None
        except PackError as error:
            failures.append(error)
            continue
        records_by_platform[platform] = records
        # Machines exchange pickles, so the next platform must get the same minor version of Python.
        version = _python_version(records)
        constraints = [f"python {version.rpartition('.')[0]}.*"] if version else []
    if not records_by_platform:
        raise failures[0]
    first_records = next(iter(records_by_platform.values()))
    with _as_pack_error(declared):
        solutions = {
            solved_platform: _solution(each, channels, declared)
            for solved_platform, each in records_by_platform.items()
        }
    # List the Python packages that conda provides, so that uv doesn't install them again. They are
    # those that depend on Python, and whose versions are valid on PyPI too.
    provided = [
        Package(
            {
                "name": PYPI_NAMES.get(each.name, canonicalize_name(each.name)),
                "version": each.version,
            }
        )
        for each in first_records
        if any(spec.split()[0] in ("python", "python_abi") for spec in each.depends)
        and re.fullmatch(r"\d+(\.\d+)*((a|b|rc|\.post|\.dev)\d+)*", each.version)
    ]
    python = _python_version(first_records)
    return Solved(
        # The second field says whether conda's Python runs the job's own processes.
        lock.Lock(solutions, runs_script and bool(python)),
        python,
        provided,
        _is_free_threaded(first_records),
    )


def _solve_platform(
    declared: Declared,
    channels: Channels,
    resolver: Resolver,
    platform: str,
    constraints: list[str],
) -> _Records:
    """Solve for one platform, or return the cached solution. Raises PackError.

    `constraints`, such as "python 3.12.*", restrict the versions of packages without asking for
    those packages. The solver's request calls them "limits".
    """
    # The file's channels come first. Those in the user's settings (`channels.channels`) follow,
    # unless the file lists "nodefaults". One name may stand for several URLs, as "defaults" does.
    channel_names = list(declared.channels)
    if "nodefaults" not in declared.channels:
        channel_names += channels.channels
    urls = [url for name in channel_names for url in channels.urls(name)]
    urls = urls or channels.urls(USUAL_CHANNEL)
    specs = []
    # A spec may name its own channel, as in `bioconda::samtools` or `bioconda/linux-64::samtools`.
    # That channel is added without the platform. The spec is tied to it only if it has one URL.
    for spec in declared.specs:
        channel, _, package_spec = spec.rpartition("::")
        channel_urls = (
            channels.urls(re.sub(r"/(noarch|(linux|osx)-\w+)$", "", channel)) if channel else []
        )
        urls += channel_urls
        specs.append(
            f"{channel_urls[0]}::{package_spec}" if len(channel_urls) == 1 else package_spec
        )
    request: dict[str, Any] = {
        "channels": [*dict.fromkeys(urls)],
        "specs": specs,
        "limits": constraints,
        "platform": platform,
        "priority": PRIORITIES.get(str(channels.channel_priority).lower(), "Flexible"),
    }
    # Variables such as CONDA_OVERRIDE_CUDA change the solution, so they are part of the cache's
    # key.
    overrides = sorted(item for item in os.environ.items() if item[0].startswith("CONDA_OVERRIDE"))
    cache_file = resolver.cache / f"{cache_key((request, overrides))}.txt"
    with contextlib.suppress(OSError, msgspec.DecodeError):
        if is_fresh(cache_file):
            return msgspec.json.decode(cache_file.read_bytes(), type=_Records)
    with _as_pack_error(declared):
        records = msgspec.convert(trio.run(_run_solver, channels, resolver, request), _Records)
    resolver.remember(msgspec.json.encode(records), cache_file)
    return records


async def _run_solver(channels: Channels, resolver: Resolver, request: dict[str, Any]) -> Any:
    """Run py-rattler's solver, in an environment of its own. Raises EnvironmentFailed."""
    cache = resolver.cache.parent
    with contextlib.suppress(OSError):
        cache.mkdir(parents=True, exist_ok=True)
    cache = cache if os.access(cache, os.W_OK) else resolver.temporary
    rattler = await environment.rattler(cache / "environments")
    # `prefix.ask` runs the step "solve" of a helper program in the environment `rattler.prefix`.
    ask = partial(prefix.ask, rattler.prefix, channels, resolver.temporary, "solve")
    with trio.move_on_after(RESOLVE_S_MAX):
        return await ask(**request, cache=str(cache / "conda"))
    raise EnvironmentFailed(f"the channels have not answered within {RESOLVE_S_MAX:.0f} s")


@contextlib.contextmanager
def _as_pack_error(declared: Declared) -> Iterator[None]:
    """Turn a failure in a `with` block into a PackError of one line."""
    try:
        yield
    except (EnvironmentFailed, OSError, msgspec.ValidationError) as error:
        why = " ".join(str(error).removeprefix(CANT_BUILD).split())
        raise PackError(
            f"the packages in {declared.names} can't be resolved: {why}",
            "check the names and versions, and that this machine reaches the channels",
        ) from None


def _solution(records: _Records, channels: Channels, declared: Declared) -> lock.Solution:
    """Return the lock's entry for one platform. Raises EnvironmentFailed or ValidationError."""
    # The lock refers to channels by names, which each machine translates into its own URLs.
    channel_name_by_url = {
        record.channel: channels.name(record.channel, declared.text) for record in records
    }
    # `locate` raises an error if not even this machine could download from a channel, so the user
    # hears of it before the job is sent. `anywhere` accepts URLs that the settings don't list.
    for name in channel_name_by_url.values():
        channels.locate(name, anywhere=True)
    packages = sorted(
        [channel_name_by_url[record.channel], record.subdir, record.fn, record.sha256]
        for record in records
    )
    # Virtual packages, such as `__glibc`, are requirements on the machine itself.
    virtual_packages = {
        spec for record in records for spec in record.depends if spec.startswith("__")
    }
    entry = {
        "packages": packages,
        "python": _python_version(records),
        "system": sorted(virtual_packages),
    }
    return msgspec.convert(entry, lock.Solution)


def _python_version(records: _Records) -> str:
    """Return the version of the Python among the packages, without any suffix, or else ""."""
    version = next((each.version for each in records if each.name == "python"), "")
    return re.sub(r"[a-z].*", "", version)


def _is_free_threaded(records: _Records) -> bool:
    return any(re.fullmatch(r"python-.*_cp\d+t\..*", each.fn) for each in records)


def _can_run_scripts(records: _Records) -> bool:
    version = _python_version(records)
    return not version or (
        version in SpecifierSet(SCRIPTS_PYTHON) and not _is_free_threaded(records)
    )
