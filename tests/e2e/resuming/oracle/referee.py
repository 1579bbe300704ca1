"""Follows one job through its scenario: says when each fault is due, and checks the property.

The referee reads no clock and no record. It learns from the program's notes which save the folder
held at each time, and from its caller at which times the safe snapshots were taken.
"""

from __future__ import annotations

import bisect
import math
from typing import NamedTuple

from tests.e2e.resuming.oracle import program
from tests.e2e.resuming.oracle.draws import Fault, Scenario

VERSIONS_MAX = 4
INTERRUPTED_VERSIONS_MAX = 6
SLACK_BYTES = 8 << 20
"""A record may need this many times the size of the program's folder, plus the slack."""
STARTS_PER_TRY_MAX = 24
"""One try of a job may start each of twice ten snapshots, and its newest files four times."""


class Violation(BaseException):
    """A breach of the property. It is no `Exception`, so that the product can't catch it."""

    def __init__(self, kind: str, details: str) -> None:
        super().__init__(f"{kind}: {details}")
        self.kind = kind


class Outcome(NamedTuple):
    scenario: Scenario
    verdict: str
    kind: str
    """The kind of the violation, or "" unless the verdict is "wrong"."""
    trace: list[str]

    def __str__(self) -> str:
        heading = f"seed {self.scenario.seed} is {self.verdict}: {self.scenario}"
        return "\n".join([heading, *self.trace])


class Referee:
    """The judge of one job. `flags` has the methods `add` and `clear`, and the program sees it."""

    def __init__(self, scenario: Scenario, flags, began_s: float) -> None:
        self.scenario = scenario
        self.due_s = math.inf
        """The time of the next fault, once its anchor has happened."""
        self._flags = flags
        self._began_s = self._started_s = began_s
        self._faults = [*scenario.faults]
        self._trace: list[tuple[float, str]] = []
        self._held_since_s, self._held_steps = [-math.inf], [0]
        """The folder has held `_held_steps[i]` from `_held_since_s[i]` on."""
        self._safe_step = self._owed_step = 0
        """The newest save that has been reported safe, by now and by the latest start."""
        self._saves_to_skip = self._starts = 0
        self._has_resumed = False
        """True if a start has succeeded since the latest fault, and that start is the latest."""
        self._is_unrelated = False
        """True if anything but a torn save has failed an attempt since the last resumption."""
        self._last_cause = "no fault"
        self._await_anchor(began_s)

    @property
    def next_fault(self) -> Fault:
        return self._faults[0]

    def trace(self, now_s: float, text: str) -> None:
        self._trace.append((now_s, text))

    def outcome(self, verdict: str | Violation) -> Outcome:
        events = sorted(self._trace, key=lambda event: event[0])
        lines = [f"{at_s - self._began_s:8.1f}  {text}" for at_s, text in events]
        if isinstance(verdict, Violation):
            return Outcome(self.scenario, "wrong", verdict.kind, [*lines, str(verdict)])
        return Outcome(self.scenario, verdict, "", lines)

    # ---- faults ----

    def take_fault(self, now_s: float) -> Fault:
        """Return the fault that is due, which the caller must then cause."""
        fault = self._faults.pop(0)
        self.trace(now_s, f"FAULT: {fault}")
        if fault.obstacle:
            self._flags.add(fault.obstacle)
        self._is_unrelated |= fault.kind in ("kill", "crash")
        self._last_cause = fault.kind
        self._has_resumed = False
        self._starts = 0
        self._await_anchor(now_s)
        return fault

    def _await_anchor(self, now_s: float) -> None:
        self.due_s = math.inf
        if self._faults:
            self._saves_to_skip = self.next_fault.skipped_saves
            self._reach_anchor("previous fault", now_s)

    def _reach_anchor(self, anchor: str, now_s: float) -> None:
        if not self._faults or self.next_fault.anchor != anchor or self.due_s < math.inf:
            return
        due_s = now_s + self.next_fault.delay_s
        earliest_s = self._started_s + self.next_fault.age_s_min
        if anchor != "save":
            self.due_s = max(due_s, earliest_s)
        elif self._saves_to_skip:
            self._saves_to_skip -= 1
        elif due_s >= earliest_s:
            self.due_s = due_s

    # ---- the property: these methods raise Violation ----

    def note(self, now_s: float, word: str, value) -> None:
        """Take one of the program's notes."""
        if word == "started":
            self._started_s, self._owed_step = now_s, self._safe_step
            self._has_resumed = False
            self._starts += 1
            if self._starts > STARTS_PER_TRY_MAX * (self.scenario.retries + 1):
                raise Violation("too many starts", f"{self._starts} without a new fault")
            return
        if word == "holds":
            self._held_since_s.append(now_s)
            self._held_steps.append(value)
            if value != program.TORN:
                self.trace(now_s, f"the folder holds step {value}")
            return
        self.trace(now_s, f"{word}: {value}")
        if word == "failed" and value != program.TORN_SAVE:
            self._is_unrelated, self._last_cause = True, value
        elif word == "saving" and self._has_resumed:
            self._reach_anchor("save", now_s)
        elif word == "resumed":
            self._resume(now_s, value)

    def _resume(self, now_s: float, step: int) -> None:
        if step < self._owed_step:
            details = f"it resumed from step {step}, although step {self._owed_step} was safe"
            raise Violation(f"went back after {self._last_cause}", details)
        if not self._starts:
            return  # This attempt was still starting when the latest fault hit it.
        self._has_resumed, self._is_unrelated = True, False
        self._reach_anchor("resumption", now_s)
        if not self._faults:
            self._flags.add(program.FINISH)

    def step_between(self, earliest_s: float, latest_s: float) -> int:
        """Return the oldest save that the folder has held in this period, which may be `TORN`."""
        first, last = (bisect.bisect(self._held_since_s, at_s) for at_s in (earliest_s, latest_s))
        return min(self._held_steps[first - 1 : last])

    def report_safe(self, now_s: float, earliest_s: float, latest_s: float) -> None:
        """Note that a snapshot is safe which was taken at some instant between these times."""
        if (step := self.step_between(earliest_s, latest_s)) > self._safe_step:
            self._safe_step = step
            self.trace(now_s, f"step {step} is SAFE")

    def check_storage(self, stored_bytes: int, folder_bytes: int) -> None:
        """Check what a record needs, given the greatest size that the folder has had."""
        is_interrupted = len(self._faults) < len(self.scenario.faults)
        versions = INTERRUPTED_VERSIONS_MAX if is_interrupted else VERSIONS_MAX
        if stored_bytes > versions * folder_bytes + SLACK_BYTES:
            details = f"{stored_bytes:,} bytes exceed {versions} versions of {folder_bytes:,} bytes"
            raise Violation("too much storage", details)

    def wants_retry(self, now_s: float) -> bool:
        """Judge a failed job. Return True if `grid retry` must follow, and False to excuse it."""
        self.trace(now_s, "the job has FAILED")
        if self._is_unrelated:
            self._flags.clear(program.DISK_AWAY)
            self._is_unrelated, self._starts = False, 0
            return True
        if self._safe_step:
            details = f"every start found a torn save, although step {self._safe_step} was safe"
            raise Violation(f"failed for good after {self._last_cause}", details)
        return False

    def check_result(self, result: str) -> None:
        if result != program.exact_result():
            raise Violation("wrong result", f"{result!r} instead of {program.exact_result()!r}")
