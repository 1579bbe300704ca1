"""Tests how the leader keeps the actors' table small, and finds calls in volumes again."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from grid.api.actors import parcels
from grid.ipc.wire import STORED_PARCEL, Parcel
from grid.protocol.signed import StageOptions
from grid.replication.state.actors import SCRIPT
from grid.replication.state.events import (
    ActorAnswered,
    ActorCalled,
    ActorCreated,
    ActorSaved,
    Origin,
)
from grid.scheduler.actors import record, volumes
from grid.scheduler.actors.callers import Link, origin_of
from grid.scheduler.actors.volumes import HEADER, Draft, OpenWork, decoder
from grid.scheduler.ledger import Ledger, StageState
from grid.scheduler.recorder import Recorder
from grid.storage.blobs.blob import StoreFull

FUNCTION = b"f" * 32


class Job:
    """The record of a job with one stateless actor."""

    def __init__(self, has_log: bool = True) -> None:
        self.ledger, self.script = Ledger(), Link(lambda *_: None, b"")
        recorder = Recorder()
        recorder.keeps = has_log
        self.record = record.ActorRecord(
            SimpleNamespace(recorder=recorder), self.work, trio.lowlevel.checkpoint
        )
        self.table = self.record.table
        self.record.add(
            ActorCreated(b"a", 0, "A", b"", b"", (), StageOptions(), stateless=True, digest=b"")
        )

    def work(self) -> OpenWork:
        return OpenWork(self.ledger, {}, {SCRIPT.identity: [self.script]})

    def open(self, tasks: int) -> StageState:
        stage = self.ledger.open_stage(
            "f", ordered=False, options=StageOptions(), function=FUNCTION, function_size=1
        )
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

    def compact(self, blob: bytes) -> bytes:
        draft = Draft(self.table, self.work())
        data = draft.encode()
        self.record.add(draft.event(blob, len(data), self.table, self.work()))
        return data

    def volumes_of(self, stage: StageState, task: int) -> tuple[bytes, ...]:
        path = origin_of(self.ledger, {}, (stage.index, task, -1)).path
        return self.record.volume_store.may_have((path, HEADER))


def test_new_tasks_of_interleaved_stages_need_no_read_and_old_ones_need_one() -> None:
    job = Job()
    stages = job.open(1000), job.open(1000)
    for number in range(5):
        for stage in stages:
            for first in 10 * number, 500 + 10 * number:
                job.run(stage, range(first, first + 10))
        job.compact(b"%d" % number)
    assert not job.table.callers
    for stage in stages:
        found = [job.volumes_of(stage, task) for task in (0, 49, 50, 499, 525, 550)]
        assert found == [(b"0",), (b"4",), (), (), (b"2",), ()]


def test_unanswered_call_stays_in_the_table_and_its_neighbours_move() -> None:
    job = Job()
    job.record.add(
        ActorCreated(b"slow", 1, "B", b"", b"", (), StageOptions(), stateless=True, digest=b"")
    )
    job.call(SCRIPT, 0, Parcel(b"0"))
    job.record.add(ActorCalled(b"slow", SCRIPT, 1, ((b"d", Parcel(b"x")),)))
    job.call(SCRIPT, 2, Parcel(b"2"))
    moved = decoder.decode(job.compact(b"v")).callers[SCRIPT.path]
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


def stored(name: int) -> Parcel:
    return Parcel(STORED_PARCEL, ((bytes([name]) * 32, 1 << 30),))


@pytest.mark.parametrize(
    ("has_log", "kept"), [(True, [list(range(10)), [0], [0]]), (False, [[8, 9], [], [0]])]
)
def test_answers_are_dropped_only_if_their_caller_can_never_run_again(has_log, kept) -> None:
    job = Job(has_log)
    for position in range(10):
        job.call(SCRIPT, position, stored(position))
    stage = job.open(2)
    job.run(stage, range(1))
    job.call(origin_of(job.ledger, {}, (stage.index, 1, -1)), 0, stored(10))
    job.script.spare = 0, 8
    job.record.tidy()
    assert [list(caller.calls) for caller in job.table.callers.values()] == kept


def test_snapshot_frees_the_volume_with_its_actors_list_but_not_the_answers(monkeypatch) -> None:
    monkeypatch.setattr(volumes, "VOLUME_BYTES", 100)
    job, freed = Job(), []
    nursery = SimpleNamespace(start_soon=lambda _, blobs=(): freed.extend(blobs))
    job.record.begin(nursery, lambda blob: True, freed.extend, 1 << 30)
    job.record.add(
        ActorCreated(b"b", 1, "B", b"", b"", (), StageOptions(), stateless=False, digest=b"")
    )
    job.record.add(ActorCalled(b"b", SCRIPT, 0, ((b"d", stored(1)),)), [stored(1)])
    job.record.add(ActorAnswered(b"b", 0, (Parcel(bytes(200)),)))
    assert not decoder.decode(job.compact(b"list")).callers
    job.compact(b"answers")
    job.record.add(ActorSaved(b"b", 1, Parcel(b"state")))
    job.record.tidy()
    assert list(job.table.volumes) == [b"answers"]
    assert set(freed) == {b"list", bytes([1]) * 32}


async def test_full_disk_loses_no_answer_and_is_reported_once_the_table_is_full(
    monkeypatch,
) -> None:
    async def refuse(volume: bytes) -> bytes:
        raise StoreFull(Path("blobs"), len(volume), "the disk is full")

    monkeypatch.setattr(record, "TABLE_BYTES_MAX", 5 << 20)
    job, errors = Job(), []
    job.record.volume_store.put, job.record.volume_store.disk_failed = refuse, errors.append
    for batch in range(2):
        assert not errors
        async with trio.open_nursery() as nursery:
            job.record.begin(nursery, lambda blob: True, None, 1 << 30)
            for position in range(30 * batch, 30 * batch + 30):
                job.call(SCRIPT, position, Parcel(bytes(100_000)))
            job.record.tidy()
    assert "the disk is full. Free some disk space, or call grid.checkpoint" in str(errors[0])
    assert len(job.table.callers[SCRIPT.identity].calls) == 60


@pytest.mark.parametrize("args", [(), (1, 2.5, None, True), ("text" * 100, b"data", "text" * 100)])
def test_shortcut_of_a_replay_gives_a_call_its_usual_digest(args) -> None:
    digest, _ = parcels.pack_call(b"actor", "add", args, {})
    assert parcels.scalar_digest(b"actor", (*args, "add")) == digest
    assert parcels.scalar_digest(b"actor", (*args, "other")) != digest
