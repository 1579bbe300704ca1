"""Chooses the tests that fit into the budgets of the README's command and of CI.

The budgets are processor seconds as `costs.json` has them. Nothing here depends on the machine, so
one commit selects the same tests everywhere.
"""

from __future__ import annotations

import hashlib
import subprocess
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path, PurePosixPath

from tests.costs import JOURNEY, PLAIN, Row

QUICK_S = 80.0
"""The budget of the README's command, which must end within two minutes on two slow cores."""
ALWAYS_S = 110.0
"""The budget of the journeys and the cheapest tests that each run of CI has, in either tier."""
CI_S = 900.0
"""The budget for CI's further tests. With CI's other steps, they must end within 25 minutes."""
PREFERRED_SHARE = 0.6
"""The part of CI's free budget that goes first to the tests of the code that has changed."""
RECENT_COMMITS = 20
UNMEASURED_S = 3.0
"""The assumed cost of a test that the table lacks."""


def quick_rows(costs: Mapping[Row, float], budget_s: float = QUICK_S) -> set[Row]:
    """Return the journeys, and as many of the cheapest plain tests as fit into the budget."""
    chosen = {row for row in costs if row.kind == JOURNEY}
    left_s = budget_s - sum(costs[row] for row in chosen)
    for seconds, row in sorted((costs[row], row) for row in costs if row.kind == PLAIN):
        if seconds > left_s:
            break
        chosen.add(row)
        left_s -= seconds
    return chosen


def share(
    files: Mapping[str, float], budget_s: float, commit: str, changed: Collection[str]
) -> set[str]:
    """Return those of the test files that a run of CI has time for. `files` has their costs.

    The commit's hash puts the files into a random order. The first part of the budget goes to those
    among the `changed` paths, and then to those that test a changed package. All files compete for
    the rest, so each of them runs sooner or later.
    """
    order = sorted(files, key=lambda file: hashlib.sha256(f"{commit} {file}".encode()).digest())
    packages = {*map(_package, changed)}
    preferred = [file for file in order if file in changed]
    preferred += [file for file in order if _package(file) in packages]
    chosen: set[str] = set()
    used_s = 0.0
    for candidates, limit_s in (preferred, PREFERRED_SHARE * budget_s), (order, budget_s):
        for file in candidates:
            if file not in chosen and used_s + files[file] <= limit_s:
                chosen.add(file)
                used_s += files[file]
    return chosen


def _package(path: str) -> str:
    """Return the name that a package shares with its folder of tests, such as "peer" or "cli"."""
    first, *rest = PurePosixPath(path).parts
    return rest[0] if first in ("grid", "tests") and rest else first


def history(root: Path) -> tuple[str, set[str]]:
    """Return the hash of the checkout's commit, and the paths that its last commits have changed.

    Both are empty outside a git repository.
    """
    command = ["git", "log", f"-{RECENT_COMMITS}", "--format=%H", "--name-only"]
    try:
        output = subprocess.check_output(command, cwd=root, text=True, stderr=subprocess.DEVNULL)
    except (OSError, subprocess.CalledProcessError):
        return "", set()
    commit, *lines = filter(None, output.splitlines())
    return commit, {line for line in lines if "/" in line}


def in_part(files: Mapping[str, float], part: int, parts: int) -> Iterable[str]:
    """Yield the files of one of `parts` parts of about equal cost, which count from 1."""
    loads_s = [0.0] * parts
    for file in sorted(files, key=lambda file: (-files[file], file)):
        lightest = loads_s.index(min(loads_s))
        loads_s[lightest] += files[file]
        if lightest == part - 1:
            yield file
