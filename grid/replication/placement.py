"""Who holds a job's replicas: the peers that have been up for longest, which is the best predictor
of who stays.

Rules: the submitter's peer is always first. Of the others, only those that may run the job
are offered here; in small grids all of them are chosen. Ties are decided by
id, so that all who know the same peers choose alike. A peer's age is its own claim: lying about it
gains work, but no rights. No I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated

import msgspec

from dht.core.identity import PeerId
from grid.protocol import codec
from grid.protocol.codec import CodecError
from grid.protocol.policy import Policy


class _Info(codec.Struct, frozen=True):
    """The field `info` of a peer's hello. Fields are only added at the end, with a default."""

    started_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    policy: Policy = Policy()


def hello_info(started_s: float, policy: Policy | None = None) -> bytes:
    """Return the `info` of a peer that has run since `started_s` (unix time)."""
    return codec.encode(_Info(started_s, policy or Policy()))


def policy(info: bytes) -> Policy:
    """Return the policy of the peer with this hello; one that can't be read allows nothing."""
    try:
        return codec.decode(info, _Info).policy
    except CodecError:
        return Policy(sandbox=False)


def started_s(info: bytes, now_s: float) -> float:
    """Return since when the peer with this hello runs; if it does not say, it has just started."""
    try:
        found = codec.decode(info, _Info)
    except CodecError:
        return now_s
    return min(found.started_s or now_s, now_s)


def by_age(started: Mapping[PeerId, float]) -> list[PeerId]:
    """Return the peers, oldest first."""
    return sorted(started, key=lambda peer: (started[peer], peer))


def choose(me: PeerId, started: Mapping[PeerId, float], count: int) -> list[PeerId]:
    """Return at most `count` peers for a job that `me` submits: itself, then the oldest others."""
    others = [peer for peer in by_age(started) if peer != me]
    return [me, *others[: max(0, count - 1)]]


def newcomers(
    started: Mapping[PeerId, float], members: Iterable[PeerId], not_now: Iterable[PeerId] = ()
) -> list[PeerId]:
    """Return who may join a group of these members, best first."""
    out = {*members, *not_now}
    return [peer for peer in by_age(started) if peer not in out]
