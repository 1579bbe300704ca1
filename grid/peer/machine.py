"""What a peer takes from the machine it runs on: time, entropy, disks, processes, the local socket.

The one seam between the composition root and what a simulated world replaces. Rules: no policy
here; whoever replaces a method keeps its contract.
"""

from __future__ import annotations

import os
import time
from typing import Any

from dht.node import Node
from grid.peer.control import Control
from grid.peer.home import Home
from grid.storage.blobs.disk import Disk, RealDisk
from grid.worker.processes.pool import WorkerPool
from grid.worker.processes.watch import Limits, take_limits
from grid.worker.sandbox.probe import Probe, probe


class Machine:
    """The real one."""

    def wall_s(self) -> float:
        """Unix time."""
        return time.time()

    def entropy(self, count: int) -> bytes:
        """Secret random bytes."""
        return os.urandom(count)

    def pool(self, keeps_spares: bool) -> WorkerPool:
        """Return the pool that the peer's child processes come from."""
        return WorkerPool(keeps_spares=keeps_spares)

    def probe(self) -> Probe:
        """Return whether jobs can be sandboxed here."""
        return probe()

    def limit(self, limits: Limits) -> Limits:
        """See `take_limits`."""
        return take_limits(limits)

    def control(self, home: Home) -> Control:
        """Return the server for this machine's commands."""
        return Control(home)

    def node(self, **options: Any) -> Node:
        """The peer's place in the DHT; options are `Node`'s."""
        return Node(**options)

    def journal_disk(self) -> Disk:
        """Return the disk that keeps the journals of jobs' logs."""
        return RealDisk()

    def at(self, point: str) -> None:
        """Called at each named point of the journal: there a simulation may kill the machine."""
