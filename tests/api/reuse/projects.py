"""Generates a small project from a few numbers, and edits it at random.

The script has two maps. Each number reaches the results by another way: through a helper, a global,
a default, a closure, a class, an imported module, an input file, or a file that the script writes.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from random import Random

FIRST = (
    "helper",
    "global",
    "default",
    "keyword",
    "closure",
    "method",
    "attribute",
    "module",
    "inner_module",
    "assigned",
    "passed",
)
"""The numbers that the first map depends on, with all of its tasks."""
SECOND = ("late_helper", "late_module", "input", "written", "argument")
"""The numbers that only the second map depends on."""
HARMLESS = ("comment", "module_comment", "report")
"""The numbers that no task depends on."""
KNOBS = (*FIRST, *SECOND, *HARMLESS)
TASKS = 4

SCRIPT = """\
import dataclasses, sys
import grid
import early, late
{comments}
GLOBAL = {global}
early.ASSIGNED = {assigned}

def helper(x):
    return x + {helper}
{comments}
@dataclasses.dataclass
class Point:
    x: int
    scale = {attribute}
    def size(self):
        return self.x * self.scale + {method}

@dataclasses.dataclass
class Item:
    x: int
    def value(self):
        return self.x + {passed}

def make(captured):
    def first(item, default={default}, *, keyword={keyword}):
        x = item.value()
        parts = helper(x), GLOBAL, default, keyword, captured, early.work(x), Point(x).size()
        return Point(x), parts
    return first

def late_helper(x):
    return x - {late_helper}

def second(x):
    with open("input.txt") as given, open("written.txt") as written:
        return late_helper(x), late.work(x), given.read(), written.read()

def report(values):
    print({report}, values)

firsts = list(grid.map(make({closure}), [Item(x) for x in range(4)]))
report([(type(point) is Point, point, parts) for point, parts in firsts])
with open("written.txt", "w") as file:
    file.write("{written}")
report(list(grid.map(second, [0, 1, 2, 100 + {argument}])))
"""


def write(folder: Path, knobs: Mapping[str, int]) -> None:
    """Write the project into `folder`."""
    remark = "# A remark.\n" * knobs["module_comment"]
    files = {
        "job.py": SCRIPT.format(**knobs, comments="# A remark.\n\n" * knobs["comment"]),
        "early.py": f"{remark}import inner\nASSIGNED = -1\n"
        f"def work(x):\n    return inner.work(x), ASSIGNED, {knobs['module']}\n",
        "inner.py": f"{remark}def work(x):\n    return x * {knobs['inner_module']}\n",
        "late.py": f"def work(x):\n{remark}    return x * {knobs['late_module']}\n",
        "input.txt": str(knobs["input"]),
    }
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (folder / name).write_text(text)


def edited(knobs: Mapping[str, int], random: Random) -> dict[str, int]:
    """Return the numbers after a few random edits."""
    chosen = [random.choice(random.choice((FIRST, SECOND, HARMLESS))) for _ in range(2)]
    return {name: number + (name in chosen) for name, number in knobs.items()}


def reusable(before: Mapping[str, int], after: Mapping[str, int]) -> tuple[int, int]:
    """Return how many tasks of each map are unaffected by the edits."""
    changed = {name for name in KNOBS if before[name] != after[name]}
    # The script's assignment to a module is sent with every function, and names that module.
    second = TASKS * changed.isdisjoint({*SECOND, "assigned"} - {"argument"})
    return TASKS * changed.isdisjoint(FIRST), second and second - ("argument" in changed)
