"""Signatures on views, which say to which server a password is sent. No I/O.

The peer at which a view is typed signs its path and content, and the peer that uses it checks that.
So no job and no replica of the catalogue can make one up. A view outlives its author's membership.
"""

from __future__ import annotations

from typing import Final

from dht.core.identity import BadSignature, verify
from dht.core.membership import ANY_TIME, Chain, Membership, MembershipError, Role, verify_chain
from grid.protocol import codec

FOLDER: Final = "views"
VIEW_DOMAIN: Final = "grid/view/1"


def is_view(path: str) -> bool:
    """Return whether a file defines a view. Those in folders beside it are plain data."""
    return path.rpartition("/")[0] == FOLDER


def sign(path: str, blob: bytes, author: Membership) -> bytes:
    """Return the author's signature and certificates."""
    return codec.encode(
        (author.identity.sign(VIEW_DOMAIN, codec.encode((author.grid, path, blob))), author.chain)
    )


def is_signed(path: str, blob: bytes, signed: bytes, grid: bytes) -> bool:
    """Return whether a member that may submit has put this content at this path."""
    try:
        signature, chain = codec.decode(signed, tuple[bytes, Chain])
        author = verify_chain(grid, chain, ANY_TIME)
        verify(author.key, VIEW_DOMAIN, codec.encode((grid, path, blob)), signature)
    except (codec.CodecError, MembershipError, BadSignature):
        return False
    return bool(author.roles & Role.SUBMIT)
