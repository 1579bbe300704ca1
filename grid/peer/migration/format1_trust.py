"""Migrates the list of trusted machines from format 1 of a peer's home (its data folder).

Format 1 saved the arguments of `grid join --trust` in the settings file, as the user had typed
them. The current format has a separate file with full ids, which `grid.peer.policy.trust` reads. An
abbreviated id is resolved against the peer's saved contacts. If it matches no contact or several,
it is dropped with a warning.
"""

from __future__ import annotations

import json
import logging
import re

from dht.core.identity import peer_id
from dht.core.membership import Chain
from dht.kademlia.saved import SavedContacts
from dht.network import Address
from grid.peer.home import Home, read_json
from grid.peer.migration import durable
from grid.peer.policy.trust import ALL, GROUPS, OWNER, PREFIX_CHARS_MIN
from grid.protocol import codec
from grid.protocol.policy import TRUSTED_MAX
from grid.storage.blobs.disk import Disk

log = logging.getLogger(__name__)


def convert(home: Home, disk: Disk) -> None:
    """Write the new trust list from the old settings, unless it already exists. Raises OSError."""
    words = read_json(home.settings).get("trust")
    if not words or not isinstance(words, list) or home.trusted.exists():
        return
    try:
        grid, chain, _ = codec.decode(
            home.membership.read_bytes(), tuple[bytes, Chain, tuple[Address, ...]]
        )
    # A trust list is stored under the id of its grid. Without a readable membership that id is
    # unknown, so no list is written.
    except (FileNotFoundError, codec.CodecError):
        return
    # A machine that joined through `grid invite --same-owner` belongs to the same person as its
    # inviter, and trusts that person's machines by default. That default applies only while there
    # is no list, so the new list must include it.
    names = {OWNER: GROUPS[OWNER]} if chain and chain[-1].owner != peer_id(chain[-1].key) else {}
    contacts = [contact.id.hex() for contact in SavedContacts(home.contacts).load()]
    for word in map(str, words):
        key = _resolve(word.lower(), contacts)
        if key is not None and len(names) < TRUSTED_MAX:
            names[key] = GROUPS.get(key, key[:8])
        else:
            log.warning(
                "%r was trusted, but it is not clear which machine that is. Type: grid trust PEER",
                word,
            )
    durable.write(disk, home.trusted, json.dumps({grid.hex(): names}).encode())


def _resolve(word: str, contacts: list[str]) -> str | None:
    """Return the full id, or the group "all", that a saved argument of `--trust` stands for.

    Return None if the argument doesn't identify exactly one machine.
    """
    if word == ALL or re.fullmatch(r"[0-9a-f]{40}", word):
        return word
    matches = [contact for contact in contacts if contact.startswith(word)]
    return matches[0] if len(matches) == 1 and len(word) >= PREFIX_CHARS_MIN else None
