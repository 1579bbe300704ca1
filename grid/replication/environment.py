"""Defines the resources and the checks that the peer gives to `ReplicaManager` and its parts."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection
from dataclasses import dataclass

from dht.core.callbacks import Clock, Entropy, PeerPredicate
from grid.protocol.job import JobId, JobSpec, SignedSpec
from grid.protocol.job_needs import NeedTable
from grid.replication.journal.journal import (
    FaultHook,
    no_fault,
)
from grid.replication.placement import MayRun
from grid.replication.replica import boot_time_s
from grid.storage.blobs.disk import Disk


@dataclass(frozen=True, kw_only=True)
class Environment:
    """The disk, clocks and randomness that replicas use. Tests replace them."""

    disk: Disk
    rng: random.Random
    entropy: Entropy
    """A function that returns the given number of unpredictable bytes."""
    wall: Clock
    """A function that returns the Unix time."""
    clock: Clock = boot_time_s
    """A monotonic clock that keeps running while the machine is suspended."""
    at: FaultHook = no_fault
    """A hook that is called at each step of a disk write, so that a test can fake a crash there."""


@dataclass(frozen=True, kw_only=True)
class ReplicaChecks:
    """The checks that decide which jobs this peer accepts, and which peers may hold them."""

    check: Callable[[SignedSpec], tuple[JobId, JobSpec]]
    """A function that verifies a job's signed description, and returns its id and its content."""
    has_left: PeerPredicate
    """A function that returns whether a peer has announced that it is leaving the grid."""
    runs: MayRun = lambda peer, spec: True
    """A function that returns whether a peer is allowed to run a job."""
    revoked: Callable[[], Collection[bytes]] = lambda: ()
    """A function that returns the peers whose membership of the grid was revoked."""
    needs: NeedTable | None = None
    """The table of the jobs' releases and traits."""
    has_room: Callable[[], bool] = lambda: True
    """A function that returns whether this peer's disk has room for another replica."""
