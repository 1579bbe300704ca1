"""Signs and verifies the definitions of SQL views, which are files in `grid://views/`, a folder of
the grid's shared file system.

A view can name a database server, and a peer that uses the view sends a database password to that
server. A forged view could therefore steal the password. To prevent this, the peer on which a user
defines a view signs the view's path and content. A peer that uses the view verifies the signature,
so neither a job nor a peer that stores the file system can forge a view.

A signature stays valid after its author has left the grid. This module does no I/O.
"""

from __future__ import annotations

from typing import Final

from dht.core.identity import BadSignature, verify
from dht.core.membership import ANY_TIME, Chain, Membership, MembershipError, Role, verify_chain
from grid.protocol import codec

FOLDER: Final = "views"
VIEW_DOMAIN: Final = "grid/view/1"


def is_view(path: str) -> bool:
    """Return whether the file at `path` defines a view. Only the files directly in `FOLDER` do, and
    files in its subfolders are ordinary data.
    """
    return path.rpartition("/")[0] == FOLDER


def sign(path: str, blob: bytes, author: Membership) -> bytes:
    """Return the encoded signature for the content `blob` at `path`, with the author's
    certificates.
    """
    return codec.encode(
        (author.identity.sign(VIEW_DOMAIN, codec.encode((author.grid, path, blob))), author.chain)
    )


def is_signed(path: str, blob: bytes, signed: bytes, grid: bytes) -> bool:
    """Return whether `signed` is a valid signature for the content `blob` at `path`.

    The signer must be a member of the grid, and its role must allow it to submit jobs.
    """
    try:
        signature, chain = codec.decode(signed, tuple[bytes, Chain])
        author = verify_chain(grid, chain, ANY_TIME)
        verify(author.key, VIEW_DOMAIN, codec.encode((grid, path, blob)), signature)
    except (codec.CodecError, MembershipError, BadSignature):
        return False
    return bool(author.roles & Role.SUBMIT)
