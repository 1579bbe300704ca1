"""Draws the steps of a scenario from its seed.

A step names no contents and no existing file, because those depend on what the product has done.
`referee.py` resolves an `Edit` against the folder as it is then. For a new kind of step, add a
class here, a weight in `_next_step`, a case in `Referee.take` and a method to both drivers.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

from tests.e2e.transfers.oracle import cuts

HOME = "home"
SHELL = "shell"
"""The sides are the user's folder, a shell, and ordinary jobs, which have any other name."""
NAMES = ("a.txt", "b.txt", "out/c.txt", "out/d.txt", "old/c.txt")
FOLDERS = ("out", "old")
TABLE = "rows.csv"
"""This file is changed only by appending."""
EDITS = {
    "overwrite": 5,
    "same size": 3,
    "append": 4,
    "revert": 4,
    "remove": 2,
    "rename": 2,
    "rename folder": 1,
}
MANY_ROWS = 450
"""This many rows are longer than a page, so that a write of them can be torn."""
USUAL_POSITION, POSITION_MAX = 10, 45
"""A transfer of a few files has between ten and forty places at which it can be cut."""
YEAR_S = 365 * 86400
SHIFTS_S = (None, None, 0, 0, -YEAR_S, YEAR_S)
"""An edited file gets the true time, keeps its former one, or is dated a year back or ahead."""


@dataclass(frozen=True)
class Step:
    side: str


@dataclass(frozen=True)
class Edit(Step):
    """A person or a program changes a file. `choice` selects a former version or a new name."""

    kind: str
    name: str
    choice: int = 0
    shift_s: float | None = None


@dataclass(frozen=True)
class AppendRow(Step):
    """A job or the user appends rows to `TABLE`. Another job may append an equal one."""

    row: str


@dataclass(frozen=True)
class Send(Step):
    """`grid shell JOB --file NAME`."""

    name: str


@dataclass(frozen=True)
class Cut(Step):
    """The transfer of the next step is interrupted, as by `cuts.arm`. That ends a visit."""

    way: str
    position: int


class Submit(Step):
    """The job starts with all files of the user's folder."""


class Attach(Step):
    """`grid shell JOB` catches up. Every change at home then follows, until `Detach` or the end."""


class Detach(Step):
    """The user leaves the shell running."""


class Peek(Step):
    """`grid result JOB -o . --now`, while the job runs."""


class Download(Step):
    """`grid result JOB -o .`, after the job has ended."""


class Exit(Step):
    """The job's program succeeds."""


class Fail(Step):
    """The shell ends with the status 1, so it can be retried."""


class Cancel(Step):
    """`grid cancel JOB`, which takes a last snapshot of a shell."""


class Snapshot(Step):
    """The grid may take a snapshot of the shell's folder."""


class Lose(Step):
    """The shell's machine is lost, with all changes since the newest snapshot."""


class Retry(Step):
    """`grid retry JOB`."""


@dataclass(frozen=True)
class Scenario:
    seed: int
    first_names: tuple[str, ...]
    """The files that the user has at the start."""
    steps: tuple[Step, ...]
    ends_as_uncut: bool = False
    """True if each transfer that is cut is repeated at once."""

    def uncut(self) -> Scenario:
        steps = tuple(step for step in self.steps if not isinstance(step, Cut))
        return Scenario(self.seed, self.first_names, steps)


def draw(seed: int) -> Scenario:
    """Return a scenario in which every job succeeds in the end, and is downloaded."""
    rng = random.Random(seed)
    jobs = rng.choice([[SHELL], [SHELL], [SHELL], ["one"], ["one", "two"], [SHELL, "one"]])
    # With few names, the two sides often change the same file.
    names = rng.sample(NAMES, rng.choice([1, 2, 2, 3, 5]))
    first_names = [name for name in (*names, TABLE) if rng.random() < 0.75]
    states = dict.fromkeys(jobs, "new")
    steps: list[Step] = []

    # Only every fourth seed has live edits. The others cover `--no-sync` and a closed laptop.
    visits = random.Random(-seed) if seed % 4 == 1 else None

    def add(step: Step) -> None:
        if visits and states.get(SHELL) == "running" and visits.random() < 0.4:
            steps.append(visits.choice([Attach, Attach, Detach])(SHELL))
        steps.append(step)
        if type(step) in _STATE_AFTER:
            states[step.side] = _STATE_AFTER[type(step)]

    for _ in range(rng.randint(6, 30)):
        job = rng.choice(jobs)
        add(_next_step(rng, job, states[job], names, len(jobs) == 1))
    for job in rng.sample(jobs, len(jobs)):
        while states[job] != "finished":
            add({"new": Submit, "running": Exit, "stopped": Retry}[states[job]](job))
        add(Download(job))
    for _ in range(rng.randint(0, 4)):
        add(_next_step(rng, rng.choice(jobs), "finished", names, len(jobs) == 1))
    return Scenario(seed, tuple(first_names), tuple(steps))


def with_cuts(scenario: Scenario) -> Scenario:
    """Return the scenario with an interrupted attempt before each transfer."""
    rng = random.Random(f"cuts {scenario.seed}")
    has_edits = rng.random() < 0.65
    names = sorted({step.name for step in scenario.steps if isinstance(step, Edit)}) or [NAMES[0]]
    steps: list[Step] = []
    is_attached = False
    for number, step in enumerate(scenario.steps):
        is_live_edit = is_attached and isinstance(step, Edit) and step.side == HOME
        if isinstance(step, AppendRow) and rng.random() < 0.3:
            rows = (f"{step.side},{number},{index}\n" for index in range(MANY_ROWS))
            steps.append(AppendRow(step.side, "".join(rows)))
        elif is_live_edit or isinstance(step, Send | Attach | Peek | Download):
            # The referee can't tell what a visit should make of a half-done transfer beside it.
            if is_attached and not is_live_edit:
                steps.append(Detach(SHELL))
                is_attached = False
            position = int(rng.triangular(0, POSITION_MAX, USUAL_POSITION))
            steps += [Cut(HOME, rng.choice(cuts.WAYS), position), step]
            job = SHELL if is_live_edit else step.side
            if has_edits:
                steps += _edits_after_cut(rng, step, job, names)
            # The user may also go on without the upload, up to the download.
            if isinstance(step, Download) or not has_edits or rng.random() < 0.7:
                steps.append(Attach(SHELL) if is_live_edit else step)
        else:
            steps.append(step)
        if step.side == SHELL and isinstance(step, Attach | Detach | Exit | Fail | Cancel | Lose):
            is_attached = isinstance(step, Attach)
    return replace(scenario, steps=tuple(steps), ends_as_uncut=not has_edits)


def _edits_after_cut(rng: random.Random, step: Step, job: str, names: list[str]) -> list[Step]:
    """Draw what happens before a transfer is repeated. Taking an edit back is the hardest case."""
    edits: list[Step] = []
    name = step.name if isinstance(step, Edit | Send) else rng.choice(names)
    if rng.random() < 0.5:
        edits.append(Edit(HOME, "undo", name))
    if rng.random() < 0.4:
        edits.append(_edit(rng, HOME, names))
    if rng.random() < 0.3 and not isinstance(step, Download):
        edits.append(_edit(rng, job, [name]))
    if rng.random() < 0.5 and job != SHELL:
        edits.append(AppendRow(HOME, f"home,{rng.randrange(10**9)}\n"))
    return edits


_STATE_AFTER: dict[type[Step], str] = {
    Submit: "running",
    Retry: "running",
    Fail: "stopped",
    Cancel: "stopped",
    Lose: "stopped",
    Exit: "finished",
}


def _next_step(rng: random.Random, job: str, state: str, names: list[str], is_alone: bool) -> Step:
    """Draw a step that is possible while `job` is in this state."""
    if state == "new":
        return Submit(job)
    weights: dict[Step, float] = {_edit(rng, HOME, names): 4}
    if state == "finished":
        weights[Download(job)] = 3
    elif state == "stopped":
        weights |= {Download(job): 3, Retry(job): 5}
    else:
        weights |= {_edit(rng, job, names): 6, Peek(job): 1.5, Exit(job): 0.3}
        if job == SHELL:
            weights |= {Send(job, rng.choice(names)): 3, Snapshot(job): 1}
            weights |= {Fail(job): 1, Cancel(job): 1}
            # A lost machine would take the other job along.
            if is_alone:
                weights[Lose(job)] = 1
        else:
            weights[AppendRow(job, rng.choice(["same,0\n", f"{job},{rng.randrange(1000)}\n"]))] = 3
    return rng.choices(list(weights), list(weights.values()))[0]


def _edit(rng: random.Random, side: str, names: list[str]) -> Edit:
    (kind,) = rng.choices(list(EDITS), list(EDITS.values()))
    return Edit(side, kind, rng.choice(names), rng.randrange(60), rng.choice(SHIFTS_S))
