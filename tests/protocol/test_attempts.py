"""Holds the decisions after an attempt's end against the manual's page on stopping programs."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from grid.protocol import attempts
from grid.protocol.attempts import COMMAND, FAIL, MOVE, QUEUE, RETRY, SCRIPT, WAIT, Cause, decide

ROOT = Path(__file__).parents[2]


def decisions(rules, cause: Cause, count: int, **history) -> list[attempts.Decision]:
    return [decide(rules, cause, times, **history) for times in range(1, count + 1)]


@pytest.mark.parametrize("rules", [SCRIPT, COMMAND], ids=["script", "command"])
def test_interruption_never_fails_a_program(rules) -> None:
    for cause in Cause.LEFT, Cause.LOST, Cause.DEVICE_TAKEN_BACK, Cause.STOPPED:
        assert decisions(rules, cause, 1000) == [QUEUE] * 1000
    assert decisions(rules, Cause.RESTED, 3) == [QUEUE, MOVE, MOVE]


def test_only_commands_are_retried() -> None:
    assert decisions(COMMAND, Cause.ERROR, 1) == [FAIL]
    assert decisions(COMMAND, Cause.ERROR, 3, retries=2) == [RETRY, RETRY, FAIL]
    assert decisions(SCRIPT, Cause.ERROR, 1) == [FAIL]


def test_killed_program_gets_a_few_more_attempts() -> None:
    assert decisions(SCRIPT, Cause.KILLED, 3) == [MOVE, MOVE, FAIL]
    assert decisions(COMMAND, Cause.KILLED, 4) == [RETRY, RETRY, RETRY, FAIL]


@pytest.mark.parametrize(
    ("rules", "cause", "expected"),
    [
        (COMMAND, Cause.ILLEGAL_INSTRUCTION, [MOVE, FAIL]),
        (COMMAND, Cause.SHARES_MISSING, [MOVE, MOVE]),
        (SCRIPT, Cause.SHARES_MISSING, [QUEUE, FAIL]),
    ],
)
def test_second_chance_needs_a_better_machine(rules, cause, expected) -> None:
    assert decisions(rules, cause, 2) == expected
    assert decide(rules, cause, has_better_machine=False) is FAIL


@pytest.mark.parametrize("cause", [Cause.DISK_FAILED, Cause.WORKERS_FAILED])
def test_machine_gives_a_script_up_at_its_third_fault(cause) -> None:
    assert decisions(SCRIPT, cause, 3) == [WAIT, WAIT, MOVE]


def test_every_cause_has_a_rule() -> None:
    assert {*SCRIPT, *COMMAND} == set(Cause)


def test_words_that_released_logs_have_stay_the_same() -> None:
    stored = [
        *["began to rest", "left the grid", "was lost", "lost the job's leadership"],
        *["took its GPU back", "stopped it", "killed", "lost", "discarded"],
    ]
    assert list(Cause)[: len(stored)] == stored


def test_one_module_resigns_for_all_causes() -> None:
    paths = [*(ROOT / "grid/peer").rglob("*.py"), *(ROOT / "grid/scheduler").rglob("*.py")]
    resigning = [path.name for path in paths if re.search(r"\.resign\(", path.read_text("utf-8"))]
    assert resigning == ["resigning.py"]
