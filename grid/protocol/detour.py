"""Keeps the messages between two peers in order while some of them take a detour through a hub.

A leader with many helpers (the peers that run its tasks) would have to receive many small messages.
A *hub* is a helper that combines the messages of other helpers and passes them on (see
`grid.peer.jobs.hubs`). It may die, and it may drop, delay or repeat what it carries. The two ends
also have a direct connection, which does none of these. Together they give the same guarantee as
that connection alone: while it lasts, each message is handled once, and in the order of sending.

- Each end numbers its messages. The receiver drops those that it has handled, and keeps an early
  one until its predecessors have come.
- A message that went through a hub is kept until the other end acknowledges it. Whatever is sent
  directly is preceded by all such messages, so it never has to wait for a hub.
- Messages travel through a hub inside a `Letter`, which is encrypted with a key that only the two
  ends have. A hub can't read or forge them.

For example, messages 5 and 6 go to a hub, which dies. Message 7 is sent directly, behind second
copies of 5 and 6. If the hub has passed 5 on before it died, the receiver drops the second copy.

This module does no I/O, and takes the time and each nonce as arguments.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from grid.protocol import codec
from grid.protocol.errors import RefusedError
from grid.protocol.messages import LETTER_BYTES_MAX, Letter, Numbered, Ordered

NONCE_BYTES: Final = 12
UNACKNOWLEDGED_BYTES_MAX: Final = LETTER_BYTES_MAX - 256
"""The total size of the messages that may be on a detour. The rest of a letter is its header."""
EARLY_MAX: Final = 256
"""The most messages that wait for their predecessors. The sender repeats any further ones."""


class _InFlight(NamedTuple):
    """A message that has gone to a hub, and is not acknowledged yet."""

    message: Ordered
    size: int
    sent_s: float


class Detour:
    """One end's state. The leader has chosen `session` and `key`, and sent them in `UseHub`."""

    def __init__(self, session: int, key: bytes, is_leader: bool) -> None:
        self.session = session
        self.key = key
        self.is_leader = is_leader
        self.offered_s = -math.inf
        """The time at which the latest `UseHub` was sent or received."""
        self.hub = b""
        """The hub to use, if any. The helper decides, and the leader follows its letters."""
        self.sent = self.received = 0
        """The numbers of the last message sent and the last one delivered. Numbers start at 1."""
        self.owes_receipt = False
        """True if messages have arrived that this end has not acknowledged yet."""
        self._cipher = AESGCM(key)
        self._unacknowledged: deque[_InFlight] = deque()
        """The messages on a detour. Their numbers are consecutive, and the last is `sent`."""
        self._early: dict[int, Ordered] = {}
        """The received messages that wait for their predecessors, by number."""

    def waited_s(self, now_s: float) -> float:
        """Return how long the oldest unacknowledged message has been on its way."""
        return now_s - self._unacknowledged[0].sent_s if self._unacknowledged else 0.0

    def admits(self, size: int) -> bool:
        """Return True if a message of this size may go through a hub.

        The first one may not, because it could overtake messages from before the detour.
        """
        unacknowledged_bytes = sum(each.size for each in self._unacknowledged)
        return self.sent > 0 and unacknowledged_bytes + size <= UNACKNOWLEDGED_BYTES_MAX

    def by_hub(self, messages: list[Ordered], size: int, hub: bytes, now_s: float) -> Numbered:
        """Number at most one message, and keep it until it is acknowledged.

        Return what to send through `hub`. Without a message, that is a mere acknowledgement.
        """
        self._unacknowledged.extend(_InFlight(message, size, now_s) for message in messages)
        return self._number(messages, hub)

    def directly(self, messages: list[Ordered], size: int, hub: bytes) -> list[Numbered]:
        """Return what to send directly: the unacknowledged messages, and then `messages`."""
        repeated = [each.message for each in self._unacknowledged]
        self._unacknowledged.clear()
        # Rewind the counter, so that the second copies get their original numbers.
        self.sent -= len(repeated)
        # A large message may fill a frame by itself.
        is_large = repeated and size > LETTER_BYTES_MAX
        parts = [repeated, messages] if is_large else [repeated + messages]
        return [self._number(part, hub) for part in parts]

    def _number(self, messages: list[Ordered], hub: bytes) -> Numbered:
        earlier_count = self.sent
        self.sent = self.sent + len(messages)
        self.owes_receipt = False
        return Numbered(self.session, earlier_count, self.received, hub, tuple(messages))

    def take(self, numbered: Numbered, is_direct: bool) -> list[Ordered]:
        """Take in the other end's messages, and return those whose turn has come.

        They are numbered from `numbered.before + 1`. `numbered.received` acknowledges this end's
        messages up to that number.
        """
        # Drop what is acknowledged. The oldest message has the number `sent - len(queue) + 1`.
        while self._unacknowledged and self.sent - len(self._unacknowledged) < numbered.received:
            self._unacknowledged.popleft()
        if self.is_leader:
            self.hub = numbered.hub
        if is_direct and numbered.before > self.received:
            # Direct messages come behind copies of all that went through a hub. A gap thus means
            # that the sender's queue was discarded, and the missing messages will never come.
            self.received = numbered.before
            self._early = {}
        # Every new message passes through `_early`. `EARLY_MAX` doesn't apply to direct ones,
        # because the sender never repeats those.
        for number, message in enumerate(numbered.messages, numbered.before + 1):
            self.owes_receipt = True
            if number > self.received and (is_direct or number <= self.received + EARLY_MAX):
                self._early[number] = message
        deliverable = []
        while self.received + 1 in self._early:
            self.received += 1
            deliverable.append(self._early.pop(self.received))
        return deliverable

    def encrypt(self, sender: bytes, to: bytes, numbered: Numbered, nonce: bytes) -> Letter:
        """Encrypt `numbered`. The letter opens only for `to`, so a hub can't send it back."""
        return Letter(sender, to, nonce + self._cipher.encrypt(nonce, codec.encode(numbered), to))

    def open(self, letter: Letter) -> Numbered:
        """Decrypt a letter. Raises RefusedError if it is forged, or CodecError if malformed."""
        nonce = letter.sealed[:NONCE_BYTES]
        ciphertext = letter.sealed[NONCE_BYTES:]
        try:
            return codec.decode(self._cipher.decrypt(nonce, ciphertext, letter.to), Numbered)
        except (InvalidTag, ValueError):
            raise RefusedError("a letter was not encrypted with its sender's key") from None
