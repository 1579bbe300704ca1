"""Machines with one identity: a disk, a virtual machine or an SD card was copied.

Of two living processes the older one is kept. The other is told, and turned away.
"""

from __future__ import annotations

from contextlib import suppress

import trio

from dht.core.identity import SIGNATURE_BYTES, BadSignature, PeerId, verify
from grid.protocol import codec
from grid.transport.errors import PeerUnreachable, RemoteError
from grid.transport.frames import TWIN
from grid.transport.hello import Code, Credentials, Hello, Verdict
from grid.transport.limits import TWIN_S
from grid.transport.link import Link
from grid.transport.remote import Remote

TWIN_DOMAIN = "grid/twin/1"


class Twins:
    """The copies that one mesh has met."""

    def __init__(self, credentials: Credentials) -> None:
        self.found: dict[PeerId, str] = {}
        """Identities that a second machine has, too, and its address: it was turned away. Whoever
        tells people takes them out.
        """
        self.displaced = trio.Event()
        """Set when this process is such a second machine: it has no place in the grid."""
        self._credentials = credentials

    def face(self, hello: Hello) -> None:
        """Somebody has proven this peer's identity. If it isn't this process, the older one
        stays.
        """
        mine, theirs = (
            (self._credentials.started_s, self._credentials.signature),
            (hello.started_s, hello.signature),
        )
        if mine < theirs:
            self.found[self._credentials.identity.id] = hello.address
        elif mine > theirs:
            self.displaced.set()

    def hear(self, remote: Remote, message: bytes) -> bytes:
        """Take in what `separate` tells; return a proof that this process lives beside the other.
        Raises RemoteError.
        """
        try:
            displaced, address, signature = codec.decode(message, tuple[bool, str, bytes])
        except codec.CodecError as error:
            raise RemoteError("garbled", str(error)) from error
        if displaced or signature == self._credentials.signature:
            # if it is true, this process is turned away with a proof when it dials again
            remote.wanted = True
            return b""
        self.found[self._credentials.identity.id] = address
        return self._credentials.identity.sign(TWIN_DOMAIN, signature)

    def turned_away(self, proof: bytes) -> None:
        """Give way if another process with this identity has signed for it. A member's word stops
        no peer.
        """
        with suppress(BadSignature):
            verify(
                self._credentials.identity.public, TWIN_DOMAIN, self._credentials.signature, proof
            )
            self.displaced.set()

    async def separate(self, link: Link, new: Hello) -> Verdict | None:
        """Another process with the identity of a connected peer calls. Return why it is turned
        away, or None if it is to be taken in.
        """
        old = link.channel.hello
        if old.signature == new.signature:  # which is made anew by each process
            return None
        older, younger = sorted((old, new), key=lambda hello: (hello.started_s, hello.signature))
        try:
            with trio.fail_after(TWIN_S):
                proof = await link.request(
                    codec.encode((younger is old, younger.address, new.signature)), TWIN
                )
        except (PeerUnreachable, RemoteError, trio.TooSlowError):
            return None  # it was restarted, and its old connection is dead
        self.found[link.channel.peer] = younger.address
        text = f"the peer at {older.address} has the same identity"
        return Verdict(Code.TWIN, text, proof=proof[:SIGNATURE_BYTES]) if younger is new else None
