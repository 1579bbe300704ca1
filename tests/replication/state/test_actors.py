"""Tests the table of the actors' calls in a job's state."""

from __future__ import annotations

from grid.ipc.wire import Parcel
from grid.protocol.signed import StageOptions
from grid.replication.state import events
from grid.replication.state.actors import RUN_CALLS, SCRIPT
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
        identity: [made.answer and made.answer.data for _, made in caller.items()]
        for identity, caller in state.actors.callers.items()
    }


def test_snapshot_replaces_the_calls_but_callers_keep_their_answers() -> None:
    assert {stored.blob for stored in state_after().blobs()} == {b"b" * 32}
    for state in state_after(events.ActorSaved(b"a", 3, Parcel(b"s"))), state_after(stateless=True):
        assert not state.actors.actors[b"a"].calls
        assert not list(state.blobs())
        assert answers(state) == {b"": [b"0"], b"task": [b"1"], b"method": [b"2"]}


def test_checkpoint_keeps_only_the_answers_of_callers_that_may_run_again() -> None:
    keeps = state_after(
        events.Checkpointed(loop=0, stages=((3, 4),), lengths=(0, 0), state=b"", calls=(1, 1))
    )
    assert answers(keeps) == answers(state_after())
    drops = state_after(
        events.ActorSaved(b"a", 3, Parcel(b"")),
        events.Checkpointed(loop=0, stages=(), lengths=(0, 0), state=b"", calls=(0, 1)),
    )
    assert answers(drops) == {b"": []}
    assert drops.actors.size < 200


def test_long_runs_of_answers_are_compressed_and_can_be_dropped_in_part() -> None:
    count = 3 * RUN_CALLS
    more = (
        events.ActorCalled(b"a", SCRIPT, 1, ((b"d", Parcel(b"")),) * count),
        events.ActorAnswered(b"a", 3, tuple(Parcel(b"%d" % n) for n in range(1, count + 1))),
        events.ActorSaved(b"a", count + 3, Parcel(b"")),
    )
    state = state_after(*more)
    assert answers(state)[b""] == [b"%d" % n for n in range(count + 1)]
    assert list(state.actors.callers[b""].turns()) == [(0, count + 1, 0)]
    assert len(state.actors.pack()) <= state.actors.size < 10 * count
    script = state_after(*more, events.ActorsTrimmed((), ((b"", 2, count - 2),))).actors.callers[
        b""
    ]
    assert [at for at in range(count + 2) if at in script.page(at)] == [
        0,
        1,
        count - 2,
        count - 1,
        count,
    ]
    assert list(script.turns()) == [(0, 2, 0), (count - 2, count + 1, count - 2)]
    assert script.end == count + 1


def test_trimmed_tasks_are_known_until_a_checkpoint_drops_their_stage() -> None:
    tasks = [events.Origin(b"stage" + task.to_bytes(6), 3) for task in range(3)]
    more = (
        *(events.ActorCalled(b"a", task, 0, ((b"d", STORED),)) for task in tasks),
        events.ActorsTrimmed(((b"stage", 3, ((0, 1), (2, 3), (5, 4))),), ()),
    )
    table = state_after(*more).actors
    assert [table.was_trimmed(task.identity) for task in tasks] == [True, False, True]
    assert [task.identity in table.callers for task in tasks] == [False, True, False]
    assert not state_after(
        *more, events.Checkpointed(loop=0, stages=(), lengths=(0, 0), state=b"", calls=(0, 0))
    ).actors.trimmed


def archived(blob: bytes, finished: tuple = (), calls: tuple = (), lists: tuple = ()):
    return events.ActorsArchived(blob * 32, 100, (), None, finished, calls, lists)


def test_archived_calls_leave_the_table_but_their_blobs_stay_needed() -> None:
    state = state_after(archived(b"v", (b"task",), ((b"", 0, 1),), ((b"a", 3),)))
    assert answers(state) == {b"": [], b"method": [b"2"]}
    actor = state.actors.actors[b"a"]
    assert (actor.calls, actor.start, actor.base, state.actors.callers[b""].end) == ([], 0, 3, 1)
    assert {stored.blob for stored in state.blobs()} == {b"b" * 32, b"v" * 32}


def test_checkpoint_keeps_only_the_volumes_that_a_rerun_or_a_rebuild_may_read() -> None:
    def kept(stages: tuple, calls: tuple[int, int], *more: events.JobEvent) -> bytes:
        state = state_after(
            archived(b"s", calls=((b"", 0, 1),)),
            archived(b"t", finished=(b"task",)),
            archived(b"m", finished=(b"method",)),
            archived(b"l", lists=((b"a", 2),)),
            *more,
            events.Checkpointed(loop=0, stages=stages, lengths=(0, 0), state=b"", calls=calls),
        )
        return bytes(blob[0] for blob in state.actors.volumes)

    assert kept(((3, 4),), (1, 1)) == b"stml"
    assert kept(((3, 4),), (0, 1)) == b"tml"
    assert kept(((2, 3),), (1, 1)) == b"sml"
    assert kept(((3, 4),), (1, 1), events.ActorSaved(b"a", 3, Parcel(b""))) == b"st"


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
