"""Holds the limits on attempts against the manual, and checks how their causes travel."""

from __future__ import annotations

import pickle

import pytest

from grid import msgpack
from grid.api.errors import WorkerDied, cause_of, with_cause
from grid.ipc import wire
from grid.ipc.attempts import COMMAND, SCRIPT, Cause, may_repeat

DIED = "the worker process died while it ran the task (signal {})"


@pytest.mark.parametrize(
    ("limits", "cause", "retries", "repetitions"),
    [
        (COMMAND, Cause.ERROR, 0, 0),
        (COMMAND, Cause.ERROR, 2, 2),
        (COMMAND, Cause.KILLED, 0, 3),
        (COMMAND, Cause.ILLEGAL_INSTRUCTION, 0, 1),
        (COMMAND, Cause.RESTED, 0, 1),
        (SCRIPT, Cause.RESTED, 0, 1),
        (SCRIPT, Cause.KILLED, 0, 2),
        (SCRIPT, Cause.SHARES_MISSING, 0, 1),
        (SCRIPT, Cause.MACHINE_FAILED, 0, 2),
    ],
)
def test_cause_is_repeated_up_to_its_limit(limits, cause, retries, repetitions) -> None:
    answers = [may_repeat(limits, cause, times, retries) for times in range(1, repetitions + 3)]
    assert answers == [True] * repetitions + [False, False]


def test_words_that_released_logs_have_stay_the_same() -> None:
    stored = [
        *["began to rest", "left the grid", "was lost", "lost the job's leadership"],
        *["took its GPU back", "stopped it", "saw it fail", "killed", "lost", "discarded"],
    ]
    assert list(Cause)[: len(stored)] == stored


def as_decoded(message, *, has_cause: bool):
    """Return a message as its receiver sees it. A stored one may lack the last field."""
    fields = msgpack.Decoder(list).decode(msgpack.Encoder().encode(message))
    data = msgpack.Encoder().encode(fields if has_cause else fields[:-1])
    return msgpack.Decoder(type(message)).decode(data)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (DIED.format(4), Cause.ILLEGAL_INSTRUCTION),
        (DIED.format(9), Cause.ABORTED),
        (DIED.format(11), Cause.ERROR),
        ("the arguments can't be loaded: no module named a", Cause.REFUSED),
    ],
)
def test_text_tells_the_cause_only_if_the_message_has_none(text, cause) -> None:
    failure = wire.Failure(0, 0, "raised", "ValueError", text, "", Cause.ERROR)
    assert as_decoded(failure, has_cause=True).cause is Cause.ERROR
    assert as_decoded(failure, has_cause=False).cause is cause


def test_pickled_error_keeps_its_cause_without_naming_this_module() -> None:
    data = pickle.dumps(with_cause(WorkerDied("it died"), Cause.ABORTED))
    assert cause_of(pickle.loads(data)) is Cause.ABORTED
    assert b"attempts" not in data
