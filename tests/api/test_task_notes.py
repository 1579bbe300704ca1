"""A task's note travels in the traceback, and leaves everything that is compared as it is."""

from __future__ import annotations

import dataclasses

from dht.core.identity import PeerId
from grid.api.pickling.serialize import dump_exception
from grid.api.stages.outcomes import Failure
from grid.ipc import wire
from grid.ipc.watching import task_notes
from grid.scheduler.verify.runs import vote_of_failure

BARE = wire.Failed(0, 3, "raised", "KeyError", "1", "Traceback\nKeyError: 1\n", 0, final=False)


def received(failed: wire.Failed, body: bytes = b"") -> BaseException:
    failure = wire.Failure(0, 3, failed.kind, failed.type_name, failed.message, failed.traceback)
    error = Failure(failure, body).load(3)[1]
    assert error is not None
    return error


def test_the_leader_names_only_the_tasks_that_their_machine_has_not_named() -> None:
    noted = task_notes.noted(BARE, 2, "f", "(1)")
    assert task_notes.noted(noted, 2, "f") == noted
    assert received(noted).__notes__ == ["grid: in task 2:3, f(1)"]
    assert received(task_notes.noted(BARE, 2, "f")).__notes__ == ["grid: in task 2:3, f"]
    assert not hasattr(received(BARE), "__notes__")


def test_machines_with_and_without_notes_cast_the_same_vote() -> None:
    peer, noted = PeerId(bytes(20)), task_notes.noted(BARE, 2, "f", "(1)")
    assert vote_of_failure(peer, b"", noted, b"").hash == vote_of_failure(peer, b"", BARE, b"").hash


def test_a_failure_without_a_traceback_keeps_its_message_and_gets_no_cause() -> None:
    died = task_notes.noted(wire.Failed(0, 3, wire.DIED, "", "it died", "", 0, final=False), 2, "f")
    assert died.traceback == "it died\ngrid: in task 2:3, f\n"
    assert received(died).__cause__ is None


def test_an_exception_keeps_its_own_notes() -> None:
    error = KeyError(1)
    error.add_note("mine")
    found = received(task_notes.noted(BARE, 2, "f"), dump_exception(error))
    assert (found.args, found.__notes__) == ((1,), ["mine", "grid: in task 2:3, f"])
    assert "grid: in task" not in str(found.__cause__)


def test_a_frozen_exception_gets_a_note_and_only_once() -> None:
    error = dataclasses.make_dataclass("Frozen", [], bases=(Exception,), frozen=True)()
    for _ in range(2):
        task_notes.add(error, "grid: in task 2:3, f")
    assert error.__notes__ == ["grid: in task 2:3, f"]
