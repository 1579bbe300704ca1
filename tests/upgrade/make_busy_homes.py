"""Makes the homes that `busy_homes.py` describes, as `make_homes.py` makes the others.

python -m tests.upgrade.make_busy_homes 0.15.0     # without a version, all of them
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

from tests.e2e.survival.test_long_tasks import has_logged
from tests.program import until
from tests.upgrade import busy_homes
from tests.upgrade.make_homes import WORK, Release, pack, work_folder
from tests.upgrade.releases import V0_8_0, V0_11_0, is_at_least, python_of

SLOTS = 2
"""The long task and the array hold one slot each, so that later commands are queued."""


def submit(grid: Release, *words: str) -> str:
    grid("submit", "-d", *words)
    return (grid.home / "last").read_text().strip()


def write(name: str, text: str) -> str:
    (WORK / "project" / name).write_text(text)
    return name


def define_view(grid: Release) -> None:
    url, text = busy_homes.TABLE
    grid("put", write("numbers.csv", text), url)
    grid("view", *busy_homes.VIEW)


def fail_with_trace(grid: Release) -> dict[str, Any]:
    """Run the job `TYPO`, and return its id and what the release says of it."""
    job = submit(grid, write("job.py", busy_homes.TYPO))
    grid("wait", job, status=1)
    until((grid.home / "jobs" / job / "trace").exists, "the trace is stored")
    tasks = json.loads(grid("tasks", job, "--failed", "--json"))["tasks"]
    return {"job": job, "tasks": tasks, "shown": json.loads(grid("show", "--json", job))}


def start(grid: Release, name: str, running: busy_homes.Running) -> str:
    """Submit a job, and return its id once it waits."""
    job = submit(grid, write(name, running.text))
    until(lambda: running.held_at in grid("logs", job), f"{name} waits")
    if running.text == busy_homes.LONG_TASK:
        peer = SimpleNamespace(home=grid.home)
        until(lambda: has_logged(peer, job, 2), "the task has saved two steps")
    return job


def fill(grid: Release) -> dict[str, Any]:
    """Found a grid, give it all the work that the release knows, and return the jobs' ids."""
    noted: dict[str, Any] = {}
    with grid.serving(SLOTS):
        define_view(grid)
        if is_at_least(grid.version, V0_8_0):
            noted["typo"] = fail_with_trace(grid)
        has_queue = is_at_least(grid.version, V0_11_0)
        if has_queue:
            noted["faulty"] = submit(grid, "--array", "1-3", "--", "sh", "-c", busy_homes.FAULTY)
            grid("wait", noted["faulty"], status=1)
        noted["running"] = {
            name: start(grid, name, running)
            for name, running in busy_homes.RUNNING.items()
            if is_at_least(grid.version, running.since)
        }
        if has_queue:
            numbers = range(busy_homes.QUEUED_COMMANDS)
            noted["queued"] = [submit(grid, "--", "echo", str(number)) for number in numbers]
            last = grid.home / "jobs" / noted["queued"][-1]
            until((last / "dormant").exists, "the last command is dormant")
    return noted


def main(versions: Sequence[str]) -> None:
    """Make the homes of these releases, and keep the others."""
    assert sys.version_info[:3] == busy_homes.PYTHON, f"this needs Python {busy_homes.PYTHON}"
    ids = json.loads(busy_homes.IDS.read_text())
    for version in versions:
        with work_folder():
            grid = Release(version, python_of(version, WORK / "releases"), WORK / version)
            ids[version] = fill(grid)
            pack(grid.home, busy_homes.archive_name(version))
        busy_homes.IDS.write_text(json.dumps(ids, indent=1) + "\n")


if __name__ == "__main__":
    main(sys.argv[1:] or busy_homes.RELEASES)
