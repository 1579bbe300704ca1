"""Tests a helper, a peer that runs tasks for another peer's job, when the job's leader changes.

Either the helper itself or a third peer becomes the leader. The helper's workspace for the job must
carry over to the new leader.
"""

from __future__ import annotations

import errno
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
import trio
import trio.testing

from dht.core.backoff import Backoff
from dht.core.identity import PeerId
from grid.protocol import limits
from grid.protocol.gossip.job_board import JobBoard
from grid.protocol.job import RUNNING, JobId
from grid.protocol.messages import Accepted, Claims, Completed, GrantTaken, Nothing, decode, encode
from grid.protocol.signed import COMPLETION_DOMAIN, Completion, open_signed
from grid.scheduler.waiting import explain
from grid.storage.blobs.store import BlobStore
from grid.worker.processes.environment import python_minor
from grid.worker.slots import Slots
from grid.worker.stealing import workspaces
from grid.worker.stealing.helper import Helper, Term
from grid.worker.stealing.workspaces import Unfit
from tests.doubles.fakes import JOB, FakeQueue, Place, result_bytes, settle
from tests.doubles.material import LEADER, OTHER, THIEF, announcement, signed_spec, spec
from tests.doubles.team import Team

pytestmark = pytest.mark.slow


SPEC, SIGNED = msgspec.structs.replace(spec(), python=python_minor()), signed_spec()
Clock = trio.testing.MockClock
OWN_TERM = Term(THIEF.id, b"", 2)


class World:
    """A helper, and a leader in the same process from which the helper requests tasks."""

    def __init__(self, nursery: trio.Nursery, folder: Path) -> None:
        self.team = Team(nursery, folder / "leader", thieves=0)
        self.team.open()
        self.team.page(5, 5)
        self.board = JobBoard()
        self.outgoing = FakeQueue()
        self.places: list[Place] = []
        self.closed = 0
        self.leads = False
        self.asked: list[PeerId] = []
        self.store = BlobStore(folder / "blobs", 1 << 30)
        self.slots = Slots(cast(Any, None), 0)
        services = SimpleNamespace(
            count_slots=None,
            me=THIEF.id,
            name="",
            store=self.store,
            fetcher=None,
            slots=self.slots,
            installing={},
            refusal=lambda spec: None,
            marker=lambda job, spec: None,
        )
        self.folder = folder
        self.nursery = nursery
        self.helper = Helper(
            cast(Any, services),
            THIEF,
            self.board,
            cast(Any, self),
            cast(Any, self.outgoing),
            nursery,
            random.Random(1),
            lambda job: self.leads,
        )

    def hello(self, peer: PeerId) -> None:
        """Tell nothing of any peer's release."""

    def has_room_for(self, peer: PeerId) -> bool:
        """Have every message queued, as for a peer that is not connected."""
        return False

    async def request(self, peer: PeerId, message: bytes, timeout_s: float) -> bytes:
        """Deliver a request, in place of the real network."""
        self.asked.append(peer)
        await trio.lowlevel.checkpoint()
        if peer != LEADER.id:
            return encode(Nothing())
        return encode(await self.team.helpers.steal(THIEF.id, cast(Any, decode(message))))

    @asynccontextmanager
    async def open_workspace(
        self,
        job: JobId,
        known: Any,
        services: Any,
        scheduler: Any,
        data: Any,
        epoch: int,
        nursery: trio.Nursery,
        key: bytes,
        inherited: None = None,
    ) -> AsyncIterator[Any]:
        place = Place(
            nursery, self.folder / f"place{len(self.places)}", scheduler, slots=self.slots
        )
        place.folder, place.lease = self.folder, None
        self.places.append(place)
        try:
            yield place
        finally:
            self.slots.runners.remove(place.runner)
            data.close()
            self.closed += 1

    def hear(
        self, leader: PeerId = LEADER.id, epoch: int = 1, version: int = 1, state: str = RUNNING
    ) -> None:
        told = msgspec.structs.replace(
            announcement(epoch=epoch, version=version, state=state, signed=SIGNED), leader=leader
        )
        self.board.hear(JOB, SPEC, told, trio.current_time())
        entry = self.board.get(JOB)
        assert entry is not None
        self.helper.heard(JOB, entry)

    async def begin(self) -> None:
        """Let the helper ask for tasks, and open a workspace for the tasks that it gets."""
        self.nursery.start_soon(self.helper.run)
        self.hear()
        self.slots.total = 1
        self.helper._slots_free()
        while JOB not in self.helper.jobs:
            await settle()

    async def help(self) -> None:
        """Bring the helper to the point where it holds the tasks [5, 10)."""
        await self.begin()
        while not self.helper.jobs[JOB].remote or not self.runner.queue:
            await settle()
        self.slots.total = 0

    @property
    def runner(self) -> Any:
        return self.places[-1].runner

    def report(self, lo: int, hi: int, filler: int = 0) -> bytes:
        self.runner.queue.remove(0, lo, hi)
        remote = self.helper.jobs[JOB].remote
        assert remote is not None
        body = result_bytes(lo, hi) + b" " * filler
        remote.result(0, lo, hi, body, 1)
        return body


@pytest.fixture
async def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    (tmp_path / "leader").mkdir()
    async with trio.open_nursery() as nursery:
        made = World(nursery, tmp_path)
        monkeypatch.setattr(workspaces, "open_workspace", made.open_workspace)
        yield made
        nursery.cancel_scope.cancel()


async def test_place_goes_over_to_the_new_leader_as_it_is(
    autojump_clock: Clock, world: World
) -> None:
    await world.help()
    world.hear(OTHER.id, 2)
    (claims,) = [
        message
        for to, message in world.outgoing.sent
        if to == OTHER.id and isinstance(message, Claims)
    ]
    assert (claims.epoch, claims.held) == (2, ((0, ((5, 10),)),))
    assert world.closed == 0
    assert list(world.runner.queue.ranges())


async def test_helper_that_still_fetches_the_jobs_files_gives_its_tasks_back(
    autojump_clock: Clock, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    fetched = trio.Event()

    @asynccontextmanager
    async def open_slowly(*arguments: Any, **options: Any) -> AsyncIterator[Any]:
        await fetched.wait()
        async with world.open_workspace(*arguments, **options) as place:
            yield place

    monkeypatch.setattr(workspaces, "open_workspace", open_slowly)
    await world.begin()
    assert world.team.runner.queue.total == 5
    await trio.sleep(1.1)
    (answer,) = world.outgoing.take(GrantTaken)
    world.team.helpers.handle(OTHER.id, answer)
    assert world.team.runner.queue.total == 5, "only the thief may decline"
    world.team.helpers.handle(THIEF.id, answer)
    await trio.sleep(3.0)
    assert (world.team.runner.queue.total, world.team.scheduler.claims.total(THIEF.id)) == (10, 0)
    fetched.set()
    await trio.sleep(1.0)
    assert world.runner.held()


async def test_job_is_kept_while_any_leader_of_it_is_heard(
    autojump_clock: Clock, world: World
) -> None:
    await world.help()
    await trio.sleep(limits.JOB_FORGET_S - 5)
    world.hear(OTHER.id, 2)
    await trio.sleep(limits.JOB_FORGET_S - 5)
    # This announcement names the helper itself as the leader, from before a restart.
    world.hear(THIEF.id, 3)
    world.hear(OTHER.id, 4)
    assert world.closed == 0
    await trio.sleep(limits.JOB_FORGET_S + 1)
    assert world.closed == 1
    assert JOB not in world.helper.jobs


async def test_leadership_gets_what_no_leader_acknowledged(
    autojump_clock: Clock, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def at_once(function, *arguments, **options):
        return function(*arguments)

    # The virtual clock would not wait for the thread that stores the large result.
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    await world.help()
    world.report(5, 6)
    await trio.sleep(1.0)  # it was sent
    large = world.report(6, 8, filler=limits.RESULT_INLINE_BYTES)
    world.report(8, 9)
    sent: list[Any] = []
    world.helper.loopback.receive = sent.append
    await world.helper.hand_over(JOB, OWN_TERM)
    await trio.sleep(1.0)
    assert world.closed == 0
    offers = [message for message in sent if isinstance(message, Completed)]
    completions = [open_signed(offer.signed, COMPLETION_DOMAIN, Completion) for offer in offers]
    assert {signer for signer, _ in completions} == {THIEF.id}
    results = [result for _, completion in completions for result in completion.results]
    assert [(result.lo, result.hi) for result in results] == [(5, 6), (6, 8), (8, 9)]
    blob = next(result.blob for result in results if result.blob)
    assert await world.store.read(blob, 0, len(large)) == large  # type: ignore[arg-type]
    _, last = completions[-1]
    world.helper.handle(JOB, THIEF.id, Accepted(JOB, last.number, last.session))
    await trio.sleep(1.0)
    assert world.closed == 1


async def test_peer_that_leads_helps_no_more_until_it_resumes(
    autojump_clock: Clock, world: World
) -> None:
    await world.help()
    await world.helper.hand_over(JOB, OWN_TERM)
    world.slots.total = 1
    world.hear(OTHER.id, 2)
    world.asked.clear()
    await trio.sleep(3.0)
    assert world.asked == []
    world.helper.resume(JOB)
    await trio.sleep(3.0)
    assert set(world.asked) == {OTHER.id}


async def test_handing_over_what_was_never_helped(autojump_clock: Clock, world: World) -> None:
    await world.helper.hand_over(JOB, OWN_TERM)


async def test_handing_over_while_the_place_is_being_opened(
    autojump_clock: Clock, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    @asynccontextmanager
    async def slow(*arguments: Any, **options: Any) -> AsyncIterator[Any]:
        await trio.sleep(5.0)
        yield None

    monkeypatch.setattr(workspaces, "open_workspace", slow)
    await world.begin()
    with trio.fail_after(1.0):
        await world.helper.hand_over(JOB, OWN_TERM)
    assert JOB not in world.helper.jobs


async def test_leader_knows_who_installs_its_packages(
    autojump_clock: Clock, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    @asynccontextmanager
    async def installing(*arguments: Any, **options: Any) -> AsyncIterator[Any]:
        world.helper._services.installing[JOB] = "job"
        await trio.sleep(60.0)
        del world.helper._services.installing[JOB]
        async with world.open_workspace(*arguments, **options) as place:
            yield place

    def reasons() -> dict[str, str]:
        lead = SimpleNamespace(
            scheduler=team.scheduler,
            place=team.place,
            helpers=team.helpers,
            replica=None,
            is_ending=False,
        )
        return {
            reason.code: reason.text
            for reason in explain(cast(Any, lead), "desk", lambda peers: "lap")
        }

    async def deliver() -> None:
        for message in world.outgoing.take(Claims):
            team.helpers.handle(THIEF.id, message)

    team = world.team
    monkeypatch.setattr(workspaces, "open_workspace", installing)
    await world.begin()
    await trio.sleep(limits.LEASE_S + 1)
    await deliver()
    told = reasons()
    assert told["installing"] == "installing the job's packages on lap, once per machine"
    assert told["moving"] == "5 tasks are on their way to a machine"
    assert "elsewhere" not in told
    await trio.sleep(60.0)
    await deliver()
    assert "installing" not in reasons()


async def test_new_leader_is_asked_though_the_old_one_has_not_answered(
    autojump_clock: Clock, world: World
) -> None:
    never = trio.Event()
    real = world.request

    async def request(peer: PeerId, message: bytes, timeout_s: float) -> bytes:
        if peer == LEADER.id:
            world.asked.append(peer)
            with trio.fail_after(timeout_s):
                await never.wait()
        return await real(peer, message, timeout_s)

    world.request = request  # type: ignore[method-assign]
    world.slots.total = 1
    world.nursery.start_soon(world.helper.run)
    world.hear()
    await trio.sleep(1.0)
    world.hear(OTHER.id, 2)
    await settle()
    assert world.asked == [LEADER.id, OTHER.id]
    before = len(world.asked)
    await trio.sleep(limits.STEAL_TIMEOUT_S + 3)
    assert world.asked[before:].count(OTHER.id) >= 5


async def test_leader_that_is_elected_again_during_a_request_is_asked_again(autojump_clock, world):
    """A leader that stalls loses its term, and may win the next election when it wakes."""
    awake = trio.Event()

    async def request(peer, message, timeout_s):
        world.asked.append(decode(message).epoch)
        await awake.wait()
        return encode(Nothing())

    world.request = request
    world.slots.total = 1
    world.nursery.start_soon(world.helper.run)
    world.hear()
    await trio.sleep(1.0)
    assert world.asked == [1]
    world.hear(epoch=2)
    awake.set()
    await trio.sleep(3.0)
    assert world.asked.count(2) >= 2


async def test_each_leader_is_told_once_that_the_job_can_not_run_here(
    autojump_clock: Clock, world: World
) -> None:
    world.hear()
    world.helper.unfit[JOB] = Unfit(
        "no such package", Backoff(60.0, 60.0), trio.current_time() + 30.0
    )
    world.hear(LEADER.id, 1, 2)
    world.hear(LEADER.id, 1, 3)
    world.hear(OTHER.id, 2)
    told = [
        (to, message.blocked) for to, message in world.outgoing.sent if isinstance(message, Claims)
    ]
    assert told == [(LEADER.id, "no such package"), (OTHER.id, "no such package")]


async def test_job_that_could_not_run_here_is_tried_again(
    autojump_clock: Clock, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    tries: list[float] = []

    @asynccontextmanager
    async def failing(*arguments: Any, **options: Any) -> AsyncIterator[Any]:
        tries.append(trio.current_time())
        if len(tries) < 3:
            raise OSError(errno.ENOSPC, "No space left on device")
        async with world.open_workspace(*arguments, **options) as place:
            yield place

    monkeypatch.setattr(workspaces, "open_workspace", failing)
    world.nursery.start_soon(world.helper.run)
    world.slots.total = 1
    version = 1
    while not world.places:
        assert bool(tries) == ("No space left" in world.helper.idle_because())
        world.hear(version=(version := version + 1))
        await trio.sleep(5.0)
    first, second, third = tries
    assert third - second > second - first > 20.0
    # A leader that heard of the first failure only would believe that the second attempt goes on.
    told = [each for _, each in world.outgoing.sent if isinstance(each, Claims) and each.blocked]
    assert len(told) == 2
    assert world.helper.idle_because() == ""
