"""Checks that a package from the index is the one that the job's owner has installed.

A private package may have the name and version of a stranger's on the index. Telling them apart on
the owner's machine takes a download, which `grid.connect()` can't wait for if the package is large.
The lock then has a comment that describes the package's files. A machine that installs the lock has
downloaded the package anyway, and refuses the job if it got other files.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable
from importlib.metadata import Distribution, distributions
from pathlib import Path
from typing import Final

from blake3 import blake3

from grid.worker.processes.tools import CANT_BUILD, EnvironmentFailed

SAMPLE_FILES_MAX: Final = 16
"""The number of Python files by which the builds for two platforms are compared."""
_COMMENT: Final = re.compile(r"(?m)^# files of ([\w.-]+): (\w+) (\w+) ([\w ]*)$")


def comment(name: str, distribution: Distribution) -> str:
    """Return the lock's line for an installed package."""
    code = _code(distribution)
    sample = _python_hashes(code)[:SAMPLE_FILES_MAX]
    return f"# files of {name}: {_build(distribution)} {_hash(code)} {' '.join(sample)}\n"


def check(lock_text: str, venv: Path) -> None:
    """Raise EnvironmentFailed if a package in `venv` differs from its comment in the lock."""
    sites = [*map(str, venv.glob("lib/*/site-packages"))]
    for name, build, code_hash, sample in _COMMENT.findall(lock_text):
        for distribution in distributions(name=name, path=sites):
            code = _code(distribution)
            if build == _build(distribution):
                is_same = code_hash == _hash(code)
            else:
                # Another build of a release has other binaries, and a few other Python files.
                wanted = {*sample.split()}
                is_same = 2 * len(wanted.intersection(_python_hashes(code))) >= len(wanted)
            if not is_same:
                raise EnvironmentFailed(
                    f"{CANT_BUILD}the index's {name} has other files than the installed one. "
                    "Install yours from its file or URL, so that it is sent, or use `grid submit`"
                )


def _code(distribution: Distribution) -> list[str]:
    """Return the recorded hash and the path of each module. Installers leave those unchanged."""
    rows = csv.reader((distribution.read_text("RECORD") or "").splitlines())
    return [
        f"{row[1]} {row[0]}"
        for row in rows
        if row[1:] and row[0].endswith((".py", ".so")) and not row[0].startswith("../")
    ]


def _python_hashes(code: list[str]) -> list[str]:
    return sorted(_hash([module]) for module in code if module.endswith(".py"))


def _build(distribution: Distribution) -> str:
    return _hash(re.findall(r"(?m)^Tag: (\S+)", distribution.read_text("WHEEL") or ""))


def _hash(texts: Iterable[str]) -> str:
    return blake3("\n".join(sorted(texts)).encode()).hexdigest(8)
