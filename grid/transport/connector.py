"""Decides when this peer opens a control connection, which carries messages to another peer.

It dials when a caller needs the connection, and reconnects to the peers to which it was told to
stay connected. Concurrent callers share one attempt. After a failure, the next attempt waits with
exponential backoff, unless a caller asks for an immediate one with `connect`.

A `Remote` holds one peer's state: its `link` while it is connected, its `dial` while an attempt is
running, and `retry_at`, the end of the backoff. `dialler` makes the attempt, and `connections` runs
the resulting connection.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import trio

from dht.core.identity import PeerId
from dht.network import Address
from dht.supervision import Supervisor
from dht.ticks import next_tick
from grid.transport.connections import Connections
from grid.transport.dialling import Dialler
from grid.transport.duplicates import DuplicatePeers
from grid.transport.errors import PeerUnreachable, Refused
from grid.transport.hello import (
    PEER,
    Code,
)
from grid.transport.limits import (
    HANDSHAKE_S,
    KEEP_S,
)
from grid.transport.paths.paths import Paths
from grid.transport.remote import Dial, Remote, Remotes


@dataclass(eq=False)
class Connector:
    """The dialling side of one mesh's control connections.

    The *mesh* is this peer's set of connections. A *relay* is a peer that forwards traffic between
    peers that can't reach each other, and `paths` finds such routes. `duplicates` detects a second
    process that uses this peer's key.
    """

    remotes: Remotes
    connections: Connections
    dialler: Dialler
    paths: Paths
    duplicates: DuplicatePeers
    nursery: Callable[[], Supervisor]
    counters: Counter[str]
    rng: random.Random

    async def run(self) -> None:
        """Reconnect to the peers that were passed to `keep` or `keep_relays`, until cancelled."""
        while True:
            for remote in list(self.remotes.values()):
                if remote.kept:
                    self.dial_if_due(remote)
            await next_tick(KEEP_S)

    async def connect(self, peer: PeerId, addresses: Sequence[Address] = ()) -> None:
        """Connect to `peer` unless it is already connected. Raises PeerUnreachable."""
        remote = self.remotes.of(peer)
        if remote.link is None:
            dial = remote.dial or self._start_dial(remote, addresses)
            await dial.done.wait()
            if dial.error:
                raise PeerUnreachable(peer, dial.error)

    def keep_relays(self, relays: Sequence[PeerId]) -> None:
        """Stay connected to `relays`, in place of those of the previous call."""
        # `of` creates the state of a peer that has none yet.
        for peer in relays:
            self.remotes.of(peer)
        for remote in self.remotes.values():
            remote.is_relay = remote.id in relays

    def keep(self, peer: PeerId, addresses: Sequence[Address] = ()) -> None:
        """Stay connected to `peer`, and reconnect after any break, until `unkeep` is called."""
        self.remotes.addresses.learn(peer, addresses)
        remote = self.remotes.of(peer)
        was_wanted = remote.wanted
        remote.wanted = True
        # The ping tells the other side not to close the connection when it is idle.
        if remote.link is not None and not was_wanted:
            remote.link.ping()
        self.dial_if_due(remote)

    def unkeep(self, peer: PeerId) -> None:
        self.remotes.of(peer).wanted = False

    def dial_if_due(self, remote: Remote, addresses: Sequence[Address] = ()) -> None:
        if not (remote.link or remote.dial) and trio.current_time() >= remote.retry_at:
            self._start_dial(remote, addresses)

    def _start_dial(self, remote: Remote, addresses: Sequence[Address] = ()) -> Dial:
        nursery = self.nursery()
        remote.dial = Dial()
        nursery.start_soon(self._dial, remote, remote.dial, addresses)
        return remote.dial

    async def _dial(self, remote: Remote, dial: Dial, addresses: Sequence[Address]) -> None:
        """Make one attempt to connect, and then set `dial.done`.

        If the peer is still not connected, record the reason and the time of the next attempt.
        """
        why = "the attempt to connect did not finish"
        self.counters["dials"] += 1
        try:
            with dial.scope:  # This scope is cancelled if the other peer's dial succeeds first.
                channel = await self.dialler.reach(
                    remote.id, PEER, addresses, dial.prove, relays=self.paths
                )
                self.connections.adopt(remote, channel)
        except Refused as refused:
            why = refused.text
            # The other peer claims that an older process is using our key.
            if refused.code == Code.TWIN:
                self.duplicates.check_refusal(refused.proof)
            # Both peers have dialled at once, and the other's connection has won. Wait for it.
            if refused.code == Code.DUPLICATE and remote.link is None:
                with trio.move_on_after(HANDSHAKE_S):
                    await remote.up.park()
        except PeerUnreachable as error:
            why = error.why
            if error.version is not None:
                self.remotes.note_incompatible(remote.id, error.version)
        finally:
            if remote.link is None:
                remote.has_failed = True
                remote.why = dial.error = why
                pause_s = remote.backoff.take() * (0.5 + self.rng.random() / 2)
                remote.retry_at = trio.current_time() + pause_s
            remote.dial = None
            dial.done.set()
