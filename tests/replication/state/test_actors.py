"""Tests the table of the actors' calls in a job's state."""

from __future__ import annotations

from grid.ipc.wire import Parcel
from grid.protocol.signed import StageOptions
from grid.replication.state import events
from grid.replication.state.actors import SCRIPT
from grid.replication.state.job_state import JobState
from grid.replication.state.snapshot import decode_state, encode_state

TASK, METHOD = events.Origin(b"task", 3), events.Origin(b"method", -1, b"a", 0)
STORED = Parcel(b"stored", ((b"b" * 32, 9),))


def state_after(*more: events.JobEvent, stateless: bool = False) -> JobState:
    """Return the state in which an actor has answered one call each of three callers."""
    state = JobState()
    for event in (
        events.Needed(("actors",)),
        events.ActorCreated(b"a", 0, "A", b"f", b"", (), StageOptions(), stateless, b""),
        *(events.ActorCalled(b"a", each, 0, ((b"d", STORED),)) for each in (SCRIPT, TASK, METHOD)),
        events.ActorAnswered(b"a", 0, (Parcel(b"0"), Parcel(b"1"), Parcel(b"2"))),
        *more,
    ):
        state.apply(*events.decode(events.encode([event])))
    assert decode_state(encode_state(state)).actors == state.actors
    return state


def answers(state: JobState) -> dict[bytes, list[bytes | None]]:
    return {
        identity: [made.answer and made.answer.data for made in caller.calls.values()]
        for identity, caller in state.actors.callers.items()
    }


def test_snapshot_replaces_the_calls_but_callers_keep_their_answers() -> None:
    assert {stored.blob for stored in state_after().blobs()} == {b"b" * 32}
    for state in state_after(events.ActorSaved(b"a", 3, Parcel(b"s"))), state_after(stateless=True):
        assert not state.actors.actors[b"a"].calls
        assert not list(state.blobs())
        assert answers(state) == {b"": [b"0"], b"task": [b"1"], b"method": [b"2"]}


def test_checkpoint_keeps_only_the_answers_of_callers_that_may_run_again() -> None:
    keeps = state_after(events.Checkpointed(0, ((3, 4),), (0, 0), b"", (), (1, 1)))
    assert answers(keeps) == answers(state_after())
    drops = state_after(
        events.ActorSaved(b"a", 3, Parcel(b"")), events.Checkpointed(0, (), (0, 0), b"", (), (0, 1))
    )
    assert answers(drops) == {b"": []}
    assert drops.actors.size < 200


def test_dead_actor_answers_waiting_and_later_calls_with_its_failure() -> None:
    state = state_after(
        events.ActorCalled(b"a", SCRIPT, 1, ((b"d", STORED),)),
        events.ActorDied(b"a", Parcel(b"dead")),
        events.ActorCalled(b"a", SCRIPT, 2, ((b"d", STORED),)),
    )
    assert answers(state)[b""] == [b"0", b"dead", b"dead"]
    assert [made.turn for made in state.actors.callers[b""].calls.values()] == [0, 1, 2]


def test_events_that_do_not_fit_are_ignored() -> None:
    state = state_after(
        events.ActorAnswered(b"a", 0, (Parcel(b"x"),)),
        events.ActorAnswered(b"a", 3, (Parcel(b"x"),)),
        events.ActorSaved(b"a", 4, Parcel(b"")),
        events.ActorDied(b"unknown", Parcel(b"")),
    )
    assert state.actors == state_after().actors
