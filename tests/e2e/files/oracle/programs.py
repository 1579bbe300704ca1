"""Defines a program of file operations, and prints one in a readable form.

The program with seed 17 works in the folder `p17`, and its hazard in `x17`. All paths are relative
to the user's folder, so any path or message shows which program it is about.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

STAGES = ("script", "first map", "script between the maps", "second map", "script after the maps")
FIRST_MAP, SECOND_MAP = 1, 3
_FOLDER = re.compile(r"(?<![A-Za-z0-9])[px](\d+)(?![A-Za-z0-9])")


class Style(NamedTuple):
    """The properties that all programs of one job have in common."""

    kind: Literal["script", "array", "each"]
    """A Python script, or commands that are submitted with `--array` or `--each`."""
    weight: Literal["light", "mixed", "heavy"]
    """The files of a light job are within all size limits, even together. A mixed job has such
    inputs but writes large files. A heavy job's inputs exceed the limits too.
    """
    tags: tuple[str, str] = ("", "")
    """The tag of the peer that must run each map, or "" if both peers may."""
    has_signals: bool = False
    """True if some steps run while signals arrive (see `signals.py`)."""


class Step(NamedTuple):
    """One line of Python or of sh. Its output is what the program observes."""

    key: str
    """The program's seed and the step's number, as in "17.4"."""
    code: str
    is_shell: bool


class Input(NamedTuple):
    """A file that is in the user's folder before the job."""

    size: int
    mode: int = 0o644
    mtime_s: int = 1_200_000_000
    is_sent: bool = True


@dataclass(frozen=True)
class Hazard:
    """A use of files that the grid may report instead of reproducing it."""

    name: str
    paths: tuple[str, ...]
    """The files of which a message must name one."""
    steps: tuple[str, ...] = ()
    """The keys of the steps that may then observe something else."""
    files_may_differ: bool = False
    """True if `paths` may then end up different, and the grid may keep versions elsewhere."""
    rows: tuple[str, ...] = ()
    """The lines that must be somewhere below the user's folder, unless the job fails."""
    is_race: bool = False
    """True if the result depends on the order of tasks in `multiprocessing` too."""
    may_fail: bool = False
    is_unseen: bool = False
    """True if the machine can't see the hazard, so that a general note has to do."""


@dataclass
class Program:
    """The initial files and the steps of one program."""

    seed: int
    style: Style
    inputs: dict[str, Input] = field(default_factory=dict)
    stages: list[list[list[Step]]] = field(default_factory=lambda: [[[]], [], [[]], [], [[]]])
    """The tasks of each of `STAGES`. A stage of the script counts as one task. A program of
    commands has only the first map.
    """
    scratch: list[str] = field(default_factory=list)
    """The files that several tasks overwrite, or that their programs may create by appending."""
    hazard: Hazard | None = None
    tests_identity: bool = False
    """True if the program may have operations that need a plain copy (see `operations.py`)."""
    step_count: int = 0

    def add(self, stage: int, task: int, code: str, is_shell: bool) -> str:
        """Append a step to a task, and return the step's key."""
        self.step_count += 1
        step = Step(f"{self.seed}.{self.step_count}", code, is_shell)
        self.stages[stage][task].append(step)
        return step.key

    def steps(self) -> Iterator[Step]:
        """Yield all steps in the order of a serial run."""
        return (step for tasks in self.stages for task in tasks for step in task)

    def __str__(self) -> str:
        signals = " with signals" if self.style.has_signals else ""
        lines = [f"a {self.style.weight} job ({self.style.kind}){signals}"]
        lines += [f"hazard: {self.hazard.name}"] if self.hazard else []
        for path, file in self.inputs.items():
            where = "input" if file.is_sent else "is not uploaded"
            lines.append(f"{where}: {path}, {file.size} bytes, mode {file.mode:o}")
        for stage, tasks in enumerate(self.stages):
            for number, task in enumerate(tasks):
                if task and stage % 2:
                    peer = self.style.tags[stage // 2] or "any"
                    lines.append(f"{STAGES[stage]}, task {number}, on {peer} peer:")
                elif task:
                    lines.append(f"{STAGES[stage]}:")
                lines += [f"  {step.key:8}{'$ ' * step.is_shell}{step.code}" for step in task]
        return "\n".join(lines)


def seeds_in(text: str) -> set[int]:
    """Return the seeds of the programs whose folders a path or a message names."""
    return {int(number) for number in _FOLDER.findall(text)}
