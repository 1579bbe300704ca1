"""The messages and the cryptography with which a short code is exchanged for an invite.

A code such as "4821-apple-tiger-wagon" is too weak to be a key. It serves as the password for
SPAKE2, a key exchange that gives both sides the same strong key only if their passwords are equal.

The exchange runs on the peer's own TCP port, in a `channel.PlainChannel`:

    joining machine                          inviting peer
    Request: the code's number       ──▶
                                     ◀──     Offer: its SPAKE2 message
    Guess: its SPAKE2 message, and   ──▶     The code is spent here, whether the guess is right
      a proof of the resulting key             or wrong.
                                     ◀──     Answer: the invite, encrypted with that key

A SPAKE2 message looks random to everybody who doesn't finish the exchange. The peer can therefore
show its offer to any number of callers, and a caller that leaves without a `Guess` has learned
nothing. The peer's answer proves that it knows the words too.

Each side finishes the exchange at most once for a code. A false peer could test one guess against
each proof that it got, so the rule matters for the joining machine as well. The library doesn't run
in constant time, and with this rule nobody can time its work on one code repeatedly.
"""

from __future__ import annotations

import enum
import hmac
from typing import Annotated, Final

import msgspec

from dht.core.codec import Bytes32, Struct
from grid.transport.codes.code import ShortCode
from grid.transport.errors import JoinError
from grid.transport.noise import CipherState, NoiseError

DOMAIN: Final = b"grid/code/1"
ELEMENT_BYTES: Final = 33
"""The length of a SPAKE2 message: a letter for its side, and a point of Ed25519."""
PADDING_BYTES: Final = 64
"""The padding of a request, thanks to which a stranger never receives more than it has sent."""
NEW_CODE: Final = "Get a new code on the inviting machine: grid invite --short"


class State(enum.StrEnum):
    """The states of a code. All but `OPEN` are final."""

    OPEN = "open"
    UNKNOWN = "unknown"  # The peer remembers no code with that number.
    USED = "used"
    WRONG = "wrong"  # Somebody has guessed wrongly.
    EXPIRED = "expired"
    CANCELLED = "cancelled"  # The user ended the command, or the peer could not make the invite.


class Request(Struct, frozen=True):
    """Asks a peer for its offer for the code with this number."""

    number: Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)]
    padding: Annotated[bytes, msgspec.Meta(min_length=PADDING_BYTES)]


class Offer(Struct, frozen=True):
    """The code's state, and the peer's SPAKE2 message if the code is open."""

    state: State
    element: Annotated[bytes, msgspec.Meta(max_length=ELEMENT_BYTES)] = b""


class Guess(Struct, frozen=True):
    """The joining machine's SPAKE2 message, and its proof that it has the resulting key."""

    element: Annotated[bytes, msgspec.Meta(min_length=ELEMENT_BYTES, max_length=ELEMENT_BYTES)]
    proof: Bytes32


class Answer(Struct, frozen=True):
    """The code's final state, and the encrypted invite if this caller's guess was right."""

    state: State
    sealed: bytes = b""


class SharedKey:
    """The result of the exchange. The two sides have the same one only if their codes are equal."""

    def __init__(self, key: bytes) -> None:
        self.proof = hmac.digest(key, b"proof", "sha256")
        self._cipher = CipherState(hmac.digest(key, b"invite", "sha256"))

    def encrypt(self, invite: str) -> bytes:
        return self._cipher.encrypt(DOMAIN, invite.encode())

    def decrypt(self, sealed: bytes) -> str | None:
        """Return the invite's text, or None if it was not encrypted with this key."""
        try:
            return self._cipher.decrypt(DOMAIN, sealed).decode(errors="replace")
        except NoiseError:
            return None


class KeyExchange:
    """One side of the exchange for one code. `element` is the message for the other side."""

    def __init__(self, code: ShortCode, *, inviting: bool) -> None:
        # The import computes points of the curve, and most runs of a peer never need them.
        from spake2 import SPAKE2_A, SPAKE2_B

        side = SPAKE2_B if inviting else SPAKE2_A
        self._spake = side(code.text.encode(), idA=DOMAIN + b"/joiner", idB=DOMAIN + b"/inviter")
        self.element: bytes = self._spake.start()

    def finish(self, element: bytes) -> SharedKey | None:
        """Return the key, or None if the other side's `element` is invalid or this is not the first
        call.
        """
        from spake2 import SPAKEError
        from spake2.ed25519_basic import NotOnCurve

        try:
            return SharedKey(self._spake.finish(element))
        except (SPAKEError, NotOnCurve, ValueError):
            return None


def ended(state: State, number: int) -> JoinError:
    """Return the joining machine's error for a code that had ended before its guess."""
    why = {
        State.USED: "has been used",
        State.WRONG: "has ended, because somebody tried it with wrong words",
        State.EXPIRED: "has expired",
    }.get(state, "was cancelled on the inviting machine")
    return JoinError(f"code-{state}", f"code {number} {why}. {NEW_CODE}")
