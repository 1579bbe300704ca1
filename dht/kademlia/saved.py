"""Saves the DHT's contacts to a file, so that a restarted peer can find its grid again.

- The file is written under a temporary name and then renamed, so a reader sees either the old or
  the new content.
- A damaged file is treated as empty.
- Previously saved contacts are kept while there is room, because a contact that doesn't answer now
  might come back.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated

import msgspec

from dht.atomic import replacing
from dht.core.codec import CodecError, decode, encode
from dht.core.messages import ContactInfo
from dht.kademlia.contact import Contact

log = logging.getLogger(__name__)

SAVED_MAX = 64
"""The maximum number of contacts in the file. To find its grid, a restarted peer needs just one
contact that is still at its saved address.
"""
FILE_BYTES_MAX = 64 << 10

_Saved = Annotated[tuple[ContactInfo, ...], msgspec.Meta(max_length=SAVED_MAX)]


def decode_contacts(data: bytes) -> tuple[ContactInfo, ...]:
    """Return the contacts in a saved file. Raises CodecError."""
    return decode(data, _Saved)


class SavedContacts:
    """The file of contacts at `path`. If `path` is None, nothing is saved."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._written: tuple[ContactInfo, ...] = ()

    def load(self) -> list[Contact]:
        """Return the saved contacts, or an empty list if the file is missing or damaged."""
        if self._path is None:
            return []
        try:
            with self._path.open("rb") as file:
                self._written = decode_contacts(file.read(FILE_BYTES_MAX))
        except FileNotFoundError:
            return []
        except (OSError, CodecError) as error:
            log.warning(
                "starting without saved contacts, because %s can't be read: %s. "
                "The file is replaced once this peer has found another",
                self._path,
                error,
            )
            return []
        return [Contact(key, (host, port)) for key, host, port in self._written]

    def save(self, contacts: Iterable[Contact]) -> None:
        """Save `contacts`, then older contacts if there is room. Write errors are only logged."""
        infos = {contact.key: (contact.key, contact.ip, contact.port) for contact in contacts}
        for info in self._written:
            infos.setdefault(info[0], info)
        chosen = tuple(infos.values())[:SAVED_MAX]
        if self._path is None or set(chosen) == set(self._written):
            return
        try:
            with replacing(self._path) as file:
                file.write(encode(chosen))
        except OSError as error:
            log.warning(
                "%s can't be written: %s. This peer keeps running, but can't save its contacts: "
                "check the folder's permissions and free space",
                self._path,
                error,
            )
            return
        self._written = chosen
