"""The exceptions for failures of connections between peers.

Their messages can be shown to users, so each is one line that says what is wrong and, where
possible, what to do.
"""

from __future__ import annotations

from dht.core.identity import PeerId, short_id
from grid.ipc import release


class TransportError(Exception):
    """The base class of the transport's exceptions."""


class _Coded(TransportError):
    """An error with a `code` for programs and a `text` for users."""

    def __init__(self, code: str, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text


class ChannelClosed(TransportError):
    """The connection was closed, was reset, timed out, or delivered corrupted data."""


class HandshakeError(TransportError):
    """The handshake failed, or one of the two sides refused the connection."""


class NotAPeer(HandshakeError):
    """The other side does not speak the grid's protocol."""


class Incompatible(HandshakeError):
    """The other side runs a release that this one doesn't talk to (see `release.can_talk`).

    `version` is that release, or "" if it is unknown.
    """

    def __init__(self, version: str, is_older: bool) -> None:
        theirs = f"peergrid {version}" if version else "a newer peergrid"
        side = "there" if is_older else "here"
        super().__init__(
            f"it runs {theirs}, which is incompatible with this machine's release: "
            f"upgrade peergrid {side}"
        )
        self.version = version


class VersionMismatch(Incompatible):
    """The other side speaks another version of the protocol, so it couldn't send its release."""

    def __init__(self, theirs: int, ours: int) -> None:
        super().__init__(release.FIRST if theirs < ours else "", theirs < ours)


class WrongGrid(HandshakeError):
    """The other side belongs to another grid, or its handshake was altered in transit."""


class NotAMember(HandshakeError):
    """The other side's certificate is invalid, expired or revoked, or belongs to another key."""


class WrongPeer(HandshakeError):
    """The peer that answered at the address is not the peer that we wanted to reach."""


class BrokenOff(HandshakeError):
    """The other side closed the connection during the handshake, as an overloaded peer does."""


class HandshakeTimeout(HandshakeError):
    """The other side stopped responding during the handshake."""


class NoHandshake(HandshakeError):
    """The caller came with a short code instead of a handshake, and has been served."""


class Refused(_Coded, HandshakeError):
    """The other side refused the connection. `code` is the code of its `hello.Verdict`.

    `proof` is set if the reason is that another process has this peer's key (see `duplicates.py`).
    """

    def __init__(self, code: str, text: str, proof: bytes = b"") -> None:
        super().__init__(code, text)
        self.proof = proof


class PeerUnreachable(TransportError):
    """A connection to the peer could not be opened, or it broke before the answer arrived."""

    def __init__(self, peer: PeerId, why: str, version: str | None = None) -> None:
        """Create the error. `version` is the peer's release, if that is incompatible."""
        super().__init__(f"peer {short_id(peer, 10)} can't be reached: {why}")
        self.version = version
        self.why = why


class RemoteError(_Coded):
    """A request was answered with an error. A request handler raises it to send such an answer."""


class BlobMissing(TransportError):
    """The peer does not have the whole requested range of the blob."""

    def __init__(self, peer: PeerId, blob: bytes) -> None:
        super().__init__(f"peer {short_id(peer, 10)} does not hold blob {short_id(blob, 10)}")


class JoinError(_Coded):
    """Joining with an invite failed. `code` says why, as in "expired" or "unreachable"."""
