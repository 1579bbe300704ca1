"""Tests how the leader keeps the actors' table small, and finds calls in volumes again."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from grid.api.actors import parcels
from grid.ipc.wire import STORED_PARCEL, Parcel
from grid.protocol.signed import StageOptions
from grid.replication.state.actors import SCRIPT
from grid.replication.state.events import ActorAnswered, ActorCalled, ActorCreated, Origin
from grid.scheduler.actors import record
from grid.scheduler.actors.callers import Link, origin_of
from grid.scheduler.actors.volumes import HEADER, Draft, OpenWork, decoder
from grid.scheduler.ledger import Ledger, StageState
from grid.scheduler.recorder import Recorder

FUNCTION = b"f" * 32


class Job:
    """The record of a job with one stateless actor. `notices` has the keys of its notices."""

    def __init__(self, has_log: bool = True) -> None:
        self.ledger, self.script = Ledger(), Link(lambda *_: None, b"")
        self.notices: list[str] = []
        recorder = Recorder()
        recorder.keeps, recorder.tell = has_log, lambda key, text: self.notices.append(key)
        self.record = record.Record(SimpleNamespace(recorder=recorder), self.work)
        self.table = self.record.table
        self.record.add(ActorCreated(b"a", 0, "A", b"", b"", (), StageOptions(), True, b""))

    def work(self) -> OpenWork:
        return OpenWork(self.ledger, {}, {SCRIPT.identity: [self.script]})

    def open(self, tasks: int) -> StageState:
        stage = self.ledger.open_stage("f", False, StageOptions(), FUNCTION, 1)
        stage.place = -1, stage.index
        self.ledger.add_segments(stage.index, 0, [(tasks, 1, ())])
        return stage

    def call(self, origin: Origin, position: int, answer: Parcel) -> None:
        self.record.add(ActorCalled(b"a", origin, position, ((b"d", Parcel(b"x")),)))
        self.record.add(ActorAnswered(b"a", self.table.actors[b"a"].answered, (answer,)), [answer])

    def run(self, stage: StageState, tasks: range) -> None:
        for task in tasks:
            self.call(origin_of(self.ledger, {}, (stage.index, task, -1)), 0, Parcel(b"%d" % task))
            self.ledger.complete(stage.index, FUNCTION, task, task + 1)

    def archive(self, blob: bytes) -> bytes:
        draft = Draft(self.table, self.work())
        data = draft.encode()
        self.record.add(draft.event(blob, len(data), self.table, self.work()))
        return data

    def volumes_of(self, stage: StageState, task: int) -> tuple[bytes, ...]:
        path = origin_of(self.ledger, {}, (stage.index, task, -1)).path
        return self.record.archive.may_have((path, HEADER))


def test_new_tasks_of_interleaved_stages_need_no_read_and_old_ones_need_one() -> None:
    job = Job()
    stages = job.open(1000), job.open(1000)
    for number in range(5):
        for stage in stages:
            for first in 10 * number, 500 + 10 * number:
                job.run(stage, range(first, first + 10))
        job.archive(b"%d" % number)
    assert not job.table.callers
    for stage in stages:
        found = [job.volumes_of(stage, task) for task in (0, 49, 50, 499, 525, 550)]
        assert found == [(b"0",), (b"4",), (), (), (b"2",), ()]


def test_unanswered_call_stays_in_the_table_and_its_neighbours_move() -> None:
    job = Job()
    job.record.add(ActorCreated(b"slow", 1, "B", b"", b"", (), StageOptions(), True, b""))
    job.call(SCRIPT, 0, Parcel(b"0"))
    job.record.add(ActorCalled(b"slow", SCRIPT, 1, ((b"d", Parcel(b"x")),)))
    job.call(SCRIPT, 2, Parcel(b"2"))
    moved = decoder.decode(job.archive(b"v")).callers[SCRIPT.path]
    assert {at: made.answer.data for at, made in moved.items()} == {0: b"0", 2: b"2"}
    assert list(job.table.callers[SCRIPT.identity].calls) == [1]


def test_task_that_runs_again_while_its_volume_is_stored_keeps_its_place() -> None:
    job = Job()
    stage = job.open(2)
    job.run(stage, range(2))
    draft = Draft(job.table, job.work())
    again = origin_of(job.ledger, {}, (stage.index, 1, -1))
    job.call(again, 1, Parcel(b"later"))
    job.record.add(draft.event(b"v", len(draft.encode()), job.table, job.work()))
    assert [(each.origin, list(each.calls)) for each in job.table.callers.values()] == [
        (again, [1])
    ]


@pytest.mark.parametrize(
    ("has_log", "blobs_max", "kept", "notices"),
    [(True, 10, range(10), []), (True, 9, [8, 9], ["actors"]), (False, 10, [8, 9], [])],
)
def test_script_loses_answers_that_it_has_read_only_without_a_log_or_without_room(
    monkeypatch, has_log, blobs_max, kept, notices
) -> None:
    monkeypatch.setattr(record, "BLOBS_MAX", blobs_max)
    monkeypatch.setattr(record, "VOLUME_BYTES", 100)
    job = Job(has_log)
    for position in range(10):
        job.call(SCRIPT, position, Parcel(STORED_PARCEL, ((bytes([position]) * 32, 5000),)))
    job.script.spare = 0, 8
    job.record.tidy()
    script = job.table.callers[SCRIPT.identity]
    assert (list(script.calls), script.end, job.notices) == (list(kept), 10, notices)


@pytest.mark.parametrize("args", [(), (1, 2.5, None, True), ("text" * 100, b"data", "text" * 100)])
def test_shortcut_of_a_replay_gives_a_call_its_usual_digest(args) -> None:
    digest, _ = parcels.pack_call(b"actor", "add", args, {})
    assert parcels.scalar_digest(b"actor", (*args, "add")) == digest
    assert parcels.scalar_digest(b"actor", (*args, "other")) != digest
