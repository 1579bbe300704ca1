"""Whose word about the catalogue counts. No I/O.

A member that may submit can change any file anyway, and is believed. A worker leads only if others
say so: it can't invite, so it has one voice. Peers that get the same answers come to the same
verdict, so two histories never wait for each other.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping

from dht.core.identity import PeerId
from grid.filesystem.messages import VOTERS, Standing, Status


def believed(
    statuses: Mapping[PeerId, Status], may_submit: Callable[[PeerId], bool]
) -> list[Standing]:
    """Return the standings in a survey, without those of doubtful leaders and their followers.

    A leader needs the most followers in its history, itself included. One of them must be a
    submitter, or they must be over half as many as the replicas that answer for any one history.
    """
    told = {
        peer: status.standing
        for peer, status in statuses.items()
        if status.standing and status.standing.node.peer == peer
    }
    most = min(
        VOTERS,
        max(Counter(each.history for each in told.values() if each.end[1]).values(), default=0),
    )
    followers: defaultdict[bytes, defaultdict[PeerId, list[PeerId]]] = defaultdict(
        lambda: defaultdict(list)
    )
    for peer, each in told.items():
        if each.leader is not None:
            followers[each.history][each.leader].append(peer)
    doubted: set[PeerId] = set()
    for peer, each in told.items():
        if each.leader == peer:
            own, rivals = followers[each.history][peer], followers[each.history].values()
            if len(own) < max(map(len, rivals)) or not (
                2 * len(own) > most or any(map(may_submit, own))
            ):
                doubted.update(own)
    return [each for peer, each in told.items() if peer not in doubted]


def best_leader(standings: Iterable[Standing]) -> Standing | None:
    """Return the standing of the leader whose history is to go on."""
    return min(
        (each for each in standings if each.leader == each.node.peer),
        key=lambda each: each.rank,
        default=None,
    )
