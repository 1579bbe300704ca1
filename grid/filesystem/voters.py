"""Who keeps the catalogue: its leader makes voters of up to five peers, and replaces those that go.

Rules: one change at a time; a newcomer is a learner until it has caught up; a silent voter is
removed only for a replacement, or where more than three are left, since it may come back as it was.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from dht.core.identity import PeerId
from grid.filesystem.messages import VOTERS, Enlist, Status
from grid.filesystem.peers import NoAnswer, Peers
from grid.filesystem.replica import CatalogueReplica
from grid.replication import placement
from grid.replication.raft import effects as fx
from grid.replication.raft.messages import NodeId, config_of
from grid.replication.replica import boot_time_s

SILENT_S: Final = 10.0
"""A peer that merely restarts is back by then."""


async def mend(replica: CatalogueReplica, peers: Peers, statuses: dict[PeerId, Status]) -> bool:
    """Make the one change of members that is due. Return whether the group is as it should be."""
    raft, config = replica.raft, replica.raft.log.config
    if raft.log.config_index > raft.commit or not replica.leads():
        return False
    voters, learners = set(config.voters), set(config.learners)
    spare = _newcomers(replica, peers, statuses)
    for node, progress in raft.progress.items():
        status = statuses.get(PeerId(node.peer))
        replaceable = status is not None or spare or node in learners or len(voters) > 3
        if (status is not None and status.leaving) or (
            replaceable and boot_time_s() - progress.contact_s > SILENT_S
        ):
            replica.loop.push(fx.Change(config_of(voters - {node}, learners - {node})))
            return False
    for node in config.learners:
        if raft.caught_up(node):
            replica.loop.push(fx.Change(config_of(voters | {node}, learners - {node})))
        return False
    for peer in spare if len(voters) < VOTERS else ():
        with suppress(NoAnswer):
            newcomer = await peers.ask(peer, Enlist(replica.history, raft.term), NodeId | None)
            if newcomer is not None and newcomer.peer == peer:
                if raft.log.config == config:
                    replica.loop.push(fx.Change(config_of(voters, [newcomer])))
                return False
    if statuses[peers.me].leaving and len(voters) > 1:
        replica.loop.push(fx.Resign())
    return True


def _newcomers(
    replica: CatalogueReplica, peers: Peers, statuses: dict[PeerId, Status]
) -> list[PeerId]:
    started = {
        peer: placement.started_s(hello.info, float("inf"))
        for peer, status in statuses.items()
        if not status.leaving and (hello := peers.mesh.hello(peer)) is not None
    }
    return placement.newcomers(
        started, (PeerId(node.peer) for node in replica.raft.log.config.members)
    )
