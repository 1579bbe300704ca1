"""The peer's interface to its machine: the clock, randomness, disks, processes and sockets.

`Peer` gets these facilities from a `Machine` object, so that tests can replace them. A simulation
is a test that runs many peers in one process. It gives each peer an instance of a subclass of
`Machine`.

The methods of `Machine` only forward to the real implementations. They must contain no logic of
their own, because a simulation overrides them and would never test that logic. An override must
give the same guarantees as the method that it replaces.
"""

from __future__ import annotations

import os
import time
from typing import Any

import trio

from dht.node import Node
from grid.peer.control import Control
from grid.peer.home import Home
from grid.platform import nvidia
from grid.platform.activity import Activity, observe
from grid.platform.resources import Counters, machine_counters
from grid.storage.blobs.disk import Disk, RealDisk
from grid.worker.processes.pool import WorkerPool
from grid.worker.processes.watch import Limits, take_limits
from grid.worker.sandbox.probe import Probe, probe


class Machine:
    """The real machine on which this process runs."""

    def wall_s(self) -> float:
        """Return the current Unix time."""
        return time.time()

    def entropy(self, count: int) -> bytes:
        """Return `count` random bytes that are suitable for secrets."""
        return os.urandom(count)

    async def activity(self, within_s: float) -> Activity:
        """Return whether the machine was used within this time, and whether it is on battery."""
        return await trio.to_thread.run_sync(observe, within_s, abandon_on_cancel=True)

    async def cards(self) -> tuple[nvidia.Card, ...] | None:
        """Return a new reading of the GPUs, or None if their driver doesn't give one in time."""
        return await trio.to_thread.run_sync(nvidia.read, abandon_on_cancel=True)

    def counters(self, home: Home) -> Counters:
        """Return the processor time that the machine has used, its memory and its free disk."""
        return machine_counters(home.path)

    def pool(self, keeps_spares: bool) -> WorkerPool:
        """Return the pool that starts the peer's child processes."""
        return WorkerPool(keeps_spares=keeps_spares)

    def probe(self) -> Probe:
        """Test whether jobs can be sandboxed on this machine, and return the findings."""
        return probe()

    def limit(self, limits: Limits) -> Limits:
        """Restrict this process and its children to the allowed cores.

        Return `limits` with the peer's cgroup added, if it has one.
        """
        return take_limits(limits)

    def control(self, home: Home) -> Control:
        """Return the server for the control socket, on which the user's commands arrive."""
        return Control(home)

    def node(self, **options: Any) -> Node:
        """Return this peer's node in the DHT. `options` are passed on to `Node`."""
        return Node(**options)

    def journal_disk(self) -> Disk:
        """Return the interface through which Raft logs are written to disk."""
        return RealDisk()

    def at(self, point: str) -> None:
        """Do nothing. A simulation overrides this method to inject crashes.

        The code that writes Raft logs to disk calls it with the name of each step of a write.
        """
