"""Simulates peers that only hold replicas, with a network, one disk each, and virtual time.

The network can lose or delay messages, and can be cut in one direction or both. A peer is killed by
cancelling its task, and its disk may lose power at the same time.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import trio

from dht.core.identity import Identity, PeerId
from dht.core.membership import Membership
from dht.network import Address
from grid.protocol.branches import Standing
from grid.protocol.job import (
    BlobRef,
    JobId,
    JobOptions,
    JobSpec,
    SignedSpec,
    job_id,
    open_spec,
    sign_spec,
)
from grid.protocol.messages import Dismissed, Mail, Message, decode, encode
from grid.replication import placement
from grid.replication.dormant import Dormant
from grid.replication.replica import Replica
from grid.replication.replicas import Environment, ReplicaChecks, ReplicaManager
from grid.replication.state.events import Ended, JobEvent, Output
from grid.transport.errors import PeerUnreachable, RemoteError
from grid.transport.hello import Hello
from tests.replication.journal.disks import MemoryDisk

ROOT = Identity(b"r" * 32)
NOW_S = 1_700_000_000.0
DELAY_S = 0.002
QUEUE_MAX = 100_000


class Crash(BaseException):
    """Raised to simulate the death of the process at this point."""


class Host:
    """One machine, with its identity, disk and clock.

    `replicas` represents the machine's process while it runs. `said` records all calls of the
    hooks.
    """

    def __init__(self, world: World, number: int) -> None:
        self.world = world
        self.number = number
        self.identity = Identity(bytes([number]) * 32)
        self.id = self.identity.id
        self.disk = MemoryDisk()
        self.folder = world.folder / f"host{number}"
        self.folder.mkdir()
        self.clock_offset_s = 0.0
        self.started_s = NOW_S - 1000 + number
        self.life = trio.CancelScope()
        self.replicas: ReplicaManager | None = None
        self.said: list[tuple[Any, ...]] = []
        self.shown: dict[JobId, dict[int, bytes]] = {}
        self.final: set[JobId] = set()
        self.news: dict[JobId, tuple[Standing, PeerId, float]] = {}
        self.dormant: dict[bytes, Dormant] = {}
        self.ups = 0

    def clock(self) -> float:
        return trio.current_time() + self.clock_offset_s

    # ---- fault points ----

    def at(self, point: str) -> None:
        world = self.world
        world.points[point] = world.points.get(point, 0) + 1
        if point == world.kill_at:
            world.kill_at = ""
            world.killed.append(self)
            raise Crash(point)

    # ---- hooks ----

    def opened(self, replica: Replica) -> None:
        self.said.append(("enlisted", replica.branch.name))

    def applied(self, replica: Replica, event: JobEvent) -> None:
        if isinstance(event, Output):
            self.shown.setdefault(replica.job, {})[event.at] = event.data
        self.said.append(("applied", replica.branch.name, event))

    def restored(self, replica: Replica) -> None:
        self.said.append(("restored", replica.branch.name))

    def compacting(self, replica: Replica) -> None:
        assert replica.applied_index > 0

    def took_over(self, replica: Replica, term: int) -> None:
        assert replica.has_lease()
        self.said.append(("took over", replica.branch.name, term))

    def stepped_down(self, replica: Replica, why: str) -> None:
        assert not replica.has_lease()
        self.said.append(("stepped down", why))

    def changed(self, replica: Replica) -> None:
        self.said.append(("changed", replica.voters))

    def closing(self, replica: Replica) -> None:
        self.said.append(("closing",))

    def slept(self, record: Dormant) -> None:
        self.dormant[record.info.job] = record

    def gone(self, replica: Replica) -> None:
        if replica.job_state.outcome is not None:
            self.final.add(replica.job)
        self.said.append(("gone", replica.branch.name, replica.stop_reason))

    # ---- knowledge ----

    def standing(self, job: JobId) -> tuple[Standing, PeerId, float] | None:
        known = self.news.get(job)
        return (known[0], known[1], trio.current_time() - known[2]) if known else None

    async def learn_outcome(self, replica: Replica, peers: Sequence[PeerId]) -> bool:
        """Mark the job as ended, and return True, if it has ended on one of `peers`."""
        await trio.lowlevel.checkpoint()
        if not any(
            job == replica.job
            for each in self.world.hosts
            if each.id in peers
            for job in each.final
        ):
            return False
        self.final.add(replica.job)
        return True

    def is_final(self, job: JobId, position: object = None) -> bool:
        return job in self.final

    # ---- links ----

    def connected(self) -> list[PeerId]:
        return [
            host.id
            for host in self.world.hosts
            if host is not self and self.world.linked(self, host)
        ]

    def incompatible(self) -> dict[PeerId, str]:
        return self.world.incompatible

    def hello(self, peer: PeerId) -> Hello | None:
        host = self.world.by_id[peer]
        if not self.world.linked(self, host):
            return None
        info = placement.hello_info(host.started_s)
        return Hello(host.identity.public, b"", (), "", info=info)

    def post(self, peer: PeerId, message: bytes, urgent: bool = False) -> bool:
        host = self.world.by_id[peer]
        if not self.world.linked(self, host):
            return False
        self.world.send(self, host, message)
        return True

    async def request(self, peer: PeerId, message: bytes, timeout_s: float) -> bytes:
        host = self.world.by_id[peer]
        with trio.fail_after(timeout_s):
            await trio.sleep(DELAY_S)
            if not self.world.linked(self, host) or host.replicas is None:
                raise PeerUnreachable(peer, "it is down")
            if not self.world.open(self, host):
                await trio.sleep_forever()
            try:
                answer = await host.replicas.request(self.id, decode(message))
            except Exception as error:
                raise RemoteError("refused", str(error)) from None
            await trio.sleep(DELAY_S)
            if not self.world.open(host, self):
                await trio.sleep_forever()
            return encode(answer)

    def keep(self, peer: PeerId, addresses: Sequence[Address] = ()) -> None:
        pass

    def tolerate(self, peer: PeerId, silence_s: float) -> None:
        pass

    def unkeep(self, peer: PeerId) -> None:
        pass

    # ---- life ----

    @property
    def up(self) -> bool:
        return self.replicas is not None

    def replica(self, job: JobId) -> Replica | None:
        return self.replicas.get(job) if self.replicas is not None else None


class World:
    """The hosts 1 to n, all running. `seed` determines message losses and election timeouts."""

    def __init__(self, folder: Path, nursery: trio.Nursery, count: int, seed: int = 0) -> None:
        self.incompatible: dict[PeerId, str] = {}
        self.folder = folder
        self.nursery = nursery
        self.rng = random.Random(seed)
        self.loss = 0.0
        self.cut: set[tuple[int, int]] = set()
        self.silent: set[int] = set()
        self.left: set[PeerId] = set()
        self.hosts = [Host(self, number) for number in range(1, count + 1)]
        self.by_id = {host.id: host for host in self.hosts}
        self.membership = Membership.found(self.hosts[0].identity, ROOT, NOW_S)
        self.kill_at = ""
        """The name of a fault point. The first process to reach that point dies there."""
        self.killed: list[Host] = []
        self.points: dict[str, int] = {}
        self.watch: Callable[[Host, Host, Message], bool] = lambda sender, to, message: True

    def __getitem__(self, number: int) -> Host:
        return self.hosts[number - 1]

    # ---- processes ----

    async def start(self, *numbers: int) -> None:
        for host in [self[number] for number in numbers] or self.hosts:
            assert host.replicas is None
            host.life = trio.CancelScope()
            self.left.discard(host.id)
            await self.nursery.start(self._run, host)

    async def _run(self, host: Host, *, task_status: trio.TaskStatus[None]) -> None:
        environment = Environment(
            disk=host.disk,
            rng=random.Random(self.rng.random()),
            entropy=self.rng.randbytes,
            wall=lambda: NOW_S + trio.current_time(),
            clock=host.clock,
            at=host.at,
        )
        admission = ReplicaChecks(
            check=lambda signed: open_spec(
                signed, lambda chain: self.membership.check(chain, NOW_S), ROOT.public
            ),
            has_left=self.left.__contains__,
        )
        replicas = ReplicaManager(
            host.folder, host.identity, host, host, host, environment, admission
        )
        replicas._client.started_s = host.started_s
        try:
            with host.life:
                host.replicas = replicas
                await replicas.run(task_status=task_status)
        except* Crash:
            pass
        finally:
            host.replicas = None
            host.disk.kill()
            self._tell_down(host)

    async def kill(self, *numbers: int, power: bool = False) -> None:
        """Kill the hosts' processes at once, so that they send and write nothing more."""
        for number in numbers:
            host = self[number]
            host.life.cancel()
            dead = host.disk
            while host.replicas is not None:
                await trio.lowlevel.checkpoint()
            if power:
                dead.lose_power(self.rng)

    async def leave(self, number: int) -> None:
        """Make a host hand over the jobs that it leads, announce its departure, and stop."""
        host = self[number]
        assert host.replicas is not None
        host.replicas.hand_over()
        await self.until(lambda: not any(replica.has_lease() for replica in host.replicas.all()))  # type: ignore[union-attr]
        self.left.add(host.id)
        await self.kill(number)

    def _tell_down(self, host: Host) -> None:
        """Notify the other hosts that their connections to `host` have broken."""
        for other in self.hosts:
            if other is not host and other.replicas is not None and host.number not in self.silent:
                other.replicas.down(host.id)

    # ---- the wire ----

    def open(self, sender: Host, to: Host) -> bool:
        return (sender.number, to.number) not in self.cut

    def linked(self, a: Host, b: Host) -> bool:
        """Return whether two hosts are connected. A cut in only one direction keeps the
        connection.
        """
        return a.up and b.up and (self.open(a, b) or self.open(b, a))

    def isolate(self, *numbers: int) -> None:
        for inside in numbers:
            for outside in range(1, len(self.hosts) + 1):
                if outside not in numbers:
                    self.cut |= {(inside, outside), (outside, inside)}

    def send(self, sender: Host, to: Host, data: bytes) -> None:
        if self.open(sender, to) and self.rng.random() >= self.loss:
            self.nursery.start_soon(self._deliver, sender, to, to.replicas, data)

    async def _deliver(
        self, sender: Host, to: Host, process: ReplicaManager | None, data: bytes
    ) -> None:
        await trio.sleep(DELAY_S)
        if process is None or to.replicas is not process or not self.open(sender, to):
            return
        message = decode(data)
        if not self.watch(sender, to, message):
            return
        assert isinstance(message, Mail | Dismissed)
        await process.handle(sender.id, message)

    # ---- jobs ----

    def spec(self, nonce: bytes = b"n", **options: Any) -> tuple[JobSpec, SignedSpec]:
        submitter = self.hosts[0].identity
        spec = JobSpec(
            nonce=nonce,
            grid=ROOT.public,
            submitter=submitter.public,
            owner=submitter.id,
            name="job",
            script="job.py",
            argv=(),
            code=BlobRef(b"c" * 32, 10),
            python="3.11",
            seed=7,
            created_s=NOW_S,
            options=JobOptions(**options),
        )
        return spec, sign_spec(spec, submitter, self.membership.chain)

    async def found(self, candidates: Sequence[int] | None = None, **options: Any) -> JobId:
        spec, signed = self.spec(**options)
        replicas = self[1].replicas
        assert replicas is not None
        chosen = (
            [self[number].id for number in candidates]
            if candidates is not None
            else replicas.choose(spec)
        )
        await replicas.found(signed, chosen)
        return job_id(signed.payload)

    def leader(self, job: JobId) -> Host | None:
        """Return the host that leads the job, or None."""
        leading = [
            host
            for host in self.hosts
            if (replica := host.replica(job)) is not None and replica.has_lease()
        ]
        return leading[0] if len(leading) == 1 else None

    async def led(
        self, job: JobId, timeout_s: float = 30.0, but: Host | None = None
    ) -> tuple[Host, Replica]:
        """Wait until a host other than `but` leads the job and has been notified of that."""
        found: list[tuple[Host, Replica]] = []

        def leads() -> bool:
            host = self.leader(job)
            replica = host.replica(job) if host is not None else None
            if host is None or host is but or replica is None:
                return False
            if ("took over", replica.branch.name, replica.term) not in host.said:
                return False
            found.append((host, replica))
            return True

        await self.until(leads, timeout_s)
        return found[-1]

    async def until(self, holds: Callable[[], bool], timeout_s: float = 30.0) -> None:
        """Wait in virtual time until `holds` returns True."""
        with trio.fail_after(timeout_s):
            while not holds():  # noqa: ASYNC110  # the time is virtual
                await trio.sleep(0.01)

    async def say(self, replica: Replica, at: int, data: bytes) -> None:
        """Append an output event, and return once it has been acknowledged."""
        await replica.committed(replica.propose([output(at, data)]))


def ended() -> Ended:
    return Ended(b"outcome")


def output(at: int, data: bytes) -> Output:
    return Output(1, at, data)


@asynccontextmanager
async def world_of(folder: Path, count: int, seed: int = 0) -> AsyncIterator[World]:
    """Yield a world whose hosts run until the end of the block."""
    async with trio.open_nursery() as nursery:
        world = World(folder, nursery, count, seed)
        await world.start()
        yield world
        nursery.cancel_scope.cancel()
