"""Draws a project and a program from a seed, and notes which unsent files the program may need.

A program is a list of stages, and a stage has one or two parts, each of which is a list of steps.
The stages of a job with tasks alternate between the script and a `map`. A job with items has one
stage, with a part for each item. The parts of a stage don't see each other's changes, so each stays
in a folder of its own, except that all may append to one log.

The generator follows the files through the steps, to know which still have an unsent content. After
`echo x > a`, for example, reading `a` needs nothing, whereas after `echo x >> a` it needs `a`.
"""

from __future__ import annotations

import posixpath
import random
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from tests.e2e.files.oracle.unsent.operations import (
    PERL,
    PYTHON,
    READERS,
    SHELL,
    SPELLINGS,
    C,
    R,
    Step,
    spell,
)


class Kind(NamedTuple):
    """A kind of job, and whether a Python script or a shell script runs its steps."""

    name: str
    is_python: bool


KINDS = (
    Kind("script", is_python=True),
    Kind("tasks", is_python=True),
    Kind("command", is_python=False),
    Kind("items", is_python=False),
    Kind("resumable", is_python=True),
    Kind("command", is_python=True),
    Kind("tasks", is_python=True),
    Kind("items", is_python=True),
    Kind("resumable", is_python=False),
)
"""The seeds take turns with these. Tasks have the most ways to go wrong, and come twice."""
ZONES = "east", "west"
"""The folders of the parts of one stage."""
LOG = "log.txt"
NAMES = "a.dat", "b.dat", "notes", ".rc", "deep/c.dat", "deep/d.txt", "deep/er/e.dat"
SIZES = 0, 1, 30, 30, 200, 200, 4095, 4096, 4097, 20_000
"""Some sizes lie at the end of a block, where an appended row leaves no hole or only a hole."""
MODES = 0o644, 0o644, 0o600, 0o755
SENT_SHARE = 0.25
R_SHARE = 0.05
"""The share of the programs that use R, whose start costs as much as a job."""
NEEDY_SHARE = 0.5
"""The share of the programs that may use unsent content. All others must succeed."""
FOLLOW_SHARE = 0.5
"""The chance that a step uses a file that an earlier step has used, as to read it back."""
HARMLESS = {
    "list": 3,
    "find": 2,
    "test": 2,
    "stat": 3,
    "overwrite": 3,
    "replace": 2,
    "append": 3,
    "remove": 2,
    "remove folder": 1,
}
"""The weights of the operations that never need a file's content."""
NEEDY = {
    "read": 6,
    "search": 1,
    "export": 1,
    "summarize": 2,
    "copy": 2,
    "copy folder": 1,
    "edit": 2,
    "rename": 2,
    "rename folder": 1,
    "touch": 1,
    "chmod": 1,
}
"""The weights of the operations for which a job may fail, if their file has an unsent content."""
WEIGHTS = HARMLESS | NEEDY
SHOWING_SIZES = "stat", "find", "overwrite"
"""Only Python does these after an append to an unsent file. As the manual says, other programs may
find a size that lacks the user's rows.
"""
ON_TREES = "list", "find", "search"
ON_SUBFOLDERS = "remove folder", "copy folder", "rename folder"


class File(NamedTuple):
    """A file of the project before the program runs."""

    size: int
    mode: int
    mtime_s: int
    is_sent: bool


@dataclass
class Program:
    """A project, and the steps that run in it."""

    seed: int
    kind: Kind
    files: dict[str, File]
    stages: list[list[list[Step]]] = field(default_factory=list)
    needs: set[str] = field(default_factory=set)
    """The unsent files that a failure may name. If there are none, the job must succeed."""

    def with_all_files_sent(self) -> Program:
        """Return the same program in a job that has every file, and so must succeed."""
        files = {path: file._replace(is_sent=True) for path, file in self.files.items()}
        return replace(self, files=files, needs=set())

    def __str__(self) -> str:
        language = "Python" if self.kind.is_python else "sh"
        lines = [f"{self.kind.name}, run by {language}"]
        for path, file in self.files.items():
            sent = ", sent" if file.is_sent else ""
            lines.append(f"  {path}: {file.size} bytes, mode {file.mode:o}{sent}")
        for number, parts in enumerate(self.stages):
            for index, steps in enumerate(parts):
                if self.kind.name == "items":
                    lines.append(f"item {index + 1}:")
                else:
                    lines.append(f"task {index} of a map:" if number % 2 else "the script:")
                lines += [f"  {'>>>' if step.is_python else '$'} {step.code}" for step in steps]
        return "\n".join([*lines, f"it may need: {', '.join(sorted(self.needs)) or 'nothing'}"])


def generate(seed: int, readers: Collection[str] = READERS) -> Program:
    """Return a seed's program. The shell takes the steps of those that are not in `readers`."""
    return _Generator(seed, readers).program


class _Generator:
    """Draws one program. The constructor does all the work."""

    def __init__(self, seed: int, available: Collection[str]) -> None:
        self._rng = rng = random.Random(seed)
        kind = KINDS[seed % len(KINDS)]
        self.program = Program(seed, kind, self._project())
        # Maps each existing file to the unsent file whose content it has, or to "".
        self._origins = {
            path: "" if file.is_sent else path for path, file in self.program.files.items()
        }
        self._used: list[str] = []
        self._extended: set[str] = set()
        """The unsent files that a step of a job with tasks has appended to."""
        self._step_count = 0
        self._is_needy = rng.random() < NEEDY_SHARE
        choices = [SHELL, C, PERL, *([PYTHON, PYTHON] if kind.is_python else [])]
        readers = rng.sample(choices, rng.randint(1, 3))
        if rng.random() < R_SHARE:
            readers = [R, readers[0]]
        self._readers = [each if each in available else SHELL for each in readers]
        if kind.name == "items":
            self.program.stages = [self._siblings()]
        elif kind.name == "tasks":
            for _ in range(rng.randint(1, 3)):
                script = self._steps(".", rng.randint(0, 2))
                tasks = self._siblings() if rng.random() < 0.5 else [self._steps(".", 3)]
                self.program.stages += [[script], tasks]
            self.program.stages.append([self._steps(".", rng.randint(0, 2))])
        else:
            self.program.stages = [[self._steps(".", rng.randint(2, 8))]]

    def _project(self) -> dict[str, File]:
        rng = self._rng
        paths = [LOG, *rng.sample(NAMES, 2)]
        paths += [f"{zone}/{name}" for zone in ZONES for name in rng.sample(NAMES, 3)]
        return {
            path: File(
                rng.choice(SIZES),
                rng.choice(MODES),
                rng.randrange(1_300_000_000, 1_500_000_000),
                is_sent=rng.random() < SENT_SHARE,
            )
            for path in sorted(paths)
        }

    def _siblings(self) -> list[list[Step]]:
        """Return the parts of a stage that run side by side."""
        parts = [self._steps(zone, self._rng.randint(1, 3)) for zone in ZONES]
        if self._rng.random() < 0.3:
            for steps in parts:
                steps.append(self._spelled("append", LOG, ""))
            self._origins.setdefault(LOG, "")
        return parts

    def _steps(self, zone: str, count: int) -> list[Step]:
        """Return `count` steps that stay in the folder `zone`."""
        steps: list[Step] = []
        while len(steps) < count:
            [operation] = self._rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
            if not (path := self._operand(operation, zone)):
                continue
            needs = {self._origins[each] for each in self._below(path)} - {""}
            if operation in NEEDY and needs:
                if not self._is_needy:
                    continue
                self.program.needs |= needs
            new = self._target(operation, zone, path)
            steps.append(self._spelled(operation, path, new))
            self._follow(operation, path, new)
        return steps

    def _below(self, path: str) -> list[str]:
        """Return the existing files that are `path` or lie below it."""
        return [each for each in self._origins if path == "." or f"{each}/".startswith(f"{path}/")]

    def _operand(self, operation: str, zone: str) -> str:
        """Return a path in `zone` that suits the operation, or "" if there is none."""
        rng, files = self._rng, self._below(zone)
        folders = sorted({posixpath.dirname(each) for each in files} - {"", *ZONES})
        if operation in ON_SUBFOLDERS:
            return rng.choice(folders) if folders else ""
        if operation in ON_TREES:
            return rng.choice([zone, *folders, *(ZONES if zone == "." else ())])
        if operation in ("test", "stat"):
            # A file that a step has removed, or that never existed, must look absent.
            gone = [each for each in self._used if zone in (".", each.partition("/")[0])]
            files = [*files, *gone, f"{zone}/none.dat"]
        used = [each for each in files if each in self._used]
        if used and rng.random() < FOLLOW_SHARE:
            return rng.choice(used)
        return rng.choice(files) if files else ""

    def _target(self, operation: str, zone: str, path: str) -> str:
        """Return the second path of an operation. A file may take the place of another."""
        others = [each for each in self._below(zone) if each != path]
        if operation in ("summarize", "copy", "rename") and others and self._rng.random() < 0.4:
            return self._rng.choice(others)
        return posixpath.normpath(f"{zone}/new{self._step_count}")

    def _spelled(self, operation: str, path: str, new: str) -> Step:
        spellings = SPELLINGS[operation]
        reader = self._rng.choice(self._readers)
        reader = reader if reader in spellings else SHELL
        if operation in SHOWING_SIZES and not self._extended.isdisjoint(self._below(path)):
            reader = PYTHON
        if operation == "append" and self._origins.get(path) and self.program.kind.name == "tasks":
            self._extended.add(path)
        # `choice` draws more or fewer bits for another length, which would change all later steps
        # on a machine that lacks a reader.
        [spelling] = self._rng.choices(spellings[reader])
        self._step_count += 1
        return spell(spelling, reader, path, new, f"word{self._step_count}")

    def _follow(self, operation: str, path: str, new: str) -> None:
        """Note what a step has done to the files."""
        if operation not in (*ON_TREES, *ON_SUBFOLDERS):
            self._used.append(path)
        if operation in ("overwrite", "replace"):
            self._origins[path] = ""
        elif operation == "summarize":
            self._origins[new] = ""
        if operation.startswith(("copy", "rename")):
            for each in self._below(path):
                self._origins[new + each.removeprefix(path)] = self._origins[each]
        if operation.startswith(("remove", "rename")):
            for each in self._below(path):
                del self._origins[each]
