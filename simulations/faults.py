"""What befalls a world: processes of faults, each a coroutine that acts until it is cancelled.

Options are a scenario's; times are seconds or distributions of them (`simulations.chance`). Rules:
what a fault began it ends itself, or `heal` does; who is hit is drawn from the fault's own
generator, among those that are up.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from grid.protocol import limits
from grid.replication.raft.effects import Point
from simulations.chance import MODELS, draw, residual
from simulations.doubles.disk import JOURNAL_POINTS, Pace
from simulations.host import Host
from simulations.scene import Scene

Kind = Callable[["Fault"], Awaitable[None]]


class Fault:
    """One process of faults in a world."""

    def __init__(self, scene: Scene, number: int, options: dict[str, Any]) -> None:
        self.scene = scene
        self.rng = random.Random(f"{scene.seed} fault {number}")
        self.options = options

    def draw(self, name: str, default: Any) -> float:
        """An option that is a distribution."""
        return draw(self.rng, self.options.get(name, default))

    def chance(self, name: str, default: float = 0.0) -> bool:
        """An option that is a chance."""
        return self.rng.random() < float(self.options.get(name, default))

    @property
    def up(self) -> list[Host]:
        """Hosts whose peers run."""
        return [
            host
            for host in self.scene.hosts
            if host.up and not host.killed and not host.freezer.frozen
        ]

    def victim(self) -> Host | None:
        """Whom `who` means now: "any", "leader", "helper", "submitter", or a host's number."""
        who = self.options.get("who", "any")
        hosts = self.up
        if isinstance(who, int):
            hosts = [host for host in hosts if host.number == who]
        elif who == "leader":
            hosts = [host for host in hosts if leads(host)]
        elif who == "helper":
            hosts = [host for host in hosts if not leads(host)]
        elif who == "submitter":
            hosts = [host for host in hosts if any(job.host is host for job in self.scene.jobs)]
        return self.rng.choice(hosts) if hosts else None

    async def rounds(self, act: Callable[[], Awaitable[None]]) -> None:
        """`act` `count` times (0: for ever), first after `first`, then every `every` seconds."""
        await trio.sleep(self.draw("first", ["uniform", 2.5, 8]))
        left = int(self.options.get("count", 0)) or 1 << 30
        async with trio.open_nursery() as nursery:
            while left:
                left -= 1
                nursery.start_soon(act)
                await trio.sleep(self.draw("every", ["exp", 8]))

    async def down(self, host: Host, back_s: float) -> None:
        """Kill a host's peer, or its machine; start it again later (back_s < 0: `heal` does)."""
        power = self.chance("power", 0.3)
        with trio.CancelScope(shield=True):
            await host.kill(power=power)
        self.scene.count("kills")
        if self.chance("damage"):
            self.damage(host)
        if back_s >= 0:
            await trio.sleep(back_s)
            self.start(host)

    def damage(self, host: Host) -> None:
        """Spoil what is on the disk of a machine that is down: a bit of a journal, or all of it."""
        paths = sorted(path for path, inode in host.disk.names.items() if inode.seen)
        if not paths:
            return
        self.scene.count("damaged disks")
        if self.rng.random() < 0.5:
            for path in paths:
                host.disk.unlink(path)
        else:
            path = self.rng.choice(paths)
            host.disk.flip(path, self.rng.randrange(8 * len(host.disk.names[path].seen)))
        self.scene.trace.add("damage", host.name)

    def start(self, host: Host) -> None:
        """Switch a host on if it is off."""
        if not host.up:
            host.start(self.scene.nursery)


def leads(host: Host) -> bool:
    """Whether its peer leads a job that is not final."""
    return host.peer is not None and any(
        lead.output.outcome is None for lead in host.peer.jobs.led.values()
    )


async def kill(fault: Fault) -> None:
    """Peers are killed: `who`, `every`, `back`, and the chances `power` and `damage`."""

    async def act() -> None:
        host = fault.victim()
        if host is not None:
            await fault.down(host, fault.draw("back", ["exp", 6]))

    await fault.rounds(act)


async def churn(fault: Fault) -> None:
    """Every host comes and goes as a fit has it: `model`, `hour_s` (seconds per hour)."""
    up_h, down_h = MODELS[fault.options["model"]]
    hour_s = float(fault.options.get("hour_s", 5.0))

    async def live(host: Host) -> None:
        await trio.sleep(residual(fault.rng, up_h) * hour_s)
        while True:
            if host.up:
                await fault.down(host, draw(fault.rng, down_h) * hour_s)
            await trio.sleep(draw(fault.rng, up_h) * hour_s)

    async with trio.open_nursery() as nursery:
        for host in fault.scene.hosts:
            nursery.start_soon(live, host)


async def preempt(fault: Fault) -> None:
    """Spot machines go after `notice` seconds, leaving if they can; others replace them."""

    async def act() -> None:
        host = fault.victim()
        if host is None:
            return
        with trio.move_on_after(fault.draw("notice", 2.0)):
            await host.leave()
        with trio.CancelScope(shield=True):
            await host.kill(power=True)
        fault.scene.count("preemptions")
        await trio.sleep(fault.draw("back", ["exp", 10]))
        fault.start(host)

    await fault.rounds(act)


async def partition(fault: Fault) -> None:
    """The network splits: `shape` "halves", "one" (a host, `who`, from all others) or "link" (one
    between two hosts), `one_way` (chance), `last` seconds."""

    async def act() -> None:
        scene = fault.scene
        names = [host.name for host in scene.hosts]
        shape = fault.options.get("shape", "halves")
        if shape == "link":
            names = fault.rng.sample(names, 2)
            near = names[:1]
        elif shape == "one":
            host = fault.victim()
            if host is None:
                return
            near = [host.name]
        else:
            near = fault.rng.sample(names, fault.rng.randint(1, len(names) - 1))
        far = [name for name in names if name not in near]
        one_way = fault.chance("one_way")
        if one_way and fault.rng.random() < 0.5:
            near, far = far, near
        scene.trace.add("cut", "+".join(near), "one way" if one_way else "both ways")
        scene.count("partitions")
        scene.network.partition(near, far, one_way)
        await trio.sleep(fault.draw("last", ["exp", 6]))
        scene.trace.add("mend", "+".join(near))
        scene.network.heal(near, far)

    await fault.rounds(act)


async def rolling(fault: Fault) -> None:
    """All hosts are restarted in turn, politely (`grid leave`) or not (chance `rude`)."""
    await trio.sleep(fault.draw("first", ["uniform", 2.5, 5]))
    while True:
        for host in fault.scene.hosts:
            if host.up:
                if fault.chance("rude", 0.3):
                    await fault.down(host, -1)
                else:
                    with trio.CancelScope(shield=True):
                        await host.leave()
                await trio.sleep(fault.draw("back", ["uniform", 0.2, 2]))
                fault.start(host)
            await trio.sleep(fault.draw("every", ["uniform", 1, 5]))


async def poweroff(fault: Fault) -> None:
    """All machines lose power at once; all but `stays_off` come back, `stagger` s apart."""

    async def act() -> None:
        scene = fault.scene
        async with trio.open_nursery() as nursery:
            for host in fault.up:
                nursery.start_soon(fault.down, host, -1)
        await trio.sleep(fault.draw("back", ["uniform", 1, 10]))
        hosts = fault.rng.sample(
            scene.hosts, len(scene.hosts) - int(fault.options.get("stays_off", 0))
        )
        for host in hosts:
            fault.start(host)
            await trio.sleep(fault.draw("stagger", ["exp", 1]))

    fault.options.setdefault("power", 1.0)
    fault.options.setdefault("every", ["uniform", 15, 30])
    await fault.rounds(act)


async def disk(fault: Fault) -> None:
    """A disk is slow or fails for a while: chances `stall` and `failure`, `stall_s`."""

    async def act() -> None:
        host = fault.victim()
        if host is None:
            return
        names = [name for name in Pace.__dataclass_fields__ if name in fault.options]
        before = {name: getattr(host.pace, name) for name in names}
        for name in names:
            setattr(host.pace, name, float(fault.options[name]))
        await trio.sleep(fault.draw("last", ["exp", 10]))
        for name, value in before.items():
            setattr(host.pace, name, value)

    await fault.rounds(act)


async def clock(fault: Fault) -> None:
    """A wall clock jumps, by up to `jump_s` either way."""

    async def act() -> None:
        host = fault.victim()
        if host is not None:
            host.wall_offset_s += fault.rng.uniform(-1, 1) * float(
                fault.options.get("jump_s", 7200.0)
            )
            fault.scene.trace.add("clock", host.name, f"{host.wall_offset_s:.0f}")

    await fault.rounds(act)


async def suspend(fault: Fault) -> None:
    """A machine's tasks stand still for `last` seconds, workers and all; the clocks go on. It has
    no network meanwhile, nor for `offline` seconds more.
    """

    async def act() -> None:
        host = fault.victim()
        if host is None:
            return
        fault.scene.trace.add("suspend", host.name)
        fault.scene.count("suspensions")
        offline_s = fault.draw("offline", 0.0)
        others = [other.name for other in fault.scene.hosts if other is not host]
        if offline_s:
            fault.scene.network.partition([host.name], others, False)
        host.freezer.freeze()
        await trio.sleep(fault.draw("last", ["exp", 8]))
        fault.scene.trace.add("resume", host.name)
        host.freezer.thaw()
        if offline_s:
            await trio.sleep(offline_s)
            fault.scene.network.heal([host.name], others)

    await fault.rounds(act)


async def flap(fault: Fault) -> None:
    """One host is killed again and again as soon as it is back: `stay`, `back` seconds."""
    host = fault.rng.choice(fault.scene.hosts)
    await trio.sleep(fault.draw("first", ["uniform", 2.5, 5]))
    while True:
        if host.up:
            await fault.down(host, fault.draw("back", ["uniform", 0.1, 2]))
        await trio.sleep(fault.draw("stay", ["exp", 2]))
        fault.start(host)


async def children(fault: Fault) -> None:
    """A worker process dies, never so often with one task that the task would be blamed."""
    deaths: Counter[tuple[int, int]] = Counter()

    async def act() -> None:
        found = [child for host in fault.up for child in host.children if child.role == "worker"]
        found = [child for child in found if deaths[child.task[:2]] < limits.RETRIES_LOST_MAX - 1]
        if found:
            child = fault.rng.choice(found)
            deaths[child.task[:2]] += 1
            child.die(-9)
            fault.scene.count("worker deaths")

    await fault.rounds(act)


async def slow(fault: Fault) -> None:
    """A machine is `factor` times as slow for `last` seconds."""

    async def act() -> None:
        host = fault.victim()
        if host is not None:
            host.slow = float(fault.options.get("factor", 20.0))
            await trio.sleep(fault.draw("last", ["exp", 15]))
            host.slow = 1.0

    await fault.rounds(act)


async def unable(fault: Fault) -> None:
    """A machine can't start jobs for `last` seconds: it gets no workspace, no worker or no driver.

    This begins once all jobs are accepted, because a job that could never be started rightly fails.
    """

    async def act() -> None:
        host = fault.victim()
        if host is not None and not host.fails_at:
            host.fails_at = fault.rng.choice(("workspace", "workspace", "worker", "driver"))
            fault.scene.trace.add("unable", host.name, host.fails_at)
            await trio.sleep(fault.draw("last", ["exp", 30]))
            host.fails_at = ""

    await fault.scene.until(
        lambda: len(fault.scene.jobs) == len(fault.scene.scenario.job), math.inf
    )
    await fault.rounds(act)


async def link(fault: Fault) -> None:
    """From the start on, the links of `hosts` (numbers) are others: `bytes_per_s`, `latency_s`."""
    names = [host.name for host in fault.scene.hosts]
    options: dict[str, Any] = {
        name: value for name, value in fault.options.items() if name != "hosts"
    }
    for number in fault.options["hosts"]:
        for name in names:
            if name != names[number]:
                fault.scene.network.set_link(names[number], name, **options)
    await trio.lowlevel.checkpoint()


async def point(fault: Fault) -> None:
    """Whoever comes by one named point of the ledger, the vote or the journal dies there: `count`
    times, each time after having let up to `skip` pass. The point is the world's seed's, so that a
    swarm goes through all of them."""
    scene = fault.scene
    chosen = POINTS[scene.seed % len(POINTS)]
    scene.trace.add("point", chosen.replace(" ", "-"))
    left, skip = int(fault.options.get("count", 3)), 0
    fallen: list[Host] = []
    news = trio.Event()

    def reached(host: Host, at: str) -> bool:
        nonlocal left, skip
        if at != chosen or left <= 0 or scene.healed:
            return False
        if skip > 0:
            skip -= 1
            return False
        left -= 1
        skip = fault.rng.randint(0, int(fault.options.get("skip", 30)))
        host.crash(power=fault.chance("power", 0.5))
        scene.count("deaths at points")
        fallen.append(host)
        news.set()
        return True

    skip = fault.rng.randint(0, int(fault.options.get("skip", 30)))
    if any(name in chosen for name in ("founding", "create", "open")):
        skip = fault.rng.randint(0, 2)  # passed a few times in all
    scene.dies_at = reached
    async with trio.open_nursery() as nursery:
        while True:
            await news.wait()
            news = trio.Event()
            while fallen:
                nursery.start_soon(_back, fault, fallen.pop())


async def _back(fault: Fault, host: Host) -> None:
    with trio.CancelScope(shield=True):
        await host.buried()
    await trio.sleep(fault.draw("back", ["exp", 3]))
    fault.start(host)


POINTS: tuple[str, ...] = (
    *(
        f"{when} {each.value}"
        for each in Point
        if each.value.startswith("persist")
        for when in ("before", "after")
    ),
    *(f"before {each.value}" for each in Point if each.value.startswith("send")),
    *JOURNAL_POINTS,
)
"""Every persist and send point of the log and the vote, every step of the journal."""

KINDS: dict[str, Kind] = {
    each.__name__: each
    for each in (
        kill,
        churn,
        preempt,
        partition,
        rolling,
        poweroff,
        disk,
        clock,
        suspend,
        flap,
        children,
        slow,
        unable,
        link,
        point,
    )
}


FREEZES = frozenset({"suspend"})
"""Kinds that stop a host's tasks."""


async def heal(scene: Scene) -> None:
    """All faults end, except that wall clocks stay as wrong as they are."""
    scene.trace.add("heal")
    scene.network.heal()
    for host in scene.hosts:
        host.slow, host.fails_at = 1.0, ""
        for name in Pace.__dataclass_fields__:
            setattr(host.pace, name, getattr(scene.scenario.disk, name))
        host.pace.failure = host.pace.stall = 0.0
        if host.freezer.frozen:
            host.freezer.thaw()
    await trio.lowlevel.checkpoint()
