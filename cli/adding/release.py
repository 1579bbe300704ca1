"""Identifies the release that runs here, and packs it with its dependencies for another machine.

Two checkouts may have the same version number and different code, so a release is identified by
the content of its files and the versions of its dependencies. The files are taken from where this
process imports them, which works for every way of installing, including an editable one.

A host needs no package index. It gets copies of the dependencies that are installed here, or, if
those would not load there, the same versions as this machine downloads them for its platform.
"""

from __future__ import annotations

import functools
import hashlib
import io
import platform
import re
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
from importlib import metadata
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement

import grid
from grid.ipc.control_client import ControlError
from grid.ipc.release import order
from grid.packing.packages.wheels import FETCH_S_MAX, files_in
from grid.worker.processes.tools import uv_program

PACKAGES: Final = "grid", "dht", "cli"
LEFT_OUT: Final = re.compile(
    r"(.*/)?\..*|.*(\.pyc|~)|_\w*peergrid\.pth|.*\.dist-info/(direct_url|uv_\w+)\.json"
)
"""Matches the files that only make sense on this machine: hidden files, caches, backups, the
pointers of an editable installation, and the scripts in `../../../bin`, which name this Python.
"""


def _source() -> dict[str, Path]:
    """Return the files of peergrid's packages, by their names in site-packages."""
    root = Path(grid.__file__).parents[1]
    return {
        f"{package}/{name}": path
        for package in PACKAGES
        for name, path in files_in(root / package).items()
        if not LEFT_OUT.fullmatch(name)
    }


@functools.cache
def _distributions() -> dict[str, metadata.Distribution]:
    """Return peergrid and its installed dependencies, transitively, keyed by "name==version"."""
    # A breadth-first search over pairs of (package, extra). The loop also visits what it appends.
    queue = [("peergrid", "")]
    for name, extra in queue:
        for requirement in map(Requirement, metadata.requires(name) or ()):
            if requirement.marker is None or requirement.marker.evaluate({"extra": extra}):
                queue += sorted(
                    {(requirement.name, each) for each in ("", *requirement.extras)} - {*queue}
                )
    installed = (metadata.distribution(name) for name, _ in queue)
    return {f"{each.name}=={each.version}": each for each in installed}


@functools.cache
def identity() -> tuple[str, float]:
    """Return the hash that identifies this release, and the time at which a file last changed."""
    files = sorted(_source().items())
    hashes = [(name, hashlib.sha256(path.read_bytes()).digest()) for name, path in files]
    digest = hashlib.sha256(repr((hashes, sorted(_distributions()))).encode()).hexdigest()
    return digest[:16], max(path.stat().st_ctime for _, path in files)


@functools.lru_cache(maxsize=4)
def tarball(abi: str, python: str, machine: str, glibc: str) -> bytes:
    """Return a compressed tar file of site-packages for a host's Python, with uv as `bin/uv`.

    The arguments describe the host. `abi` is its SOABI, such as "cpython-313-x86_64-linux-gnu",
    with "313t-" for a free-threaded build. `python` is its Python version, and `machine` its
    processor. `glibc` is a version such as "2.36", or "" for another C library.

    Raises ControlError.
    """
    peergrid, *dependencies = _distributions().values()
    can_copy_installed = (
        abi == sysconfig.get_config_var("SOABI")
        # On macOS and the BSDs, the ABI doesn't name the processor.
        and machine == platform.machine()
        and order(f"{glibc}.0") >= order(f"{platform.libc_ver()[1]}.0")
        # The packages of conda and of distributions link to libraries outside of site-packages.
        and all(
            (distribution.read_text("INSTALLER") or "").strip() in ("uv", "pip")
            for distribution in dependencies
        )
    )
    shipped = [peergrid, *dependencies] if can_copy_installed else [peergrid]
    files = {
        str(file): Path(str(file.locate()))
        for distribution in shipped
        for file in distribution.files or ()
        # Wheels keep their shared libraries in folders such as `.libs`.
        if not LEFT_OUT.fullmatch(str(file)) or ".libs" in file.parts
    }
    packed = io.BytesIO()
    with tempfile.TemporaryDirectory(prefix="grid-") as folder:
        if can_copy_installed:
            files["bin/uv"] = Path(uv_program())
        else:
            files |= _download(Path(folder), python, _target(abi, machine, glibc), "t-" in abi)
        with tarfile.open(fileobj=packed, mode="w:gz", compresslevel=1) as tar:
            for name, path in (files | _source()).items():
                entry = tarfile.TarInfo(name)
                content = path.read_bytes()
                entry.size = len(content)
                entry.mode = 0o755 if path.stat().st_mode & 0o100 else 0o644
                tar.addfile(entry, io.BytesIO(content))
    return packed.getvalue()


def _target(abi: str, machine: str, glibc: str) -> str:
    """Return uv's name for a platform, with glibc rounded down to a version that uv knows.

    For a platform that uv doesn't know, the result is a name that uv refuses.
    """
    # `machine` is the kernel's processor, but a 64-bit kernel may run a 32-bit system.
    triplet = re.search(r"(\w+)-linux", abi)
    processor = triplet[1] if triplet else machine
    processor = processor.replace("arm64", "aarch64").replace("powerpc", "ppc")
    if "darwin" in abi:
        return f"{processor}-apple-darwin"
    if not glibc:
        return f"{processor}-unknown-linux-musl" if triplet else f"{processor}-unknown"
    minor = int(glibc.partition(".")[2] or 0)
    if minor >= 31:
        supported = min(minor, 40)
    elif minor >= 28:
        supported = 28
    else:
        supported = 17
    return f"{processor}-manylinux_2_{supported}"


def _download(folder: Path, python: str, target: str, is_free_threaded: bool) -> dict[str, Path]:
    """Install the dependencies for another platform below `folder`, and return their files."""
    (folder / "pins.txt").write_text("\n".join(_distributions()))
    # We ask for peergrid's requirements, since a package "peergrid" in an index may be anybody's.
    requirements = [text for text in metadata.requires("peergrid") or () if "extra ==" not in text]
    words = [uv_program(), "pip", "install", "--only-binary", ":all:", "--no-progress", "--quiet"]
    # uv chooses wheels for the kind of build of its interpreter, so it may have to find another.
    interpreter = sys.executable
    if is_free_threaded != ("t" in sys.abiflags):
        interpreter = "3t" if is_free_threaded else "3+gil"
    words += ["--python", interpreter, "--python-version", python, "--python-platform", target]
    words += ["--project", "/", "--target", "site", "--constraint", "pins.txt", *requirements]
    process = subprocess.run(words, cwd=folder, capture_output=True, text=True, timeout=FETCH_S_MAX)
    if process.returncode:
        raise ControlError(
            "no-packages",
            f"this machine can't download the packages for its Python {python} on {target}: "
            f"{' '.join(process.stderr.split())[:300]}",
            "check this machine's package index, or install this machine's version of Python there",
        )
    return files_in(folder / "site")
