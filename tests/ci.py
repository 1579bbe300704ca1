"""A pytest plugin that divides the slow tests among the runs of CI.

`--share` selects the files of `FIXED`, then those that the change calls for, and then a rotation of
the others. The commit's hash orders the rotation, so each file runs sooner or later, and one commit
selects the same files on every machine. `--part K/N` divides all files among N machines.

A fresh clone doesn't know which of its commits are new. *The change* is therefore all that was
committed in the hours before the newest commit, and all that is uncommitted or unpushed. It may
touch every package, and its tests may take several times the budget. They are taken in this order:

1. The first pattern that `packages.toml` lists for each changed package. These always run.
2. The changed test files, the latest first, up to half of the remaining time.
3. The packages' other tests. The package that has had the least time takes the next file.
4. The remaining changed test files.

`durations.json` has the seconds that each file's slow tests take in one of three processes on two
cores. It is used only for dividing work, so a missing or stale entry does no harm.
"""

from __future__ import annotations

import hashlib
import json
import math
import subprocess
import tomllib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath

import pytest

CORE = "dht", "protocol", "replication", "scheduler", "storage", "transport", "peer"
FIXED = (
    *(f"tests/{package}/" for package in CORE),
    "tests/simulations/",
    "tests/e2e/machines/test_many_slots.py",
    "tests/e2e/slurm/test_submitit.py",
    "tests/e2e/transfers/oracle/test_one_process.py",
    "tests/platform/test_open_monitor.py",
    "tests/test_function_lengths.py",
    "tests/upgrade/test_homes_with_snapshots.py",
    "tests/upgrade/test_homes_with_transfers.py",
    "tests/upgrade/test_interface.py",
    "tests/upgrade/test_last_busy_home.py",
    "tests/upgrade/test_pickles.py",
    "tests/upgrade/jobs/test_rolling_upgrade.py",
)
"""Every run of CI has the files whose paths begin with one of these."""
CHANGE_S = 3450
"""The tests of the change join the fixed files until the share has this duration."""
ROTATION_S = 260
"""The rotation adds this much, however large the change is.

With both used up, `.ci/run` should take 30 to 35 minutes on two shared cores, of 40 allowed.
"""
UNMEASURED_S = 10
RECENT_S = 4 * 3600
"""Commits that land together are made, or rebased, within this time before the newest one."""
RECENT_COMMITS_MIN = 20
DURATIONS = Path(__file__).with_name("durations.json")
PACKAGES: dict[str, list[str]] = tomllib.loads(
    Path(__file__).with_name("packages.toml").read_text()
)
SELECTED = pytest.StashKey[set[str]]()


def package_of(path: str) -> str | None:
    """Return the innermost key of `PACKAGES` that holds a file, or None if it isn't source."""
    return next((str(each) for each in PurePosixPath(path).parents if str(each) in PACKAGES), None)


def matching(files: Iterable[str], patterns: Sequence[str]) -> list[str]:
    """Return the files that match one of these patterns of `PACKAGES`, in their given order."""
    return [file for file in files if any(fnmatchcase(file, f"tests/{each}") for each in patterns)]


class _Share:
    """The files that have been chosen so far."""

    def __init__(self, durations: Mapping[str, float]) -> None:
        self._durations = durations
        self.files: set[str] = set()
        self.used_s = 0.0

    def add(self, files: Iterable[str], limit_s: float = math.inf) -> float:
        """Add each file that keeps the share within `limit_s`, and return the time added."""
        before_s = self.used_s
        for file in files:
            if file not in self.files and self.used_s + self._durations[file] <= limit_s:
                self.files.add(file)
                self.used_s += self._durations[file]
        return self.used_s - before_s


def share(durations: Mapping[str, float], commit: str, changed: Sequence[str]) -> set[str]:
    """Return the test files that CI runs for a commit. The latest of `changed` comes first."""
    rotation = sorted(
        durations, key=lambda file: hashlib.sha256(f"{commit} {file}".encode()).digest()
    )
    changed_tests = [path for path in changed if path in durations]
    packages = dict.fromkeys(filter(None, map(package_of, changed)))

    chosen = _Share(durations)
    chosen.add(file for file in durations if file.startswith(FIXED))
    spent_s = {
        package: chosen.add(matching(rotation, PACKAGES[package][:1])) for package in packages
    }
    chosen.add(changed_tests, (chosen.used_s + CHANGE_S) / 2)
    waiting = {package: matching(rotation, PACKAGES[package]) for package in packages}
    while takers := [package for package in packages if waiting[package]]:
        package = min(takers, key=spent_s.__getitem__)
        spent_s[package] += chosen.add([waiting[package].pop(0)], CHANGE_S)
    chosen.add(changed_tests, CHANGE_S)
    chosen.add(rotation, chosen.used_s + ROTATION_S)
    return chosen.files


def divide(durations: Mapping[str, float], count: int) -> list[set[str]]:
    """Divide the files into `count` parts of about equal duration."""
    parts: list[set[str]] = [set() for _ in range(count)]
    for file in sorted(durations, key=lambda file: (-durations[file], file)):
        shortest = min(parts, key=lambda part: sum(durations[each] for each in part))
        shortest.add(file)
    return parts


def _git(root: Path, *words: str) -> list[str]:
    """Return the words that a git command prints. There are none outside a repository."""
    try:
        done = subprocess.run(["git", *words], cwd=root, text=True, capture_output=True)
    except OSError:
        return []
    return done.stdout.split()


def changed_files(root: Path) -> list[str]:
    """Return the paths that are uncommitted, unpushed or in a recent commit, the latest first."""
    paths = _git(root, "ls-files", "--others", "--exclude-standard")
    # With `--no-renames`, a file that has moved changes both its old and its new package.
    names = "--name-only", "--no-renames"
    paths += _git(root, "diff", *names, "HEAD")
    newest_s = int("".join(_git(root, "log", "-1", "--format=%ct")) or 0)
    for commits in (
        f"--max-age={newest_s - RECENT_S}",
        f"-{RECENT_COMMITS_MIN}",
        "origin/main..HEAD",
    ):
        # A merge brings all changes of its branch, however old those are.
        paths += _git(root, "log", "--format=", "--diff-merges=first-parent", *names, commits)
    return list(dict.fromkeys(paths))


def durations_in(root: Path) -> dict[str, float]:
    """Return the duration of the slow tests of each test file."""
    recorded = json.loads(DURATIONS.read_text())
    files = (str(path.relative_to(root)) for path in root.glob("tests/**/test_*.py"))
    return {file: recorded.get(file, UNMEASURED_S) for file in files}


def _file_of(node_id: str) -> str:
    return node_id.partition("::")[0]


def pytest_addoption(parser: pytest.Parser) -> None:
    add = parser.addoption
    add("--share", action="store_true", help="run only the files that CI runs for this commit")
    add("--part", metavar="K/N", help="run only one of N parts of about equal duration")
    add("--record-durations", action="store_true", help="update tests/durations.json")
    add("--omissions", metavar="FILE", help="append the tests that could not run to this file")


def pytest_configure(config: pytest.Config) -> None:
    root = config.rootpath
    if config.option.share:
        commit = "".join(_git(root, "rev-parse", "HEAD"))
        config.stash[SELECTED] = share(durations_in(root), commit, changed_files(root))
    elif config.option.part:
        part, _, count = config.option.part.partition("/")
        if not (part.isdecimal() and count.isdecimal() and 1 <= int(part) <= int(count)):
            raise pytest.UsageError(f"--part {config.option.part} names no part: try --part 2/6")
        config.stash[SELECTED] = divide(durations_in(root), int(count))[int(part) - 1]


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if SELECTED not in config.stash or not collection_path.match("test_*.py"):
        return None
    file = str(collection_path.relative_to(config.rootpath))
    return None if file in config.stash[SELECTED] else True


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Put the longest files first, so that no process is left with one of them at the end."""
    if hasattr(config, "workerinput"):
        durations = durations_in(config.rootpath)
        items.sort(key=lambda item: -durations.get(_file_of(item.nodeid), 0))


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    if hasattr(config, "workerinput"):
        return
    if config.option.record_durations:
        _record_durations(terminalreporter, config.rootpath)
    if config.option.omissions:
        with open(config.option.omissions, "a") as file:
            file.writelines(f"{line}\n" for line in _omissions(terminalreporter, config))


def _record_durations(reporter: pytest.TerminalReporter, root: Path) -> None:
    measured: dict[str, float] = Counter()
    # The reports of successful set-ups and tear-downs have the empty category.
    for report in reporter.getreports("passed") + reporter.getreports(""):
        if "slow" in report.keywords and "full" not in report.keywords:
            measured[_file_of(report.nodeid)] += report.duration
    table = {file: round(seconds) for file, seconds in (durations_in(root) | measured).items()}
    DURATIONS.write_text(json.dumps(table, indent=1, sort_keys=True) + "\n")


def _omissions(reporter: pytest.TerminalReporter, config: pytest.Config) -> list[str]:
    """Return a line for each part of the change that lacked time, and each skipped test."""
    lines = []
    if config.option.share:
        others = durations_in(config.rootpath).keys() - config.stash[SELECTED]
        changed = changed_files(config.rootpath)
        files = sorted(others.intersection(changed))
        lines += [f"{file}: it has changed, but no time was left for it" for file in files]
        lines += [
            f"{package}: no time was left for {count} of the files that test it"
            for package in sorted({*filter(None, map(package_of, changed))})
            if (count := len(matching(others, PACKAGES[package])))
        ]
    for report in reporter.getreports("skipped"):
        _, _, reason = report.longrepr
        test = report.nodeid.partition("[")[0]
        lines.append(f"{test}: {reason.removeprefix('Skipped: ')}")
    return lines
