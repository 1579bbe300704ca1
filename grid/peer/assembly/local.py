"""Builds the parts of a peer that need no network.

These include the blob store, the slots in which tasks run, the table of jobs, and the list of
trusted members. Their stored state comes from the peer's *home*, which is its data folder.
"""

from __future__ import annotations

import functools
import logging
import random
import shutil
from collections.abc import Callable
from typing import Final

from dht.core.membership import Membership
from dht.network import Network
from grid.peer.archive.archive import Archive
from grid.peer.archive.retention import Retention, delete_pinned
from grid.peer.home import Home, JoinOptions
from grid.peer.job_registry import JobRegistry
from grid.peer.jobs.job_rows import JobRows
from grid.peer.machine import Machine
from grid.peer.members.directory import Directory
from grid.peer.members.membership import load_roster
from grid.peer.members.names import Names
from grid.peer.members.profile import Profile, user
from grid.peer.offered import slots_of
from grid.peer.owners import Owners
from grid.peer.policy.trust import TrustList
from grid.peer.wiring import Wiring
from grid.platform import capacity, descriptors
from grid.protocol.gossip.job_board import JobBoard
from grid.storage.blobs.store import BlobStore
from grid.worker.slots import Slots

STORE_SHARE: Final = 0.5
"""The fraction of the disk's free space, measured at the start, that the blob store may use."""
STORE_BYTES_MIN: Final = 1 << 30

log = logging.getLogger(__name__)


class Local:
    """This machine's resources, and what its home says about jobs and members."""

    def __init__(
        self,
        home: Home,
        options: JoinOptions,
        membership: Membership,
        machine: Machine,
        network: Network,
        rng: random.Random,
        started_s: float,
        board: JobBoard,
        idle_because: Callable[[], str],
    ) -> None:
        self.home = home
        self.membership = membership
        self.machine = machine
        self.network = network
        self.rng = rng
        self.wiring = Wiring()
        me = membership.identity.id
        name = options.name or ""
        self.directory = Directory(home, name, membership, load_roster(home, membership))
        self.names = Names(me, name, self.directory.machines)
        quota = max(STORE_BYTES_MIN, int(shutil.disk_usage(home.blobs).free * STORE_SHARE))
        self.store = BlobStore(home.blobs, quota)
        slot_count = descriptors.fit_slots(slots_of(options), log.warning)
        self.slots = Slots(
            machine.pool(keeps_spares=slot_count > 0),
            slot_count,
            options.tags or (),
            options.memory_bytes or capacity.memory_bytes(),
        )
        if options.grace_s:
            self.slots.grace_s = options.grace_s
        if options.memory_bytes:
            self.slots.pool.offer_bytes = options.memory_bytes
        self.board = board
        unpin = functools.partial(delete_pinned, self.store)
        self.archive = Archive(home.jobs, me, self.store.pin, unpin, options.keep_s)
        self.jobs = JobRegistry(
            home.jobs, me, board, self.archive, self.names.series, Owners(home.owners)
        )
        self.rows = JobRows(self.jobs, self.archive)
        # This call records the name of this machine's user as that of its owner.
        self.jobs.owners.label(membership.owner.hex(), user(), me.hex())
        trust = TrustList(
            home.trusted,
            membership,
            machine.probe(),
            bool(options.allow_network),
            on_change=self.wiring.policy_changed,
        )
        self.profile = Profile(
            options,
            membership,
            self.slots,
            self.jobs,
            started_s,
            trust,
            hosts=network.own_hosts,
            idle_because=idle_because,
        )

    def load_ended_jobs(self) -> Retention:
        """Load the jobs that have ended, and return the object that limits their disk usage."""
        self.jobs.load()
        disk = shutil.disk_usage(self.home.jobs)
        retention = Retention(
            self.archive,
            self.jobs.is_open,
            self.store,
            disk.total,
            disk.free,
            self.jobs.awaited,
        )
        # The store's quota is `STORE_SHARE` of the disk's free space. The blobs of ended jobs count
        # against the quota. But they were already on the disk when the free space was measured, so
        # they have also made the quota smaller. To avoid counting them twice, we add `STORE_SHARE`
        # of their size to the quota.
        self.store.extend_quota(int(STORE_SHARE * retention.blob_bytes))
        return retention
