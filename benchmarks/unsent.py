"""Measures what a project's unsent files cost a job, beside another release.

Each row is one kind of job in a project with some number of files that it never opens. In each
round, each release gets a new peer with an empty cache, which first runs the job in an empty
project, so that the peer's own start is not measured. It then runs the job twice beside the files.
The releases alternate in going first. A time is that of the whole `grid submit`.

The table has the medians in seconds. "added" and "ratio" compare the releases within each round.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from tests.e2e.grids import Grid
from tests.upgrade.releases import Machine

RUN_S_MAX = 900
FILES_PER_FOLDER = 100
HEADER = "# /// script\n# dependencies = []\n# ///\n"
SCRIPTS = {
    "small.py": HEADER + "print(1)\n",
    "tasks.py": HEADER
    + """import os, sys, time, grid

def identify(_):
    time.sleep(0.05)
    return os.getpid()

# Every slot must get a worker, since each may pay for the files.
slots, workers = int(sys.argv[1]), set()
while len(workers) < slots:
    workers.update(grid.map(identify, range(2 * slots)))
""",
    "small.sh": "#!/bin/sh\necho 1\n",
}
SUBMISSIONS = "first", "second"


class Row(NamedTuple):
    """A job, the number of unsent files beside it, and the peer's slots."""

    name: str
    words: list[str]
    file_count: int
    slots: int


def rows(options: argparse.Namespace) -> list[Row]:
    """Return the rows that the options ask for."""
    few, many, fewest_slots = options.few, options.many, min(options.slots)
    commands = ["--array", f"1-{options.commands}", "small.sh"]
    found = [
        Row("script", ["small.py"], few, fewest_slots),
        Row("tasks", ["tasks.py", str(fewest_slots)], few, fewest_slots),
        Row("command", ["small.sh"], few, fewest_slots),
        Row("commands", commands, few, fewest_slots),
    ]
    for slots in options.slots:
        found += [
            Row("tasks", ["tasks.py", str(slots)], many, slots),
            Row("command", ["small.sh"], many, slots),
            Row("items", ["--array", f"1-{4 * slots}", "small.sh"], many, slots),
        ]
    return [row for row in found if row.file_count and row.name in (options.only or [row.name])]


def project(root: Path, file_count: int) -> Path:
    """Return a project with the scripts and this many other files. It is created only once."""
    folder = root / f"project{file_count}"
    if folder.exists():
        return folder
    folder.mkdir()
    for name, text in SCRIPTS.items():
        (folder / name).write_text(text)
    for number in range(file_count):
        path = folder / f"images/class{number // FILES_PER_FOLDER}/image{number}.bin"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"x" * (1 + number % 50))
    return folder


class _Machine(Machine):
    """A peer with a cache of its own, and without the writable share that tests have."""

    def environment(self, **more: str) -> dict[str, str]:
        return super().environment(GRID_SHARE="", XDG_CACHE_HOME=f"{self.home}.cache", **more)


def measure(python: Path, row: Row, root: Path) -> list[float]:
    """Return the seconds of each of the `SUBMISSIONS` to a new peer of a Python's release."""
    with tempfile.TemporaryDirectory(dir=root) as home, Grid(Path(home)) as grid:
        grid.options = ["--no-discovery"]
        peer = _Machine(grid, "peer", python)
        peer.start(slots=row.slots)

        def submit(file_count: int) -> float:
            peer.folder = project(root, file_count)
            began_s = time.monotonic()
            done = peer("submit", *row.words, within_s=RUN_S_MAX)
            if done.status:
                raise SystemExit(f"{row} has failed under {python}:\n{done.err}")
            return time.monotonic() - began_s

        submit(0)
        return [submit(row.file_count) for _ in SUBMISSIONS]


def compare(row: Row, pythons: list[Path], rounds: int, root: Path) -> list[str]:
    """Return a line of the table for each of the `SUBMISSIONS`."""
    times: list[list[list[float]]] = [[] for _ in pythons]
    releases = list(zip(pythons, times, strict=True))
    for number in range(rounds):
        for python, samples in reversed(releases) if number % 2 else releases:
            samples.append(measure(python, row, root))
    lines = []
    for index, submission in enumerate(SUBMISSIONS):
        columns = [[sample[index] for sample in samples] for samples in times]
        if len(columns) == 2:
            pairs = list(zip(*columns, strict=True))
            columns.append([ours - theirs for ours, theirs in pairs])
            columns.append([ours / theirs for ours, theirs in pairs])
        figures = " | ".join(f"{statistics.median(column):.2f}" for column in columns)
        lines.append(f"{row.name} | {row.file_count:,} | {row.slots} | {submission} | {figures}")
    return lines


def main(words: list[str]) -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks unsent", description=__doc__)
    add = parser.add_argument
    add("--beside", type=Path, metavar="FOLDER", help="the folder of another release's `python`")
    add("--only", nargs="+", choices=["script", "tasks", "command", "commands", "items"])
    add("--few", type=int, default=1_000, metavar="N", help="files of the small project (0: none)")
    add("--many", type=int, default=100_000, metavar="N", help="files of the large one (0: none)")
    add("--commands", type=int, default=1_000, metavar="N", help='items of the row "commands"')
    add("--slots", type=int, nargs="+", default=[2, 16], metavar="N")
    add("--rounds", type=int, default=4, metavar="N")
    options = parser.parse_args(words)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    pythons, headings = [Path(sys.executable)], "job | unsent files | slots | submission | this"
    if options.beside:
        pythons.append((options.beside / "python").absolute())
        headings += " | beside | added | ratio"
    print(headings)
    with tempfile.TemporaryDirectory() as root:
        for row in rows(options):
            print("\n".join(compare(row, pythons, options.rounds, Path(root))), flush=True)
