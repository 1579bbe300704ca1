"""Tests what happens to a task that needs a lost blob (a file that another task has stored)."""

from __future__ import annotations

from typing import Any, cast

import msgspec
import pytest
import trio
import trio.testing

from grid.ipc.attempts import Cause
from grid.protocol.job import Stored
from grid.protocol.signed import StageOptions
from grid.replication.state.events import Discarded
from grid.scheduler.ledger import Ledger
from grid.scheduler.lost_blobs import LostBlobs
from grid.storage.stored_blobs import StoredBlobs
from tests.replication.state.test_job_state import P, cut, done, fold, opened

KNOWN = Stored(b"k" * 32, 1, 0, 1, (P,))


class World:
    """A job whose first task stored KNOWN; its stage 0 has two tasks in this epoch, and none yet in
    another one.
    """

    def __init__(self, nursery: trio.Nursery) -> None:
        job_state = fold(
            opened(), cut(0, 2), msgspec.structs.replace(done(0, 2), blobs=((0, (KNOWN,)),))
        )
        ledger = Ledger()
        ledger.open_stage("f", ordered=True, options=StageOptions(), function=b"f", function_size=1)
        ledger.add_segments(0, 0, [(2, 1, ())])
        self.job_state, self.counts, self.why = job_state, StoredBlobs(), ""
        self.there = False
        self.restarts = 0
        self.lost_blobs = LostBlobs(
            job_state, ledger, cast(Any, self), self.restart, self.counts, trio.lowlevel.checkpoint
        )
        nursery.start_soon(self.lost_blobs.run)

    async def fetch(self, stored: Stored) -> bytes | None:
        await trio.lowlevel.checkpoint()
        return b"x" if self.there else None

    async def restart(self, why: str) -> None:
        """Count a request to restart the script, and act as if it had been restarted too often."""
        await trio.lowlevel.checkpoint()
        self.restarts += 1
        self.why = why


@pytest.fixture
def world(nursery: trio.Nursery) -> World:
    return World(nursery)


async def test_script_starts_anew_only_for_what_a_task_stored_and_nobody_has(world: World) -> None:
    await world.lost_blobs.recover(None, b"?" * 32)
    world.there = True
    await world.lost_blobs.recover(None, KNOWN.blob)
    assert world.restarts == 0
    world.there = False
    await world.lost_blobs.recover(None, KNOWN.blob)
    assert world.restarts == 1


async def test_task_on_another_peer_runs_again_while_that_may_help(world: World) -> None:
    assert world.lost_blobs.request_retry((0, 1), KNOWN.blob)
    assert not world.lost_blobs.request_retry((0, 1), b"?" * 32)
    await trio.testing.wait_all_tasks_blocked()
    assert world.restarts == 1
    assert not world.lost_blobs.request_retry((0, 1), KNOWN.blob)


async def test_task_that_an_earlier_leader_gave_out_never_fails(world: World) -> None:
    assert world.lost_blobs.request_retry((0, 2), b"?" * 32)
    assert world.lost_blobs.request_retry((1, 0), b"?" * 32)


async def test_late_reader_of_what_the_script_has_discarded_starts_nothing_anew(
    world: World,
) -> None:
    world.counts.add(KNOWN.blob, (0, 0))
    world.counts.discard(KNOWN.blob)
    await world.lost_blobs.recover((0, 1), KNOWN.blob)
    assert not world.lost_blobs.request_retry((0, 1), KNOWN.blob)
    assert world.restarts == 0


async def test_what_an_earlier_run_discarded_is_made_again_when_it_is_missed(world: World) -> None:
    world.job_state.apply(Discarded(((0, 0, KNOWN.blob),)))
    await world.lost_blobs.recover(None, KNOWN.blob)
    assert world.why == Cause.DISCARDED_DATA_NEEDED


async def test_task_runs_again_though_the_log_does_not_name_the_lost_blob_yet(world: World) -> None:
    world.counts.add(b"n" * 32, (0, 0))
    assert world.lost_blobs.request_retry((0, 1), b"n" * 32)
    await trio.testing.wait_all_tasks_blocked()
    assert not world.lost_blobs.request_retry((0, 1), b"n" * 32), "it never will"
