"""Who may ask what about files. What has no line here is refused.

Members of any role keep files and the catalogue, or a grid of one laptop and some workers would
lose both when the laptop closes. So a worker may come to lead it, but never by its own word
(`witnesses.py`).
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
"""Whether a peer was given work of a running job, by these grants. It raises NoAnswer if that is
open.
"""


class Who(enum.Enum):
    """Who may send a request."""

    MEMBER = "any member"
    SUBMITTER = "a member that may submit"
    JOB = "a submitter, or a peer that was given work of a running job"
    LEADER = "the catalogue's leader"
    REPLICA = (
        "a submitter, the catalogue's leader, or another member of the group of the replica here"
    )
    NOBODY = "only the leader, in its own log"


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
    **dict.fromkeys((asked.Found, asked.Hold, asked.Check), Who.MEMBER),  # they change no file
    asked.Enlist: Who.REPLICA,
    asked.Release: Who.LEADER,
    # A Commit is judged by its operation.
    **dict.fromkeys((events.Write, events.Remove, events.Rename), Who.JOB),
    events.Confirmed: Who.SUBMITTER,
    events.Merge: Who.MEMBER,  # see `Source`
    events.Placed: Who.NOBODY,
    events.Collected: Who.NOBODY,
}


@dataclass
class FileAccess:
    """Applies RULES on one peer."""

    peers: Peers
    group: Group
    catalogue: CatalogueClient
    works_for: WorksFor

    async def allows(self, peer: PeerId, request: asked.Request) -> bool:
        """Return whether a peer may ask this. Raises NoAnswer."""
        what = request.event.operation if isinstance(request, asked.Commit) else request
        who = (
            Who.SUBMITTER
            if what == asked.Found(anyway=True) or _changes_views(what)
            else RULES.get(type(what), Who.NOBODY)
        )
        match who:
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
                known = self.peers.may_submit(peer) or any(node.peer == peer for node in members)
                return known or await self.catalogue.is_leader(peer)
        return who is Who.MEMBER

    def source(self, peer: PeerId, replica: CatalogueReplica) -> Source:
        """Return as what a peer brings another history. Raises NoAnswer if it was not away for long
        enough to have one.
        """
        if self.peers.may_submit(peer):
            return Source.SUBMITTER
        since_s = boot_time_s() - ALONE_S
        if any(
            node.peer == peer and each.match and each.contact_s > since_s
            for node, each in replica.raft.progress.items()
        ):
            raise NoAnswer("the asker follows this history")
        return Source.WORKER


def _changes_views(what: object) -> bool:
    match what:
        case events.Write(files):
            paths = tuple(path for path, _ in files)
        case events.Remove():
            paths = what.paths
        case events.Rename(source, target):
            paths = source, target
        case _:
            return False
    return any(path.partition("/")[0] in ("", views.FOLDER) for path in paths)
