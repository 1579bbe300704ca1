"""Turns a job's packages into its lock and the wheels that are sent with it.

The *lock* is a requirements file with a pinned version and hashes for each package. Every machine
that runs the job installs from it. The submitter sends wheels only where those machines could not
be expected to get a package themselves:

- A *public* package comes from PyPI, or from this machine's default index if this machine's peer
  uses the same one. A member that can't reach that index gets the files through the peer. No wheel
  is sent, unless the index has only source code (see `_built_from_source`).
- Any other package is *private*, and its wheel is sent. That includes a package from an index that
  only the user's shell knows of, because the peer could not get it either.

For example, a job needs numpy from PyPI and mylib from a local folder. The lock pins both, and only
a wheel of mylib is sent.

A sent wheel may not suit a machine of another platform. The lock therefore also keeps the hashes of
the package's files on its index, so that such a machine can use the same files from its own index.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import sysconfig
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, TypeAlias

from grid.ipc.errors import PackError
from grid.ipc.phrases import command, series, warning_note
from grid.packing.own_code import misplaced
from grid.packing.packages import pinned, provided, wheels
from grid.packing.packages.choose import Choice, Wanted, choose
from grid.packing.packages.pinned import Package
from grid.packing.packages.resolver import Resolver, cache_key
from grid.packing.terms import Notes, OwnFiles, PeersIndex, ReadersNote, Show, Variables
from grid.worker.processes.indexes import PYPI

COMMON_PLATFORM: Final = "x86_64-manylinux_2_28"
"""Most machines that do a grid's work are of this platform. A submitter of another platform, such
as a Mac, also sends the wheels for this one if the package's index has them.
"""
NAMES_SHOWN_MAX: Final = 8
_Wheels: TypeAlias = dict[str, list[Path]]
"""The files of the wheels that are sent, by their packages' names."""


@dataclass
class Shipment:
    """The part of a submission that concerns packages. `Submission` and `Choice` describe it."""

    python: str
    lock: str | None = None
    wheels: list[str] = field(default_factory=list)
    notes: Notes = field(default_factory=list)
    has_conda: bool = False
    env: Variables = field(default_factory=dict)
    own_files: OwnFiles = field(default_factory=dict)
    """The files of the project's editable packages."""


def pack_packages(
    wanted: Wanted,
    staging: Path,
    cache: Path | None = None,
    peers_index: PeersIndex = None,
    show: Show = lambda text: None,
    make_editable: Callable[[Choice], OwnFiles] | None = None,
) -> Shipment:
    """Choose a job's packages, and ship them (see `choose`, `ship` and `grid.packing.editable`).

    Raises PackError also if no package provides a module that the script imports.
    """
    # A dry run chooses no packages. `Resolver.python` is this process's version of Python.
    if "dry-run" in wanted.options:
        return Shipment(Resolver.python)
    choice = choose(wanted, cache, show)
    # `absent` has the imported modules that no package provides. Such a module may be the user's
    # own, in a folder where Python doesn't look, which gets a more specific error. Both errors name
    # the script as the user typed it. `choice.private` has the packages that would provide such
    # modules, but that the default index lacks.
    if choice.absent:
        typed = wanted.typed or command(wanted.script)
        misplaced_error = misplaced.imports(wanted.script, typed, choice.absent)
        raise misplaced_error or provided.undeclared(typed, choice.absent, choice.private)
    own_files = make_editable(choice) if make_editable else {}
    return replace(ship(choice, staging, peers_index), own_files=own_files)


def ship(choice: Choice, staging: Path, peers_index: PeersIndex = None) -> Shipment:
    """Write the wheels to send into the folder `staging`, and return the job's lock.

    `peers_index` returns the fingerprint of the default index of this machine's peer.
    Raises PackError if a package can't be downloaded or built.
    """
    shipment = _ship_python_packages(choice, staging, peers_index)
    if (conda := choice.conda) is not None:
        # One line at the start of the lock describes all conda packages.
        shipment.lock = conda.lock.line + (shipment.lock or "")
        shipment.has_conda = True
        # These are the `variables:` of conda's environment files.
        shipment.env = choice.variables
        if conda.python and not conda.lock.runs_job:
            # conda's Python is there only for the job's shell commands. The workers that start
            # those commands run in the same version of Python as this process.
            shipment.python = Resolver.python
        if "linux-64" not in conda.lock.solutions:
            shipment.notes.append(
                warning_note(
                    "the conda packages don't exist for x86-64 Linux, "
                    "so such machines can't run the job; "
                    "to use them, choose packages that exist for linux-64"
                )
            )
    return shipment


def _ship_python_packages(choice: Choice, staging: Path, peers_index: PeersIndex) -> Shipment:
    """Do what `ship` does for all packages but conda's."""
    resolver = choice.resolver
    packages = choice.packages
    if not packages:
        return Shipment(resolver.python, notes=choice.notes)
    from packaging.version import Version

    # 1. Divide the packages into public and private ones. A default index other than PyPI counts
    # only if the peer has the same one, which the fingerprints show.
    public = [each for each in packages if resolver.is_default(each)]
    on_pypi = [each for each in public if each.index == PYPI]
    if public != on_pypi and peers_index and peers_index() != resolver.fingerprint:
        public = on_pypi
    private = [each for each in packages if each not in public]
    # 2. Get the wheels to send. A package's `entry` is its table in `pylock.toml`, which has the
    # key "wheels" only if the index offers some.
    wheels_by_name = _collect_wheels(resolver, private)
    private_names = sorted(wheels_by_name)
    wheels_by_name |= _built_from_source(
        resolver, [each for each in public if "wheels" not in each.entry]
    )
    # 3. Copy the wheels into `staging`, and add their hashes to their packages' lines of the lock.
    shipment = Shipment(resolver.python, lock="", notes=list(choice.notes))
    lines = []
    for package in sorted(packages, key=lambda each: (each.name, each.version)):
        # A package may be listed with one version for each platform, so pick this version's wheels.
        # A package that has no version yet takes that of its wheel.
        package_wheels = [
            wheel
            for wheel in wheels_by_name.get(package.name, ())
            if not package.version or Version(package.version) == Version(_version(wheel))
        ]
        staged = [_stage(wheel, staging / "wheels") for wheel in package_wheels]
        shipment.wheels += map(str, staged)
        versioned = (
            package.changed(version=_version(package_wheels[0])) if package_wheels else package
        )
        lines.append(pinned.lock_line(versioned, map(_sha256, staged)))
    shipment.lock = "".join(lines)
    shipment.wheels = sorted({*shipment.wheels})
    if private_names:
        shown = series(private_names, NAMES_SHOWN_MAX)
        are, them = ("are", "them") if len(private_names) > 1 else ("is", "it")
        shipment.notes.append(
            ReadersNote(
                f"{shown} {are} sent with the job, so all members of the grid can read {them}"
            )
        )
    return shipment


def _collect_wheels(resolver: Resolver, packages: Sequence[Package]) -> _Wheels:
    """Return the wheels of these packages by their names."""
    wheels_by_name: _Wheels = {}
    to_fetch = []
    for package in packages:
        # A wheel exists if it was made from installed files, or if the user has named its file.
        path = package.entry.get("archive", {}).get("path", "")
        if wheel := package.wheel or (path.endswith(".whl") and Path(path)):
            wheels_by_name.setdefault(package.name, []).append(wheel)
        else:
            to_fetch.append(package)
    for name, wheel in _fetch_wheels(resolver, to_fetch).items():
        wheels_by_name.setdefault(name, []).append(wheel)
    # On another platform, also try to get the wheels for `COMMON_PLATFORM`.
    for package in to_fetch if sysconfig.get_platform() != "linux-x86_64" else ():
        if "wheels" in package.entry and not any(
            map(_is_pure, wheels_by_name.get(package.name, ()))
        ):
            with contextlib.suppress(PackError):
                options = ("--no-build", "--python-platform", COMMON_PLATFORM)
                linux_wheels = _fetch_wheels(resolver, [package], *options).values()
                wheels_by_name.setdefault(package.name, []).extend(linux_wheels)
    return wheels_by_name


def _built_from_source(resolver: Resolver, packages: Sequence[Package]) -> _Wheels:
    """Return wheels for public packages that have none on their index.

    Most machines refuse to build a package for another member. A wheel with compiled code is left
    out, because it may need this machine's libraries. If the build fails here, it may yet succeed
    on a machine that has a compiler.
    """
    wheels_by_name: _Wheels = {}
    for package in packages:
        with contextlib.suppress(PackError):
            built = _fetch_wheels(resolver, [package])
            wheels_by_name |= {name: [wheel] for name, wheel in built.items() if _is_pure(wheel)}
    return wheels_by_name


def _fetch_wheels(
    resolver: Resolver, packages: Sequence[Package], *options: str
) -> dict[str, Path]:
    """Download or build a wheel of each package, and return the wheels by name.

    A package whose files are pinned by their hashes can't change, so its wheel is remembered.
    """
    keys = {
        each.name: cache_key((each.entry, resolver.python, sysconfig.get_platform(), options))
        for each in packages
        if each.hashes or each.entry.get("archive", {}).get("hashes")
    }
    # A package may be listed with one version for each platform.
    if len(keys) < len([each for each in packages if each.name in keys]):
        keys = {}
    found = {name: wheel for name, key in keys.items() if (wheel := wheels.recall(key))}
    missing = [each for each in packages if each.name not in found]
    for name, folder in wheels.unpacked(resolver, missing, *options).items():
        found[name] = wheels.zipped(wheels.files_in(folder), resolver)
        if name in keys:
            wheels.remember(keys[name], found[name])
    return found


def _stage(wheel: Path, folder: Path) -> Path:
    try:
        folder.mkdir(exist_ok=True)
        return Path(shutil.copyfile(wheel, folder / wheel.name))
    except OSError as error:
        raise PackError(
            f"{os.path.relpath(wheel)} can't be packed: {error.strerror}",
            "check that the file is readable, and that the disk has free space",
        ) from None


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _version(wheel: Path) -> str:
    return wheel.name.split("-")[1]


def _is_pure(wheel: Path) -> bool:
    return wheel.name.endswith("-any.whl")
