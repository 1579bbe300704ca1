"""Detects duplicate peers: two running processes that have the same key.

Duplicates arise when a disk, a virtual machine or an SD card is cloned. Each would keep replacing
the other's connections, so only the process that started first stays in the grid.

Duplicates can meet directly, or a third peer can notice them. Suppose that C is connected to A when
a younger process B connects with A's key:

1. C sends A a `TWIN` request with B's handshake signature. That signature is unique to B's process.
2. If A does not answer, C assumes that A has merely restarted as B, and accepts B.
3. Otherwise A signs B's handshake signature, and C refuses B. C sends A's signature to B as proof.
4. B verifies the proof and sets the event `displaced`, which makes B leave the grid.

Only a holder of the key can make the proof, so a hostile member cannot stop a peer with a false
report. If instead A is the younger process, C accepts B and drops its connection to A. When A
reconnects, it is refused by the steps above.
"""

from __future__ import annotations

from contextlib import suppress

import trio

from dht.core.identity import SIGNATURE_BYTES, BadSignature, PeerId, verify
from grid.protocol import codec
from grid.transport.errors import PeerUnreachable, RemoteError
from grid.transport.frames import TWIN
from grid.transport.hello import Code, Credentials, Hello, Verdict
from grid.transport.limits import DUPLICATE_CHECK_S
from grid.transport.link import Link
from grid.transport.remote import Remote

DUPLICATE_DOMAIN = "grid/twin/1"


class DuplicatePeers:
    """The duplicate peers that this peer has detected."""

    def __init__(self, credentials: Credentials) -> None:
        self.found: dict[PeerId, str] = {}
        """The address of the younger process for each duplicated peer id. The code that reports a
        duplicate to the user removes its entry.
        """
        self.displaced = trio.Event()
        """This event is set if this process is the younger one and must leave the grid."""
        self._credentials = credentials

    def compare_with_self(self, hello: Hello) -> None:
        """Handle a handshake in which the other side has proven that it holds this peer's own key.

        Nothing happens if this process has merely connected to itself.
        """
        mine = (self._credentials.started_s, self._credentials.signature)
        theirs = (hello.started_s, hello.signature)
        if mine < theirs:
            self.found[self._credentials.identity.id] = hello.address
        elif mine > theirs:
            self.displaced.set()

    def answer_report(self, remote: Remote, message: bytes) -> bytes:
        """Answer the `TWIN` request that `separate` sends. Raises RemoteError if it is malformed.

        Return the signature with which the requester can refuse the younger one. Return b"" if the
        request says that this process is itself the younger one.
        """
        try:
            displaced, address, signature = codec.decode(message, tuple[bool, str, bytes])
        except codec.CodecError as error:
            raise RemoteError("garbled", str(error)) from error
        if displaced or signature == self._credentials.signature:
            # The request claims that this process is the younger one. We don't trust that claim
            # without a proof. Keep reconnecting: if the claim is true, the next attempt is refused
            # with a proof.
            remote.wanted = True
            return b""
        self.found[self._credentials.identity.id] = address
        return self._credentials.identity.sign(DUPLICATE_DOMAIN, signature)

    def check_refusal(self, proof: bytes) -> None:
        """Set `displaced` if `proof` shows that another process holds this peer's key."""
        with suppress(BadSignature):
            verify(
                self._credentials.identity.public,
                DUPLICATE_DOMAIN,
                self._credentials.signature,
                proof,
            )
            self.displaced.set()

    async def separate(self, link: Link, new: Hello) -> Verdict | None:
        """Decide whether to accept a new connection whose key is already connected through `link`.

        `new` is the handshake message of the new connection. Return the verdict that refuses that
        connection, or None if it should be accepted.
        """
        old = link.channel.hello
        if old.signature == new.signature:  # Each process has its own signature.
            return None
        older, younger = sorted((old, new), key=lambda hello: (hello.started_s, hello.signature))
        try:
            with trio.fail_after(DUPLICATE_CHECK_S):
                proof = await link.request(
                    codec.encode((younger is old, younger.address, new.signature)), TWIN
                )
        except (PeerUnreachable, RemoteError, trio.TooSlowError):
            return None  # The peer has restarted, and its old connection is dead.
        self.found[link.channel.peer] = younger.address
        text = f"the peer at {older.address} has the same identity"
        return Verdict(Code.TWIN, text, proof=proof[:SIGNATURE_BYTES]) if younger is new else None
