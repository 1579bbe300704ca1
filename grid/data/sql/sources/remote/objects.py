"""Makes a `grid.File` from an object in S3 or on a web server, and decides who may read it.

Such a file is pickled as its URL, its version and the name of its secret. Whichever task reads it
connects to the server, so that task must run on a machine that may do so (see `tags`).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import IO

import grid
from grid.api.extension import External, StoredFile
from grid.data.sql.sources import access, urls
from grid.data.sql.sources.places import Place
from grid.data.sql.sources.remote import s3, web

RANGE_BYTES_MAX = 32 << 20
"""The most that one request asks for, and so the most that a lost connection wastes."""


@dataclass(frozen=True)
class Object(External):
    """One version of an object. `place` is the table's parsed URL, which says how to connect."""

    place: Place
    url: str
    version: str
    tags: tuple[str, ...]

    def file(self, size: int) -> grid.File:
        """Return the object as a file. Nothing is fetched until the file is read."""
        name = self.url if self.place.kind == "s3" else self.url.partition("?")[0]
        return StoredFile(name, (self, size, 0, size))

    def download(self, offset: int, length: int, out: IO[bytes]) -> None:
        """Write a range of the object to `out`. Raises SqlError, also if the object has changed."""
        client = s3 if self.place.kind == "s3" else web
        for start in range(offset, offset + length, RANGE_BYTES_MAX):
            end = min(start + RANGE_BYTES_MAX, offset + length)
            client.download(self.place, self.url, self.version, start, end, out)


def tags(*places: Place) -> tuple[str, ...]:
    """Return the tags that a peer needs in order to read the objects of `places`.

    The peer must have each place's secret. If the server's address is one such as `localhost`, the
    peer must also be on the machine where the query or view was entered.
    """
    required_tags = {
        f"secret:{place.options['secret']}" for place in places if "secret" in place.options
    }
    required_tags |= {
        access.machine_tag(place.options.get(urls.MACHINE)) for place in places if place.is_local
    }
    return tuple(sorted(required_tags))


def check_machine(place: Place) -> None:
    """Raise SqlError if this process can't reach the server that `place` means."""
    access.check_network(place.path)
    if place.is_local:
        access.check_machine(place.options.get(urls.MACHINE), place.path)
