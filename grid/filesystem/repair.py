"""What the catalogue's leader does for the contents: it learns who has what, has copies made and
moved, and frees what has no name.

Rules:
- the holders' disks are the truth, and the catalogue follows them;
- a provisional branch deletes nothing: the other side may need it;
- a round does nothing but a survey unless something has changed or is due.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Final, TypeVar

import trio

from dht.core.identity import PeerId
from grid.filesystem.events import Collected, Content, Placed
from grid.filesystem.group import Group
from grid.filesystem.messages import BLOBS_MAX, Hold, Inventory, Release, Status
from grid.filesystem.peers import ANSWER_S, NoAnswer, Peers, each
from grid.filesystem.plan import Plan
from grid.filesystem.replica import CatalogueReplica
from grid.storage.blobs.blob import BlobId
from grid.storage.blobs.transfer import READ_S_PER_BYTE

T = TypeVar("T")

ROUND_S: Final = 3.0
IDLE_S: Final = 600.0
"""Between full rounds while nothing changes."""
GONE_S: Final = 10.0
"""Before a silent peer's copies are made anew: a restart shall move no data."""
GARBAGE_S: Final = 20.0
"""For those who have just looked up a file to fetch it, after it was removed or replaced."""
ORPHAN_S: Final = 86_400.0
"""Before a copy that the catalogue doesn't know is deleted: its writer died, or its history is
away.
"""
INVENTORY_PAGES_MAX: Final = 64
"""Of one peer: several times what a full catalogue needs."""


async def hold(peers: Peers, peer: PeerId, contents: Sequence[Content]) -> list[BlobId]:
    """Have a peer keep copies; return those that it has on disk. Raises NoAnswer."""
    timeout_s = ANSWER_S + sum(1 + content.size * READ_S_PER_BYTE for content in contents)
    held: list[BlobId] = await peers.ask(peer, Hold(tuple(contents)), list[BlobId], timeout_s)
    return held


async def run(group: Group, peers: Peers) -> None:
    """Repair whenever this peer leads, until cancelled."""
    while True:
        await trio.sleep(ROUND_S)
        if (replica := group.replica) is not None and replica.leads():
            repair = Repair(group, replica, peers)
            with suppress(NoAnswer):
                while replica.leads():
                    if not await repair.round():
                        await trio.sleep(ROUND_S)


class Repair:
    """One leadership's work."""

    def __init__(self, group: Group, replica: CatalogueReplica, peers: Peers) -> None:
        self._group = group
        self._replica = replica
        self._peers = peers
        holders = (peer for content in replica.state.contents.values() for peer in content.holders)
        self._seen_s = dict.fromkeys(holders, trio.current_time())
        self._garbage_s: dict[BlobId, float] = {}
        self._orphans_s: dict[PeerId, dict[BlobId, float]] = {}
        self._inventories: dict[PeerId, tuple[int, dict[BlobId, None]]] = {}
        self._settled: object = None

    async def round(self) -> bool:
        """Do what is due; return whether copies were made. Raises NoAnswer when it leads no
        more.
        """
        state = self._replica.state
        before, applied = list(state.contents.values()), self._replica.applied
        statuses = await self._peers.survey(self._replica.standing)
        now_s = trio.current_time()
        expected = {
            peer: at_s
            for peer, at_s in self._seen_s.items()
            if peer not in statuses and now_s - at_s < GONE_S
        }
        self._seen_s = expected | dict.fromkeys(statuses, now_s)
        situation = (
            applied,
            expected,
            now_s // IDLE_S,
            [(peer, each.version, each.stores) for peer, each in statuses.items()],
        )
        if situation == self._settled:
            return False
        known = await self._take_stock(before, statuses)
        plan = Plan(known)
        named = sorted(
            (state.contents[blob] for blob in state.links),
            key=lambda content: len(plan.kept(content)),
        )
        async for part in _Parts(named):
            for content in part:
                plan.repair(content, expected)
        if plan.uneven and not (
            plan.fetch or expected or state.awaited or self._garbage_waits(now_s)
        ):
            async for part in _Parts(named):
                for content in part:
                    plan.balance(content)
        if not state.awaited:
            await self._free(plan, known, now_s)
        made: list[BlobId] = []

        async def fetch(peer: PeerId) -> None:
            made.extend(await hold(self._peers, peer, plan.fetch[peer]))

        await each(plan.fetch, fetch)
        pending = (
            plan.fetch
            or (not state.awaited and (plan.drop or self._garbage_waits(now_s)))
            or len(known) < len(statuses)
        )
        self._settled = None if pending else situation
        return bool(made)

    def _garbage_waits(self, now_s: float) -> bool:
        return any(now_s - since_s < GARBAGE_S for since_s in self._garbage_s.values())

    async def _take_stock(
        self, before: list[Content], statuses: dict[PeerId, Status]
    ) -> dict[PeerId, Status]:
        """Record what peers have; return those that told. before: as the catalogue was before they
        were asked.
        """
        known: dict[PeerId, Status] = {}
        contents, now_s = self._replica.state.contents, trio.current_time()
        self._inventories = {
            peer: found for peer, found in self._inventories.items() if peer in statuses
        }
        earlier, self._orphans_s = self._orphans_s, {}

        async def compare(peer: PeerId) -> None:
            held = await self._inventory(peer, statuses[peer].version)
            async for lost in _Parts(
                [old.blob for old in before if peer in old.holders and old.blob not in held]
            ):
                await self._replica.commit(self._group.event(Placed(peer, lost=lost)))
            async for gained in _Parts(
                [blob for blob in held if blob in contents and peer not in contents[blob].holders]
            ):
                await self._replica.commit(self._group.event(Placed(peer, gained)))
            self._orphans_s[peer] = {
                blob: earlier.get(peer, {}).get(blob, now_s)
                for blob in held
                if blob not in contents
            }
            known[peer] = statuses[peer]

        await each(statuses, compare)
        return dict(sorted(known.items()))

    async def _inventory(self, peer: PeerId, version: int) -> dict[BlobId, None]:
        if peer not in self._inventories or self._inventories[peer][0] != version:
            held: list[BlobId] = []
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

    async def _free(self, plan: Plan, statuses: dict[PeerId, Status], now_s: float) -> None:
        """Delete surplus copies and garbage. All peers hear of garbage, for readers have cached
        it.
        """
        state = self._replica.state
        self._garbage_s = {
            blob: self._garbage_s.get(blob, now_s)
            for blob in state.contents
            if blob not in state.links
        }
        due = [
            state.contents[blob]
            for blob, since_s in self._garbage_s.items()
            if now_s - since_s >= GARBAGE_S
        ]
        done = [
            each.blob
            for each in due
            if not each.holders or now_s - self._garbage_s[each.blob] > ORPHAN_S
        ]
        garbage = [
            each.blob
            for each in due
            if not each.holders or any(peer in statuses for peer in each.holders)
        ]
        for peer in statuses:
            orphans = [
                blob for blob, at_s in self._orphans_s[peer].items() if now_s - at_s > ORPHAN_S
            ]
            if garbage or orphans:
                plan.drop[peer] += garbage + orphans

        async def release(peer: PeerId) -> None:
            async for blobs in _Parts(plan.drop[peer]):
                if self._replica.leads():
                    await self._peers.ask(peer, Release(blobs, statuses[peer].at_s))

        await each(plan.drop, release)
        async for blobs in _Parts(done):
            await self._replica.commit(self._group.event(Collected(blobs)))


class _Parts(AsyncIterator[tuple[T, ...]]):
    """A list in parts that fit a message. Other tasks, such as heartbeats, get their turn in
    between.
    """

    def __init__(self, items: Sequence[T]) -> None:
        self._left = (tuple(items[at : at + BLOBS_MAX]) for at in range(0, len(items), BLOBS_MAX))

    async def __anext__(self) -> tuple[T, ...]:
        await trio.lowlevel.checkpoint()
        for part in self._left:
            return part
        raise StopAsyncIteration
