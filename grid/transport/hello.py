"""The messages with which two peers identify themselves when a connection opens.

The Noise handshake (`grid.transport.channel`) proves only that each side holds a Noise static key.
That key identifies nobody, because each process generates a new one at startup. Each side therefore
also sends a `Hello`. In it, the peer signs its static key with its permanent ed25519 key. The hello
also contains a certificate chain, which shows that the permanent key belongs to a member of the
grid. A machine that is still joining has no chain, so it adds a signature by its invite's key
instead.

A hello must not be trusted until `Credentials.read` has verified its signatures. Its chain is
verified separately, by `Credentials.check_member`. The side that connected is called the initiator,
and the side that accepted is the responder. The responder ends the exchange with a `Verdict`.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, TypeAlias

import grid
from dht.core.callbacks import Entropy
from dht.core.identity import BadSignature, Identity, PeerId, peer_id, verify
from dht.core.membership import Certificate, Chain, MembershipError
from dht.core.statements import Claim
from grid.ipc import release
from grid.protocol import codec
from grid.transport import noise
from grid.transport.errors import HandshakeError, Incompatible, NotAMember
from grid.transport.limits import HELLO_BYTES_MAX

STATIC_DOMAIN: Final = "grid/noise-static/1"
JOIN_DOMAIN: Final = "grid/join/1"
VERSION_CHARS_MAX: Final = 32
"""Another machine's version is cut to this length before it is kept or shown."""

PEER: Final = "peer"
"""The purpose of a connection for messages and requests. Each pair of peers has at most one."""
BLOBS: Final = "blobs"
"""The purpose of a connection over which both sides read each other's blobs."""
JOIN: Final = "join"
"""The purpose of a connection on which a new machine exchanges its invite for a certificate."""
KNOCK: Final = "knock"
"""The purpose of a connection that ends after its `Verdict`. The caller learns who listens at the
address, from which address it is seen itself, and whether its own membership was revoked.
"""
TICKET: Final = "ticket"
"""The purpose of a connection that was arranged over another one (see `paths/tickets.py`)."""


class Hello(codec.Struct, frozen=True):
    """One side's identity and description. New fields must be added at the end, with a default."""

    public: bytes  # The sender's permanent ed25519 public key.
    signature: bytes  # The permanent key's signature over the Noise static key.
    chain: Chain
    purpose: str  # One of the purposes above. It is empty in the responder's hello.
    address: str = ""  # The "host:port" at which the sender accepts connections, if known.
    name: str = ""
    version: str = ""  # The sender's release of peergrid. A joining machine sends none.
    info: bytes = b""  # Data for higher layers, which the transport does not interpret.
    claim: Claim | None = None
    """A joining machine's signed request for a certificate. It proves to other members that the
    machine used the invite.
    """
    invite: bytes = b""
    """The public key of a joining machine's invite."""
    invite_signature: bytes = b""
    """The invite key's signature over a joining machine's permanent key and Noise static key."""
    started_s: float = 0.0  # The Unix time at which the sender's process started.
    features: tuple[str, ...] = ()
    """This is unused, and only keeps the later fields in their places."""
    addresses: tuple[str, ...] = ()
    """Each "host:port" at which the sender may be reachable, best first."""
    seen: str = ""
    """The "host:port" of the receiver's end of this connection, as the sender sees it. Behind a
    NAT, this is how a peer learns its public address. It is empty on a relayed connection.
    """
    relays: bool = False
    """True if the sender forwards traffic between other members."""
    ticket: bytes = b""
    """The agreed ticket of a connection with the purpose `TICKET`."""

    @property
    def id(self) -> PeerId:
        return peer_id(self.public)


OnHello: TypeAlias = Callable[[Hello], None]
"""Is called during a handshake, as soon as the other end has proved who it is."""


class Verdict(codec.Struct, frozen=True):
    """The responder's decision to accept or refuse a connection. `code` is a value of `Code`."""

    code: str
    text: str = ""
    chain: Chain = ()
    """The new certificate chain of a machine that has just joined."""
    addresses: tuple[str, ...] = ()
    """The "host:port" addresses of some members, for a machine that has just joined."""
    statements: bytes = b""
    """Signed statements about membership (see `dht.core.roster`). They inform a new member about
    the others, or prove to a revoked peer that it was revoked.
    """
    proof: bytes = b""
    """A signature that is sent only with `Code.TWIN`. It proves that another running process holds
    the initiator's permanent key.
    """


class Code:
    """The values of `Verdict.code`. A failed join can also have the code of a `RemoteError`."""

    OK: Final = "ok"
    DUPLICATE: Final = "duplicate"  # Both sides dialled, and the responder's connection wins.
    REFUSED: Final = "refused"  # The certificate, invite or purpose is not acceptable.
    INCOMPATIBLE: Final = "incompatible"  # The two releases don't talk to each other.
    FULL: Final = "full"  # The responder is overloaded, so the initiator should retry later.
    # A process that started earlier already uses the initiator's permanent key. The verdict's
    # `text` gives that process's address.
    TWIN: Final = "twin"


@dataclass(frozen=True)
class HelloInfo:
    """The descriptive fields of this peer's `Hello`. `Credentials.describe` supplies their current
    values for each handshake.
    """

    address: str = ""
    name: str = ""
    version: str = grid.__version__
    info: bytes = b""
    addresses: tuple[str, ...] = ()
    relays: bool = False


@dataclass
class Credentials:
    """The keys and callbacks that one process uses in all its handshakes.

    The Noise static key is generated here and never stored, so it lasts as long as the process.
    `entropy(n)` returns n secret random bytes. Only tests may replace its default, `os.urandom`, to
    make their runs repeatable.
    """

    grid: bytes
    identity: Identity
    chain: Callable[[], Chain]
    check: Callable[[Chain], Certificate]  # Verifies a chain, or raises MembershipError.
    describe: Callable[[], HelloInfo] = HelloInfo
    entropy: Entropy = os.urandom
    started_s: float = 0.0
    claim: Claim | None = None
    statements_for: Callable[[Chain], bytes] = field(default=lambda chain: b"")
    """A function that returns the `Verdict.statements` to send to the holder of a chain.

    `peer/members/members.py` assigns it and `refused_with`, because that part is built on the mesh.
    """
    refused_with: Callable[[bytes], object] = field(default=lambda statements: None)
    """A function that receives the `Verdict.statements` when another peer refuses this one."""
    static: bytes = field(init=False, repr=False)
    static_public: bytes = field(init=False)
    signature: bytes = field(init=False, repr=False)
    """The signature over the static key. It distinguishes processes that share a permanent key."""

    def __post_init__(self) -> None:
        self.static = self.entropy(noise.KEY_BYTES)
        self.static_public = noise.public_key(self.static)
        self.signature = self.identity.sign(STATIC_DOMAIN, self.static_public)

    def hello(
        self, purpose: str, invite: Identity | None = None, seen: str = "", ticket: bytes = b""
    ) -> bytes:
        """Return this side's encoded hello.

        A joining machine passes its invite's key as `invite`. Its hello has no chain and none of
        the fields of `HelloInfo`.
        """
        if invite is not None:
            proof = invite.sign(JOIN_DOMAIN, self.identity.public + self.static_public)
            hello = Hello(
                self.identity.public,
                self.signature,
                (),
                purpose,
                claim=self.claim,
                invite=invite.public,
                invite_signature=proof,
            )
        else:
            hello = Hello(
                self.identity.public,
                self.signature,
                self.chain(),
                purpose,
                started_s=self.started_s,
                seen=seen,
                ticket=ticket,
                **vars(self.describe()),
            )
        data = codec.encode(hello)
        if len(data) > HELLO_BYTES_MAX:
            raise HandshakeError(
                f"this peer's own hello has {len(data)} bytes: "
                f"at most {HELLO_BYTES_MAX} are allowed"
            )
        return data

    def read(self, payload: bytes, remote_static: bytes) -> Hello:
        """Decode a hello and verify its signatures over `remote_static`. Raises HandshakeError."""
        if len(payload) > HELLO_BYTES_MAX:
            raise HandshakeError(f"the other end's hello is too long: {len(payload)} bytes")
        try:
            hello = codec.decode(payload, Hello)
            verify(hello.public, STATIC_DOMAIN, remote_static, hello.signature)
            if hello.invite:
                verify(
                    hello.invite, JOIN_DOMAIN, hello.public + remote_static, hello.invite_signature
                )
        except codec.CodecError as error:
            raise HandshakeError(f"the other end's hello can't be read: {error}") from error
        except BadSignature as error:
            raise HandshakeError("the other end does not hold the key it names") from error
        return hello

    def check_release(self, hello: Hello) -> None:
        """Raise Incompatible unless this peer's release talks to that of the hello's sender."""
        ours = self.describe().version
        if not release.can_talk(ours, hello.version):
            theirs = hello.version[:VERSION_CHARS_MAX] or release.FIRST
            raise Incompatible(theirs, release.order(theirs) < release.order(ours))

    def check_member(self, hello: Hello) -> Certificate:
        """Return the certificate of the hello's sender. Raises NotAMember if it is not valid."""
        try:
            certificate = self.check(hello.chain)
        except MembershipError as error:
            raise NotAMember(f"the other end is not a member of this grid: {error}") from error
        if certificate.key != hello.public:
            raise NotAMember(
                "the other end is not a member of this grid: it showed someone else's certificate"
            )
        return certificate
