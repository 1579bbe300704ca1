"""Tests the choice of the peers that hold the copies of a file."""

from __future__ import annotations

from dht.core.identity import PeerId
from grid.filesystem.events import Content
from grid.filesystem.messages import Status
from grid.filesystem.plan import PlacementPlan

BORROWED, *STEADY = PEERS = [PeerId(bytes([number]) * 20) for number in range(4)]
STATUSES = {
    peer: Status(
        None,
        knows_files=True,
        leaving=False,
        used_bytes=peer[0] << 20,
        quota_bytes=1 << 30,
        damaged=0,
        checking=False,
        version=0,
        at_s=0.0,
        is_borrowed=not peer[0],
    )
    for peer in PEERS
}


def test_borrowed_peer_gets_a_copy_last_and_loses_it_first_although_it_is_emptiest():
    plan = PlacementPlan(STATUSES)
    assert plan.targets(Content(bytes(32), 100, ())) == [*STEADY, BORROWED]
    plan.balance(Content(bytes(32), 100, tuple(STEADY)))
    plan.repair(Content(bytes(32), 100, tuple(PEERS)), ())
    assert (list(plan.fetch), list(plan.drop)) == ([], [BORROWED])
