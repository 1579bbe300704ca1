"""Decides which peers should keep copies of a job's blobs.

If a job's blob exists on only one machine, losing that machine loses the blob. The job's leader
therefore asks other peers to keep copies. `CopyPlan` tracks where the copies are and chooses the
next requests, and `copies.py` sends them. This module does no I/O and takes the time as an
argument, so it is deterministic.

There are three kinds of blob, which are copied in this order:

    vital    cannot be computed again, such as the job's code or a checkpoint
    spread   vital too, but holds input or output files, which may be too large for any one disk
    result   any other blob, which a task can compute again

For example, a result should have two copies and is on the leader L and on the peer H that computed
it. The plan asks L and H to keep it, and no data is transferred. If H disconnects, the plan asks
another peer to download the blob from L.

The caller reports what happens (`add`, `up`, `down`, `kept`, `refused`), and then calls `plan` for
the requests to send. `_request_copies` makes the choice for one blob, by these rules:

- A copy counts only if the peer was asked to keep the blob, has confirmed that the blob is on its
  disk, is still connected, and is not about to leave the grid.
- A missing copy is requested at once. Peers that already have the bytes are asked first, because
  they need no transfer. Next come the job's replicas, which are the peers that store its event log.
  They are preferred because a peer that takes the job over looks for blobs on the replicas. Other
  connected peers come last.
- If no connected peer is known to have a blob, all replicas are asked to keep it. A replica that
  still has the blob then confirms it.
- The number and size of unanswered requests are limited. A peer that refuses a request or does not
  answer is not asked again for a while.
- On a slow or busy network, backup copies of results are throttled, so that they don't delay the
  results that the script is waiting for. One large copy, or a few small ones, is still under way at
  any time.

A spread blob doesn't favour the replicas. It gets `FILE_COPIES` copies on any peers that may run
the job. The submitter's copy does not count, because that machine may be switched off. The peers
are ranked for each blob by rendezvous hashing, and a busy peer is waited for. A blob's holders are
therefore known before it is copied, and a later leader or job chooses the same ones without any
record.

A *source* of a blob is a connected peer that has its bytes or may have them, whether or not it has
confirmed a copy. Each tracked blob is in one of three states:

- *complete*: enough peers keep it or have been asked to, so `plan` makes no request for it.
- *queued*: it lacks copies, and waits in `_queues` for `plan`.
- *blocked*: it lacks copies, but `plan` found nobody to ask. It waits in `_blocked` until its own
  state changes, a peer connects, the replicas change or a pause ends.

A failed request starts up to two pauses. The *blob's pause* (`_Blob.paused`) stops requests to that
peer for that blob. The *general pause* (`_Peer.paused_until_s`) stops requests to that peer for
other blobs too. A general pause that a refusal has caused doesn't apply to spread blobs.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Final, NamedTuple

from dht.core.backoff import Backoff
from dht.core.callbacks import PeerPredicate
from dht.core.identity import PeerId
from grid.protocol.codec import BlobSizes, SizedBlob

COPY_BYTES_PER_S: Final = 100e6
"""The copy speed of a gigabit network. We assume this speed unless we measure a lower one. A result
that was computed faster than it can be copied gets no second copy, because computing it again is
cheaper.
"""
MEASURED_BYTES_MIN: Final = 64 << 10
"""The smallest transfer that measures the copy speed. A smaller one mostly reflects latency."""
ASKED_S: Final = 2.0
"""A peer's unanswered requests may cover only as much data as can be copied in this time. A single
blob may exceed that amount. This limits how long copying delays a task's own downloads.
"""
RESULT_COPIES: Final = 2
"""The number of copies of a result that took longer to compute than to copy. With two copies, the
result survives the loss of any one machine.
"""
FILE_COPIES: Final = 2
"""With this many copies, a spread blob survives the loss of the submitter and one more peer."""
RANKINGS_MAX: Final = 1024
"""Spread blobs fall into this many groups by name, and each group shares one ranking of the peers.
That saves hashing every pair of blob and peer, and still evens out the shares to a few percent.
"""
BLOBS_MAX: Final = 1 << 16
"""The maximum number of result blobs that are tracked per job. Tracking that many takes about 40 MB
of memory. Further results get no second copy.
"""
HOLDERS_MAX: Final = 32
"""The maximum number of unconfirmed holders that are remembered for a blob. Such a peer may have
the blob, but has not confirmed a copy. This number also limits how many peers, besides the
replicas, are considered for a new copy.
"""
SOURCES_MAX: Final = 8
"""The number of peers that one request names as sources to download from."""
SCAN_MAX: Final = 256
"""One call of `plan` examines this many blobs of each kind, so a backlog does not slow it down."""
ASKS_MAX: Final = 64
"""The limit on unanswered requests to all peers together. Each blob counts as one request."""
ASKS_PER_PEER_MAX: Final = 16
"""The limit on unanswered requests to one peer. That many requests fit into one message, and they
keep the peer busy during a round trip.
"""
ASKED_BYTES_PER_PEER_MAX: Final = 64 << 20
"""The limit on the total size of the unanswered requests to one peer. A peer that has no unanswered
requests can be asked for one blob that exceeds the limit.
"""
CONGESTED_BYTES_MAX: Final = 1 << 20
"""On a congested network, a result is copied only while copies of fewer bytes are under way."""
COPY_TIMEOUT_S: Final = 15.0
"""The fixed part of a copy request's timeout. The full timeout is `COPY_TIMEOUT_S + size / rate`,
where `size` is the total of the peer's unanswered requests.
"""
COPY_TIMEOUT_BYTES_PER_S: Final = 1e6
"""The rate for computing a copy request's timeout. If a quarter of the measured copy speed is
lower, that is used instead.
"""
BLOB_PAUSE_S: Final = 30.0
"""The time before a peer is asked for the same blob again, after it refused or did not answer."""
SPREAD_PAUSE_S_PER_BLOB: Final = 0.01
"""The pause for a spread blob is at least this times the number of blobs. That limits the traffic
while a full peer is asked again and again for each of them.
"""
PEER_PAUSE_S: Final = 0.5
"""After a refusal, a peer is asked for no blob for this long. Each refusal in a row doubles it."""
PEER_PAUSE_S_MAX: Final = 60.0
"""The upper limit for the doubling of `PEER_PAUSE_S`."""


@dataclass(frozen=True, slots=True)
class Order:
    """A request that `peer` keep `blobs`, which are pairs of name and size. The peer downloads them
    from `sources` or from the leader.
    """

    peer: PeerId
    blobs: tuple[SizedBlob, ...]
    sources: tuple[PeerId, ...]


@dataclass(slots=True)
class _Peer:
    """The unanswered requests and the back-off of one connected peer."""

    asks: int = 0
    asked_bytes: int = 0
    """These two are the number and the total size of the peer's unanswered requests."""
    backoff: Backoff = field(default_factory=lambda: Backoff(PEER_PAUSE_S, PEER_PAUSE_S_MAX))
    paused_until_s: float = 0.0
    """The end of the general pause, whether a refusal or a timeout has caused it."""
    refuses_until_s: float = 0.0
    """The end of the last general pause that a refusal has caused. Callers don't wait for a peer
    that refuses, whereas one that has timed out may merely be slow (see `has_refused`).
    """


class _Asked(NamedTuple):
    """An unanswered request, which was made at `since_s` and times out at `until_s`.

    `bytes` is the total size of the peer's unanswered requests at `since_s`, including this one.
    """

    until_s: float
    since_s: float
    bytes: int


@dataclass(slots=True)
class _Blob:
    """The state of one tracked blob, which should have `copies` copies. Dictionaries with the value
    None serve as ordered sets.

    Three of them track a peer's copy. A request puts the peer into `asked`, and its confirmation
    moves it to `holders`. A timeout or a disconnection moves it to `unconfirmed`, as it may still
    have the bytes. A peer can be in `unconfirmed` and `asked` at once.
    """

    size: int
    vital: bool
    copies: int
    uncounted: dict[PeerId, None]
    """The peers whose copies do not count: the departing ones, and for a spread blob also the
    submitter. This is a reference to one of the plan's two dictionaries of such peers.
    """
    spread: bool = False
    is_awaited: bool = False
    """True if a task is known to read this spread blob."""
    required: dict[PeerId, None] = field(default_factory=dict)
    """The peers that must each keep the blob, even if it has enough copies without them."""
    holders: dict[PeerId, None] = field(default_factory=dict)
    """The connected peers that have confirmed a copy."""
    unconfirmed: dict[PeerId, None] = field(default_factory=dict)
    """The peers that may have the blob but have no confirmed copy. They need not be connected."""
    asked: dict[PeerId, bool] = field(default_factory=dict)
    """The peers with an unanswered request. The value is True if, at the time of the request, some
    peer was known to have the blob.
    """
    paused: dict[PeerId, float] = field(default_factory=dict)
    """The time until which each peer is not asked for this blob again."""
    overdue: dict[PeerId, _Asked] = field(default_factory=dict)
    """The first request to each peer that has timed out. On a slow path the answer still comes, and
    it is the only measurement of that path.
    """

    @property
    def rank(self) -> int:
        """The index of the blob's queue. Lower ranks are copied first.

        Rank 0 is for vital blobs such as the code. Files are bulky, so they come next: 1 if a task
        will read them, and otherwise 2. Results can be computed again, and have rank 3.
        """
        if self.spread:
            return 1 if self.is_awaited else 2
        return 0 if self.vital else 3

    def is_throttled_on(self, peer: PeerId) -> bool:
        """Return True if a copy on this peer should give way to other traffic.

        That is so if the copy needs a transfer and nothing waits for it.
        """
        return not (self.vital or self.required or peer in self.unconfirmed)

    @property
    def missing(self) -> int:
        """The number of copies that are neither confirmed nor requested. It may be negative."""
        # The copies of `uncounted` peers are subtracted with all others, and so are added back.
        uncounted_copies = sum(
            peer in self.holders or peer in self.asked for peer in self.uncounted
        )
        return self.copies - len(self.holders) - len(self.asked) + uncounted_copies

    @property
    def complete(self) -> bool:
        """True if enough peers keep the blob or have been asked to."""
        return self.missing <= 0 and all(
            peer in self.holders or peer in self.asked for peer in self.required
        )


class CopyPlan:
    """The table of one job's blobs and their copies.

    `me` is the leader on which the plan runs. It is asked to keep copies like any other peer.
    `may_run` says whether a peer may run the job, and so may be given its files.
    """

    def __init__(
        self,
        me: PeerId,
        submitter: PeerId | None = None,
        may_run: PeerPredicate = lambda peer: True,
    ) -> None:
        self.me = me
        self.submitter = submitter
        self.is_congested = False
        """True while results that the script needs may have to wait for the network."""
        self._throttled_bytes = 0
        """The size of the results that peers are downloading. It is valid only during `plan`."""
        self._may_run = may_run
        self._rankings: dict[int, list[PeerId]] = {}
        """A cache for `ranked`, by group of blobs. It is cleared when a peer comes or goes."""
        self._peers: dict[PeerId, _Peer] = {}
        """The connected peers, including the leader itself."""
        self.replicas: tuple[PeerId, ...] = ()
        self._departing: dict[PeerId, None] = {}
        """The peers that are about to leave the grid. Their copies don't count."""
        self._departing_or_submitter = dict.fromkeys([submitter] if submitter else [])
        """The peers whose copies of a spread blob don't count."""
        self._blobs: dict[bytes, _Blob] = {}
        """The tracked blobs by *name*, which is the hash of a blob's content."""
        self._result_count = 0
        """The number of tracked blobs that are not vital, which `BLOBS_MAX` limits."""
        # For each peer, these are the blobs that it was asked to keep or is reported to have.
        self._blobs_by_peer: dict[PeerId, dict[bytes, None]] = {}
        # These are all unanswered requests, by (peer, blob). `_Blob.asked` lists the same requests
        # for one blob, and `_Peer.asks` counts them for one peer. `_end_request` updates all three.
        self._asked: dict[tuple[PeerId, bytes], _Asked] = {}
        # This is a moving average of the measured copy speed. It is infinite until the first
        # measurement.
        self._bytes_per_s = math.inf
        # These queues hold the blobs that lack copies, by `_Blob.rank`.
        self._queues: tuple[dict[bytes, None], ...] = ({}, {}, {}, {})
        # These blobs lack copies, but there is no peer that could be asked at present.
        self._blocked: dict[bytes, None] = {}
        # At this time a peer's pause ends, and the blocked blobs are examined again.
        self._retry_s = math.inf
        # This is True if the last `plan` may have left out blobs that it could have requested.
        self._scan_incomplete = False
        self.up(me)

    # ---- peers ----

    def up(self, peer: PeerId) -> None:
        """Record that a peer has connected.

        The peer may still have blobs from an earlier connection, so those blobs are planned again.
        """
        if peer not in self._peers:
            self._peers[peer] = _Peer()
            self._rankings.clear()
            for name in self._blobs_by_peer.get(peer, ()):
                blob = self._blobs[name]
                blob.paused.pop(peer, None)
                if peer in blob.unconfirmed:
                    # Peers that refused the blob may succeed with this peer as a source.
                    blob.paused.clear()
                self._requeue(name)
            self._unblock()

    def down(self, peer: PeerId) -> None:
        """Record that a peer has disconnected. Its copies do not count until it reconnects and
        confirms them again.
        """
        if peer != self.me and self._peers.pop(peer, None) is not None:
            self._rankings.clear()
            for name in self._blobs_by_peer.get(peer, ()):
                blob = self._blobs[name]
                blob.overdue.pop(peer, None)
                if self._end_request(peer, name) is not None or peer in blob.holders:
                    blob.holders.pop(peer, None)
                    blob.unconfirmed[peer] = None
                self._requeue(name)

    def set_replicas(self, replicas: Iterable[PeerId]) -> None:
        """Set the job's replicas, which are preferred for new copies."""
        self.replicas = tuple(replicas)
        self._unblock()

    def set_departing(self, peers: Iterable[PeerId]) -> bool:
        """Set the peers that are about to leave, and return True if they have changed.

        Their copies stop counting, but other peers can still download from them.
        """
        departing = dict.fromkeys(peers)
        if departing == self._departing:
            return False
        # Both dictionaries are changed in place, because each `_Blob.uncounted` refers to one.
        self._departing.clear()
        self._departing.update(departing)
        self._departing_or_submitter.clear()
        self._departing_or_submitter.update(departing)
        if self.submitter:
            self._departing_or_submitter[self.submitter] = None
        for peer in departing:
            for name in self._blobs_by_peer.get(peer, ()):
                self._requeue(name)
        return True

    def others(self, name: bytes) -> Iterator[PeerId]:
        """Return up to `HOLDERS_MAX` connected peers. Ordering by the blob's name spreads load."""
        return islice(_rotated(tuple(self._peers), name), HOLDERS_MAX)

    def ranked(self, name: bytes) -> Iterator[PeerId]:
        """Return the connected peers whose copy of a spread blob would count, best first."""
        group = int.from_bytes(name[:4]) % RANKINGS_MAX
        if group not in self._rankings:
            self._rankings[group] = sorted(
                self._peers, key=lambda peer: hashlib.sha256(group.to_bytes(4) + peer).digest()
            )
        return (
            peer
            for peer in self._rankings[group]
            if peer not in self._departing_or_submitter and self._may_run(peer)
        )

    # ---- blobs ----

    def add(
        self,
        name: bytes,
        size: int,
        copies: int,
        *,
        vital: bool = False,
        spread: bool = False,
        unconfirmed: Iterable[PeerId] = (),
    ) -> bool:
        """Track a blob, or raise the number of copies for a tracked one.

        `unconfirmed` are the peers that already have the bytes. Return False if the blob is a new
        result and the table is full.
        """
        blob = self._blobs.get(name)
        if blob is None:
            if not vital and self._result_count >= BLOBS_MAX:
                return False
            blob = self._blobs[name] = _Blob(size, vital, copies, self._departing)
            self._result_count += not vital
        elif vital and not blob.vital:
            blob.vital = True
            self._result_count -= 1
        # A blob can be added in several roles. Once it is spread, only a spread role sets its
        # number of copies. Otherwise the highest number applies.
        if spread:
            blob.spread, blob.uncounted, blob.copies = True, self._departing_or_submitter, copies
        elif not blob.spread:
            blob.copies = max(blob.copies, copies)
        for peer in unconfirmed:
            self.note_source(peer, name)
        self._requeue(name)
        return True

    def discard(self, name: bytes) -> list[PeerId] | None:
        """Stop tracking a result, and return the connected peers that may have it.

        A vital blob stays tracked, and None is returned for it.
        """
        if name not in self._blobs:
            return []
        return None if self._blobs[name].vital else list(filter(self.is_up, self.remove(name)))

    def demote(self, name: bytes) -> None:
        """Stop treating a blob as vital, so that `discard` drops it. A spread blob stays vital."""
        if (blob := self._blobs.get(name)) is not None and blob.vital and not blob.spread:
            blob.vital = False
            self._result_count += 1

    def remove(self, name: bytes) -> list[PeerId]:
        """Stop tracking a blob, and return all peers that may have it."""
        peers = [peer for peer, names in self._blobs_by_peer.items() if name in names]
        for peer in peers:
            self._end_request(peer, name)
            del self._blobs_by_peer[peer][name]
        self._dequeue(name)
        self._result_count -= not self._blobs.pop(name).vital
        return peers

    def require(self, name: bytes, peers: Iterable[PeerId]) -> None:
        """Require each of these peers to keep a blob. The blob must already be tracked."""
        self._blobs[name].required.update(dict.fromkeys(peers))
        self._requeue(name)

    def hurry(self, name: bytes) -> None:
        """Copy a spread blob before those that no task is known to read.

        Hurried blobs are copied in the order in which they were passed to this method.
        """
        if self.is_spread(name):
            self._blobs[name].is_awaited = True
            if name not in self._blocked:
                self._requeue(name)

    def note_source(self, peer: PeerId, name: bytes) -> None:
        """Record that a peer has a blob's bytes without a confirmed copy. Other peers can download
        the blob from it.
        """
        blob = self._blobs.get(name)
        if blob is None or peer in blob.holders or peer in blob.unconfirmed:
            return
        if len(blob.unconfirmed) >= HOLDERS_MAX:
            del blob.unconfirmed[next(iter(blob.unconfirmed))]
        if not self._sources(blob):
            # This peer is the blob's first source. Peers that refused the blob earlier had nowhere
            # to download it from, so they may be asked again.
            blob.paused.clear()
        blob.unconfirmed[peer] = None
        self._blobs_by_peer.setdefault(peer, {})[name] = None
        self._requeue(name)

    # ---- answers ----

    def kept(self, peer: PeerId, name: bytes, now_s: float) -> None:
        """Record a peer's answer that it keeps a blob, and update the measured copy speed.

        The answer counts as a copy only if the peer was asked, even if that request has since timed
        out. Otherwise the peer is only noted as a source.
        """
        blob = self._blobs.get(name)
        if blob is None or peer not in self._peers:
            return
        # Only a real transfer measures the speed. A peer in `unconfirmed` may have had the bytes
        # already, unless it is listed there because its request timed out.
        request = blob.overdue.pop(peer, None)
        if request is None and peer not in blob.unconfirmed:
            request = self._asked.get((peer, name))
        if request is not None and peer != self.me and request.bytes >= MEASURED_BYTES_MIN:
            speed = request.bytes / max(now_s - request.since_s, 1e-6)
            self._bytes_per_s = (
                speed if self._bytes_per_s == math.inf else (3 * self._bytes_per_s + speed) / 4
            )
        # A request that timed out has left an entry in `paused`. With neither that entry nor an
        # open request, we take the answer as unsolicited.
        if self._end_request(peer, name) is None and peer not in blob.paused:
            self.note_source(peer, name)
            return
        # As in `note_source`, a first source gives the peers that refused another chance.
        if not self._sources(blob):
            blob.paused.clear()
        self._peers[peer].backoff.reset()
        blob.paused.pop(peer, None)
        blob.unconfirmed.pop(peer, None)
        blob.holders[peer] = None
        self._requeue(name)

    def refused(self, peer: PeerId, name: bytes, now_s: float) -> None:
        """Record a peer's answer that it does not have a blob and cannot keep it."""
        blob = self._blobs.get(name)
        if blob is None:
            return
        blob.holders.pop(peer, None)
        blob.unconfirmed.pop(peer, None)
        blob.overdue.pop(peer, None)
        had_source = self._end_request(peer, name)
        # Whether the peer is paused depends on `had_source`:
        # - True: it refused although it had somewhere to download from, so it is paused.
        # - False: it had nowhere to download from. It is paused unless a source has appeared since.
        # - None: no request was open, so there is no new pause.
        should_pause = had_source or (had_source is False and not self._sources(blob))
        if should_pause and blob.spread:
            # A full peer may still have other spread blobs, so it is asked for each of them.
            blob.paused[peer] = self._next_round_s(now_s)
        elif should_pause:
            self._pause(peer, blob, now_s)
            if peer_state := self._peers.get(peer):
                peer_state.refuses_until_s = peer_state.paused_until_s
        self._requeue(name)

    # ---- planning ----

    def plan(self, now_s: float) -> list[Order]:
        """Expire the requests that have timed out, and return the requests to send next.

        The plan assumes that the caller sends all of them.
        """
        # Expire old requests, and add up the open transfers that congestion would throttle.
        self._throttled_bytes = 0
        for (peer, name), request in list(self._asked.items()):
            blob = self._blobs[name]
            if request.until_s <= now_s:
                if peer not in blob.unconfirmed:
                    blob.overdue[peer] = request
                # The peer may have copied the blob even though it did not answer.
                blob.unconfirmed[peer] = None
                self._end_request(peer, name)
                self._pause(peer, blob, now_s)
                self._requeue(name)
            elif blob.is_throttled_on(peer):
                self._throttled_bytes += blob.size
        if self._retry_s <= now_s:
            self._unblock()
        names_by_peer: dict[PeerId, list[bytes]] = {}
        old_blocked_count = len(self._blocked)
        for queue in self._queues:
            for name in list(islice(queue, SCAN_MAX)):
                if len(self._asked) >= ASKS_MAX:
                    break
                self._request_copies(name, names_by_peer, now_s)
        # The scan examines only `SCAN_MAX` blobs of each kind, and some may have turned out to be
        # blocked (no peer can be asked for them). If other blobs are still queued behind those, the
        # caller should plan again at once.
        self._scan_incomplete = len(self._blocked) > old_blocked_count and any(self._queues)
        return [self._order(peer, names) for peer, names in names_by_peer.items()]

    def wake_s(self) -> float:
        """Return when `plan` should be called again if nothing happens. Infinity means never."""
        if self._scan_incomplete:
            return -math.inf
        return min([self._retry_s, *(asked.until_s for asked in self._asked.values())])

    # ---- queries ----

    @property
    def bytes_per_s(self) -> float:
        """The measured copy speed, limited to `COPY_BYTES_PER_S`."""
        return min(self._bytes_per_s, COPY_BYTES_PER_S)

    @property
    def uncopied_bytes(self) -> int:
        """The total size of the blobs that are still waiting for a copy.

        In a grid of two, a spread blob never gets a second copy, so it does not wait for one.
        """
        # A blocked spread blob is left out if it has at least one copy that counts.
        blocked = (n for n in self._blocked if not (self._blobs[n].spread and self.counted(n)))
        requested_blobs = {name for peer, name in self._asked if peer != self.me}
        return sum(self._blobs[name].size for name in requested_blobs.union(*self._queues, blocked))

    def __contains__(self, name: bytes) -> bool:
        return name in self._blobs

    def sizes(self) -> BlobSizes:
        """Return the size of each tracked blob, by name."""
        return {name: blob.size for name, blob in self._blobs.items()}

    def is_up(self, peer: PeerId) -> bool:
        """Return whether the peer is connected."""
        return peer in self._peers

    def keeps(self, peer: PeerId, name: bytes) -> bool:
        """Return whether the peer is connected and has confirmed a copy of the blob."""
        blob = self._blobs.get(name)
        return blob is not None and peer in blob.holders

    def has_refused(self, peer: PeerId, name: bytes, now_s: float) -> bool:
        """Return whether the peer lacks the blob, and has failed to copy it or refused another one.

        After a refusal the peer isn't asked for any blob for a while, so waiting is useless.
        """
        blob = self._blobs.get(name)
        peer_state = self._peers.get(peer)
        if blob is None or peer in blob.holders:
            return False
        is_pausing = (
            peer_state is not None and peer_state.refuses_until_s > now_s and not blob.spread
        )
        return peer in blob.paused or is_pausing

    def holders(self, name: bytes) -> list[PeerId]:
        """Return the connected peers that have the blob. Peers with a confirmed copy come first."""
        blob = self._blobs.get(name)
        return self._sources(blob) if blob is not None else []

    def is_spread(self, name: bytes) -> bool:
        """Return whether the blob is tracked as a spread one."""
        return name in self._blobs and self._blobs[name].spread

    def asked(self, name: bytes) -> list[PeerId]:
        """Return the peers that may be downloading a copy of the blob."""
        blob = self._blobs.get(name)
        return list({**blob.asked, **blob.overdue}) if blob else []

    def counted(self, name: bytes) -> int:
        """Return how many confirmed copies of a blob will outlast the submitter."""
        blob = self._blobs.get(name)
        return sum(peer not in self._departing_or_submitter for peer in blob.holders) if blob else 0

    def expected(self, name: bytes, now_s: float) -> list[PeerId]:
        """Return the peers that are going to confirm a blob's missing copies.

        For a spread blob, the list is empty only if it has enough copies or no further peer is
        willing. The holders of another blob are known once they have been asked.
        """
        blob = self._blobs.get(name)
        if blob is None or not blob.spread:
            return list(blob.asked) if blob else []
        peers: list[PeerId] = []
        missing_copies = blob.copies - self.counted(name)
        # Predict the choices of `_request_copies` by following the order of `_candidates`.
        for peer in chain(blob.required, blob.asked, blob.unconfirmed, self.ranked(name)):
            if len(peers) >= missing_copies and peer not in blob.required:
                break
            if peer in peers or peer in blob.holders or peer in blob.uncounted:
                continue
            is_copying = peer in blob.asked or peer in blob.overdue
            if is_copying or (peer in self._peers and not self.has_refused(peer, name, now_s)):
                peers.append(peer)
        return peers

    # ---- choosing ----

    def _request_copies(
        self, name: bytes, names_by_peer: dict[PeerId, list[bytes]], now_s: float
    ) -> None:
        """Add requests for a blob's missing copies to `names_by_peer`, as far as the limits allow.

        The candidates are visited best first. Each one that could supply a missing copy falls under
        the first of these cases that applies:

        1. It is paused. We note when to look again, and go on to the next candidate.
        2. The network is congested, and this copy can wait. The search ends.
        3. It has room for another request, and is asked.
        4. It is busy. We either wait for it, by counting its copy as found, or pass it over.

        A blob that still lacks copies stays queued if a limit was in the way. Otherwise no peer can
        be asked at present, and the blob moves to `_blocked`.
        """
        blob = self._blobs[name]
        has_source = bool(self._sources(blob))
        missing_copies = blob.missing
        hit_limit = False
        seen: set[PeerId] = set()
        for peer in self._candidates(name, blob, has_source):
            # Stop at enough copies. If a blob has no source and is not spread, all candidates are
            # asked, in order to find it.
            if (has_source or blob.spread) and missing_copies <= 0 and peer not in blob.required:
                break
            peer_state = self._peers.get(peer)
            if peer_state is None or peer in blob.holders or peer in blob.asked or peer in seen:
                continue
            seen.add(peer)
            # This is subtracted from `missing_copies` below, as 1 or 0.
            copy_counts = peer not in blob.uncounted
            # Don't transfer a copy that would not count, unless it is required.
            if has_source and not (
                copy_counts or peer in blob.unconfirmed or peer in blob.required
            ):
                continue
            pause_end_s = blob.paused.get(peer, 0.0)
            # A spread blob ignores the peer's general pause if a refusal has caused it, because a
            # full peer may already have this blob. If `paused_until_s` is later than
            # `refuses_until_s`, the cause was a timeout.
            if not blob.spread or peer_state.paused_until_s > peer_state.refuses_until_s:
                pause_end_s = max(pause_end_s, peer_state.paused_until_s)
            # Case 1: the peer is paused.
            if pause_end_s > now_s:
                self._retry_s = min(self._retry_s, pause_end_s)
            # Case 2: the copy gives way to other traffic.
            elif (
                self.is_congested
                and blob.is_throttled_on(peer)
                and self._throttled_bytes >= CONGESTED_BYTES_MAX
            ):
                hit_limit = True
                break
            # Case 3: the peer has room. One without unanswered requests has room for any size.
            elif peer_state.asks < ASKS_PER_PEER_MAX and (
                not peer_state.asks
                or peer_state.asked_bytes + blob.size
                <= min(ASKED_BYTES_PER_PEER_MAX, ASKED_S * self.bytes_per_s)
            ):
                self._note_request(name, blob, peer, has_source, now_s)
                names_by_peer.setdefault(peer, []).append(name)
                missing_copies -= copy_counts
            # Case 4: the peer is busy.
            else:
                hit_limit = True
                # If this busy peer already has the bytes, waiting for it is cheaper than copying
                # the blob to another peer. Tasks are sent to a spread blob's chosen peers, so
                # those are waited for as well.
                missing_copies -= copy_counts and (blob.spread or peer in blob.unconfirmed)
        # A spread blob that waits for a busy peer keeps its place, so that the copies are made in
        # the order in which the tasks need them.
        if hit_limit and blob.spread and not blob.complete:
            return
        self._dequeue(name)
        if not blob.complete:
            if blob.spread:  # A peer may become willing without any event, by a change of policy.
                self._retry_s = min(self._retry_s, self._next_round_s(now_s))
            (self._queues[blob.rank] if hit_limit else self._blocked)[name] = None

    def _note_request(
        self, name: bytes, blob: _Blob, peer: PeerId, has_source: bool, now_s: float
    ) -> None:
        """Count a request to `peer` against the limits, and set its deadline."""
        peer_state = self._peers[peer]
        if blob.is_throttled_on(peer):
            self._throttled_bytes += blob.size
        peer_state.asks += 1
        peer_state.asked_bytes += blob.size
        blob.asked[peer] = has_source
        timeout_s = COPY_TIMEOUT_S + peer_state.asked_bytes / min(
            COPY_TIMEOUT_BYTES_PER_S, self.bytes_per_s / 4
        )
        self._asked[peer, name] = _Asked(now_s + timeout_s, now_s, peer_state.asked_bytes)
        self._blobs_by_peer.setdefault(peer, {})[name] = None

    def _candidates(self, name: bytes, blob: _Blob, has_source: bool) -> Iterator[PeerId]:
        """Yield the peers that could be asked to keep a blob, best first. `has_source` says whether
        any connected peer has it.
        """
        yield from list(blob.required)
        yield from list(blob.unconfirmed)
        if blob.spread:
            yield from self.ranked(name)
            return
        yield from _rotated(self.replicas, name)
        if has_source:
            yield from self.others(name)

    def _order(self, peer: PeerId, names: Sequence[bytes]) -> Order:
        """Build the request for these blobs. The leader is an implied source, and is not listed."""
        sources = dict.fromkeys(
            source for name in names for source in self._sources(self._blobs[name])
        )
        other_sources = tuple(
            islice((source for source in sources if source not in (peer, self.me)), SOURCES_MAX)
        )
        return Order(peer, tuple((name, self._blobs[name].size) for name in names), other_sources)

    def _sources(self, blob: _Blob) -> list[PeerId]:
        """Return the connected peers that have the blob or may have it, confirmed ones first."""
        return [*blob.holders, *(peer for peer in blob.unconfirmed if peer in self._peers)]

    # ---- bookkeeping ----

    def _end_request(self, peer: PeerId, name: bytes) -> bool | None:
        """Remove the request to `peer` for a blob.

        Return whether the blob had a source when the request was made, or None if there was no
        request.
        """
        blob = self._blobs[name]
        if self._asked.pop((peer, name), None) is not None and peer in self._peers:
            self._peers[peer].asks -= 1
            self._peers[peer].asked_bytes -= blob.size
        return blob.asked.pop(peer, None)

    def _pause(self, peer: PeerId, blob: _Blob, now_s: float) -> None:
        """Start the blob's pause for `peer`, and the peer's general pause if the blob has a source.

        Without a source any peer would have failed, so the failure says nothing about this one.
        """
        blob.paused[peer] = now_s + BLOB_PAUSE_S
        peer_state = self._peers.get(peer)
        if peer_state is not None and self._sources(blob):
            peer_state.paused_until_s = now_s + peer_state.backoff.take()

    def _next_round_s(self, now_s: float) -> float:
        """Return when a spread blob's pause ends. Such pauses end together, because all blocked
        blobs are examined whenever one ends.
        """
        pause_s = max(BLOB_PAUSE_S, SPREAD_PAUSE_S_PER_BLOB * len(self._blobs))
        # This is the first multiple of `pause_s` that is at least half a pause away.
        return math.ceil(now_s / pause_s + 0.5) * pause_s

    def _requeue(self, name: bytes) -> None:
        """Queue a blob for `plan` if it lacks copies. Call this whenever its state changes."""
        blob = self._blobs[name]
        # A spread blob that is already in the right queue keeps its place, which preserves the
        # order from `hurry`. Any other incomplete blob goes to the back.
        if blob.complete or not (blob.spread and name in self._queues[blob.rank]):
            self._dequeue(name)
        if not blob.complete:
            self._queues[blob.rank][name] = None

    def _dequeue(self, name: bytes) -> None:
        for table in (*self._queues, self._blocked):
            table.pop(name, None)

    def _unblock(self) -> None:
        """Queue all blocked blobs again, because there may now be a peer to ask."""
        self._retry_s = math.inf
        for name in list(self._blocked):
            self._requeue(name)


def _rotated(peers: Sequence[PeerId], name: bytes) -> Iterator[PeerId]:
    """Yield all peers, starting at a position that depends on the blob's name."""
    start = int.from_bytes(name[:4]) % len(peers) if peers else 0
    yield from peers[start:]
    yield from peers[:start]
