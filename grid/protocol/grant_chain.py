"""Who was granted which tasks, and the chains of signed grants that prove it.

Rules:
- a chain begins with a grant by the leader of the epoch that the grant names;
- any other grant passes on only what its signer was granted, with the arguments that a leader
  named;
- a grant outlasts its epoch, so that work which is under way survives a takeover. No I/O.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from dht.core.identity import BadSignature, PeerId
from grid.ipc.ranges import Range, RangeSet, TaskRange
from grid.protocol import limits
from grid.protocol.codec import CodecError
from grid.protocol.errors import RefusedError
from grid.protocol.signed import GRANT_DOMAIN, Grant, Signed, open_signed

LINKS_MAX: Final = 128
"""Grants in a chain: 10 ms to verify. Each steal halves a range, so few have more than ten."""
CHAIN_BYTES_MAX: Final = 128 << 10
"""Tasks with a longer chain are not passed on: it has to fit into a message beside their
arguments.
"""
LEADERS_MAX: Final = 32
"""Earlier leaders whose grants still count. Tasks that have outlasted more run again."""
RANGES_KEPT_MAX: Final = 1024
"""Of one peer and stage. Beyond that, settled tasks are forgotten."""

Leadership = tuple[bytes, int]
"""A peer, and an epoch that it led."""


class Link(NamedTuple):
    """A grant whose signature was checked."""

    signer: PeerId
    grant: Grant
    signed: Signed

    def touches(self, tasks: Mapping[int, RangeSet]) -> bool:
        """Return whether it grants any of these tasks, which are given by stage."""
        return any(
            stage in tasks and tasks[stage].touches(lo, hi) for stage, lo, hi in self.grant.works
        )


def fits(chain: Sequence[Signed]) -> bool:
    """Return whether a chain is within its bounds."""
    return (
        len(chain) <= LINKS_MAX and sum(len(signed.payload) for signed in chain) <= CHAIN_BYTES_MAX
    )


def open_chain(chain: Sequence[Signed], job: bytes) -> list[Link]:
    """Check each signature. Raises RefusedError, BadSignature, CodecError."""
    if len(chain) > LINKS_MAX + 1:
        raise RefusedError("too long a chain of grants")
    links = [Link(*open_signed(signed, GRANT_DOMAIN, Grant), signed) for signed in chain]
    for link in links:
        if link.grant.job != job or not all(
            0 <= lo < hi <= limits.TASKS_MAX for _, lo, hi in link.grant.works
        ):
            raise RefusedError("a grant of another job, or of no range of tasks")
    return links


def by_stage(works: Iterable[tuple[int, int, int]]) -> dict[int, RangeSet]:
    """Return the tasks of ranges (stage, lo, hi), by stage."""
    table: dict[int, RangeSet] = {}
    for stage, lo, hi in works:
        table.setdefault(stage, RangeSet()).add(lo, hi)
    return table


class GrantTable:
    """The tasks that each peer was granted."""

    def __init__(self) -> None:
        self._granted: dict[bytes, dict[int, RangeSet]] = {}

    def __contains__(self, peer: bytes) -> bool:
        return peer in self._granted

    def add(self, peer: bytes, works: Iterable[tuple[int, int, int]]) -> None:
        """The peer was granted these ranges (stage, lo, hi)."""
        for stage, lo, hi in works:
            self._granted.setdefault(peer, {}).setdefault(stage, RangeSet()).add(lo, hi)

    def parts(self, peer: bytes, stage: int, lo: int, hi: int) -> list[Range]:
        """Return what the peer was granted of [lo, hi)."""
        ranges = self._granted.get(peer, {}).get(stage)
        return ranges.intersect(lo, hi) if ranges is not None and lo < hi else []

    def covers(self, peer: bytes, stage: int, lo: int, hi: int) -> bool:
        """Return whether the peer was granted all of [lo, hi), and that is some task."""
        return self.parts(peer, stage, lo, hi) == [(lo, hi)]

    def prove(
        self, peer: bytes, links: Iterable[Link], is_root: Callable[[Link, int], bool]
    ) -> None:
        """Add what a chain grants to the peer. is_root: whether a link is a leader's word on a
        stage.
        """
        passed = GrantTable()  # apart, or a chain could fill this table with peers that it invents
        for link in links:
            for stage, lo, hi in link.grant.works:
                held = [
                    *self.parts(link.signer, stage, lo, hi),
                    *passed.parts(link.signer, stage, lo, hi),
                ]
                parts = [(lo, hi)] if is_root(link, stage) else held
                (self if link.grant.to == peer else passed).add(
                    link.grant.to, ((stage, *part) for part in parts)
                )

    def forget(self, is_over: Callable[[int], bool]) -> None:
        """Forget the stages that are over."""
        for table in self._granted.values():
            for stage in list(filter(is_over, table)):
                del table[stage]

    def trim(self, stage: int, settled: RangeSet) -> None:
        """Forget a stage's settled tasks where they take much room."""
        for table in self._granted.values():
            if stage in table and table[stage].ranges > RANGES_KEPT_MAX:
                for part in settled:
                    table[stage].remove(*part)


def check_chain(links: Sequence[Link], leaders: Container[Leadership]) -> None:
    """Raise RefusedError unless the tasks and arguments of the last grant go back to these
    leaders.
    """
    grant, table = links[-1].grant, GrantTable()
    table.prove(
        links[-1].signer, links[:-1], lambda link, stage: (link.signer, link.grant.epoch) in leaders
    )
    if not all(table.covers(links[-1].signer, *work) for work in grant.works):
        raise RefusedError("a grant of tasks that its giver was not granted")
    named = {
        ref
        for link in links
        if (link.signer, link.grant.epoch) in leaders
        for ref in link.grant.segments
    }
    if not named.issuperset(grant.segments):
        raise RefusedError("a grant with arguments that no leader has named")


def was_granted(
    peer: PeerId, chain: Sequence[Signed], job: bytes, leaders: Container[Leadership]
) -> bool:
    """Return whether a chain of true signatures brings some task from one of these leaders to the
    peer.
    """
    table = GrantTable()
    with suppress(RefusedError, BadSignature, CodecError):
        table.prove(
            peer,
            open_chain(chain, job),
            lambda link, stage: (link.signer, link.grant.epoch) in leaders,
        )
    return peer in table


class HeldChains:
    """The chains by which a helper holds its tasks. Each ends with a grant to it."""

    def __init__(self) -> None:
        self._chains: list[list[Link]] = []
        self._latest: list[Link] = []

    def __iter__(self) -> Iterator[list[Link]]:
        return iter(self._chains)

    def add(self, links: list[Link]) -> None:
        """Keep a chain that was checked."""
        self._chains.append(links)
        self._latest = links

    def show(self, rng: random.Random) -> tuple[Signed, ...]:
        """Return a chain, at random since one may begin with a leader that died before the log
        named it.

        If no task is held, return the latest: one that was taken away may still run.
        """
        links = rng.choice(self._chains) if self._chains else self._latest
        return tuple(link.signed for link in links)

    def keep(self, held: Mapping[int, RangeSet]) -> None:
        """Forget the chains that grant none of these tasks."""
        self._chains = [links for links in self._chains if links[-1].touches(held)]

    def behind(self, works: Iterable[TaskRange]) -> tuple[Signed, ...]:
        """Return what proves that these tasks were granted to this peer: the latest chain of
        each.
        """
        left = by_stage(works)
        found: list[Signed] = []
        for links in reversed(self._chains):
            if links[-1].touches(left):
                found += [link.signed for link in links if link.touches(left)]
                for stage, lo, hi in links[-1].grant.works:
                    if stage in left:
                        left[stage].remove(lo, hi)
        return tuple(found)
