"""Resolves a job's declared packages into a lock file, by running uv.

A lock file pins every package to a version and its hashes, for all platforms. It is made once, on
the submitting machine, so that every machine installs the same packages.

Lock files are cached on disk. For `CACHE_S` seconds, the same requirements give the same lock file
without a request to the package index.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import platform
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path

from packaging.requirements import InvalidRequirement, Requirement
from packaging.specifiers import InvalidSpecifier, SpecifierSet
from packaging.utils import canonicalize_name

from grid.ipc.errors import PackError

RESOLVE_S_MAX = 300.0
"""The time after which uv is assumed to hang. uv needs less even with an empty cache and a slow
network.
"""
CACHE_S = 24 * 3600.0
"""The time for which a lock file is reused. After it, unpinned packages pick up new releases."""
CACHE_FILES_MAX = 500
OWN_NAME = "peergrid"
_INDEX_VARIABLES = (
    "UV_INDEX",
    "UV_INDEX_URL",
    "UV_DEFAULT_INDEX",
    "UV_EXTRA_INDEX_URL",
    "UV_FIND_LINKS",
    "UV_EXCLUDE_NEWER",
)
"""Environment variables that change uv's result, and are therefore part of the cache key."""


def check_python(path: Path, requires: str) -> None:
    """Raise PackError unless this Python satisfies `requires`, the script's requires-python."""
    if not requires:
        return
    try:
        fits = SpecifierSet(requires).contains(platform.python_version(), prereleases=True)
    except InvalidSpecifier:
        raise PackError(
            f"in the header of {path}, requires-python {requires!r} "
            "is not a valid version specifier"
        ) from None
    if not fits:
        raise PackError(
            f"{path} requires Python {requires}, but this grid runs {platform.python_version()}",
            "submit the script from a machine that runs peergrid on a suitable Python version",
        )


def requirements(script: Path, texts: Iterable[str]) -> list[Requirement]:
    """Parse requirements such as "numpy>=2". Omit peergrid itself, which every machine supplies.

    Raises PackError if a requirement is malformed or refers to this machine's disk.
    """
    found = []
    for text in texts:
        try:
            requirement = Requirement(text)
        except InvalidRequirement:
            hint = "write a package's name, as in --with 'numpy>=2'"
            if "/" in text or text.startswith("."):
                hint = "a local package can't be sent with a job: put its modules beside the script"
            raise PackError(f"{text!r} is not a valid requirement", hint) from None
        if requirement.url is not None and requirement.url.startswith("file:"):
            raise PackError(
                f"{text!r} is on this disk, so other machines can't install it",
                "put its modules beside the script",
            )
        if canonicalize_name(requirement.name) != OWN_NAME:
            found.append(requirement)
    return found


def resolve(
    wanted: list[Requirement], python: str, cache: Path | None = None, *, complete: bool = False
) -> str:
    """Return the text of the lock file for `wanted`. `python` is a Python version such as "3.12".

    If `complete` is true, `wanted` already lists every package to install, so dependencies are not
    added. Raises PackError if the requirements can't be resolved.
    """
    text = "\n".join(sorted(map(str, wanted))) + "\n"
    uv = _find_uv()
    key = "\0".join(
        (
            text,
            python,
            uv,
            "complete" * complete,
            *(os.environ.get(name, "") for name in _INDEX_VARIABLES),
        )
    )
    folder = cache if cache is not None else _cache_folder()
    path = folder / f"{hashlib.sha256(os.fsencode(key)).hexdigest()[:32]}.txt"
    known = _cached(path)
    if known is not None:
        return known
    lock = _compile(uv, text, python, *(["--no-deps"] if complete else []))
    # Errors are ignored, because a cache that can't be written only makes the next `grid submit`
    # slower.
    with contextlib.suppress(OSError):
        folder.mkdir(parents=True, exist_ok=True)
        temporary = path.with_suffix(f".{os.getpid()}.tmp")
        temporary.write_text(lock, encoding="utf-8")
        temporary.replace(path)
        _trim(folder)
    return lock


def _cached(path: Path) -> str | None:
    try:
        if not 0 <= time.time() - path.stat().st_mtime < CACHE_S:
            return None
        return path.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError):
        return None


def _trim(folder: Path) -> None:
    files = sorted(folder.glob("*.txt"), key=lambda file: file.stat().st_mtime)
    for file in files[:-CACHE_FILES_MAX]:
        file.unlink(missing_ok=True)


def _cache_folder() -> Path:
    import platformdirs

    return Path(platformdirs.user_cache_dir("peergrid")) / "locks"


def _find_uv() -> str:
    try:
        from uv import find_uv_bin

        return find_uv_bin()
    except (ImportError, FileNotFoundError):
        found = shutil.which("uv")
        if found is None:
            raise PackError(
                "uv is not installed, and the script declares dependencies", "pip install uv"
            ) from None
        return found


def _compile(uv: str, text: str, python: str, *options: str) -> str:
    # The import is here because it loads trio, which is slow. `grid submit` then avoids that delay
    # whenever the lock file is cached.
    from grid.worker.processes.tools import uv_variables

    command = [uv, "pip", "compile", "--universal", "--generate-hashes", "--python-version", python]
    command += ["--no-header", "--no-annotate", "--quiet", "--color", "never"]
    command += ["--python", sys.executable, *options, "-"]
    try:
        done = subprocess.run(
            command,
            input=text,
            capture_output=True,
            text=True,
            timeout=RESOLVE_S_MAX,
            env=uv_variables(),
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise PackError(
            f"resolving the dependencies took more than {RESOLVE_S_MAX:.0f} s",
            "is the package index reachable?",
        ) from None
    except OSError as error:
        raise PackError(f"uv can't be started ({uv}): {error.strerror}") from None
    if done.returncode:
        names = ", ".join(text.split("\n")[:-1])
        raise PackError(f"the dependencies ({names}) can't be resolved: {_one_line(done.stderr)}")
    return done.stdout


def _one_line(text: str) -> str:
    """Return uv's error message as one line, without its box-drawing characters."""
    cleaned = re.sub(r"[^\x00-\x7f]+", " ", text)
    lines = [re.sub(r"^(error|cause):\s*", "", line.strip()) for line in cleaned.splitlines()]
    joined = " ".join(line for line in lines if line and not line.startswith("No solution found"))
    return re.sub(r"\s+", " ", joined).strip()[:600] or "uv gave no reason"
