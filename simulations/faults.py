"""The faults that a simulation injects. Each is a coroutine that acts until it is cancelled.

A scenario sets each fault's options, which the docstrings below name in backticks. Times are
seconds, or distributions of seconds (see `simulations.chance`). A fault undoes its own effects, or
else `heal` undoes them. Each fault picks its victims from the running hosts, with its own random
generator.
"""

from __future__ import annotations

import errno
import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import trio

from grid.ipc.attempts import COMMAND, Cause
from grid.ipc.control_client import ControlError
from grid.replication.raft.effects import Point
from simulations.chance import MODELS, draw, residual
from simulations.doubles.disk import JOURNAL_POINTS, Pace
from simulations.host import Host
from simulations.scene import Scene

Kind = Callable[["Fault"], Awaitable[None]]


class Fault:
    """The options and the random generator of one source of faults."""

    def __init__(self, scene: Scene, number: int, options: dict[str, Any]) -> None:
        self.scene = scene
        self.rng = random.Random(f"{scene.seed} fault {number}")
        self.options = options

    def draw(self, name: str, default: Any) -> float:
        """Return a sample from the distribution in the option `name`."""
        return draw(self.rng, self.options.get(name, default))

    def chance(self, name: str, default: float = 0.0) -> bool:
        """Return True with the probability in the option `name`."""
        return self.rng.random() < float(self.options.get(name, default))

    @property
    def up(self) -> list[Host]:
        """The hosts whose peers are running."""
        return [
            host
            for host in self.scene.hosts
            if host.up and not host.killed and not host.freezer.frozen
        ]

    def victim(self) -> Host | None:
        """Pick a running host that matches the option `who`, or return None if there is none.

        `who` is "any", "leader", "helper" (a host that leads no job), "submitter", "relay" (a host
        that carries a circuit), or a host's number.
        """
        who = self.options.get("who", "any")
        hosts = self.up
        if isinstance(who, int):
            hosts = [host for host in hosts if host.number == who]
        elif who == "leader":
            hosts = [host for host in hosts if leads(host)]
        elif who == "helper":
            hosts = [host for host in hosts if not leads(host)]
        elif who == "relay":
            hosts = [host for host in hosts if circuits(host)]
        elif who == "submitter":
            hosts = [host for host in hosts if any(job.host is host for job in self.scene.jobs)]
        return self.rng.choice(hosts) if hosts else None

    async def accepted(self) -> None:
        """Wait until all jobs of the scenario have been submitted."""
        scene = self.scene
        await scene.until(lambda: len(scene.jobs) == len(scene.scenario.job), math.inf)

    async def rounds(self, act: Callable[[], Awaitable[None]]) -> None:
        """Call `act` after `first` seconds, and then at intervals of `every` seconds.

        The option `count` limits the number of calls, unless it is 0.
        """
        await trio.sleep(self.draw("first", ["uniform", 2.5, 8]))
        left = int(self.options.get("count", 0)) or 1 << 30
        async with trio.open_nursery() as nursery:
            while left:
                left -= 1
                nursery.start_soon(act)
                await trio.sleep(self.draw("every", ["exp", 8]))

    async def down(self, host: Host, back_s: float) -> None:
        """Kill a host's peer or cut its power, and restart the host after `back_s` seconds.

        If `back_s` is negative, the restart is left to the caller or to `heal`.
        """
        power = self.chance("power", 0.3)
        if circuits(host):
            self.scene.count("relays lost")
        with trio.CancelScope(shield=True):
            await host.kill(power=power)
        self.scene.count("kills")
        if self.chance("damage"):
            self.damage(host)
        if back_s >= 0:
            await trio.sleep(back_s)
            self.start(host)

    def damage(self, host: Host) -> None:
        """Damage the disk of a stopped host, by flipping one bit or by deleting all written
        files.
        """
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
        if not host.up and not host.is_away:
            host.start(self.scene.nursery)


def leads(host: Host) -> bool:
    """Return whether the host's peer leads a job that has no outcome yet."""
    return host.peer is not None and any(
        lead.life.outcome is None for lead in host.peer.jobs.runs()
    )


def circuits(host: Host) -> int:
    """Return the number of circuits that the host's peer carries for others."""
    return len(host.peer.mesh.paths.relay) if host.peer is not None and host.ready.is_set() else 0


async def kill(fault: Fault) -> None:
    """Kill peers, and restart each after `back` seconds.

    `power` is the probability of a power cut, and `damage` that of damage to the disk.
    """

    async def act() -> None:
        host = fault.victim()
        if host is not None:
            await fault.down(host, fault.draw("back", ["exp", 6]))

    await fault.rounds(act)


async def closing(fault: Fault) -> None:
    """Kill the first job's submitter `close` seconds after `grid submit -d` has returned, and one
    other host `first` seconds after that command. Neither comes back.
    """

    async def lose(host: Host, option: str) -> None:
        await trio.sleep(fault.draw(option, 0.0))
        await fault.down(host, -1)

    await fault.accepted()
    job = fault.scene.jobs[0]
    if not job.can_close:
        fault.scene.violation("the submitter was told to leave its machine on")
    fault.scene.count("closings")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lose, job.host, "close")
        others = [host for host in fault.up if host is not job.host]
        nursery.start_soon(lose, fault.rng.choice(others), "first")


async def churn(fault: Fault) -> None:
    """Stop and restart every host, with uptimes and downtimes drawn from the named `model`.

    The model's times are in hours, and `hour_s` is the number of simulated seconds per hour.
    """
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
    """Preempt hosts like spot instances, and restart each after `back` seconds.

    A host gets `notice` seconds to leave the grid before its power is cut.
    """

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


async def pause(fault: Fault) -> None:
    """Pause a machine for `last` seconds, as its owner does with `grid pause`."""

    async def act() -> None:
        if (host := fault.victim()) is not None:
            fault.scene.count("pauses")
            # The pause has an end, so that it also passes while the machine is off.
            with suppress(ControlError):
                await host.ask(
                    "pause", {"until_s": host.wall_s() + fault.draw("last", ["exp", 20])}
                )

    await fault.rounds(act)


async def partition(fault: Fault) -> None:
    """Split the network for `last` seconds.

    `shape` is "halves" (two random groups), "one" (the host `who` is isolated) or "link" (two hosts
    can't reach each other). `one_way` is the probability that only one direction is cut.
    """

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


async def move(fault: Fault) -> None:
    """Carry a host from its site to another one, where it stays. Its peer keeps running."""

    async def act() -> None:
        network = fault.scene.network
        host = fault.rng.choice([host for host in fault.scene.hosts if host.network.site])
        site = fault.rng.choice([s for s in network.sites.values() if s is not host.network.site])
        fault.scene.trace.add("move", host.name, site.name)
        fault.scene.count("moves")
        network.move(host.name, site.name)

    await fault.rounds(act)


async def rolling(fault: Fault) -> None:
    """Restart all hosts in turn. Each leaves cleanly, or is killed with the probability `rude`."""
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
    """Cut the power of all hosts at once, and later restart them `stagger` seconds apart.

    `stays_off` is the number of hosts that are not restarted.
    """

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
    """Make a disk slow or faulty for `last` seconds.

    `stall` and `failure` are probabilities, and `stall_s` is the longest stall. Stalls affect
    the journals and every other file that is synced.
    """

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


async def full(fault: Fault) -> None:
    """Fill a host's disk for `last` seconds, so that writes to it fail.

    `broken` is the probability that writes fail with an I/O error instead, while the disk reports
    free space. `spared` is the probability that journals can still be written, as when their last
    block has room. The peer then notices the fault at some other file.

    Only one disk is affected at a time. The fault begins once all jobs are accepted, because a
    machine with a full disk rightly refuses a job.
    """

    async def act() -> None:
        scene, host = fault.scene, fault.victim()
        if host is None or any(each.write_errno for each in scene.hosts):
            return
        code = errno.EIO if fault.chance("broken") else errno.ENOSPC
        scene.trace.add("full", host.name, errno.errorcode[code])
        scene.count("full disks")
        host.break_disk(code, spares_journals=fault.chance("spared", 0.5))
        await trio.sleep(fault.draw("last", ["exp", 20]))
        scene.trace.add("room", host.name)
        host.repair_disk()

    await fault.accepted()
    await fault.rounds(act)


async def busy(fault: Fault) -> None:
    """Overload a host for `last` seconds, as other programs or swapping do.

    Its processes alternately stall for `stall_s` seconds and run for `run_s` seconds.
    """

    async def act() -> None:
        host = fault.victim()
        until_s = trio.current_time() + fault.draw("last", ["exp", 20])
        while host is not None and trio.current_time() < until_s:
            await host.stall(fault.draw("stall_s", ["exp", 0.3]))
            await trio.sleep(fault.draw("run_s", ["exp", 0.5]))

    await fault.rounds(act)


async def stall(fault: Fault) -> None:
    """Stop one worker or driver for `last` seconds, while its peer runs on."""

    async def act() -> None:
        found = [child for host in fault.up for child in host.children if not child.paused]
        if found:
            child = fault.rng.choice(found)
            fault.scene.count("stalled children")
            child.pause()
            try:
                await trio.sleep(fault.draw("last", ["exp", 5]))
            finally:
                child.resume()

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
    """Freeze a host and its workers for `last` seconds, while its clocks keep running.

    If `offline` is set, the host is also cut off from the network until that many seconds after it
    resumes.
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
            fault.scene.network.partition([host.name], others, one_way=False)
        host.freezer.freeze()
        try:
            await trio.sleep(fault.draw("last", ["exp", 8]))
            fault.scene.trace.add("resume", host.name)
        finally:
            host.freezer.thaw()
        if offline_s:
            await trio.sleep(offline_s)
            fault.scene.network.heal([host.name], others)

    await fault.rounds(act)


async def flap(fault: Fault) -> None:
    """Repeatedly kill one host, which is down for `back` seconds and then up for `stay` seconds."""
    host = fault.rng.choice(fault.scene.hosts)
    await trio.sleep(fault.draw("first", ["uniform", 2.5, 5]))
    while True:
        if host.up:
            await fault.down(host, fault.draw("back", ["uniform", 0.1, 2]))
        await trio.sleep(fault.draw("stay", ["exp", 2]))
        fault.start(host)


async def children(fault: Fault) -> None:
    """Kill worker processes, but never so often during one task that the task would fail."""
    deaths: Counter[tuple[int, int]] = Counter()

    async def act() -> None:
        found = [child for host in fault.up for child in host.children if child.role == "worker"]
        found = [child for child in found if deaths[child.task[:2]] < COMMAND[Cause.KILLED] - 2]
        if found:
            child = fault.rng.choice(found)
            deaths[child.task[:2]] += 1
            child.die(-9)
            fault.scene.count("worker deaths")

    await fault.rounds(act)


async def slow(fault: Fault) -> None:
    """Slow a host down by `factor` for `last` seconds."""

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

    await fault.accepted()
    await fault.rounds(act)


async def link(fault: Fault) -> None:
    """Permanently set `bytes_per_s` or `latency_s` on all links of the hosts numbered `hosts`."""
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
    """Crash hosts when they reach one of the named steps in `POINTS`.

    There are `count` crashes, and before each the step is passed safely up to `skip` times. The
    simulation's seed selects the step, so a series of seeds covers all steps.
    """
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
        # These steps are reached only a few times in a whole run.
        skip = fault.rng.randint(0, 2)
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
"""The steps at which `point` can crash a host: Raft's writes and sends, and the journal's steps."""

KINDS: dict[str, Kind] = {
    each.__name__: each
    for each in (
        kill,
        churn,
        preempt,
        pause,
        partition,
        move,
        rolling,
        poweroff,
        disk,
        full,
        busy,
        stall,
        clock,
        suspend,
        flap,
        children,
        slow,
        unable,
        link,
        point,
        closing,
    )
}


FREEZES = frozenset({"suspend", "busy", "disk"})
"""The kinds of fault that freeze a host's tasks."""


async def heal(scene: Scene) -> None:
    """End all faults. Wall clocks that have jumped are not corrected."""
    scene.trace.add("heal")
    scene.network.heal()
    for host in scene.hosts:
        host.slow, host.fails_at = 1.0, ""
        for name in Pace.__dataclass_fields__:
            setattr(host.pace, name, getattr(scene.scenario.disk, name))
        host.pace.failure = host.pace.stall = 0.0
        host.repair_disk()
        if host.freezer.frozen:
            host.freezer.thaw()
    await trio.lowlevel.checkpoint()
