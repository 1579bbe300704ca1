"""One simulated machine, with its home (the peer's data folder), disk, clocks and peer.

The peer can be killed and restarted. Each run of it is called a life.

Files in the home survive a power cut, except for jobs' output, which may lose any part that was not
synced. The journals of jobs' logs are on `simulations.doubles.disk`, which loses everything that
was not synced.

A killed peer must have no further visible effect, although its trio tasks take time to end. Its
network is therefore cut first, its disk refuses writes, and its home is moved out of its reach.
"""

from __future__ import annotations

import contextlib
import contextvars
import math
import os
import random
import shutil
from collections import defaultdict
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import trio

from dht.core.identity import Identity
from dht.core.membership import ROLES, Membership, issue
from dht.node import Node
from grid.ipc.control_client import ControlError, plain
from grid.peer.home import Home, JoinOptions
from grid.peer.machine import Machine
from grid.peer.members import membership as enrolment
from grid.peer.peer import Peer
from grid.platform.activity import Activity
from grid.platform.resources import Counters
from grid.storage.blobs.disk import Disk
from grid.storage.disk import write_file
from grid.worker.processes.environment import EnvironmentFailed
from grid.worker.processes.fork_server import WorkerStartError
from grid.worker.processes.watch import Limits
from grid.worker.program_checkpoints import ANSWER_S
from grid.worker.sandbox.probe import Probe
from simulations.doubles.directory import DirectoryNode
from simulations.doubles.disk import LifeDisk, MemoryDisk, Pace
from simulations.doubles.network import MemoryHost
from simulations.doubles.processes import SimPool
from simulations.doubles.sources import EPOCH_S, Freezer, here, thread_waits
from simulations.scenario import Size
from simulations.setting import Setting

PORT = 4743
END_S = 30.0
"""The virtual time within which the trio tasks of a killed or leaving peer must end."""
Handler = Callable[["LocalCall"], Awaitable[Any]]


class CrashedError(BaseException):
    """Raised where the simulated process dies, to unwind the code that was running."""


class LocalCall:
    """One request of this machine's user to its peer, like `grid.peer.control.Call`."""

    def __init__(
        self, params: dict[str, Any], event: Callable[[str, dict[str, Any], bytes], None]
    ) -> None:
        self.params = params
        self.method = ""
        self._event = event

    async def event(self, name: str, data: object = None, body: bytes = b"") -> None:
        """See `Call.event`."""
        self._event(name, plain(data or {}), body)
        await trio.lowlevel.checkpoint()

    async def note(self, text: str) -> None:
        """See `Call.note`."""
        await self.event("note", {"text": text})

    async def reply(self, result: Any = None) -> None:
        """See `Call.reply`."""
        await trio.lowlevel.checkpoint()


class LocalControl:
    """A substitute for the control socket, which passes the peer's request handlers to the host."""

    def __init__(self, host: Host) -> None:
        self._host = host

    async def serve(
        self,
        handlers: dict[str, Handler],
        *,
        task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """See `Control.serve`."""
        host = self._host
        async with trio.open_nursery() as host.calls:
            try:
                host.handlers = handlers
                task_status.started("")
                await trio.sleep_forever()
            finally:
                host.handlers = {}


class Host(Machine):
    """A simulated machine. All code that runs on it draws random numbers from its `rng`.

    The class has many attributes, because it holds the state of both the machine and its peer.
    """

    def __init__(
        self, setting: Setting, number: int, membership: Callable[[Identity], Membership]
    ) -> None:
        self.setting = setting
        self.number = number
        self.name = f"h{number}"
        self.rng = random.Random(f"{setting.seed} {self.name}")
        self.identity = Identity.from_seed(self.rng.randbytes(32))
        self.home = setting.folder / self.name
        self.disk = MemoryDisk()
        self.write_errno = 0
        self.pace = Pace(
            **{name: getattr(setting.scenario.disk, name) for name in Pace.__dataclass_fields__}
        )
        self.freezer = Freezer()
        self.wall_offset_s = 0.0
        self.slow = 1.0
        self.options: dict[str, Any] = {}
        """Further fields of `JoinOptions` for the peer's next life."""
        of = setting.scenario
        self.size = of.machine[number] if of.machine else Size(of.slots, gpus=of.gpus)
        if of.machine:
            self.options |= {"memory_bytes": self.size.memory_bytes, "tags": self.size.tags}
            self.options["no_work"] = not self.size.slots
        self.observed = Activity()
        self.fails_at = ""
        """The step at which jobs fail to start on this machine (see `SimPool.before`), or ""."""
        self.failures = 0
        self.fails_tasks = False
        """True while tasks fail on this machine, because they need its network."""
        self.is_away = False
        """True if no fault may switch this machine on, and neither does the end of the faults."""
        self.is_borrowed = number in setting.scenario.borrowed
        if self.is_borrowed:
            self.options["until_s"] = EPOCH_S + 30 * 86_400
        self.peer: Peer | None = None
        self.handlers: dict[str, Handler] = {}
        self.calls: trio.Nursery | None = None
        self._synced_bytes: dict[str, int] = {}
        self.lives = 0
        self.up = False
        self.killed = self.is_leaving = False
        self.ready = trio.Event()
        self._pool: SimPool | None = None
        self._life_disk: LifeDisk | None = None
        self._scope = trio.CancelScope()
        self._ended, self._buried, self._dying = trio.Event(), trio.Event(), trio.Event()
        self._ended.set()
        self._make_home(membership(self.identity))

    def _make_home(self, membership: Membership) -> None:
        home = Home.open(self.home, create=True)
        write_file(home.identity, self.identity.seed)
        known = [
            (f"h{n}", PORT) for n in range(min(3, self.setting.scenario.peers)) if n != self.number
        ]
        enrolment.save(home, membership, known)

    # ---- what a machine offers ----

    def wall_s(self) -> float:
        return EPOCH_S + self.wall_offset_s + trio.current_time()

    def boot_s(self) -> float:
        """Return the simulated CLOCK_BOOTTIME, which keeps running while the machine is
        suspended.
        """
        return 1000.0 + self.number + trio.current_time()

    def entropy(self, count: int) -> bytes:
        return self.rng.randbytes(count)

    async def activity(self, within_s: float) -> Activity:
        return self.observed

    async def cards(self) -> tuple[()]:
        return ()

    def counters(self, home: Home) -> Counters:
        return Counters()

    def probe(self) -> Probe:
        return Probe("")  # there are no processes, so no sandbox is missing

    def pool(self, keeps_spares: bool) -> Any:
        mains = self.setting.mains
        self._pool = SimPool(
            self.rng,
            mains,
            lambda: self.slow,
            lambda error: self.setting.violation(f"a child on {self.name} broke", error),
            self._before,
            self._check_gpus,
        )
        return self._pool

    def _check_gpus(self) -> None:
        """Check that the living workers, whether busy or idle, fit on this machine's GPUs."""
        setting = self.setting
        setting.count("gpu workers")
        parts = defaultdict[str, list[float]](list)
        for child in self.children:
            if child.role == "worker" and child.devices and not child.exited.is_set():
                asked = setting.scenario.job[int(child.name.removeprefix("job"))].gpus
                if len(set(child.devices)) != math.ceil(asked):
                    setting.violation(
                        f"{child.name} asks for {asked} GPUs, and got {child.devices}"
                    )
                for device in child.devices:
                    parts[device].append(min(1.0, asked))
        for device, given in parts.items():
            setting.count("shared gpus", len(given) > 1)
            if math.fsum(given) > 1:
                setting.violation(f"GPU {device} of {self.name} is given out in parts of {given}")

    def _before(self, step: str) -> None:
        if step == self.fails_at:
            self.failures += 1
            raise (EnvironmentFailed if step == "workspace" else WorkerStartError)(
                f"no {step} can be had"
            )

    def limit(self, limits: Limits) -> Limits:
        """Return `limits` unchanged, because simulated processes use no real resources."""
        return limits

    def control(self, home: Home) -> Any:
        return LocalControl(self)

    def node(self, **options: Any) -> Any:
        if self.setting.scenario.dht:
            return Node(**options)
        return DirectoryNode(self.setting.directory, **options)

    def journal_disk(self) -> Disk:
        assert self._life_disk is not None
        return self._life_disk

    def at(self, point: str) -> None:
        """Handle a named crash point in the code of the job's log. The machine may die here."""
        if not self.killed:
            self.setting.points[point] = self.setting.points.get(point, 0) + 1
            if not self.setting.dies_at(self, point):
                return
        raise CrashedError(point)

    @property
    def network(self) -> MemoryHost:
        """The machine's connection to the simulated network."""
        return self.setting.network.host(self.name)

    @property
    def children(self) -> list[Any]:
        """The machine's running worker and driver processes."""
        return self._pool.children() if self._pool is not None else []

    # ---- lives ----

    def start(self, nursery: trio.Nursery) -> None:
        """Switch the machine on. If its disk was full or broken, its user has repaired that."""
        self.repair_disk()
        assert self._ended.is_set()
        self.setting.trace.add("start", self.name)
        self.lives += 1
        self.up, self.killed, self.is_leaving = True, False, False
        self.ready = trio.Event()
        self._ended, self._buried, self._dying = trio.Event(), trio.Event(), trio.Event()
        self._scope = trio.CancelScope()
        self._life_disk = LifeDisk(self.disk, self.rng, self.pace, self._synced)
        self.setting.network.revive(self.name)
        nursery.start_soon(self._live)
        nursery.start_soon(self._bury)

    @property
    def is_stopping(self) -> bool:
        """True while a peer that has been told to stop is shutting down."""
        return self.up and self.peer is not None and self.peer.stop.cancel_called

    def _synced(self, fd: int) -> None:
        self.setting.trace.add("fsync", self.name)

    async def _live(self) -> None:
        here.set(self)
        try:
            with self._scope:
                home = Home.open(self.home, create=True)
                # A machine that may move must listen on whichever address it gets.
                listen = f"[::]:{PORT}" if self.setting.scenario.site else f"{self.name}:{PORT}"
                options = JoinOptions(
                    listen=listen,
                    slots=self.size.slots,
                    name=self.name,
                    discovery=False,
                    **self.options,
                )
                self.peer = Peer(
                    home, home.settle(options, save=False), self._reported, self.network, self
                )
                await self.peer.run()
        except BaseException as error:
            if not self.killed:
                self.setting.violation(f"the peer on {self.name} ended by itself: {error!r}", error)
            if isinstance(error, trio.Cancelled):
                raise
        finally:
            self.setting.counters["points"] = len(self.setting.points)
            self._ended.set()
            if not self.killed:
                self.up = False
                self._buried.set()

    async def _bury(self) -> None:
        """Wait for a killed peer's tasks to end, and then put its home back."""
        await self._dying.wait()
        with trio.move_on_after(END_S) as patience:
            await self._ended.wait()
        if patience.cancelled_caught:
            self.setting.violation(f"tasks of the killed peer on {self.name} go on")
        shutil.rmtree(self.home, ignore_errors=True)
        self._kept.rename(self.home)
        self.peer = None
        self.up = False
        self._buried.set()

    def _reported(self, report: dict[str, Any]) -> None:
        if report.get("event") == "ready":
            assert self.peer is not None
            devices = map(str, range(self.size.gpus))
            self.peer.services.slots.gpus.devices = tuple(devices)
            self.peer.capacities.announce()
            self.ready.set()

    def crash(self, *, power: bool = False, silent: bool | None = None) -> None:
        """Kill the peer at once. With `power`, the machine also loses its unsynced writes.

        The peer's trio tasks run on briefly, without any visible effect. `buried` waits for them.
        """
        if not self.up or self.killed:
            return
        self.setting.trace.add("power-off" if power else "kill", self.name)
        self.killed = True
        assert self._life_disk is not None
        self._life_disk.dead = True
        self.setting.network.kill(self.name, silent=power if silent is None else silent)
        if power:
            self.disk.lose_power(self.rng)
            self._lose_output()
        else:
            self.disk.kill()
        self.home.rename(self._kept)
        self.freezer.thaw()
        self._dying.set()
        self._scope.cancel()

    def fsynced(self, fd: int) -> None:
        """See `Sources`. A stalled fsync blocks its thread, which may be the peer's only one."""
        self._synced_bytes[os.readlink(f"/proc/self/fd/{fd}")] = os.fstat(fd).st_size
        if stall_s := self.pace.draw_stall_s(self.rng):
            self.setting.count("stalled syncs")
            if (waits := thread_waits.get()) is not None:
                waits.append(stall_s)
            elif not self.killed:
                # A task that belonged to this host would be frozen with it.
                contextvars.Context().run(self.setting.nursery.start_soon, self.stall, stall_s)

    def break_disk(self, code: int, spares_journals: bool) -> None:
        """Make writes to the disk fail with the error `code`, until `repair_disk` is called."""
        self.write_errno = code
        if not spares_journals:
            self.disk.broken["pwrite"] = code

    def repair_disk(self) -> None:
        """Let writes to the disk succeed again."""
        self.write_errno = 0
        self.disk.broken.clear()

    async def stall(self, seconds: float) -> None:
        """Keep the machine's processes from running for a while, unless they already can't run."""
        if self.up and not self.killed and not self.freezer.frozen:
            self.setting.trace.add("stall", self.name, f"{seconds:.3f}")
            self.setting.count("stalls")
            self.freezer.freeze()
            try:
                await trio.sleep(seconds)
            finally:
                self.freezer.thaw()

    def _lose_output(self) -> None:
        for name in ("stdout", "stderr"):
            for path in sorted(self.home.glob(f"jobs/*/{name}")):
                size = path.stat().st_size
                least = min(size, self._synced_bytes.get(str(path), 0))
                os.truncate(path, self.rng.choice((size, least, self.rng.randint(least, size))))

    @property
    def _kept(self) -> Path:
        """The folder to which the home is moved while a killed peer's tasks end."""
        return self.home.with_name(f"{self.name}.kept")

    async def buried(self) -> None:
        """Wait until a killed peer's tasks have ended, so that the machine can be restarted."""
        await self._buried.wait()

    async def kill(self, *, power: bool = False, silent: bool | None = None) -> None:
        """Call `crash`, and wait until the peer's tasks have ended."""
        self.crash(power=power, silent=silent)
        if self.killed:
            await self.buried()

    async def leave(self, forget: bool = False) -> None:
        """Simulate `grid leave`, which drains the peer's work and then stops the peer."""
        self.setting.trace.add("leave", self.name)
        self.is_leaving = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._limit_leaving, nursery.cancel_scope)
            await self._serves_or_ended()
            if not self._ended.is_set():
                # The peer may exit before it replies.
                with contextlib.suppress(ControlError):
                    await self.ask("leave", {"forget": forget})
            await self._ended.wait()
            nursery.cancel_scope.cancel()
        if not self._ended.is_set():
            self.setting.violation(f"the peer on {self.name} does not leave")
            await self.kill()
        self.peer = None

    async def _limit_leaving(self, scope: trio.CancelScope) -> None:
        """Cancel `scope` after `END_S`, not counting the time in which the machine is suspended."""
        awake_s = 0
        # A resumable program may wait for a lost leader twice: in its running save, and in its
        # last.
        is_resumable = any(job.is_resumable for job in self.setting.scenario.job)
        while awake_s < END_S + (2 * ANSWER_S if is_resumable else 0):
            await trio.sleep(1)
            awake_s += not self.freezer.frozen
        scope.cancel()

    async def _serves_or_ended(self) -> None:
        """Wait until the peer accepts requests or has ended. A starting peer can't be asked to
        leave.
        """
        async with trio.open_nursery() as nursery:

            async def until(event: trio.Event) -> None:
                await event.wait()
                nursery.cancel_scope.cancel()

            nursery.start_soon(until, self.ready)
            nursery.start_soon(until, self._ended)

    async def stop(self) -> None:
        """Simulate SIGTERM, on which the peer shuts itself down."""
        assert self.peer is not None
        self.peer.stop.cancel()
        with trio.move_on_after(END_S) as patience:
            await self._ended.wait()
        if patience.cancelled_caught:
            self.setting.violation(f"the peer on {self.name} does not stop")
            await self.kill()

    async def ask(
        self,
        method: str,
        params: dict[str, Any],
        event: Callable[[str, dict[str, Any], bytes], None] = lambda *_: None,
    ) -> Any:
        """Send a request to the peer as this machine's user. Raises ControlError."""
        handler = self.handlers.get(method)
        if handler is None:
            raise ControlError("no-peer", f"no peer runs on {self.name}")
        nursery, done = self.calls, trio.Event()
        assert nursery is not None
        outcome: list[Any] = []
        errors: list[ControlError] = []
        scope = trio.CancelScope()

        async def run() -> None:
            here.set(self)
            try:
                with scope:
                    outcome.append(plain(await handler(LocalCall(params, event))))
            except ControlError as error:
                errors.append(error)
            except Exception as error:
                if not self.killed:
                    self.setting.violation(
                        f"{method} failed inside the peer on {self.name}: {error!r}", error
                    )
            finally:
                done.set()

        nursery.start_soon(run)
        try:
            await done.wait()
        finally:
            scope.cancel()
        if errors:
            raise errors[0]
        if not outcome:
            raise ControlError("no-peer", f"the peer on {self.name} ended")
        return outcome[0]


def memberships(rng: random.Random, one_owner: bool = False) -> Callable[[Identity], Membership]:
    """Return a function that admits a machine to a new grid.

    The root key signs each certificate directly, so chains have length one and are cheap to check.
    """
    root = Identity.from_seed(rng.randbytes(32))

    def admit(identity: Identity) -> Membership:
        expires_s = int(EPOCH_S) + 365 * 86_400
        owner = bytes(root.id if one_owner else identity.id)
        return Membership(
            root.public,
            identity,
            (issue(root.public, root, identity.public, ROLES["member"], owner, expires_s),),
        )

    return admit
