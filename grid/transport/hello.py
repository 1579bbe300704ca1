"""What peers say of themselves inside the handshake, and how it is made and checked.

A hello proves: the sender holds the ed25519 key (it signed the Noise static key this handshake runs
under), and that key is a member's (its certificate chain). A joiner has no chain: it signs with its
invite's key instead. Nothing in a hello is used before it passed `check`.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from dht.core.identity import BadSignature, Identity, PeerId, peer_id, verify
from dht.core.membership import Certificate, Chain, MembershipError
from dht.core.statements import Claim
from grid.protocol import codec
from grid.transport import noise
from grid.transport.errors import HandshakeError, NotAMember
from grid.transport.limits import HELLO_BYTES_MAX

STATIC_DOMAIN: Final = "grid/noise-static/1"
JOIN_DOMAIN: Final = "grid/join/1"

PEER: Final = "peer"
"""Purpose: messages and requests, both ways; one such connection a pair."""
BLOBS: Final = "blobs"
"""Purpose: both ends read each other's blobs."""
JOIN: Final = "join"
"""Purpose: who dials holds an invite and wants a certificate."""
KNOCK: Final = "knock"
"""Purpose: none but to hear the verdict, which tells a revoked peer that it is."""


class Hello(codec.Struct, frozen=True):
    """One end of a connection. Fields are only ever added at the end, with a default."""

    public: bytes  # ed25519
    signature: bytes  # over the Noise static key
    chain: Chain
    purpose: str  # the initiator's; "" in the responder's
    address: str = ""  # "host:port" where this peer wants to be dialled, or ""
    name: str = ""
    version: str = ""  # of the program, for people
    info: bytes = b""  # opaque here
    claim: Claim | None = None  # joiner: proves to other members that it used the invite
    invite: bytes = b""  # joiner: the invite's public key
    # joiner: by the invite's key, over its own key and Noise static key
    invite_signature: bytes = b""
    started_s: float = 0.0  # unix time at which this process began
    features: tuple[str, ...] = ()  # optional parts of the protocol: see grid/protocol/features.py

    @property
    def id(self) -> PeerId:
        return peer_id(self.public)


class Verdict(codec.Struct, frozen=True):
    """The responder's first record: whether the connection stands. code is a `Code`."""

    code: str
    text: str = ""
    chain: Chain = ()  # to a joiner
    addresses: tuple[str, ...] = ()  # to a joiner: "host:port" of members it can dial
    statements: bytes = b""  # a page of the roster: to a joiner, and as evidence to who was revoked
    proof: bytes = b""  # to a twin: the other process's signature over this one's


class Code:
    """Codes of a verdict; an admission that failed has the code of the handler's RemoteError."""

    OK: Final = "ok"
    DUPLICATE: Final = "duplicate"  # our own dial to you goes on: use that connection
    REFUSED: Final = "refused"  # your certificate does not do
    FULL: Final = "full"  # try again later
    # another process, at the address in `text`, has your identity and keeps it
    TWIN: Final = "twin"


@dataclass(frozen=True)
class HelloInfo:
    """What a peer tells about itself besides its proof; asked for at each handshake."""

    address: str = ""
    name: str = ""
    version: str = ""
    info: bytes = b""
    features: tuple[str, ...] = ()


@dataclass
class Credentials:
    """What one process needs for all its handshakes.

    The Noise static key is made here and never stored: it lives as long as the process.
    `entropy(n)` gives n secret random bytes; only a simulation passes anything but os.urandom.
    """

    grid: bytes
    identity: Identity
    chain: Callable[[], Chain]
    check: Callable[[Chain], Certificate]  # raises MembershipError
    describe: Callable[[], HelloInfo] = HelloInfo
    entropy: Callable[[int], bytes] = os.urandom
    started_s: float = 0.0
    claim: Claim | None = None
    statements_for: Callable[[Chain], bytes] = field(default=lambda chain: b"")
    """Returns `Verdict.statements` for the holder of a chain."""
    refused_with: Callable[[bytes], object] = field(default=lambda statements: None)
    """Is given the statements that come with a refusal."""
    static: bytes = field(init=False, repr=False)
    static_public: bytes = field(init=False)
    signature: bytes = field(init=False, repr=False)
    """Over the static key: it tells this process from others with the same identity."""

    def __post_init__(self) -> None:
        self.static = self.entropy(noise.KEY_BYTES)
        self.static_public = noise.public_key(self.static)
        self.signature = self.identity.sign(STATIC_DOMAIN, self.static_public)

    def hello(self, purpose: str, invite: Identity | None = None) -> bytes:
        """Return our own hello, encoded; a joiner's, with an invite, tells nothing else."""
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
            mine = self.describe()
            hello = Hello(
                self.identity.public,
                self.signature,
                self.chain(),
                purpose,
                mine.address,
                mine.name,
                mine.version,
                mine.info,
                started_s=self.started_s,
                features=mine.features,
            )
        data = codec.encode(hello)
        if len(data) > HELLO_BYTES_MAX:
            raise HandshakeError(
                f"this peer's own hello has {len(data)} bytes: at most {HELLO_BYTES_MAX} are allowed"
            )
        return data

    def read(self, payload: bytes, remote_static: bytes) -> Hello:
        """Decode a hello and check that its sender holds the key it names."""
        if len(payload) > HELLO_BYTES_MAX:
            raise HandshakeError("the other end's hello is too long")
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

    def check_member(self, hello: Hello) -> Certificate:
        """The sender's certificate. Raises NotAMember when it has none that holds."""
        try:
            certificate = self.check(hello.chain)
        except MembershipError as error:
            raise NotAMember(f"the other end is no member of this grid: {error}") from error
        if certificate.key != hello.public:
            raise NotAMember(
                "the other end is no member of this grid: it showed someone else's certificate"
            )
        return certificate
