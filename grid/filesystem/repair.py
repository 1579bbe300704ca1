"""Keeps the right number of copies of every file in `grid://`, and deletes unused contents.

`grid://` is the grid's shared filesystem. A file's content is a blob. The catalogue is the
replicated table that maps paths to blobs and lists the peers that hold each blob. The peer that
leads the catalogue works in rounds:

1. It asks every peer for its status. If nothing has changed and no work is due, the round ends
   here.
2. It compares each peer's list of copies with the catalogue. The peers' disks are the truth, so the
   catalogue is corrected to match them.
3. It plans which copies to add, move or drop (`plan.py`), starting with the blobs that have the
   fewest copies.
4. It has peers delete surplus copies, *garbage* (blobs to which no path refers any more) and
   *orphans* (copies that the catalogue does not know).
5. It has peers fetch the new copies.

After a network split, the catalogue may have continued without a majority of its replicas. Step 4
is skipped in that case, because the other side of the split may still need the blobs.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Final, TypeVar

import trio

from dht.core.identity import PeerId
from grid.filesystem.events import Collected, Content, Placed
from grid.filesystem.group import Group
from grid.filesystem.messages import BLOBS_MAX, Hold, Inventory, Release, Statuses
from grid.filesystem.peers import ANSWER_S, NoAnswer, Peers, each
from grid.filesystem.plan import PlacementPlan
from grid.filesystem.replica import CatalogueReplica
from grid.storage.blobs.blob import BlobId
from grid.storage.blobs.transfer import READ_S_PER_BYTE

T = TypeVar("T")

ROUND_S: Final = 3.0
"""The pause after a round that made no new copies."""
IDLE_S: Final = 600.0
"""The interval at which a round runs all its steps even though nothing has changed."""
GONE_S: Final = 10.0
"""The time for which a peer must be unreachable before its copies are replaced. The delay prevents
a mere restart of the peer from causing data to move.
"""
GARBAGE_S: Final = 20.0
"""The time for which a blob is kept after its last path was removed or replaced. A reader that has
just looked up the file can therefore still fetch the blob.
"""
ORPHAN_S: Final = 86_400.0
"""The time for which an orphan is kept. An orphan may just be left over from a writer that crashed.
But it may also belong to a catalogue on the other side of a network split, so this time is long.
"""
INVENTORY_PAGES_MAX: Final = 64
"""The maximum number of replies (pages) in which one peer's list of copies is fetched. It is
several times the number that a full catalogue needs.
"""


async def hold(peers: Peers, peer: PeerId, contents: Sequence[Content]) -> list[BlobId]:
    """Ask a peer to keep copies of `contents`, and return the blobs that it confirms. Raises
    `NoAnswer` if the request fails.
    """
    timeout_s = ANSWER_S + sum(1 + content.size * READ_S_PER_BYTE for content in contents)
    held: list[BlobId] = await peers.ask(peer, Hold(tuple(contents)), list[BlobId], timeout_s)
    return held


async def run(group: Group, peers: Peers) -> None:
    """Run rounds of repairs whenever this peer leads the catalogue, until cancelled."""
    while True:
        await trio.sleep(ROUND_S)
        if (replica := group.replica) is not None and replica.has_lease():
            repair = Repair(group, replica, peers)
            with suppress(NoAnswer):
                while replica.has_lease():
                    if not await repair.round():
                        await trio.sleep(ROUND_S)


class Repair:
    """The state that is kept between rounds. Each leadership of this peer has a new instance."""

    def __init__(self, group: Group, replica: CatalogueReplica, peers: Peers) -> None:
        self._group = group
        self._replica = replica
        self._peers = peers
        holders = (peer for content in replica.state.contents.values() for peer in content.holders)
        self._seen_s = dict.fromkeys(holders, trio.current_time())
        """The time at which each peer last answered, or at which the repairs began."""
        self._garbage_s: dict[BlobId, float] = {}
        """The time at which each blob was first seen without a path."""
        self._orphans_s: dict[PeerId, dict[BlobId, float]] = {}
        """The time at which each orphan was first seen on each peer."""
        self._inventories: dict[PeerId, tuple[int, dict[BlobId, None]]] = {}
        """Each peer's `Status.version`, and the copies that the peer had at that version."""
        self._idle_inputs: object = None
        """A summary of the last round's inputs if that round left nothing to do, or else None. A
        round with the same inputs ends after step 1.
        """

    async def round(self) -> bool:
        """Run one round, and return whether it made copies. Raises NoAnswer if leadership ends.

        The steps are numbered as at the top of this file. The catalogue learns of the new and the
        deleted copies only in step 2 of the next round.
        """
        state = self._replica.state
        # Step 1. The catalogue's entries are copied before the survey (see `_reconcile_holders`).
        contents_before = list(state.contents.values())
        applied = self._replica.applied
        # The request also carries `standing`, from which each peer learns who leads the catalogue.
        statuses = await self._peers.survey(self._replica.standing)
        now_s = trio.current_time()
        # These peers fell silent less than `GONE_S` ago, and may only be restarting.
        expected_back = {
            peer: at_s
            for peer, at_s in self._seen_s.items()
            if peer not in statuses and now_s - at_s < GONE_S
        }
        self._seen_s = expected_back | dict.fromkeys(statuses, now_s)
        # `applied` changes with the catalogue, and a peer's `version` with its copies. `stores` is
        # true if the peer accepts new copies. The quotient changes every `IDLE_S`, which forces a
        # full round.
        round_inputs = (
            applied,
            expected_back,
            now_s // IDLE_S,
            [(peer, status.version, status.stores) for peer, status in statuses.items()],
        )
        if round_inputs == self._idle_inputs:
            return False
        # Step 2. A peer that fails to send its list is left out of the rest of the round.
        inventoried_peers = await self._reconcile_holders(contents_before, statuses)
        # Step 3. `state.contents` has all known blobs, and `state.links` those that have a path.
        # `repair` and `balance` fill `plan.fetch` and `plan.drop`, which have a list for each peer.
        # A plan limits what each peer fetches, so the blobs nearest to being lost come first.
        # `kept` gives a blob's holders that are reachable and accept copies.
        plan = PlacementPlan(inventoried_peers)
        live_contents = sorted(
            (state.contents[blob] for blob in state.links),
            key=lambda content: len(plan.kept(content)),
        )
        async for batch in _Batches(live_contents):
            for content in batch:
                plan.repair(content, expected_back)
        # Balance only while disk usage is stable: no repair, returning peer or deletion is pending.
        # `state.awaited` is not empty while the catalogue continues without a majority.
        if plan.uneven and not (
            plan.fetch or expected_back or state.awaited or self._garbage_waits(now_s)
        ):
            async for batch in _Batches(live_contents):
                for content in batch:
                    plan.balance(content)
        # Step 4.
        if not state.awaited:
            await self._free(plan, inventoried_peers, now_s)
        # Step 5.
        copied_blobs: list[BlobId] = []

        async def fetch(peer: PeerId) -> None:
            copied_blobs.extend(await hold(self._peers, peer, plan.fetch[peer]))

        # `each` runs the calls concurrently, and ignores those that raise `NoAnswer`.
        await each(plan.fetch, fetch)
        # Failed requests and the ageing of garbage don't show in `round_inputs`. The next round
        # must therefore run in full if this one had any work, has garbage waiting or missed a list.
        has_more_work = (
            plan.fetch
            or (not state.awaited and (plan.drop or self._garbage_waits(now_s)))
            or len(inventoried_peers) < len(statuses)
        )
        self._idle_inputs = None if has_more_work else round_inputs
        return bool(copied_blobs)

    def _garbage_waits(self, now_s: float) -> bool:
        """Return whether some garbage is still too recent to be deleted."""
        return any(now_s - since_s < GARBAGE_S for since_s in self._garbage_s.values())

    async def _reconcile_holders(
        self, contents_before: list[Content], statuses: Statuses
    ) -> Statuses:
        """Correct the catalogue from the peers' lists of copies. Return the statuses of the peers
        that sent their lists.

        `contents_before` holds the catalogue's entries from before the peers were asked.
        Only copies in those entries can be recorded as lost. A copy that was made later might be
        missing from its peer's list just because the list is older than the copy.
        """
        inventoried_peers: Statuses = {}
        contents = self._replica.state.contents
        now_s = trio.current_time()
        self._inventories = {
            peer: inventory for peer, inventory in self._inventories.items() if peer in statuses
        }
        previous_orphans_s = self._orphans_s
        self._orphans_s = {}

        async def compare(peer: PeerId) -> None:
            held_blobs = await self._inventory(peer, statuses[peer].version)
            async for lost in _Batches(
                [
                    old.blob
                    for old in contents_before
                    if peer in old.holders and old.blob not in held_blobs
                ]
            ):
                await self._replica.commit(self._group.event(Placed(peer, lost=lost)))
            async for gained in _Batches(
                [
                    blob
                    for blob in held_blobs
                    if blob in contents and peer not in contents[blob].holders
                ]
            ):
                await self._replica.commit(self._group.event(Placed(peer, gained)))
            self._orphans_s[peer] = {
                blob: previous_orphans_s.get(peer, {}).get(blob, now_s)
                for blob in held_blobs
                if blob not in contents
            }
            inventoried_peers[peer] = statuses[peer]

        await each(statuses, compare)
        return dict(sorted(inventoried_peers.items()))

    async def _inventory(self, peer: PeerId, version: int) -> dict[BlobId, None]:
        """Return a peer's undamaged copies, which are cached until it reports a new `version`."""
        if peer not in self._inventories or self._inventories[peer][0] != version:
            held: list[BlobId] = []
            # The list is sorted. Each request names the last blob so far, or b"" at the start.
            for _ in range(INVENTORY_PAGES_MAX):
                if not (
                    page := await self._peers.ask(
                        peer, Inventory(held[-1] if held else b""), list[BlobId]
                    )
                ):
                    break
                held += page
            self._inventories[peer] = version, dict.fromkeys(held)
        return self._inventories[peer][1]

    async def _free(self, plan: PlacementPlan, inventoried_peers: Statuses, now_s: float) -> None:
        """Have peers delete surplus copies, garbage and orphans.

        All peers are told to delete a garbage blob, not only its recorded holders, because a peer
        that has read the blob may have cached it.
        """
        state = self._replica.state
        self._garbage_s = {
            blob: self._garbage_s.get(blob, now_s)
            for blob in state.contents
            if blob not in state.links
        }
        expired_contents = [
            state.contents[blob]
            for blob, since_s in self._garbage_s.items()
            if now_s - since_s >= GARBAGE_S
        ]
        # Expired garbage goes away in two rounds. In the first, the peers delete their copies. The
        # second finds that no holder is left, and removes the blob's record from the catalogue. If
        # a holder stays away, the record is removed after `ORPHAN_S`.
        blobs_to_forget = [
            content.blob
            for content in expired_contents
            if not content.holders or now_s - self._garbage_s[content.blob] > ORPHAN_S
        ]
        # The peers are asked to delete these blobs. One whose remaining holders are all absent is
        # left out, or it would be requested in vain in every round.
        garbage = [
            content.blob
            for content in expired_contents
            if not content.holders or any(peer in inventoried_peers for peer in content.holders)
        ]
        for peer in inventoried_peers:
            orphans = [
                blob for blob, at_s in self._orphans_s[peer].items() if now_s - at_s > ORPHAN_S
            ]
            if garbage or orphans:
                plan.drop[peer] += garbage + orphans

        async def release(peer: PeerId) -> None:
            async for blobs in _Batches(plan.drop[peer]):
                # A deposed leader's plan may be outdated. `at_s` is the time of the survey on the
                # peer's clock, which lets the peer keep a copy that a writer has asked for since.
                if self._replica.has_lease():
                    await self._peers.ask(peer, Release(blobs, inventoried_peers[peer].at_s))

        await each(plan.drop, release)
        async for blobs in _Batches(blobs_to_forget):
            await self._replica.commit(self._group.event(Collected(blobs)))


class _Batches(AsyncIterator[tuple[T, ...]]):
    """Iterates over a list in batches that fit into a message. Other trio tasks, such as the one
    that sends Raft's heartbeats, can run between the batches.
    """

    def __init__(self, items: Sequence[T]) -> None:
        self._left = (tuple(items[at : at + BLOBS_MAX]) for at in range(0, len(items), BLOBS_MAX))

    async def __anext__(self) -> tuple[T, ...]:
        await trio.lowlevel.checkpoint()
        for part in self._left:
            return part
        raise StopAsyncIteration
