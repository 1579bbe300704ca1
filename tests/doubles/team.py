"""A job's leader and its helpers (the other peers that run its tasks), all in one process.

The task runners, the scheduling and the signatures are real. The workers, the delivery of messages
and the blobs are fake.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any, cast

import trio
from blake3 import blake3

from dht.core.identity import Identity, PeerId
from grid.ipc import wire
from grid.protocol.messages import Give, Message, Nothing
from grid.protocol.signed import StageOptions
from grid.scheduler.helpers.helpers import Helpers
from grid.scheduler.producer import Producer
from grid.scheduler.scheduler import Scheduler
from grid.storage import payload as payloads
from grid.worker.stealing.remote_scheduler import RemoteScheduler
from tests.doubles.fakes import FUNCTION, JOB, FakeData, FakeQueue, Place, segment_bytes
from tests.doubles.material import LEADER, OTHER, THIEF
from tests.scheduler.test_scheduler import Driver

IDENTITIES = (THIEF, OTHER, Identity(b"x" * 32))


def give_from_tail(queue: Any) -> None:
    """Give tasks as a machine with workers does. Those here have none only so that tasks wait."""
    steal = queue.steal
    queue.steal = lambda share, seconds_of, boundary, from_head: steal(share, seconds_of, boundary)


class Helper:
    """A peer that does not lead."""

    def __init__(self, team: Team, identity: Identity, folder: Path, slots: int) -> None:
        self.id: PeerId = identity.id
        self.outgoing = FakeQueue()
        self.data = FakeData(folder / "blobs", team.blobs)
        data, outgoing = cast(Any, self.data), cast(Any, self.outgoing)
        self.remote = RemoteScheduler(
            JOB, team.epoch, team.id, data, identity, identity.id, outgoing
        )
        self.place = Place(team.nursery, folder / "spool", self.remote, slots)
        self.place.runner.fetches._fetch = self._fetch
        self.remote.attach(self.place.runner)
        self.runner = self.place.runner
        give_from_tail(self.runner.queue)

    async def _fetch(self, held: Any) -> None:
        with contextlib.suppress(OSError):
            held.body = payloads.whole_file(
                str(await self.data.path(held.blob, held.segment.size)), owned=False
            )


class Team:
    """The leader's peer and its helpers. Messages stay queued until a test delivers them."""

    def __init__(
        self,
        nursery: trio.Nursery,
        folder: Path,
        thieves: int = 1,
        slots: int = 0,
        identity: Identity = LEADER,
        epoch: int = 1,
    ) -> None:
        self.id, self.epoch = identity.id, epoch
        self.nursery = nursery
        self.folder = folder
        self.blobs: dict[bytes, bytes] = {}
        self.outgoing = FakeQueue()
        self.data = FakeData(folder / "blobs", self.blobs)
        self.scheduler = Scheduler(
            JOB, identity.id, StageOptions(), payloads.Spool(folder / "spool"), lambda *entry: None
        )
        self.place = Place(nursery, folder / "spool", self.scheduler, slots)
        self.runner = self.scheduler.runner = self.place.runner
        self.helpers = Helpers(
            self.scheduler, cast(Any, self.data), identity, epoch, cast(Any, self.outgoing), nursery
        )
        give_from_tail(self.runner.queue)
        self.driver = Driver(self.scheduler.spool)
        self.producer = Producer(self.scheduler, self.driver.post, nested=False)
        self.thieves = [
            Helper(self, IDENTITIES[n], folder / f"helper{n}", slots=0) for n in range(thieves)
        ]

    def open(
        self, stage: int = 0, function: bytes = FUNCTION, ordered: bool = True, **options: Any
    ) -> None:
        self.producer.handle(wire.Define(stage, "f"), function)
        self.producer.handle(wire.Stage(stage, stage, "f", ordered, wire.Options(**options)), b"")

    def page(self, *sizes: int, stage: int = 0, filler: int = 0) -> None:
        first = lo = self.scheduler.ledger.stage(stage).declared
        pieces = []
        for size in sizes:
            pieces.append(segment_bytes(lo, lo + size) + b" " * filler)
            lo += size
        self.producer.handle(
            wire.Page(stage, first, sizes, tuple(map(len, pieces))), b"".join(pieces)
        )

    async def steal(self, helper: Helper, victim: Helper | None = None, slots: int = 1) -> Message:
        """Let a helper ask for tasks once, and give it the tasks in the answer."""
        question = helper.remote.ask(slots)
        answer = await (
            self.helpers.steal(helper.id, question)
            if victim is None
            else victim.remote.steal(helper.id, question)
        )
        if isinstance(answer, Give):
            await helper.remote.take(self.id if victim is None else victim.id, answer)
        else:
            assert isinstance(answer, Nothing)
        return answer

    async def deliver(self) -> None:
        """Deliver queued messages until none is left."""
        peers = {helper.id: helper for helper in self.thieves}
        while self.outgoing.sent or any(helper.outgoing.sent for helper in self.thieves):
            sent, self.outgoing.sent = self.outgoing.sent, []
            for to, message in sent:
                if to in peers:
                    peers[to].remote.handle(self.id, message)
            for helper in self.thieves:
                sent, helper.outgoing.sent = helper.outgoing.sent, []
                for to, message in sent:
                    if to == self.id:
                        self.helpers.handle(helper.id, message)
                    else:
                        peers[to].remote.handle(helper.id, message)

    @property
    def function(self) -> bytes:
        return blake3(FUNCTION).digest()
