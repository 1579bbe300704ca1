"""Proves that a peer received its tasks, directly or indirectly, from a job's leader.

Peers other than the leader that run a job's tasks are called helpers. Tasks are numbered within a
stage. Tasks move from peer to peer in grants. A grant is a list of task ranges, signed by the
giving peer.

**The problem.** A helper may pass tasks on to another helper without asking the leader. The leader
then gets results from a peer to which it never gave anything, and it must not accept them from just
any peer. The receiving helper, in turn, must not run tasks that the giver has made up.

**The approach.** A helper that passes tasks on also sends the grants through which it got them.
Together these form a chain of signatures that leads back to a leader. The receiver checks the
chain, and forwards it to the leader before it reports on the tasks.

**The invariants.**

- Each grant names an epoch (term of leadership). A chain's first grant is signed by the leader of
  that grant's epoch.
- Every later grant passes on only tasks that its signer was granted. A leader must have signed the
  hashes of the tasks' arguments.
- A grant stays valid after its epoch, so that work in progress survives a change of leader.

**An example.** Leader L grants tasks [0, 100) to B, and B grants [50, 100) to C. C sends L the
chain (L to B, B to C). L then accepts C's results for [50, 100). Had B granted [50, 200), C would
have refused the grant, because nothing shows that B ever held [100, 200).
"""

from __future__ import annotations

import random
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from dht.core.identity import BadSignature, PeerId
from grid.ipc.ranges import Range, RangeSet, StageRange, StageTasks, TaskRange
from grid.protocol import limits
from grid.protocol.codec import CodecError
from grid.protocol.errors import RefusedError
from grid.protocol.signed import GRANT_DOMAIN, Grant, Signed, open_signed

LINKS_MAX: Final = 128
"""The maximum number of grants in one chain. Verifying that many takes 10 ms. A helper passes on
about half of a range at a time, so ten grants shrink a range about a thousandfold. Few chains
therefore have more than ten grants.
"""
CHAIN_BYTES_MAX: Final = 128 << 10
"""The largest total size of a chain's grants. A chain must fit into one message together with the
tasks' arguments, so tasks whose chain exceeds this limit are not passed on.
"""
LEADERS_MAX: Final = 32
"""The number of past leaders whose grants stay valid. Tasks from an even older leader run again."""
RANGES_KEPT_MAX: Final = 1024
"""If a peer's tasks in one stage consist of more ranges than this, `GrantTable.trim` removes the
finished tasks to save memory.
"""

Leadership = tuple[bytes, int]
"""A peer's id, and an epoch in which that peer led the job."""


class Link(NamedTuple):
    """One grant of a chain, whose signature has been verified."""

    signer: PeerId
    grant: Grant
    signed: Signed

    def is_from(self, leaders: Container[Leadership]) -> bool:
        """Return True if one of `leaders` has signed the grant, in its own epoch."""
        return (self.signer, self.grant.epoch) in leaders

    def touches(self, tasks: Mapping[int, RangeSet]) -> bool:
        """Return whether the grant includes any of `tasks`, which maps stages to task numbers."""
        return any(
            stage in tasks and tasks[stage].touches(lo, hi) for stage, lo, hi in self.grant.works
        )


def fits(chain: Sequence[Signed]) -> bool:
    """Return whether a chain is short and small enough to be sent."""
    return (
        len(chain) <= LINKS_MAX and sum(len(signed.payload) for signed in chain) <= CHAIN_BYTES_MAX
    )


def open_chain(chain: Sequence[Signed], job: bytes) -> list[Link]:
    """Verify the signature of each grant, and return the decoded grants.

    This does not check that they lead back to a leader. Raises BadSignature or CodecError for a
    damaged grant, and RefusedError for a chain that is too long, a grant of another job, or an
    invalid range.
    """
    # The extra link is the new grant, which follows the chain that proves it.
    if len(chain) > LINKS_MAX + 1:
        raise RefusedError(f"a chain of {len(chain)} grants is too long (at most {LINKS_MAX + 1})")
    links = [Link(*open_signed(signed, GRANT_DOMAIN, Grant), signed) for signed in chain]
    for link in links:
        if link.grant.job != job or not all(
            0 <= lo < hi <= limits.TASKS_MAX for _, lo, hi in link.grant.works
        ):
            raise RefusedError("a grant belongs to another job, or has an invalid range of tasks")
    return links


def by_stage(works: Iterable[StageRange]) -> StageTasks:
    """Group ranges (stage, lo, hi) into one set of task numbers for each stage."""
    table: StageTasks = {}
    for stage, lo, hi in works:
        table.setdefault(stage, RangeSet()).add(lo, hi)
    return table


class GrantTable:
    """A record of the tasks that each peer is known to have been granted."""

    def __init__(self) -> None:
        self._granted: dict[bytes, StageTasks] = {}

    def __contains__(self, peer: bytes) -> bool:
        return peer in self._granted

    def add(self, peer: bytes, works: Iterable[StageRange]) -> None:
        """Record that `peer` was granted the ranges (stage, lo, hi) in `works`."""
        for stage, lo, hi in works:
            self._granted.setdefault(peer, {}).setdefault(stage, RangeSet()).add(lo, hi)

    def parts(self, peer: bytes, stage: int, lo: int, hi: int) -> list[Range]:
        """Return the parts of the range [lo, hi) of a stage that `peer` was granted."""
        ranges = self._granted.get(peer, {}).get(stage)
        return ranges.intersect(lo, hi) if ranges is not None and lo < hi else []

    def covers(self, peer: bytes, stage: int, lo: int, hi: int) -> bool:
        """Return whether the range [lo, hi) is not empty and `peer` was granted all of it."""
        return self.parts(peer, stage, lo, hi) == [(lo, hi)]

    def prove(
        self, peer: bytes, links: Iterable[Link], is_root: Callable[[Link, int], bool]
    ) -> None:
        """Follow a chain of grants, and record the tasks that it validly passes to `peer`.

        `is_root(link, stage)` must return whether a leader signed that grant for that stage. All
        tasks in such a grant are valid. In any other grant, a task is valid only if the signer was
        itself granted that task.
        """
        # Grants to intermediate peers go into a temporary table. Otherwise a sender could fill the
        # permanent table, `self`, with peers that the sender has invented.
        intermediate_grants = GrantTable()
        for link in links:
            for stage, lo, hi in link.grant.works:
                signer_ranges = [
                    *self.parts(link.signer, stage, lo, hi),
                    *intermediate_grants.parts(link.signer, stage, lo, hi),
                ]
                valid_ranges = [(lo, hi)] if is_root(link, stage) else signer_ranges
                table = self if link.grant.to == peer else intermediate_grants
                table.add(link.grant.to, ((stage, *part) for part in valid_ranges))

    def forget(self, is_over: Callable[[int], bool]) -> None:
        """Remove each stage if `is_over(stage)` returns True."""
        for table in self._granted.values():
            for stage in list(filter(is_over, table)):
                del table[stage]

    def withdraw(self, works: Iterable[StageRange]) -> None:
        """Remove these tasks from all entries, so that only a later grant covers them."""
        for stage, lo, hi in works:
            for table in self._granted.values():
                if stage in table:
                    table[stage].remove(lo, hi)

    def trim(self, stage: int, settled: RangeSet) -> None:
        """Remove a stage's finished tasks, `settled`, from entries that have too many ranges."""
        for table in self._granted.values():
            if stage in table and table[stage].ranges > RANGES_KEPT_MAX:
                for part in settled:
                    table[stage].remove(*part)


def check_chain(links: Sequence[Link], leaders: Container[Leadership]) -> None:
    """Raise RefusedError unless the last grant's tasks and arguments come from one of `leaders`."""
    grant = links[-1].grant
    table = GrantTable()
    table.prove(links[-1].signer, links[:-1], lambda link, stage: link.is_from(leaders))
    if not all(table.covers(links[-1].signer, *work) for work in grant.works):
        raise RefusedError("the grant passes on tasks that its signer was not granted")
    # `segments` refer by hash to the tasks' pickled arguments, which a helper must not substitute.
    leader_segments = {
        ref for link in links if link.is_from(leaders) for ref in link.grant.segments
    }
    if not leader_segments.issuperset(grant.segments):
        raise RefusedError("the grant has arguments that no leader has named")


def was_granted(
    peer: PeerId, chain: Sequence[Signed], job: bytes, leaders: Container[Leadership]
) -> bool:
    """Return whether `chain` is validly signed and passes any task from `leaders` to `peer`."""
    table = GrantTable()
    with suppress(RefusedError, BadSignature, CodecError):
        table.prove(
            peer,
            open_chain(chain, job),
            lambda link, stage: link.is_from(leaders),
        )
    return peer in table


class HeldChains:
    """The chains through which this helper received its tasks. Each ends with a grant to it."""

    def __init__(self) -> None:
        self._chains: list[list[Link]] = []
        self._latest: list[Link] = []

    def __iter__(self) -> Iterator[list[Link]]:
        return iter(self._chains)

    def add(self, links: list[Link]) -> None:
        """Store a chain that the caller has verified."""
        self._chains.append(links)
        self._latest = links

    def show(self, rng: random.Random) -> tuple[Signed, ...]:
        """Return one chain, as proof to another peer that this peer works on the job.

        A leader may start a chain and die before the job's log records its leadership. Other peers
        may then not recognize that leader, and would reject its chain. The returned chain is
        therefore chosen at random, so that repeated attempts find a valid one.

        If this peer holds no tasks, return the chain that it received last. This peer may still
        need a proof, because a task may still be running here after it was reassigned to another
        peer.
        """
        links = rng.choice(self._chains) if self._chains else self._latest
        return tuple(link.signed for link in links)

    def keep(self, held: Mapping[int, RangeSet]) -> None:
        """Drop the chains that grant none of the tasks in `held`."""
        self._chains = [links for links in self._chains if links[-1].touches(held)]

    def behind(self, works: Iterable[TaskRange]) -> tuple[Signed, ...]:
        """Return the grants which prove that this peer was given the tasks in `works`.

        If a task was granted more than once, its most recent chain is used.
        """
        unproved_tasks = by_stage(works)
        grants: list[Signed] = []
        for links in reversed(self._chains):
            if links[-1].touches(unproved_tasks):
                grants += [link.signed for link in links if link.touches(unproved_tasks)]
                for stage, lo, hi in links[-1].grant.works:
                    if stage in unproved_tasks:
                        unproved_tasks[stage].remove(lo, hi)
        return tuple(grants)
