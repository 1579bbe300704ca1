"""A pytest plugin that divides the slow tests among the runs of CI.

`--share` selects the files of `FIXED`, the test files that have changed, and other files until the
run's time is used up. The commit's hash chooses those, so each file runs sooner or later, and one
commit selects the same files on every machine. `--part K/N` divides all files among N machines.

`durations.json` has the seconds that each file's slow tests take in one of three processes on two
cores. It is used only for dividing work, so a missing or stale entry does no harm.
"""

from __future__ import annotations

import hashlib
import json
import subprocess
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

CORE = "dht", "protocol", "replication", "scheduler", "storage", "transport", "peer"
FIXED = (
    *(f"tests/{package}/" for package in CORE),
    "tests/simulations/",
    "tests/e2e/machines/test_many_slots.py",
    "tests/platform/test_open_monitor.py",
    "tests/upgrade/test_interface.py",
    "tests/upgrade/test_pickles.py",
    "tests/upgrade/jobs/test_upgrade_from_5e7b858f.py",
)
"""Every run of CI has the files whose paths begin with one of these."""
SHARE_S = 2650
"""Further files join a share until it has this duration."""
SHARE_S_MAX = 2800
"""Changed files may lengthen a share to this duration, beyond which CI would exceed 25 minutes."""
UNMEASURED_S = 10
RECENT_COMMITS = 20
DURATIONS = Path(__file__).with_name("durations.json")
SELECTED = pytest.StashKey[set[str]]()


def share(durations: Mapping[str, float], commit: str, changed: Sequence[str]) -> set[str]:
    """Return the test files that CI runs for a commit. The latest of `changed` comes first."""
    chosen = {file for file in durations if file.startswith(FIXED)}
    used_s = sum(durations[file] for file in chosen)
    rotation = sorted(
        durations, key=lambda file: hashlib.sha256(f"{commit} {file}".encode()).digest()
    )
    for candidates, limit_s in (changed, SHARE_S_MAX), (rotation, SHARE_S):
        for file in candidates:
            if file not in chosen and used_s + durations[file] <= limit_s:
                chosen.add(file)
                used_s += durations[file]
    return chosen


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
    paths += _git(root, "diff", "--name-only", "HEAD")
    for commits in f"-{RECENT_COMMITS}", "origin/main..HEAD":
        paths += _git(root, "log", "--format=", "--name-only", commits)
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
        durations = durations_in(root)
        changed = [file for file in changed_files(root) if file in durations]
        commit = "".join(_git(root, "rev-parse", "HEAD"))
        config.stash[SELECTED] = share(durations, commit, changed)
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
    """Return a line for each changed file that had no room, and for each skipped test."""
    lines = []
    if config.option.share:
        others = durations_in(config.rootpath).keys() - config.stash[SELECTED]
        changed = others.intersection(changed_files(config.rootpath))
        lines += [f"{file}: it has changed, but no time was left for it" for file in changed]
    for report in reporter.getreports("skipped"):
        _, _, reason = report.longrepr
        test = report.nodeid.partition("[")[0]
        lines.append(f"{test}: {reason.removeprefix('Skipped: ')}")
    return lines
