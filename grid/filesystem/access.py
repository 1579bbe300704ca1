"""Decides which peer may make which request to `grid://`, the grid's shared file system.

The file names are kept in the catalogue, a table that several peers replicate with Raft. A member
of the grid is either a submitter, which may submit jobs, or a worker, which may not. `node.py`
checks every incoming request against `RULES`, and a request without a rule is refused.

Members of any role store files and replicate the catalogue. Otherwise a grid of one laptop and some
workers would lose its files whenever the laptop is closed. A worker can therefore become the
catalogue's leader, but its own claim to be the leader is never enough: other peers must confirm it.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from dht.core.identity import PeerId
from grid.filesystem import events, views
from grid.filesystem import messages as asked
from grid.filesystem.client import CatalogueClient
from grid.filesystem.events import Source
from grid.filesystem.group import ALONE_S, Group
from grid.filesystem.peers import NoAnswer, Peers
from grid.filesystem.replica import CatalogueReplica
from grid.protocol.signed import Signed
from grid.replication.replica import boot_time_s

WorksFor: TypeAlias = Callable[[PeerId, bytes, Sequence[Signed]], bool]
"""A function that returns whether a peer is working for a running job. Its arguments are the peer,
the job's id, and the grants (signed assignments of tasks) that the peer has received. The function
raises NoAnswer if it cannot decide.
"""


class Who(enum.Enum):
    """The groups of peers to which a request can be restricted."""

    MEMBER = "any member"
    SUBMITTER = "a submitter, which is a member that may submit jobs"
    JOB = "a submitter, or a peer that was given tasks of a running job"
    LEADER = "the catalogue's leader"
    REPLICA = "a submitter, the catalogue's leader, or a peer in the same Raft group as this peer"
    NOBODY = "no peer may request this operation; only the leader itself adds it to the log"


RULES: Final[dict[type, Who]] = {
    **dict.fromkeys(
        (
            asked.Survey,
            asked.List,
            asked.Locate,
            asked.Count,
            asked.Seen,
            asked.Inventory,
            asked.Chunk,
        ),
        Who.MEMBER,
    ),
    # Any member may send these, because they cannot change a file.
    **dict.fromkeys((asked.Found, asked.Hold, asked.Check), Who.MEMBER),
    asked.Enlist: Who.REPLICA,
    asked.Release: Who.LEADER,
    # A `Commit` request carries one of the following operations, and that operation's rule applies.
    **dict.fromkeys((events.Write, events.WritePacked, events.Remove, events.Rename), Who.JOB),
    events.Confirmed: Who.SUBMITTER,
    # A merge brings a separately started catalogue into this one. Any member may request a merge,
    # because a worker's merge cannot destroy files. If such a merge removes or replaces a file, the
    # old file is kept in the folder `lost+found`.
    events.Merge: Who.MEMBER,
    events.Placed: Who.NOBODY,
    events.Collected: Who.NOBODY,
}


@dataclass
class FileAccess:
    """Applies `RULES` to the requests that one peer receives."""

    peers: Peers
    group: Group
    catalogue: CatalogueClient
    works_for: WorksFor

    async def allows(self, peer: PeerId, request: asked.Request) -> bool:
        """Return whether `peer` may make this request. Raises NoAnswer if that cannot be decided at
        present.
        """
        action = request.event.operation if isinstance(request, asked.Commit) else request
        # Two cases are stricter than `RULES`: `Found(anyway=True)` abandons an unreachable
        # catalogue, and a forged view could steal a database password (see `views.py`).
        allowed_group = (
            Who.SUBMITTER
            if action == asked.Found(anyway=True) or _changes_views(action)
            else RULES.get(type(action), Who.NOBODY)
        )
        match allowed_group:
            case Who.SUBMITTER:
                return self.peers.may_submit(peer)
            case Who.JOB if isinstance(request, asked.Commit):
                return self.peers.may_submit(peer) or self.works_for(
                    peer, request.job, request.grants
                )
            case Who.LEADER:
                return await self.catalogue.is_leader(peer)
            case Who.REPLICA:
                members = (
                    self.group.replica.raft.log.config.members
                    if self.group.replica is not None
                    else ()
                )
                is_submitter_or_replica = self.peers.may_submit(peer) or peer in asked.peers_of(
                    members
                )
                return is_submitter_or_replica or await self.catalogue.is_leader(peer)
        return allowed_group is Who.MEMBER

    def source(self, peer: PeerId, replica: CatalogueReplica) -> Source:
        """Return the level of trust for a catalogue that `peer` asks to merge into ours.

        A peer starts a separate catalogue only after it has been cut off from the leader for
        `ALONE_S`. This method runs on the leader. A worker's catalogue can't be genuine if the
        worker was in contact with the leader within that time. The method then raises NoAnswer.
        """
        if self.peers.may_submit(peer):
            return Source.SUBMITTER
        since_s = boot_time_s() - ALONE_S
        # `match` is Raft's match index, which is 0 until the follower has stored an entry.
        if any(
            node.peer == peer and progress.match and progress.contact_s > since_s
            for node, progress in replica.raft.progress.items()
        ):
            raise NoAnswer(
                "the merge is refused, because its sender was recently following this leader"
            )
        return Source.WORKER


def _changes_views(operation: object) -> bool:
    """Return whether an operation changes the root folder itself, or the folder of SQL views or its
    contents. Only submitters may make such changes.
    """
    match operation:
        case events.Write(files):
            paths = tuple(path for path, _ in files)
        case events.Remove():
            paths = operation.paths
        case events.Rename(source, target):
            paths = source, target
        case _:
            return False
    return any(path.partition("/")[0] in ("", views.FOLDER) for path in paths)
