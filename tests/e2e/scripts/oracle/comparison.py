"""Judges a program's run on a grid by its serial run. `__init__.py` explains the verdicts."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from tests.e2e.scripts.oracle.programs import Program, Step
from tests.e2e.scripts.oracle.runs import Run

VERDICTS = "right", "warned", "told", "regressed", "wrong"
"""From the best to the worst."""
PYTHONS_OWN_ERROR = re.compile(
    r"failed (KeyError|NameError|AttributeError|ImportError|\w*[pP]icklingError): "
    r"('|name '|module '|type object '|cannot import name|Can't (get|pickle))"
)
"""Matches errors that may contain a variable's name, but don't say that it is in doubt."""
REPEATED_ERROR = "failed, and the script went on"
"""Marks the message by which the grid repeats an error that the script has caught."""
RESEEDED = "which is reseeded for each task"
"""Marks the notice that a generator is each task's own. No order of tasks could share one."""
OTHER_TOPIC = re.compile(r"the script would not see the change|is read at (every|each) call")
"""Matches messages about a task's own changes, or about the cost of a check. They name a variable,
but don't say that tasks may see a wrong value in it.
"""


@dataclass(frozen=True)
class Difference:
    """One thing in which a run differs from the serial run."""

    symptom: str
    kind: str
    """The kind of table or of call that shows the symptom."""
    text: str
    is_told: bool = False

    def __str__(self) -> str:
        return f"{'told' if self.is_told else 'untold'} {self.symptom} ({self.kind}): {self.text}"


@dataclass(frozen=True)
class Judgement:
    """How a run differs from the serial run, and what the grid has said about the program."""

    differences: tuple[Difference, ...]
    messages: tuple[str, ...]

    @property
    def verdict(self) -> str:
        if self.differences:
            return "told" if all(each.is_told for each in self.differences) else "wrong"
        return "warned" if self.messages else "right"

    @property
    def worst(self) -> Difference:
        """The first untold difference, or else the first one."""
        return min(self.differences, key=lambda each: each.is_told)


def judge(program: Program, serial: Run, run: Run) -> Judgement:
    """Compare one program's part of two runs, which may contain other programs too."""
    messages = tuple(
        text for text in run.messages if _may_concern(text, program) and REPEATED_ERROR not in text
    )
    expected, found = serial.results, run.results
    differences = [
        difference
        for step in program.steps
        if step.columns
        for difference in _compare(step, expected, found, messages, has_failed=bool(run.status))
    ]
    if needless := sorted(run.loads(program) - serial.loads(program)):
        text = f"{len(needless)} loads that the program never asks for, such as {needless[0]}"
        differences.append(Difference("needless load", needless[0].split()[1], text))
    # The grid names one failure at the job's end, which may be that of another program.
    failure = "".join(run.messages[-1:])
    has_other_cause = differences or " failed " in run.out
    if run.status and not has_other_cause and _may_concern(failure, program):
        text = f"status {run.status}: {run.err[-500:]}"
        # A task that imports a module by itself learns only then that a value differs.
        used = (column.variables for step in program.steps for column in step.columns)
        is_told = _names([failure], frozenset().union(*used))
        differences.append(Difference("failed job", "any", text, is_told))
    return Judgement(tuple(differences), messages)


def _compare(
    step: Step,
    expected: dict[str, str],
    found: dict[str, str],
    messages: tuple[str, ...],
    has_failed: bool,
) -> Iterator[Difference]:
    if f"{step.label}.0" not in found:
        error = found.get(step.label, "has no result")
        texts = messages if PYTHONS_OWN_ERROR.match(error) else (*messages, error)
        is_told = any(_names(texts, column.variables) for column in step.columns)
        symptom = "failure" if step.columns[0].variables else "failure of an unrelated task"
        kind = error.removeprefix("failed ").partition(":")[0]
        yield Difference(symptom, kind, f"{step.label} {error[:400]}", is_told)
        return
    for number, column in enumerate(step.columns):
        key = f"{step.label}.{number}"
        if found.get(key) != expected[key]:
            kind = column.kind if step.kind in ("read", "direct", "task import") else step.kind
            text = f"{key} is {found.get(key)}, and serially {expected[key]}"
            # Nobody reads the warnings of a job that has succeeded.
            counted = [text for text in messages if has_failed or RESEEDED in text]
            is_told = _names(counted, column.variables)
            yield Difference("result", kind, text, is_told)


def _names(texts: Iterable[str], variables: frozenset[str]) -> bool:
    """Return True if one of the texts puts one of the variables in doubt. Those are patterns."""
    doubts = [text for text in texts if not OTHER_TOPIC.search(text)]
    return any(re.search(rf"\b{name}\b", text) for text in doubts for name in variables)


def _may_concern(message: str, program: Program) -> bool:
    """Return False if a message mentions only other programs of the same job."""
    seeds = re.findall(r"\bp(\d+)_|\b(?:OWN|task)\d+_(\d+)", message)
    return not seeds or any(str(program.seed) in pair for pair in seeds)
