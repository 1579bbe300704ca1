"""Homes whose peers were stopped in the middle of all kinds of work, and the jobs in them.

`make_busy_homes.py` made them with the real releases. They guard what a later release must
*continue*: actors, checkpoints, pools, arrays and queues, and also traces, `--reuse` and views.

Unlike those of `old_homes.py`, these jobs send their own functions and classes, as users' jobs do.
A later release must recognise such calls by their pickles, which hold bytecode. The homes therefore
serve only the minor version of `PYTHON`, and `--reuse` needs exactly that version.

The file `HOLD` exists only while a home is made. Each job waits for as long as it exists, and each
task reports whether it does. A job's output thus shows which of its tasks a later release has run.
"""

from __future__ import annotations

import json
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.upgrade.old_homes import ARCHIVES, HOLD, extract
from tests.upgrade.releases import COMMITS, V0_1_0, V0_8_0, V0_9_0, V0_10_0, is_at_least

PYTHON = (3, 11, 7)
RELEASES = [version for version in COMMITS if is_at_least(version, V0_1_0)]
IDS = ARCHIVES / "busy.json"

HEAD = f"""\
import dataclasses, os, time, grid

def release():
    return "old" if os.path.exists("{HOLD}") else "new"

def hold():
    while release() == "old":
        time.sleep(0.2)
"""

REPLAY = f"""{HEAD}
@dataclasses.dataclass
class Square:
    value: int
    made_by: str

def square(number):
    with open(f"square{{number}}.txt", "w") as file:
        print(number * number, release(), file=file)
    return Square(number * number, release())

first = grid.resume(0)
for part in range(first, 3):
    squares = list(grid.map(square, range(2 * part, 2 * part + 2)))
    if part == 1:
        print("held", flush=True)
        hold()
    print(part, sum(each.value for each in squares), *{{each.made_by for each in squares}})
    grid.checkpoint(part + 1)
print("began at", first)
for number in range(6):
    print(open(f"square{{number}}.txt").read(), end="")
"""

ACTOR = f"""{HEAD}
class Total:
    def __init__(self):
        self.value = 0

    def add(self, number):
        self.value += number
        return self.value

def square(number):
    return number * number

def report(number):
    total.add(number).result()
    print("added", number)
    with open("rows.txt", "a") as rows:
        print(number, release(), file=rows)

total = grid.actor(Total)
first = grid.resume(0)
for part in range(first, 3):
    for number in range(2 * part, 2 * part + 2):
        grid.submit(report, grid.submit(square, number)).result()
    if part == 1:
        print("held", flush=True)
        hold()
    print(part, total.add(0).result())
    grid.checkpoint(part + 1)
print("began at", first)
print(open("rows.txt").read(), end="")
"""

LONG_TASK = f"""{HEAD}
def count():
    steps = grid.resume(())
    for step in range(len(steps), 4):
        if step == 2:
            hold()
        steps += (f"{{step}} {{release()}}",)
        grid.checkpoint(steps)
    return steps

print(*grid.submit(count).result(), sep="\\n")
"""

POOL = f"""{HEAD}
def load(number):
    global factor
    factor = number

def scale(number):
    return f"{{factor * number}} {{release()}}"

if __name__ == "__main__":
    with grid.Pool(initializer=load, initargs=(3,)) as pool:
        before = pool.map(scale, [1, 2])
        print("held", flush=True)
        hold()
        print(*before, *pool.map(scale, [3, 4]), sep="\\n")
"""

ARRAY = f"""\
#!/bin/bash
#SBATCH --array=1-4%1 --output=logs/%a.out
index=$SLURM_ARRAY_TASK_ID
while [ "$index" -gt 2 -a -e {HOLD} ]; do sleep 0.2; done
if [ -e {HOLD} ]; then echo "$index old"; else echo "$index new"; fi
"""


@dataclass(frozen=True)
class Running:
    """A job that was running when its peer stopped."""

    since: str
    """The first release that can run it."""
    text: str
    held_at: str
    """The text that its stdout has while it waits."""
    out: str
    """Its whole stdout, once a later release has finished it."""


RUNNING = {
    "replay.py": Running(
        V0_1_0,
        REPLAY,
        "held",
        "0 1 old\nheld\n1 13 old\n2 41 new\nbegan at 1\n"
        "0 old\n1 old\n4 old\n9 old\n16 new\n25 new\n",
    ),
    "actor.py": Running(
        V0_8_0,
        ACTOR,
        "held",
        "added 0\nadded 1\n0 1\nadded 4\nadded 9\nheld\n1 14\nadded 16\nadded 25\n2 55\n"
        "began at 1\n0 old\n1 old\n4 old\n9 old\n16 new\n25 new\n",
    ),
    "pool.py": Running(V0_10_0, POOL, "held", "held\n3 old\n6 old\n9 new\n12 new\n"),
    "long_task.py": Running(V0_8_0, LONG_TASK, "", "0 old\n1 old\n2 new\n3 new\n"),
    "array.sh": Running(V0_9_0, ARRAY, "2 old", "1 old\n2 old\n3 new\n4 new\n"),
}
"""The running jobs, by the names of their files."""

CUBES = """\
import grid

def cube(number):
    return number**3

print(sum(grid.map(cube, range(20))), flush=True)
"""
TYPO = f'{CUBES}grid.submit(cube, "typo").result()\n'
"""A job that has failed. It has a trace, and results for `--reuse`."""
FAULTY = f"if [ -e {HOLD} ]; then test {{}} != 2 && echo {{}} old; else echo {{}} new; fi"
"""The command of a failed array of three, for `grid retry`."""
QUEUED_COMMANDS = 13
"""This many commands that print their numbers are queued. Some of them are dormant."""
TABLE = "grid://numbers.csv", "ID\n1\n2\n3\n"
VIEW = "doubled", f"SELECT 2 * id AS twice FROM '{TABLE[0]}' WHERE id < 3"


def archive_name(version: str) -> str:
    return f"{version}-busy"


def unpack(version: str, path: Path) -> dict[str, Any]:
    """Unpack a release's home to `path`, and return what `make_busy_homes.fill` has noted."""
    if sys.version_info[:2] != PYTHON[:2]:
        pytest.skip(f"the home has the bytecode of Python {PYTHON[0]}.{PYTHON[1]}")
    extract(archive_name(version), path)
    return dict(json.loads(IDS.read_text())[version])
