"""Who may ask what about files. What has no line here is refused.

Members of any role keep files and the catalogue, or a grid of one laptop and some workers would lose
both when the laptop closes. Raft believes its members: one that keeps the catalogue and lies about
its log can still change it.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import Final

from dht.core.identity import PeerId
from grid.filesystem import events
from grid.filesystem import messages as asked
from grid.filesystem.peers import Peers

VIEWS: Final = "views"
"""The folder of `grid view`. A view says to which server a password is sent, so no job's right covers it."""


class Who(enum.Enum):
    """Who may send a request."""

    MEMBER = "any member"
    SUBMITTER = "a member that may submit"
    JOB = "a submitter, or a peer that writes for a running job"
    LEADER = "a submitter, or the catalogue's leader"
    REPLICA = "a submitter, or a replica of another history"
    NOBODY = "only the leader, in its own log"


RULES: Final[dict[type, Who]] = {
    **dict.fromkeys((asked.Survey, asked.List, asked.Locate, asked.Count, asked.Seen, asked.Inventory, asked.Chunk), Who.MEMBER),
    **dict.fromkeys((asked.Found, asked.Enlist, asked.Hold, asked.Check), Who.MEMBER),  # they change no file
    asked.Release: Who.LEADER,
    # A Commit is judged by its operation.
    **dict.fromkeys((events.Write, events.Remove, events.Rename), Who.JOB),
    events.Confirmed: Who.SUBMITTER,
    events.Merge: Who.REPLICA,
    events.Placed: Who.NOBODY,
    events.Collected: Who.NOBODY,
}


async def allows(peer: PeerId, request: asked.Request, may_write: Callable[[PeerId, bytes], bool], peers: Peers) -> bool:
    """Return whether a peer may ask this. may_write: see `FileNode`."""
    what, job = (request.event.operation, request.job) if isinstance(request, asked.Commit) else (request, b"")
    who = Who.SUBMITTER if what == asked.Found(anyway=True) or _changes_views(what) else RULES.get(type(what), Who.NOBODY)
    if who in (Who.MEMBER, Who.NOBODY):
        return who is Who.MEMBER
    if may_write(peer, job if who is Who.JOB else b""):
        return True
    if who in (Who.SUBMITTER, Who.JOB):
        return False
    standings = {each: status.standing for each, status in (await peers.survey()).items() if status.standing}
    if who is Who.REPLICA:
        return peer in standings and peers.me in standings and standings[peer].history != standings[peers.me].history
    return peer == peers.me or any(each != peer and standing.leader == peer for each, standing in standings.items())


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
    return any(path.partition("/")[0] in ("", VIEWS) for path in paths)
