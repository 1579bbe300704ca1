"""Who shall hold copies of a job's blobs: what is kept where, and which peers the leader asks next.

Rules:
- a copy counts when a peer that was asked to keep the blob said that it does (on its disk), and
  only while that peer is connected;
- what is missing is asked for at once, inputs, code and outcome before results: of peers that have
  the bytes already, then of the job's replicas, which are where a later leader looks, and of other
  connected peers only when those don't suffice;
- a blob that no connected peer is known to have is looked for at the replicas;
- what was asked for and is not answered is bounded, and a peer that refuses is left alone a while.
Deterministic: time is an argument, in seconds of any clock. No I/O.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from dht.core.identity import PeerId

COPY_BYTES_PER_S: Final = 100e6
"""What a gigabit network copies: assumed until copies were made. Results that were made faster than
they are copied have no second copy."""
MEASURED_BYTES_MIN: Final = 64 << 10
"""Shorter copies tell of a link's delay, not of how much it carries."""
ASKED_S: Final = 2.0
"""So many seconds' worth of copies is asked of a peer at a time: what tasks need waits no
longer.
"""
RESULT_COPIES: Final = 2
"""Holders of a result that took longer to make than to copy: one may be lost at any time."""
BLOBS_MAX: Final = 1 << 16
"""Results watched per job, about 40 MB of tables; further ones have no second copy."""
HOLDERS_MAX: Final = 32
"""Peers remembered as having the bytes of one blob, and considered for it beside the replicas."""
SOURCES_MAX: Final = 8
"""Peers named to copy from in one order."""
SCAN_MAX: Final = 256
"""Blobs looked at for one plan, so that a plan's cost does not grow with what waits."""
ASKS_MAX: Final = 64
"""Blobs asked for and not answered for, of all peers."""
ASKS_PER_PEER_MAX: Final = 16
"""Of one peer: one message's worth, enough to hide its round trip."""
ASKED_BYTES_PER_PEER_MAX: Final = 64 << 20
"""The same in bytes; a single blob may be larger."""
PATIENCE_S: Final = 15.0
"""For an answer, whatever was asked for, and"""
PATIENCE_BYTES_PER_S: Final = 1e6
"""for each byte that the peer was asked to copy: slower than this counts as no answer, or than a
quarter of what copies take on this network."""
BLOB_PAUSE_S: Final = 30.0
"""Before a peer that refused a blob, or gave no answer, is asked for that one again."""
PEER_PAUSE_S: Final = 0.5
PEER_PAUSE_S_MAX: Final = 60.0
"""Before a peer that refused is asked for anything else; doubles with each refusal in a row."""


@dataclass(frozen=True, slots=True)
class Order:
    """`peer` shall keep these (blob, size), copied from `sources` or from the leader."""

    peer: PeerId
    blobs: tuple[tuple[bytes, int], ...]
    sources: tuple[PeerId, ...]


@dataclass(slots=True)
class _Peer:
    """A connected one."""

    asks: int = 0
    asked_bytes: int = 0
    refusals: int = 0
    paused_until_s: float = 0.0


class _Asked(NamedTuple):
    """An answer that is waited for. bytes: asked of the peer by then, this blob included."""

    until_s: float
    since_s: float
    bytes: int


@dataclass(slots=True)
class _Blob:
    size: int
    vital: bool
    copies: int
    # each of these shall hold it, besides `copies`
    required: dict[PeerId, None] = field(default_factory=dict)
    holders: dict[PeerId, None] = field(default_factory=dict)  # keep it, and are connected
    near: dict[PeerId, None] = field(default_factory=dict)  # may have the bytes, connected or not
    # whether there was somebody to copy from then
    asked: dict[PeerId, bool] = field(default_factory=dict)
    # until when the peer is not asked for this blob
    paused: dict[PeerId, float] = field(default_factory=dict)

    @property
    def missing(self) -> int:
        return self.copies - len(self.holders) - len(self.asked)

    @property
    def complete(self) -> bool:
        """Enough peers keep the blob or were asked to."""
        return self.missing <= 0 and all(
            peer in self.holders or peer in self.asked for peer in self.required
        )


class CopyPlan:
    """One job's table, on its leader. `me` is asked to keep its copies like other peers."""

    def __init__(self, me: PeerId) -> None:
        self.me = me
        self._peers: dict[PeerId, _Peer] = {}
        self._replicas: tuple[PeerId, ...] = ()
        self._blobs: dict[bytes, _Blob] = {}
        self._results = 0
        # blobs that the peer was asked for or said to have
        self._known_at: dict[PeerId, dict[bytes, None]] = {}
        self._asked: dict[tuple[PeerId, bytes], _Asked] = {}
        self._bytes_per_s = math.inf  # of copies so far; infinity: none was made
        # to be looked at: vital ones, results
        self._open: tuple[dict[bytes, None], dict[bytes, None]] = ({}, {})
        self._blocked: dict[bytes, None] = {}  # nobody can be asked now for what they lack
        self._retry_s = math.inf  # when somebody can
        self._unseen = False
        self.up(me)

    # ---- peers ----

    def up(self, peer: PeerId) -> None:
        """The peer is connected: it may hold what it held before."""
        if peer not in self._peers:
            self._peers[peer] = _Peer()
            for name in self._known_at.get(peer, ()):
                blob = self._blobs[name]
                blob.paused.pop(peer, None)
                if peer in blob.near:
                    blob.paused.clear()  # there is somebody to copy from
                self._look_at(name)
            self._unblock()

    def down(self, peer: PeerId) -> None:
        """The connection ended: its copies don't count until it is back and says so again."""
        if peer != self.me and self._peers.pop(peer, None) is not None:
            for name in self._known_at.get(peer, ()):
                blob = self._blobs[name]
                if self._end_ask(peer, name) is not None or peer in blob.holders:
                    blob.holders.pop(peer, None)
                    blob.near[peer] = None
                self._look_at(name)

    def set_replicas(self, replicas: Iterable[PeerId]) -> None:
        """The job's replica set, which is asked first."""
        self._replicas = tuple(replicas)
        self._unblock()

    def others(self, name: bytes) -> Iterator[PeerId]:
        """Return some connected peers, differently ordered per blob to spread the load."""
        return islice(_rotated(tuple(self._peers), name), HOLDERS_MAX)

    # ---- blobs ----

    def add(
        self,
        name: bytes,
        size: int,
        copies: int,
        *,
        vital: bool = False,
        near: Iterable[PeerId] = (),
    ) -> bool:
        """Watch a blob, or want more copies. near: who has it. False: the table is full."""
        blob = self._blobs.get(name)
        if blob is None:
            if not vital and self._results >= BLOBS_MAX:
                return False
            blob = self._blobs[name] = _Blob(size, vital, copies)
            self._results += not vital
        elif vital and not blob.vital:
            blob.vital = True
            self._results -= 1
            self._open[1].pop(name, None)
        blob.copies = max(blob.copies, copies)
        for peer in near:
            self.said(peer, name)
        self._look_at(name)
        return True

    def discard(self, name: bytes) -> list[PeerId] | None:
        """Remove a blob and return which connected peers may have it; None: it is vital, and
        stays.
        """
        if name not in self._blobs:
            return []
        return None if self._blobs[name].vital else list(filter(self.is_up, self.remove(name)))

    def remove(self, name: bytes) -> list[PeerId]:
        """Watch a blob no more. Return who may have it."""
        peers = [peer for peer, names in self._known_at.items() if name in names]
        for peer in peers:
            self._end_ask(peer, name)
            del self._known_at[peer][name]
        self._close(name)
        self._results -= not self._blobs.pop(name).vital
        return peers

    def require(self, name: bytes, peers: Iterable[PeerId]) -> None:
        """Each of these peers shall hold the blob (which is watched)."""
        self._blobs[name].required.update(dict.fromkeys(peers))
        self._look_at(name)

    def said(self, peer: PeerId, name: bytes) -> None:
        """The peer has the bytes, though nobody asked it to keep them."""
        blob = self._blobs.get(name)
        if blob is None or peer in blob.holders or peer in blob.near:
            return
        if len(blob.near) >= HOLDERS_MAX:
            del blob.near[next(iter(blob.near))]
        if not self._sources(blob):
            blob.paused.clear()  # whoever refused had nobody to copy from
        blob.near[peer] = None
        self._known_at.setdefault(peer, {})[name] = None
        self._look_at(name)

    # ---- answers ----

    def kept(self, peer: PeerId, name: bytes, now_s: float) -> None:
        """The peer says that it keeps the blob. That counts as a copy only if it was asked to."""
        blob = self._blobs.get(name)
        if blob is None or peer not in self._peers:
            return
        asked = self._asked.get((peer, name))
        if (
            asked is not None
            and peer != self.me
            and peer not in blob.near
            and asked.bytes >= MEASURED_BYTES_MIN
        ):
            speed = asked.bytes / max(now_s - asked.since_s, 1e-6)
            self._bytes_per_s = (
                speed if self._bytes_per_s == math.inf else (3 * self._bytes_per_s + speed) / 4
            )
        if self._end_ask(peer, name) is None and peer not in blob.paused:
            self.said(peer, name)
            return
        if not self._sources(blob):
            blob.paused.clear()
        self._peers[peer].refusals = 0
        blob.paused.pop(peer, None)
        blob.near.pop(peer, None)
        blob.holders[peer] = None
        self._look_at(name)

    def refused(self, peer: PeerId, name: bytes, now_s: float) -> None:
        """The peer can't keep the blob, and does not hold it."""
        blob = self._blobs.get(name)
        if blob is None:
            return
        blob.holders.pop(peer, None)
        blob.near.pop(peer, None)
        could_copy = self._end_ask(peer, name)
        # else it can copy the blob only now
        if could_copy or (could_copy is False and not self._sources(blob)):
            self._pause(peer, blob, now_s)
        self._look_at(name)

    # ---- what to do ----

    def plan(self, now_s: float) -> list[Order]:
        """Whom to ask now for what: the asks are taken as made."""
        for (peer, name), asked in list(self._asked.items()):
            if asked.until_s <= now_s:
                blob = self._blobs[name]
                blob.near[peer] = None  # it may have copied the blob all the same
                self._end_ask(peer, name)
                self._pause(peer, blob, now_s)
                self._look_at(name)
        if self._retry_s <= now_s:
            self._unblock()
        asks: dict[PeerId, list[bytes]] = {}
        blocked = len(self._blocked)
        for queue in self._open:
            for name in list(islice(queue, SCAN_MAX)):
                if len(self._asked) >= ASKS_MAX:
                    break
                self._place(name, asks, now_s)
        # they took the place of others
        self._unseen = len(self._blocked) > blocked and any(self._open)
        return [self._order(peer, names) for peer, names in asks.items()]

    def wake_s(self) -> float:
        """When `plan` may have something new though nothing happened; infinity: never."""
        if self._unseen:
            return -math.inf
        return min(
            self._retry_s, min((asked.until_s for asked in self._asked.values()), default=math.inf)
        )

    # ---- look ----

    @property
    def bytes_per_s(self) -> float:
        """What copies take on this network."""
        return min(self._bytes_per_s, COPY_BYTES_PER_S)

    @property
    def uncopied_bytes(self) -> int:
        """Size of the blobs that have fewer copies than they shall have."""
        lacking = {name for peer, name in self._asked if peer != self.me}.union(
            *self._open, self._blocked
        )
        return sum(self._blobs[name].size for name in lacking)

    def __contains__(self, name: bytes) -> bool:
        return name in self._blobs

    def sizes(self) -> dict[bytes, int]:
        """Return the watched blobs."""
        return {name: blob.size for name, blob in self._blobs.items()}

    def is_up(self, peer: PeerId) -> bool:
        """Whether the peer is connected."""
        return peer in self._peers

    def keeps(self, peer: PeerId, name: bytes) -> bool:
        """Whether the peer is connected and has said that it keeps the blob."""
        blob = self._blobs.get(name)
        return blob is not None and peer in blob.holders

    def holders(self, name: bytes) -> list[PeerId]:
        """Connected peers that have the blob, those first that keep it."""
        blob = self._blobs.get(name)
        return self._sources(blob) if blob is not None else []

    # ---- choosing ----

    def _place(self, name: bytes, asks: dict[PeerId, list[bytes]], now_s: float) -> None:
        """Ask for what a blob lacks, as far as possible."""
        blob = self._blobs[name]
        sourced = bool(self._sources(blob))
        missing = blob.missing
        no_room = False
        for peer in self._candidates(name, blob, sourced):
            if sourced and missing <= 0 and peer not in blob.required:
                break
            known = self._peers.get(peer)
            if known is None or peer in blob.holders or peer in blob.asked:
                continue
            free_s = max(known.paused_until_s, blob.paused.get(peer, 0.0))
            if free_s > now_s:
                self._retry_s = min(self._retry_s, free_s)
            elif known.asks < ASKS_PER_PEER_MAX and (
                not known.asks
                or known.asked_bytes + blob.size
                <= min(ASKED_BYTES_PER_PEER_MAX, ASKED_S * self.bytes_per_s)
            ):
                known.asks += 1
                known.asked_bytes += blob.size
                blob.asked[peer] = sourced
                patience_s = PATIENCE_S + known.asked_bytes / min(
                    PATIENCE_BYTES_PER_S, self.bytes_per_s / 4
                )
                self._asked[peer, name] = _Asked(now_s + patience_s, now_s, known.asked_bytes)
                self._known_at.setdefault(peer, {})[name] = None
                asks.setdefault(peer, []).append(name)
                missing -= 1
            else:
                no_room = True
                # waiting for it is cheaper than a copy to a third peer
                missing -= peer in blob.near
        self._close(name)
        if not blob.complete:
            (self._open[not blob.vital] if no_room else self._blocked)[name] = None

    def _candidates(self, name: bytes, blob: _Blob, sourced: bool) -> Iterator[PeerId]:
        """Whom to ask, best first."""
        yield from list(blob.required)
        yield from list(blob.near)
        yield from _rotated(self._replicas, name)
        if sourced:
            yield from self.others(name)

    def _order(self, peer: PeerId, names: Sequence[bytes]) -> Order:
        sources = dict.fromkeys(
            source for name in names for source in self._sources(self._blobs[name])
        )
        named = tuple(
            islice((source for source in sources if source not in (peer, self.me)), SOURCES_MAX)
        )
        return Order(peer, tuple((name, self._blobs[name].size) for name in names), named)

    def _sources(self, blob: _Blob) -> list[PeerId]:
        return [*blob.holders, *(peer for peer in blob.near if peer in self._peers)]

    # ---- bookkeeping ----

    def _end_ask(self, peer: PeerId, name: bytes) -> bool | None:
        """An ask has ended. Returns whether the peer could copy the blob; None: it wasn't asked."""
        blob = self._blobs[name]
        if self._asked.pop((peer, name), None) is not None and peer in self._peers:
            self._peers[peer].asks -= 1
            self._peers[peer].asked_bytes -= blob.size
        return blob.asked.pop(peer, None)

    def _pause(self, peer: PeerId, blob: _Blob, now_s: float) -> None:
        blob.paused[peer] = now_s + BLOB_PAUSE_S
        known = self._peers.get(peer)
        if known is not None and self._sources(blob):
            known.paused_until_s = now_s + min(PEER_PAUSE_S * 2**known.refusals, PEER_PAUSE_S_MAX)
            known.refusals = min(known.refusals + 1, 16)

    def _look_at(self, name: bytes) -> None:
        """Something about the blob changed: have `plan` look at it if it lacks anything."""
        self._close(name)
        blob = self._blobs[name]
        if not blob.complete:
            self._open[not blob.vital][name] = None

    def _close(self, name: bytes) -> None:
        for table in (*self._open, self._blocked):
            table.pop(name, None)

    def _unblock(self) -> None:
        self._retry_s = math.inf
        for name in list(self._blocked):
            self._look_at(name)


def _rotated(peers: Sequence[PeerId], name: bytes) -> Iterator[PeerId]:
    """All of them, beginning at one that the blob's name decides."""
    start = int.from_bytes(name[:4]) % len(peers) if peers else 0
    yield from peers[start:]
    yield from peers[:start]
