"""Counts the Python calls that one call costs the leader and the replicas, at any speed.

A peer does much of its work in batches, which timers end. It therefore runs in a simulation, whose
clock is virtual and whose order of events follows from a seed. The grid is that of `benchmarks
rivals`. Its script, its workers and the sockets to them are the simulation's doubles, and don't
count. The counts include all that the peers do in the meantime, such as sending heartbeats.
"""

from __future__ import annotations

import sys
from collections import Counter, defaultdict
from types import FrameType
from typing import Any
from unittest import mock

from benchmarks.counts.gates import Calls
from simulations import programs, world
from simulations.doubles import children
from simulations.doubles.sources import here
from simulations.scenario import Disk, Job, Link, Scenario

PAUSE_S = 0.0002
"""The virtual time that the script takes between two calls. Tasks take as long, on average."""
SETTLE_S = 0.5
"""The virtual time in which the peers finish the batches of a workload."""
FUNCTION = programs.Function("call", PAUSE_S)
SCENARIO = Scenario(
    "counts", "a leader with two workers, and two peers that only keep the log",
    peers=3, followers=1, steady=True,
    link=Link(latency_s=0.0001, jitter_s=0.0), disk=Disk(jitter_s=0.0),
    job=(Job("counted", submitter=0),),
)  # fmt: skip
OWN = {
    f"simulations.{name}"
    for name in ("doubles.children", "doubles.session", "checks", "ledger", "raft_check")
}
"""The modules that call the product's functions for the simulation's own purposes."""


async def submits(script: Any, count: int) -> None:
    """Submit single calls, and wait for each."""
    stage = script.session.open(FUNCTION.dump(), FUNCTION.name, ordered=False)
    for number in range(count):
        await script.think(PAUSE_S)
        stage.page([children.segment([number], children.segment_format.CALL)])
        await stage.one(number)
    stage.close()


async def small_maps(script: Any, count: int) -> None:
    """Run maps of four items, one after the other."""
    for number in range(count):
        await script.think(PAUSE_S)
        stage = script.session.open(FUNCTION.dump(), FUNCTION.name, ordered=True)
        stage.page([children.segment(list(range(number, number + 4)))], final=True)
        await stage.over()


WORKLOADS = {
    "submit": (submits, 200),
    "map of four items": (small_maps, 100),
}


class CountedWorld(world.World):
    """A world in which only the first machine runs tasks."""

    async def _begin(self) -> None:
        for host in self.hosts[1:]:
            host.options["no_work"] = True
        await super()._begin()


def count() -> dict[str, Counter[str]]:
    """Return the calls of each function, for each workload and role."""
    found: dict[str, Counter[str]] = defaultdict(Counter)

    async def counted(script: Any) -> None:
        if isinstance(script, programs.Serial):
            return
        await submits(script, 20)
        await script.think(SETTLE_S)
        for name, (workload, number) in WORKLOADS.items():
            by_role = {"leader": Calls(), "replicas": Calls()}
            sys.setprofile(_counter(by_role, leader=here.get()))
            try:
                await workload(script, number)
                await script.think(SETTLE_S)
            finally:
                sys.setprofile(None)
            for role, calls in by_role.items():
                for function, total in calls.counts.items():
                    found[f"{name}: {role}"][function] = total / number

    with mock.patch.dict(programs.PROGRAMS, counted=counted):
        report = world.run(SCENARIO, seed=1, make=CountedWorld)
    if not report.ok:
        raise RuntimeError("\n".join(report.violations))
    return found


def _counter(by_role: dict[str, Calls], leader: object) -> Any:
    """Return a profile function that counts each call for the role of the peer that makes it."""

    def see(frame: FrameType, event: str, argument: Any) -> None:
        if event == "call" and (host := here.get()) is not None:
            calls = by_role["leader" if host is leader else "replicas"]
            if (name := calls.name_of(frame)) and not _is_simulations_own(frame):
                calls.add(name)

    return see


def _is_simulations_own(frame: FrameType | None) -> bool:
    """Return True if a simulated script or worker, or a checker, has caused this call."""
    while frame is not None:
        if frame.f_globals.get("__name__") in OWN:
            return True
        frame = frame.f_back
    return False
