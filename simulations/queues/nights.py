"""Runs a resumable program of 30 hours on machines that work twelve hours a night, under faults.

An hour is `HOUR_S` of virtual time here. With real hours, the peers' heartbeats alone would take
longer than an hour to simulate for each seed. The peers' timeouts are not shortened, so each
interruption weighs far more than it would in a lab.

The program is a double, which keeps its record as `grid.api.commands.resumable` does. Its state is
one blob that changes with each step, beside one that all snapshots of an attempt share.

- The job ends with the right result, although no night is long enough for it.
- A restored state is one that the program has saved, and is whole.
- While the job's log has one history, no attempt saves after a later one has begun.
- While no fault acts on any machine, an attempt starts from the last safe snapshot or a later one.
"""

from __future__ import annotations

import math
import os
import random
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, cast

import trio
from blake3 import blake3

from grid.api.commands.resumable import retention, trial
from grid.api.commands.resumable.saver import STALLED_S
from grid.ipc import progress, wire
from grid.ipc.control_client import ControlError
from grid.ipc.progress import ProgramSnapshot, Progress
from simulations import world
from simulations.doubles import children
from simulations.doubles.processes import SimChild
from simulations.doubles.session import TaskFailedError
from simulations.doubles.sources import here
from simulations.drawn import draw_faults
from simulations.faults import FREEZES
from simulations.host import Host
from simulations.programs import Function
from simulations.queues.queue_world import QueueWorld
from simulations.queues.workloads import LAPTOP
from simulations.scenario import Job, Link, Scenario, Size

NAME: Final = "nights"
ABOUT: Final = "A resumable program of 30 hours runs on machines that work twelve hours a night."
HOUR_S: Final = 1.5
HOURS: Final = 30
"""The program saves after each hour."""
NIGHT_HOURS: Final = 12
LOOK_S: Final = 0.25
SEARCHES_MAX: Final = 20
"""An attempt looks this often for a snapshot that it can reach, once a second."""
CALM_S: Final = 30.0


def draw(seed: int) -> Scenario:
    """Return the world of one seed."""
    rng = random.Random(f"nights {seed}")
    machines = [Size(1)] * rng.choice((1, 2, 2, 3))
    # Without `is_racy`, there would be faults that end the job on purpose.
    faults = draw_faults(rng, is_racy=True)
    job = Job(
        "once",
        1,
        submitter=0,
        replicas=rng.choice((3, 5)),
        retries=99,
        is_command=True,
        is_resumable=True,
    )
    return Scenario(
        NAME,
        ABOUT,
        peers=1 + len(machines),
        machine=(LAPTOP, *machines),
        faults_s=rng.choice((40.0, 80.0)),
        settle_s=900.0,
        link=Link(latency_s=rng.choice((0.001, 0.005, 0.03))),
        job=(job,),
        fault=tuple(faults),
        plain_links=not any(fault.kind in (*FREEZES, "partition") for fault in faults),
    )


class Nights(QueueWorld):
    """A world whose machines are paused by day."""

    def __init__(
        self, of: Scenario, seed: int, folder: Path, show: Callable[[str], None] | None = None
    ) -> None:
        super().__init__(of, seed, folder, show)
        self.mains = {"worker": self._worker, "driver": children.driver}
        self.latest_attempt = -1
        self.safe_hours = 0
        """The most hours in a snapshot of which an attempt has heard that it is safe."""
        self.has_branched = False
        self._disturbed_s = -math.inf

    @property
    def is_calm(self) -> bool:
        """True if no fault has been possible for a while."""
        return trio.current_time() > self._disturbed_s + CALM_S

    async def _worker(self, child: SimChild, setup: wire.Setup) -> int:
        worker = _Worker(child, setup, lambda setup, task, value: value)
        worker.world = self
        child.take_in(worker.take)
        return await worker.serve()

    async def play(self) -> None:
        """See `World.play`."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._look)
            for host in self.hosts[1:]:
                nursery.start_soon(self._keep_hours, host, self.rng.choice((0, 0, 3, 8)))
            await super().play()
            nursery.cancel_scope.cancel()

    async def _look(self) -> None:
        while True:
            self.watch.waiting.clear()
            if self.scenario.fault and not self.healed:
                self._disturbed_s = trio.current_time()
            runs = [run for host in self.hosts if host.peer for run in host.peer.jobs.runs()]
            self.has_branched |= any(run.replica and run.replica.branch.name for run in runs)
            await trio.sleep(LOOK_S)

    async def _keep_hours(self, host: Host, offset_hours: int) -> None:
        began_s = trio.current_time()
        while not self.watch.ended:
            hour = (trio.current_time() - began_s) / HOUR_S + offset_hours
            is_day = hour % 24 >= NIGHT_HOURS
            if host.peer and is_day != bool(host.peer.services.slots.rests_because):
                with suppress(ControlError), trio.move_on_after(HOUR_S):
                    await host.ask("pause" if is_day else "resume", {})
            await trio.sleep(LOOK_S)


class _Worker(children._Worker):
    world: Nights
    is_stopped = False
    is_restoring = False

    def take(self, message: Any, body: bytes) -> None:
        if isinstance(message, wire.Stop):
            self.is_stopped = True
            if self.is_restoring:
                self.child.terminate()
        else:
            super().take(message, body)

    async def _task(self, function: Function, argument: int) -> int:
        scene, host = self.world, cast("Host", here.get())
        self.is_restoring = True
        await self._exit_if_stopped()
        attempt, record = await self._begin()
        start = await self._reachable(record)
        self.is_restoring = False
        hours = start.generation if start else 0
        scene.trace.add("resumes", host.name, attempt, hours)
        scene.count("attempts")
        if hours < scene.safe_hours:
            scene.count("attempts before the last safe snapshot")
            if scene.is_calm and not scene.has_branched:
                scene.violation(f"attempt {attempt} starts at hour {hours} of {scene.safe_hours}")
            scene.safe_hours = hours
        worked_s = trial.Trial(record, start).began_s
        shared: dict[bytes, int] = {}
        while hours < HOURS and not self.is_stopped:
            await self.child.work(HOUR_S)
            hours += 1
            worked_s += HOUR_S
            with suppress(TaskFailedError, OSError):
                shared = shared or await self._store(record.salt + b"log of %d" % attempt)
                blobs = shared | await self._store(record.salt + b"hour %d" % hours)
                snapshot = ProgramSnapshot([], blobs, 2, 0, hours, True, host.name, 0.0, worked_s)  # noqa: FBT003
                retention.add(record, snapshot)
                await self._save(record, attempt)
        record.has_succeeded = not self.is_stopped
        deadline_s = trio.current_time() + STALLED_S
        while trio.current_time() < deadline_s:
            with suppress(TaskFailedError, OSError):
                if await self._save(record, attempt) or record.has_succeeded:
                    break
            await trio.sleep(LOOK_S)
        await self._exit_if_stopped()
        return await super()._task(function, argument)

    async def _exit_if_stopped(self) -> None:
        if self.is_stopped:
            self.child.terminate()
            await trio.sleep_forever()

    async def _begin(self) -> tuple[int, Progress]:
        stage, index, _ = self.child.task
        while True:
            with suppress(TaskFailedError):
                path = await self.session.ask(partial(wire.ResumeTask, stage=stage, index=index))
                break
        attempt = int(self.session.text)
        self.world.latest_attempt = max(attempt, self.world.latest_attempt)
        if not path:
            return attempt, Progress(self.child.rng.randbytes(progress.SALT_BYTES))
        record = progress.decode(await trio.Path(path).read_bytes())
        self.child.say(wire.Unlink(path))
        return attempt, record

    async def _reachable(self, record: Progress) -> ProgramSnapshot | None:
        for _ in range(SEARCHES_MAX if record.snapshots() else 0):
            for snapshot in trial.choices(record):
                with suppress(TaskFailedError, OSError):
                    for blob, size in snapshot.blobs.items():
                        path = await self.session.ask(
                            partial(wire.Fetch, ref=blob.hex(), size=size)
                        )
                        if blake3(await trio.Path(path).read_bytes()).digest() != blob:
                            self.world.violation(
                                f"the snapshot of hour {snapshot.generation} is torn"
                            )
                    return snapshot
            await trio.sleep(1)
        return None

    async def _send(self, data: bytes, is_piece: bool) -> str:
        path = os.path.join(self.spool, f"saved-{self.child.rng.getrandbits(64)}")
        await trio.Path(path).write_bytes(data)
        await self.session.ask(partial(wire.SaveTask, path=path, is_piece=is_piece))
        return self.session.text

    async def _store(self, data: bytes) -> dict[bytes, int]:
        return {bytes.fromhex(await self._send(data, is_piece=True)): len(data)}

    async def _save(self, record: Progress, attempt: int) -> bool:
        """Save the record, and return True if its newest snapshot has a copy."""
        scene = self.world
        was_replaced = attempt < scene.latest_attempt
        uncopied_bytes = int(await self._send(progress.encode(record), is_piece=False))
        if was_replaced and not scene.has_branched:
            scene.violation(f"attempt {attempt} saves after attempt {scene.latest_attempt} began")
        if record.newest is not None and not uncopied_bytes:
            retention.mark_safe(record)
            scene.safe_hours = record.newest.generation
        return not uncopied_bytes


def run(seed: int, show: Callable[[str], None] | None = None) -> world.Report:
    """Run the world of one seed to its end."""
    return world.run(draw(seed), seed, show, Nights)
