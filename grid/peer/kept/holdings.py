"""Finds out which machines have the parts of ended jobs, and answers the same question from others.

A job's parts are the blobs with its output files, and its *record*. The record consists of the
outcome, the script's printed output, and the proof that its holder may answer for the job. It takes
the job's id in place of a blob's name, so that all parts can be counted and copied alike. A job J
with one output blob B thus has the parts (J, J) and (J, B).

No list of holders is stored, because it would be outdated whenever a machine is lost. A caller such
as `repair.py` takes a *census* instead: it asks the machines which of some parts they have now.

The answers also say which of the jobs were downloaded. A holder that was off or unconnected during
a download learns of it in this way, and lets the job expire like the other holders.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, TypeAlias

import trio

from dht.core.identity import PeerId
from grid.peer.archive.archive import Archive, pins_of
from grid.peer.asking import for_each, try_request
from grid.protocol.job import JobId
from grid.protocol.messages import PARTS_ASKED_MAX, Parts, PartsWanted
from grid.replication import placement
from grid.storage.blobs.blob import BlobId
from grid.transport.errors import TransportError

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.job_registry import JobRegistry
    from grid.peer.members.profile import Profile
    from grid.peer.wiring import Wiring
    from grid.storage.blobs.fetch import Fetcher
    from grid.transport.mesh import Mesh

ABSENT, CACHED, KEPT = range(3)
"""The states of a part on one machine. A kept part stays as long as its job does. A cached one can
be read, but may be evicted.
"""
CONNECT_S: Final = 3.0
"""The time limit for connecting to further machines."""
ASK_S: Final = 10.0
"""The time limit for a connected machine's answer."""
MACHINES_MAX: Final = 128
"""The number of machines that are asked about one job."""

Part: TypeAlias = tuple[JobId, bytes]
"""A job, and the name of one of its blobs or of its record."""


@dataclass
class Census:
    """The answers of the machines that were asked about some parts, including this machine."""

    states: dict[Part, dict[PeerId, int]]
    """The machines that have each part, with `CACHED` or `KEPT`."""
    is_borrowed: dict[PeerId, bool] = field(default_factory=dict)
    """Maps each machine that has answered to True if it is borrowed, which means that it has joined
    with `--until` and will leave by then. Machines that are already leaving are left out.
    """
    owners: dict[PeerId, bytes | None] = field(default_factory=dict)
    """The owner of each machine in `is_borrowed`."""


@dataclass
class Holdings:
    """Asks the other machines which parts of ended jobs they have. The result is a `Census`."""

    jobs: JobRegistry
    archive: Archive
    profile: Profile
    mesh: Mesh
    node: Node
    fetcher: Fetcher
    is_leaving: bool = field(default=False, init=False)
    """True while this machine's copies must not be counted on."""

    def declare(self, wiring: Wiring) -> None:
        """Tell other peers which parts are here."""
        wiring.request(PartsWanted, lambda peer, wanted: self._answer(wanted))

    async def _answer(self, wanted: PartsWanted) -> Parts:
        states = [await self.state_of((JobId(job), name)) for job, name in wanted.parts]
        entries = (self.archive.entry_of(JobId(job)) for job in dict(wanted.parts))
        fetched = tuple(entry.job for entry in entries if entry is not None and entry.fetched)
        return Parts(bytes(states), self.is_leaving, fetched)

    def _hear_of_download(self, job: JobId, peer: PeerId) -> None:
        """Mark a job as fetched if `peer`, which says that it was, may speak for the job.

        The mark lets the job expire, so only its replicas and its owner's machines are believed.
        """
        entry = self.archive.entries.get(job)
        if entry is None or entry.fetched or (ended := self.archive.get(job)) is None:
            return
        if peer.hex() in ended.shown.replicas or self.mesh.owner_of(peer) == entry.owner:
            self.archive.mark_fetched(job)

    async def state_of(self, part: Part) -> int:
        """Return the state of a part on this machine."""
        job, name = part
        # This part is the job's record.
        if name == job:
            entry = self.archive.entries.get(job)
            hosted = self.jobs.hosted_job(job)
            # A job that has just ended is not archived yet, but already has its record.
            if entry is None:
                return KEPT if hosted is not None and hosted.life.outcome else ABSENT
            return KEPT if entry.has_record else ABSENT
        store = self.fetcher.store
        if not await store.seems_intact(BlobId(name)):
            return ABSENT
        return KEPT if store.pins.has(pins_of(job), BlobId(name)) else CACHED

    async def census(
        self, parts: Sequence[Part], suffices: Callable[[Census], bool], likely: Iterable[PeerId]
    ) -> Census:
        """Ask the connected machines about `parts`. If that doesn't suffice, ask all known ones.

        `likely` are the machines that are known to have had some of the parts.
        """
        census = await self._ask_connected(parts)
        if not suffices(census) and await self.connect(likely):
            census = await self._ask_connected(parts)
        return census

    async def connect(self, likely: Iterable[PeerId]) -> bool:
        """Connect to the `likely` machines and all known ones. Return True if any is new."""
        already_connected = {self.mesh.id, *self.mesh.connected()}
        candidates = dict.fromkeys((*likely, *(contact.id for contact in self.node.contacts())))
        unconnected = [peer for peer in candidates if peer not in already_connected][:MACHINES_MAX]
        await for_each(self.reaches, unconnected)
        return not already_connected.issuperset(self.mesh.connected())

    async def reaches(self, peer: PeerId) -> bool:
        """Connect to a machine unless it is connected, and return True if it is then."""
        with trio.move_on_after(CONNECT_S), suppress(TransportError):
            await self.mesh.connect(peer)
        return self.mesh.hello(peer) is not None

    async def _ask_connected(self, parts: Sequence[Part]) -> Census:
        """Ask this machine and each connected one, in batches of parts."""
        census = Census({part: {} for part in parts})

        async def ask(peer: PeerId) -> None:
            is_staying = True
            for first in range(0, len(parts), PARTS_ASKED_MAX):
                wanted = PartsWanted(tuple(parts[first : first + PARTS_ASKED_MAX]))
                if peer == self.mesh.id:
                    answer: Parts | None = await self._answer(wanted)
                else:
                    answer = await try_request(self.mesh, peer, wanted, ASK_S, Parts)
                if answer is None:
                    return
                is_staying &= not answer.is_leaving
                for job in answer.fetched:
                    self._hear_of_download(JobId(job), peer)
                for (job, name), state in zip(wanted.parts, answer.states, strict=False):
                    if state != ABSENT:
                        census.states[JobId(job), name][peer] = state
            # A peer's hello, from its handshake, says whether it is borrowed. There is no hello for
            # this machine itself.
            hello = self.mesh.hello(peer)
            tenure = placement.tenure(hello.info) if hello else self.profile.tenure
            if is_staying:
                census.is_borrowed[peer] = tenure == placement.Tenure.BORROWED
                census.owners[peer] = self.mesh.owner_of(peer)

        await for_each(ask, [self.mesh.id, *self.mesh.connected()])
        return census
