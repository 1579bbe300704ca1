"""Exports and imports recovery keys, with which a user regains control of a grid.

`grid keys export` makes a recovery key. `grid keys import` uses it to make a machine an admin, for
example after the only admin machine was lost.

To the grid, a recovery key is an ordinary admin member that happens to exist only as a file. It can
therefore be revoked. No peer keeps a copy of the key.

Revoking the machine that made a key may revoke the key too (see `dht.core.lineage.plan`). By
default, the keys that the grid's founder made stay valid when the founder is revoked.
"""

from __future__ import annotations

import base64
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from dht.core.codec import Bytes32, decode, encode
from dht.core.identity import Identity, PeerId, short_id
from dht.core.membership import (
    ALL_ROLES,
    CERTIFICATE_LIFETIME_S,
    Chain,
    Membership,
    MembershipError,
)
from dht.core.statements import Extension, self_admitted, signed
from dht.network import Address
from grid.ipc.control_client import ControlError
from grid.ipc.patterns import RECOVERY_KEY
from grid.peer.home import Home, JoinOptions
from grid.peer.members.membership import forget_if_out, identity_of, load, load_roster, save
from grid.storage.disk import write_file

if TYPE_CHECKING:
    from grid.peer.members.sync import RosterSync

NAME: Final = "recovery-key"
LIFETIME_S: Final = 10 * CERTIFICATE_LIFETIME_S
ADDRESSES_MAX: Final = 32
"""The number of members' addresses that are stored with the key. It is generous, because many of
them may have changed by the time that the key is needed.
"""


def export_key(
    membership: Membership, sync: RosterSync, addresses: Sequence[Address]
) -> tuple[PeerId, str]:
    """Return the id and the text of a new recovery key. Raises MembershipError, OSError."""
    key = Identity.generate()
    now_s = sync.wall_s()
    chain = membership.admit(key.public, ALL_ROLES, membership.owner, now_s, LIFETIME_S)
    sync.add(self_admitted(chain, key, NAME, membership.identity, now_s))
    sync.add(signed(Extension(chain, chain[-1].expires_s), key))
    content = membership.grid, key.seed, chain, addresses[:ADDRESSES_MAX], sync.roster.page()
    return key.id, f"{RECOVERY_KEY}\n{base64.encodebytes(encode(content)).decode()}"


def import_key(home: Home, text: str) -> Membership:
    """Use the recovery key `text` to make this machine an admin, and return the new membership.

    `home` is the data folder of this machine's peer, which must not be running. Raises ControlError
    if the key can't be used, and OSError if the folder can't be written.
    """
    try:
        content = base64.b64decode(text.strip().removeprefix(RECOVERY_KEY))
        grid, seed, chain, addresses, page = decode(
            content, tuple[Bytes32, Bytes32, Chain, list[Address], bytes]
        )
        key = Membership(grid, Identity.from_seed(seed), chain)
    except (ValueError, MembershipError):
        raise ControlError(
            "usage",
            "this is not a recovery key, or the key is damaged",
            "to make a recovery key, type: grid keys export",
        ) from None
    forget_if_out(home)
    identity = identity_of(home)
    now_s = time.time()
    if (saved := load(home, identity)) is not None:
        if saved[0].grid != grid:
            message = (
                f"this machine belongs to grid {short_id(saved[0].grid)}, but the key is for grid "
                f"{short_id(grid)}"
            )
            raise ControlError("other-grid", message, "set GRID_HOME to another folder")
        addresses = list(dict.fromkeys([*saved[1], *addresses]))
    roster = load_roster(home, key)
    try:
        roster.take(page, now_s, vouched=True)
        key.check(chain, now_s)
        admin = Membership(grid, identity, key.admit(identity.public, ALL_ROLES, key.owner, now_s))
        name = home.settle(JoinOptions(), save=False).name or ""
        roster.add(self_admitted(admin.chain, identity, name, key.identity, now_s), now_s)
    except (ValueError, MembershipError) as error:
        hint = "ask an admin to invite this machine with: grid invite --role admin"
        raise ControlError("refused", f"this recovery key can't be used: {error}", hint) from None
    write_file(home.roster, roster.dump())
    save(home, admin, addresses)
    return admin
