"""Chooses the peers that hold the copies of a replicated log.

Workstations (machines that someone works at) come after ordinary machines, and borrowed machines
come last (see `Tenure`). Within each class, the peers with the longest uptime are preferred,
because past uptime is the best predictor of which peers will stay. Ties are broken by peer id, so
that all peers with the same information make the same choice. For a new job, the submitting peer is
always chosen first. Callers pass in only the peers that are eligible, and in a small grid all of
those are chosen.

Each peer states its own start time in its hello, the first message on a connection. This module
also encodes and decodes that part of the hello. The time is not verified, because a peer that lies
about it gains only more work and no rights. This module does no I/O.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping
from typing import Annotated, TypeAlias

import msgspec

from dht.core.identity import PeerId
from grid.protocol import codec
from grid.protocol.codec import CodecError
from grid.protocol.job import JobSpec
from grid.protocol.policy import Policy


class Tenure(enum.IntEnum):
    """The terms on which a machine serves the grid. A higher one makes it a later choice."""

    STEADY = 0
    WORKSTATION = 1
    """The machine works only while it is idle, or at certain hours."""
    BORROWED = 2
    """The machine will leave at a set time."""


MayRun: TypeAlias = Callable[[PeerId, JobSpec], bool]
"""Returns True if a peer may take part in a job."""
Rank: TypeAlias = tuple[Tenure, float]
"""A peer's tenure and its Unix start time. The peer with the lowest rank is chosen first."""


class _Info(codec.Struct, frozen=True):
    """The content of a hello's `info` field. New fields must go at the end and have a default."""

    started_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    policy: Policy = Policy()
    is_desk: bool = False
    is_borrowed: bool = False


def hello_info(
    started_s: float, policy: Policy | None = None, tenure: Tenure = Tenure.STEADY
) -> bytes:
    """Return the `info` field for the hello of a peer that started at the Unix time `started_s`."""
    marks = tenure == Tenure.WORKSTATION, tenure == Tenure.BORROWED
    return codec.encode(_Info(started_s, policy or Policy(), *marks))


def _decoded(info: bytes) -> _Info:
    try:
        return codec.decode(info, _Info)
    except CodecError:
        return _Info(policy=Policy(sandbox=False))


def tenure(info: bytes) -> Tenure:
    """Return the tenure in a hello's `info` field. A peer that states none is steady."""
    fields = _decoded(info)
    if fields.is_borrowed:
        return Tenure.BORROWED
    return Tenure.WORKSTATION if fields.is_desk else Tenure.STEADY


def policy(info: bytes) -> Policy:
    """Return the policy in a hello's `info` field, which says whose jobs the peer runs.

    If the field cannot be decoded, return a policy that allows nothing.
    """
    return _decoded(info).policy


def started_s(info: bytes, now_s: float) -> float:
    """Return the start time in a hello's `info` field.

    If that time is missing or lies in the future, return `now_s`.
    """
    return min(_decoded(info).started_s or now_s, now_s)


def rank(info: bytes, now_s: float) -> Rank:
    """Return the rank of the peer whose hello has this `info` field."""
    return tenure(info), started_s(info, now_s)


def by_rank(ranks: Mapping[PeerId, Rank]) -> list[PeerId]:
    """Return the peers, best first."""
    return sorted(ranks, key=lambda peer: (ranks[peer], peer))


def choose(me: PeerId, ranks: Mapping[PeerId, Rank], count: int) -> list[PeerId]:
    """Return up to `count` peers for a job that `me` submits: `me`, then the others by rank."""
    others = [peer for peer in by_rank(ranks) if peer != me]
    return [me, *others[: max(0, count - 1)]]


def newcomers(
    ranks: Mapping[PeerId, Rank], members: Iterable[PeerId], not_now: Iterable[PeerId] = ()
) -> list[PeerId]:
    """Return the peers that are neither in `members` nor in `not_now`, best first."""
    excluded = {*members, *not_now}
    return [peer for peer in by_rank(ranks) if peer not in excluded]
