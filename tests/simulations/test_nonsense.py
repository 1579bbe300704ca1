"""Tests that the other members keep working, whatever nonsense one member sends or answers."""

from __future__ import annotations

import contextlib
import random
from typing import Any

import msgspec
import pytest
import trio

from dht.core.identity import PeerId
from grid.protocol.job import JobId
from grid.protocol.messages import (
    Answer,
    AnyMessage,
    Ask,
    Chunks,
    Describe,
    Described,
    DiskReport,
    DiskWanted,
    Endorse,
    Endorsed,
    Enlist,
    Enlisted,
    Fetching,
    FindBlob,
    Give,
    Holders,
    KeepUsage,
    Nothing,
    Prepare,
    Prepared,
    Renew,
    Renewed,
    SharesWanted,
    SilentShares,
    Steal,
    Survey,
    Surveyed,
    Usage,
    UsageWanted,
    Wheels,
    WheelsWanted,
    decode,
    encode,
)
from grid.scheduler.summary import pack_shown
from grid.transport.errors import TransportError
from simulations import world
from simulations.experiments.nonsense import Nonsense
from simulations.host import memberships
from simulations.scenario import Job, Scenario
from simulations.world import World

pytestmark = pytest.mark.slow


SCENARIO = Scenario(
    "nonsense",
    "",
    peers=3,
    job=(Job("mixed", 200, 0.5, submitter=0), Job("mixed", 20, 0.2, submitter=1)),
)
MESSAGES = 500
PAUSE_S = 0.02
ALLOWED = (
    "logged on h2",
    "a child on",
    "job 0",
    "the ledger:",
    "violated an invariant and was stopped",
)
"""The first job's log trusts its members, so violations that concern that job are tolerated."""
ANSWERS: dict[type, Any] = {
    Steal: Give | Nothing,
    FindBlob: Holders,
    Enlist: Enlisted,
    Survey: Surveyed,
    Endorse: Endorsed,
    Prepare: Prepared,
    Describe: Described,
    SharesWanted: SilentShares,
    DiskWanted: DiskReport,
    Ask: Answer,
    Renew: Renewed,
    Fetching: Chunks,
    UsageWanted: Usage,
    KeepUsage: Usage,
    WheelsWanted: Wheels,
}


class Hostile(World):
    """The third member leads or helps with a job, and sends nonsense about it.

    That member then disappears, and a second job is submitted.
    """

    async def run(self) -> None:
        admit = memberships(random.Random(f"grid {self.seed}"))
        self.hosts = [world.Host(self, number, admit) for number in range(3)]
        self.followers = self.hosts[:2]
        async with trio.open_nursery() as self.nursery:
            await self._begin()
            first = SCENARIO.job[0]
            await self._submit(
                0, msgspec.structs.replace(first, submitter=2) if self.seed % 2 else first
            )
            await trio.sleep(2)
            with trio.move_on_after(MESSAGES * PAUSE_S + 60):
                await self.talk()
            await self.hosts[2].kill()
            for host in self.hosts[:2]:
                if not host.up or host.peer is None:
                    self.violation(f"the peer on {host.name} ended")
            self.violations = [
                each for each in self.violations if not any(text in each for text in ALLOWED)
            ]
            await self._submit(1, SCENARIO.job[1])
            if not await self.until(lambda: len(self.jobs[1].outcomes) == 2, 60.0):
                self.violation("no work gets done any more")
            for host in self.hosts[:2]:
                await host.stop()
            self.nursery.cancel_scope.cancel()

    async def talk(self) -> None:
        peer = self.hosts[2].peer
        assert peer is not None
        job = JobId(bytes.fromhex(self.jobs[0].id))
        entry = peer.board.get(job)
        assert entry is not None
        others = [PeerId(host.identity.id) for host in self.hosts[:2]]
        replica = peer.replicas.get(job)
        known = [
            job,
            job,
            *(bytes(host.identity.id) for host in self.hosts),
            entry.spec.code.id,
            b"",
            b"",
        ]
        if replica is not None:
            known += [stage.function for stage in replica.job_state.stages.values()]
        rng = random.Random(self.seed)
        structs = [entry.announcement.spec, entry.announcement.proof, entry.announcement.branch]
        named = {
            "job": [job],
            "epoch": [entry.announcement.epoch],
            "to": others,
            "stage": [0, 1],
            "leader": others,
        }
        nonsense = Nonsense(rng, peer.identity, known, structs, named)
        handled = peer.router._handle

        async def answer(table: Any, by: PeerId, message: Any) -> Any:
            if table is peer.router.messages:
                return await handled(table, by, message)
            if rng.random() < 0.3:
                return nonsense.message(ANSWERS.get(type(message), AnyMessage))
            return twisted(await handled(table, by, message))

        def twisted(message: Any) -> Any:
            return nonsense.twist(message) if rng.random() < 0.5 else message

        post, send = peer.mesh.post, peer.mesh.send

        async def send_twisted(to: PeerId, message: bytes) -> None:
            await send(to, encode(twisted(decode(message))))

        peer.router._handle = answer  # type: ignore[method-assign]
        peer.mesh.send = send_twisted  # type: ignore[method-assign]
        peer.mesh.post = lambda to, message, *more: post(
            to, encode(twisted(decode(message))), *more
        )  # type: ignore[method-assign]

        async def ask(other: PeerId, data: bytes) -> None:
            with contextlib.suppress(TransportError, trio.TooSlowError):
                await peer.mesh.request(other, data, 5.0)

        async with trio.open_nursery() as nursery:
            for _ in range(MESSAGES):
                message = encode(nonsense.message())
                other = rng.choice(others)
                if rng.random() < 0.4:
                    nursery.start_soon(ask, other, message)
                else:
                    post(other, message)
                await trio.sleep(PAUSE_S)


@pytest.mark.parametrize("seed", [1, 2])
def test_a_member_that_talks_nonsense_ends_no_peer(seed: int) -> None:
    violations = world.run(SCENARIO, seed, make=Hostile).violations
    # The leader reports why the member "can't help". That line shifts the position of everything
    # that the first job writes to stderr afterwards.
    assert [
        each for each in violations if "job 0's fd 2, which no serial run prints" not in each
    ] == []


class Untold(World):
    """A job whose leader fails while it reports the job's outcome."""

    async def run(self) -> None:
        admit = memberships(random.Random(f"grid {self.seed}"))
        self.hosts = self.followers = [world.Host(self, number, admit) for number in range(3)]
        async with trio.open_nursery() as self.nursery:
            await self._begin()
            await self._submit(0, SCENARIO.job[1])
            assert await self.until(lambda: len(self.jobs[0].outcomes) == 3, 60.0)
            self.told = [outcome["error"]["message"] for outcome in self.jobs[0].outcomes.values()]
            for host in self.hosts:
                await host.stop()
            self.nursery.cancel_scope.cancel()


def test_an_outcome_that_can_not_be_told_is_a_failure_for_all_who_follow(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    packed = iter([ValueError("too much")])

    def pack(shown: dict[str, Any]) -> bytes:
        if error := next(packed, None):
            raise error
        return pack_shown(shown)

    monkeypatch.setattr("grid.scheduler.conclusion.pack_shown", pack)
    made: list[Untold] = []

    def make(*arguments: Any) -> World:
        made.append(Untold(*arguments))
        return made[0]

    report = world.run(SCENARIO, 1, make=make)
    message = (
        "the job's outcome can't be kept: ValueError: too much. "
        "If the cause is unclear, run `grid doctor` on the machine that led the job"
    )
    assert made[0].told == [message] * 3
    assert [
        each
        for each in report.violations
        if "can't be recorded" not in each and "job 0" not in each
    ] == []
