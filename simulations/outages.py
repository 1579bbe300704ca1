"""The faults of a laptop's life, whose checks need to know what the fault has done.

Each is a coroutine that acts until it is cancelled, like those in `faults.py`.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Final

import trio

from grid.ipc.control_client import ControlError
from grid.protocol.job import JobId
from grid.storage.blobs.blob import BlobId
from simulations.faults import Fault, Kind
from simulations.host import Host
from simulations.scene import Scene, SimJob

NOTICED_S: Final = 12.0
"""An outage lasts at least this long, so that every connection of its host has ended."""
ALONE_S: Final = 45.0
"""A replica that is cut off must lead its job after this time."""
REGROUP_S: Final = 30.0
"""The longest wait after an outage for the replicas to agree on a branch."""
DELAYING: Final = frozenset({"suspend", "busy", "disk", "full"})
"""The kinds of fault that may keep a replica from leading for longer than that."""


async def outage(fault: Fault) -> None:
    """Cut a host off from all others until it runs the first job itself, and `last` seconds more.

    With `fails`, its tasks fail meanwhile, because they need the network. The next outage begins
    `every` seconds later. With `regroups`, the job's replicas first become one group again.
    """
    scene = fault.scene
    await fault.accepted()
    job = scene.jobs[0]
    while job.id:
        await trio.sleep(fault.draw("every", ["exp", 3]))
        if (host := fault.victim()) is None:
            continue
        scene.trace.add("outage", host.name)
        scene.count("outages")
        scene.network.isolate(host.name, is_isolated=True)
        host.fails_tasks = bool(fault.options.get("fails"))
        # An outage is no excuse for a failure from before it.
        exposed = [each for each in scene.jobs if host.fails_tasks and not _has_ended(each, host)]
        if exposed:
            scene.count("failing outages")
        try:
            with trio.CancelScope(shield=True):
                await trio.sleep(NOTICED_S)
            await _goes_on_alone(scene, job, host)
            await trio.sleep(fault.draw("last", ["exp", 5]))
        finally:
            for each in exposed:
                each.may_fail |= not _runs_elsewhere(scene, each, host)
            host.fails_tasks = False
            scene.network.isolate(host.name, is_isolated=False)
            scene.trace.add("online", host.name)
        if fault.options.get("regroups"):
            await scene.until(partial(_has_one_branch, scene, job), REGROUP_S)


def _has_one_branch(scene: Scene, job: SimJob) -> bool:
    peers = (host.peer for host in scene.hosts if host.peer is not None and host.ready.is_set())
    replicas = (peer.replicas.get(JobId(bytes.fromhex(job.id))) for peer in peers)
    return len({replica.branch.name for replica in replicas if replica is not None}) <= 1


def _has_ended(job: SimJob, host: Host) -> bool:
    if host.peer is None or not host.ready.is_set():
        return False
    return host.peer.jobs.is_archived(JobId(bytes.fromhex(job.id)))


async def _goes_on_alone(scene: Scene, job: SimJob, host: Host) -> None:
    """Check that a replica that is cut off takes its job over, however often that has happened."""
    peer = host.peer

    def waits() -> bool:
        if peer is None or host.peer is not peer or host.killed or not host.ready.is_set():
            return False
        replica = peer.replicas.get(JobId(bytes.fromhex(job.id)))
        is_running = replica is not None and not replica.empty and not replica.job_state.outcome
        return is_running and not replica.has_lease()  # type: ignore[union-attr]

    may_wait = job.spec.strict or any(each.kind in DELAYING for each in scene.scenario.fault)
    if not may_wait and not await scene.until(lambda: not waits(), ALONE_S):
        scene.violation(f"job {job.number} stands still on {host.name}, which is cut off")


def _runs_elsewhere(scene: Scene, job: SimJob, host: Host) -> bool:
    """Return True if a history that `host` can't have touched is running or has succeeded."""
    id_ = JobId(bytes.fromhex(job.id))
    for other in scene.hosts:
        if other is host or other.peer is None or other.killed or not other.ready.is_set():
            continue
        replica, known = other.peer.replicas.get(id_), other.peer.jobs.get(id_)
        if known is not None and known.life.outcome is not None:
            if known.life.outcome.exit_code == 0:
                return True
        # A branch that was opened after a pause, and has shown nothing, adopts an earlier failure.
        elif (
            replica is not None
            and replica.has_lease()
            and replica.position[0] == replica.branch.name
        ):
            return True
    return False


async def away(fault: Fault) -> None:
    """Switch one host off `first` seconds after the jobs are accepted, until they are removed."""
    await fault.accepted()
    await trio.sleep(fault.draw("first", 0.0))
    if (host := fault.victim()) is not None:
        host.is_away = True
        await fault.down(host, -1)


async def cancel(fault: Fault) -> None:
    """Cancel the first job on any host, `first` seconds after it was accepted."""
    await fault.accepted()
    await trio.sleep(fault.draw("first", 0.0))
    job = fault.scene.jobs[0]
    if job.id and (host := fault.victim()) is not None:
        fault.scene.trace.add("cancel", host.name)
        fault.scene.count("cancellations")
        job.is_cancelled = True
        with suppress(ControlError):
            await host.ask("cancel", {"job": job.id})


async def rot(fault: Fault) -> None:
    """Damage one blob on one host after `first` seconds. Another host has a sound copy."""
    await trio.sleep(fault.draw("first", 0.0))
    damage_blob(fault.scene, fault.up)


def damage_blob(scene: Scene, hosts: list[Host]) -> None:
    """Flip a bit in one copy of a blob that several of `hosts` have pinned, or delete that copy."""
    copies: dict[BlobId, list[Host]] = {}
    for host in (each for each in hosts if each.ready.is_set() and not each.write_errno):
        assert host.peer is not None
        store = host.peer.services.store
        for blob in filter(store.links, store.pins._counts):
            copies.setdefault(blob, []).append(host)
    if not (shared := sorted(blob for blob, holders in copies.items() if len(holders) > 1)):
        return
    blob = scene.rng.choice(shared)
    host = scene.rng.choice(copies[blob])
    assert host.peer is not None
    path = host.peer.services.store._layout.path(blob)
    data = bytearray(path.read_bytes())
    path.unlink()
    if data and scene.rng.random() < 0.7:
        data[scene.rng.randrange(len(data))] ^= 1
        path.write_bytes(data)
    scene.trace.add("rot", host.name, blob.hex()[:8])
    scene.count("damaged blobs")


KINDS: dict[str, Kind] = {each.__name__: each for each in (outage, away, cancel, rot)}
