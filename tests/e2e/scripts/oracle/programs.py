"""Represents a program, and writes one or several of them as a script with its modules.

All names at a script's top level and all names of modules contain the program's seed, so programs
can share a job. The exception is a module that hides one of the standard library.
"""

from __future__ import annotations

import itertools
import textwrap
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

PEERS = "near", "far"
"""The names of the two peers, which are also their tags."""
GRID = "<grid>"
"""Stands for `grid` in a step's code. A job on two peers has `grid.options(tags=...)` there."""
PRELUDE = '''\
def show(label, compute):
    """Print each column of the rows that `compute` returns, or else its error."""
    try:
        rows = [row if type(row) is tuple else (row,) for row in compute()]
    except Exception as error:
        text = " ".join(str(error).partition("Traceback")[0].split())
        print(f"@{label} failed {type(error).__name__}: {text}", flush=True)
    else:
        for number, column in enumerate(zip(*rows)):
            print(f"@{label}.{number} {list(column)}", flush=True)
'''


@dataclass(frozen=True)
class Column:
    """One of the values that each task of a call returns."""

    kind: str
    """The kind of table that the value comes from, for reports."""
    variables: frozenset[str]
    """The variables behind the value. If it differs, the grid must name one of them."""


@dataclass(frozen=True)
class Step:
    """Some statements of the script. A step with `columns` calls the grid and prints results."""

    kind: str
    code: str
    label: str = ""
    columns: tuple[Column, ...] = ()


@dataclass(frozen=True)
class Program:
    """A script and its modules."""

    seed: int
    modules: dict[str, tuple[str, ...]]
    """The source of each module, in blocks that a shrinker may drop."""
    steps: tuple[Step, ...]
    is_large: bool
    """True if it has megabytes of data. The grid's limits are per job, so it shares no job."""
    needs: frozenset[str] = frozenset()
    """The libraries and features that it needs, and that not every environment has."""
    hides_a_module: bool = False
    """True if it has a module with a standard name. That has no seed in it, so it shares no job."""

    def without(self, kinds: Collection[str]) -> Program:
        """Return the program without the steps of these kinds."""
        return replace(self, steps=tuple(step for step in self.steps if step.kind not in kinds))

    def __str__(self) -> str:
        return "\n".join(f"# ---- {name} ----\n{text}" for name, text in files([self]).items())


IMPORT_GRID = Step("import grid", "import grid")


def files(programs: Sequence[Program], on_peers: bool = False) -> dict[str, str]:
    """Return the text of `job.py` and of all modules, by file name.

    With `on_peers`, each program's calls alternate between the two peers.
    """
    before: list[str] = []
    after: list[str] = []
    texts = {}
    for program in programs:
        part = before
        peers = itertools.cycle(PEERS if program.seed % 2 else PEERS[::-1])
        for step in program.steps:
            if step == IMPORT_GRID:
                part = after
            elif on_peers and GRID in step.code:
                part.append(step.code.replace(GRID, f'grid.options(tags=["{next(peers)}"])'))
            else:
                part.append(step.code.replace(GRID, "grid"))
        for name, blocks in program.modules.items():
            texts[f"{name.replace('.', '/')}.py"] = "\n\n".join(blocks) + "\n"
    return texts | {"job.py": "\n".join([PRELUDE, *before, IMPORT_GRID.code, *after, ""])}


def write(programs: Sequence[Program], folder: Path, on_peers: bool = False) -> None:
    """Write the `files` into a folder, which is created if necessary."""
    for name, text in files(programs, on_peers).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def fill(template: str, **values: object) -> str:
    """Return a template without its indentation, and with each `<name>` replaced by its value."""
    text = textwrap.dedent(template).strip("\n")
    for name, value in values.items():
        text = text.replace(f"<{name}>", str(value))
    return text
