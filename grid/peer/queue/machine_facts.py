"""Passes what the queue knows about the machines to the scheduler of a running job."""

from __future__ import annotations

from dht.core.callbacks import NameOf
from dht.core.identity import PeerId
from grid.ipc.phrases import series
from grid.peer.policy.access import Access
from grid.peer.queue.placement import Placer
from grid.peer.rest.neighbours import WORKING
from grid.protocol.job import JobId, JobSpec
from grid.protocol.messages import Resting
from grid.protocol.queueing import needs_of
from grid.protocol.resources import Resources
from grid.protocol.traits import Trait
from grid.replication.placement import Tenure, tenure
from grid.scheduler.helpers.machines import MachineFacts


def machine_facts(
    placer: Placer, access: Access, job: JobId, spec: JobSpec, name_of: NameOf
) -> MachineFacts:
    """Return the functions by which a run chooses the machines for tasks that run again."""
    me, mesh, neighbours = placer.services.me, placer.candidates.mesh, placer.neighbours

    def offers() -> dict[PeerId, Resources]:
        latest = placer.offers.latest
        return {peer: latest[peer].total for peer in access.runners(latest, spec)}

    def absent() -> dict[PeerId, Resources]:
        members = placer.capacities.fitting(spec).items()
        return {
            peer: member.capacity.offer.total
            for peer, member in members
            if mesh.hello(peer) is None
        }

    def state_of(peer: PeerId) -> Resting | None:
        is_present = peer == me or access.runs(peer, spec)
        return neighbours.states.get(peer, WORKING) if is_present else None

    def is_steady(peer: PeerId) -> bool:
        if peer == me:
            return neighbours.profile.tenure != Tenure.WORKSTATION
        hello = mesh.hello(peer)
        return hello is not None and tenure(hello.info) != Tenure.WORKSTATION

    def idle() -> list[PeerId]:
        latest = placer.offers.latest
        return [
            peer
            for peer in access.runners(latest, spec)
            if 0 < latest[peer].slots == latest[peer].free_slots
            and not neighbours.states.get(peer, WORKING).rests
        ]

    def can_watch() -> dict[PeerId, bool]:
        if Trait.PLACEHOLDERS not in spec.needs or (spec.placement and spec.placement.on):
            return {}
        watchers = placer.capacities.watchers(spec)
        return {peer: peer in watchers for peer in access.runners([me, *mesh.connected()], spec)}

    return MachineFacts(
        placer.offers.survey,
        offers,
        absent,
        lambda peer: series(placer.capacities.missing_shares(peer, spec)),
        state_of,
        is_steady,
        name_of=name_of,
        job=job,
        idle=idle,
        lacks_targets=lambda peer: bool(placer.capacities.missing_targets(peer, spec)),
        can_watch=can_watch,
        needs=needs_of(spec),
    )
