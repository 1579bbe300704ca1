"""Decides whether to believe a peer that claims to lead the catalogue.

The catalogue is the replicated list of the files in grid://, the grid's shared file system. After a
network partition it can exist in several versions, called histories, each with its own Raft group.
Peers find the leader by asking all others for their status (`survey` in `peers.py`). Each peer
answers with a `Standing`, which names its history and its leader. Any peer could falsely report
that it leads, so that other peers would send it their requests and merge their histories into the
false leader's. `group.py` and `client.py` therefore filter the answers through this module.

A peer with the submit role may change any file anyway, so a leader is credible if one such peer
follows it. A leader with only the worker role (the right to run tasks) needs other peers to follow
it. It cannot fake those followers, because a worker cannot invite new members to the grid.

The verdict depends only on those answers, so peers with the same answers agree. This
prevents a deadlock in which two histories each wait for the other to give way. This module does no
I/O.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping

from dht.core.callbacks import PeerPredicate
from dht.core.identity import PeerId
from grid.filesystem.messages import VOTERS, Standing, Status


def believed(statuses: Mapping[PeerId, Status], may_submit: PeerPredicate) -> list[Standing]:
    """Return the standings in a survey, except those of doubtful leaders and their followers.

    A leader counts as one of its own followers. Its claim is accepted only if no rival in its
    history has more followers, and if at least one of these conditions holds:

    - One of its followers has the submit role.
    - It has more than n / 2 followers, where n is the number of replicas in the largest Raft group.
      Only replicas that answered the survey are counted, up to `VOTERS` for each group.

    This stops a lone worker from declaring itself the leader.
    """
    # A peer may report only on its own replica.
    standings = {
        peer: status.standing
        for peer, status in statuses.items()
        if status.standing and status.standing.node.peer == peer
    }
    # `end[1]` is the index of a replica's last entry, so replicas with empty logs don't count.
    largest_group = min(
        VOTERS,
        max(
            Counter(
                standing.history for standing in standings.values() if standing.end[1]
            ).values(),
            default=0,
        ),
    )
    # The followers, by history and then by leader.
    followers: defaultdict[bytes, defaultdict[PeerId, list[PeerId]]] = defaultdict(
        lambda: defaultdict(list)
    )
    for peer, standing in standings.items():
        if standing.leader is not None:
            followers[standing.history][standing.leader].append(peer)
    doubted_peers: set[PeerId] = set()
    for peer, standing in standings.items():
        if standing.leader == peer:
            supporters = followers[standing.history][peer]
            follower_lists = followers[standing.history].values()
            has_most_followers = len(supporters) >= max(map(len, follower_lists))
            is_credible = has_most_followers and (
                2 * len(supporters) > largest_group or any(map(may_submit, supporters))
            )
            if not is_credible:
                doubted_peers.update(supporters)
    return [standing for peer, standing in standings.items() if peer not in doubted_peers]


def best_leader(standings: Iterable[Standing]) -> Standing | None:
    """Return the standing of the best-ranked history's leader, or None if no peer leads."""
    return min(
        (each for each in standings if each.leader == each.node.peer),
        key=lambda each: each.rank,
        default=None,
    )
