"""Combines the messages between a job's leader and its helpers, once the helpers are many.

**The problem.** A *helper* is a peer that runs tasks for the leader. Each helper sends results and
heartbeats, and the leader acknowledges them. With a thousand helpers, the leader would handle
thousands of tiny messages a second.

**The approach.** The leader names its `HUBS_MAX` longest-serving helpers as *hubs*, and offers one
to each other helper. The leader and that helper then relay their messages (*letters*) through the
hub. Every peer sends at most one bundle of letters to the same peer in `BUNDLE_S`, so the number of
the leader's messages depends on the number of hubs. This happens below `OutgoingQueue.post` and
above `JobMessages.deliver`, and neither the scheduler nor the helper knows of it.

**The invariant.** A hub is trusted with nothing. Messages arrive once and in order, whatever the
hub does (`grid.protocol.detour`). A sender that gets no *receipt* (acknowledgement) in time sends
them again directly.

A message also goes directly if it is large, or if a task or the script may be waiting for it.

**The layers.** The leader and a helper each keep a `Detour` for the other, with their hub, a shared
key and the sequence numbers. Suppose that helper B sends a heartbeat to leader A through hub H:

1. B gives it a sequence number (`Numbered`), and encrypts that for A (`Letter`).
2. B sends H a `Bundle` with its waiting letters (`_divert`, `_carry`).
3. H puts the letter into its own next bundle for A, beside those of other helpers
   (`_receive_bundle`).
4. A decrypts the letter and handles the heartbeat. Its next message to B carries the receipt.
"""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Final, cast

import trio
from blake3 import blake3

from dht.core.callbacks import ListPeers, PeerPredicate
from dht.core.identity import PeerId
from dht.supervision import Nursery, contained
from grid.peer.router import SENDER_ERRORS
from grid.protocol import messages
from grid.protocol.detour import NONCE_BYTES, Detour
from grid.protocol.errors import RefusedError
from grid.protocol.messages import LETTERS_MAX, Bundle, Letter, Message, Numbered, Ordered, UseHub

if TYPE_CHECKING:
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh
    from grid.transport.outgoing import OutgoingQueue

HUBS_MAX: Final = 16
"""More hubs would send the leader more bundles, and fewer would each carry more letters."""
BUNDLE_S: Final = 0.1
"""The pause after a bundle. A leader thus gets at most 160 bundles a second from its hubs."""
RECEIPT_S: Final = 0.5
"""A receipt that no message has carried is sent by itself within this time."""
SILENCE_S: Final = 2.0
"""A hub is given up after this time without a receipt. That is well before the leader would take
the silent helper's tasks away, since a lease lasts at least 6 s when helpers are this many. The
leader also waits longer than this for tasks that move between helpers (`claims.MOVING_SWEEPS`).
"""
OFFER_S: Final = 20.0
"""The leader renews its offer this often. An offer lapses after three times as long."""
WAITING_MAX: Final = 8 * LETTERS_MAX
"""The most letters that wait for one peer. Their senders repeat any that are dropped."""
_RECEIPT: Final = Numbered(0, 0, 0, b"", ())
"""A sentinel in a peer's outgoing queue, which is replaced by a letter without messages."""


@dataclass
class Hubs:
    """This peer's part in combining messages, as a leader, a helper or a hub."""

    mesh: Mesh
    outgoing: OutgoingQueue
    nursery: Nursery
    check: Callable[[PeerId, Message], None]
    """Raises RefusedError if a peer may not send a message."""
    helps: PeerPredicate
    """Returns True if this peer helps with a job that the given peer leads."""
    has_idle_slots: Callable[[], bool]
    _detours: dict[PeerId, Detour] = field(default_factory=dict, init=False)
    """The hub, key and sequence numbers for each leader or helper that may be reached via a hub."""
    _waiting: dict[PeerId, deque[Letter]] = field(default_factory=dict, init=False)
    """The letters that are queued for the next bundles to each peer."""
    _detour_added: trio.lowlevel.ParkingLot = field(
        default_factory=trio.lowlevel.ParkingLot, init=False
    )
    """`run` waits here while `_detours` is empty."""

    def declare(self, wiring: Wiring) -> None:
        """Handle letters, and take part in sending each message."""
        self._handlers = wiring.messages
        self.outgoing.divert = self._divert
        wiring.message(UseHub, self._accept_offer)
        wiring.message(Bundle, self._receive_bundle)
        wiring.message(Numbered, self._receive_direct)
        wiring.on_down.append(lambda peer: self._detours.pop(peer, None))
        wiring.task(self.run)

    def _is_connected(self, peer: bytes) -> bool:
        return self.mesh.hello(PeerId(peer)) is not None

    # ---- choosing hubs ----

    def offer(self, peer: PeerId, helpers: ListPeers) -> None:
        """Offer `peer` a hub if that is due. `helpers` lists the longest-serving ones first."""
        detour = self._detours.get(peer)
        now_s = trio.current_time()
        if detour and now_s < detour.offered_s + OFFER_S:
            return
        hubs = list(islice(helpers(), HUBS_MAX))
        if not hubs or peer in hubs:
            return
        # With rendezvous hashing, the loss of one hub moves no other hub's helpers.
        hub = min(hubs, key=lambda each: blake3(peer + each).digest())
        if detour is None:
            detour = self._open(peer, secrets.randbits(63), secrets.token_bytes(32), is_leader=True)
        detour.offered_s = now_s
        self.outgoing.post(peer, UseHub(detour.session, detour.key, hub))

    def _accept_offer(self, peer: PeerId, offer: UseHub) -> None:
        """Start using the hub that the leader `peer` offers. Raises RefusedError."""
        if not self.helps(peer):
            raise RefusedError("only the leader of a job that runs here may offer a hub")
        detour = self._detours.get(peer)
        if detour is None or detour.session != offer.session:
            detour = self._open(peer, offer.session, offer.key, is_leader=False)
        detour.hub, detour.offered_s = offer.hub, trio.current_time()
        self.mesh.connect_soon(PeerId(offer.hub))

    def _open(self, peer: PeerId, session: int, key: bytes, is_leader: bool) -> Detour:
        """Start numbering the messages to and from `peer`. `session` identifies this numbering."""
        detour = self._detours[peer] = Detour(session, key, is_leader)
        self._detour_added.unpark()
        return detour

    async def run(self) -> None:
        """Send the receipts that are due, and stop using hubs that deliver nothing."""
        while True:
            if not self._detours:
                await self._detour_added.park()
            await trio.sleep(RECEIPT_S)
            now_s = trio.current_time()
            for peer, detour in list(self._detours.items()):
                # `waited_s` is the time for which this peer has been waiting for a receipt.
                is_overdue = detour.waited_s(now_s) > SILENCE_S
                if is_overdue or now_s > detour.offered_s + 3 * OFFER_S:
                    detour.hub = b""
                # An overdue detour has just lost its hub (b"" means none). Its receipt therefore
                # goes directly, which makes `_divert` resend the unacknowledged messages too.
                if is_overdue or detour.owes_receipt:
                    self.outgoing.post(peer, _RECEIPT)

    # ---- sending ----

    def _divert(self, peer: PeerId, message: Message) -> Iterable[Message]:
        """Send a message through a hub if it can wait. Return what must be sent directly.

        `OutgoingQueue` calls this for outgoing messages. There are three cases:

        1. The peer has no `Detour`, or the message is not of a type that hubs carry (`Ordered`). It
           is returned unchanged.
        2. The message is urgent or doesn't fit, or no hub is usable. It is numbered and returned,
           behind second copies of all messages that are still unacknowledged.
        3. Otherwise it is numbered, encrypted and queued for the hub, and nothing is returned.
        """
        detour = self._detours.get(peer)
        if detour is None or not (message is _RECEIPT or isinstance(message, Ordered)):
            return () if message is _RECEIPT else (message,)
        new_messages = [] if message is _RECEIPT else [cast(Ordered, message)]
        size = sum(len(messages.encode(each)) for each in new_messages)
        hub = detour.hub if self._is_connected(detour.hub) else b""
        # `Awaited` lists the types of message for which someone always waits. Results (`Completed`)
        # count too if this helper has run out of tasks: a stage is then ending, and the script
        # waits for its last results.
        is_awaited = isinstance(message, messages.Awaited) or (
            isinstance(message, messages.Completed) and self.has_idle_slots()
        )
        # `admits` refuses a message if too many bytes would be unacknowledged. It also refuses a
        # detour's first message, which could overtake those that were sent before the detour.
        if is_awaited or not hub or not detour.admits(size):
            return detour.directly(new_messages, size, hub)
        numbered = detour.by_hub(new_messages, size, hub, trio.current_time())
        nonce = secrets.token_bytes(NONCE_BYTES)
        self._carry(PeerId(hub), detour.encrypt(self.mesh.id, peer, numbered, nonce))
        return ()

    def _carry(self, peer: PeerId, letter: Letter) -> None:
        """Put a letter into the next bundle for `peer`."""
        if peer not in self._waiting:
            self._waiting[peer] = deque(maxlen=WAITING_MAX)
            self.nursery.start_soon(self._send_bundles, peer)
        self._waiting[peer].append(letter)

    async def _send_bundles(self, peer: PeerId) -> None:
        """Send the letters that wait for `peer`. Those that come during a pause share a bundle."""
        waiting = self._waiting[peer]
        while waiting:
            letters = tuple(waiting.popleft() for _ in range(min(len(waiting), LETTERS_MAX)))
            self.mesh.post(peer, messages.encode(Bundle(letters)))
            await trio.sleep(0 if waiting else BUNDLE_S)
        del self._waiting[peer]

    # ---- receiving ----

    def _receive_bundle(self, peer: PeerId, bundle: Bundle) -> None:
        """Open the letters for this peer, and pass on those that `peer` has written to others."""
        for letter in bundle.letters:
            sender = PeerId(letter.sender)
            if letter.to == self.mesh.id and (detour := self._detours.get(sender)):
                with suppress(*SENDER_ERRORS):
                    # `open` decrypts the letter, and `take` returns the messages that are next in
                    # sequence.
                    self._handle(sender, detour.take(detour.open(letter), is_direct=False))
            elif sender == peer and self._is_connected(letter.to):
                self._carry(PeerId(letter.to), letter)

    def _receive_direct(self, peer: PeerId, numbered: Numbered) -> None:
        """Handle numbered messages that `peer` has sent directly instead of through a hub."""
        detour = self._detours.get(peer)
        if detour is not None and detour.session == numbered.session:
            self._handle(peer, detour.take(numbered, is_direct=True))
        else:
            # The sender still uses the numbers of an earlier connection.
            self._handle(peer, numbered.messages)

    def _handle(self, peer: PeerId, due: Iterable[Ordered]) -> None:
        """Handle messages as if each had come by itself. None of their handlers waits."""
        for message in due:
            with contained("a combined message"), suppress(OSError, *SENDER_ERRORS):
                self.check(peer, message)
                self._handlers[type(message)](peer, message)
