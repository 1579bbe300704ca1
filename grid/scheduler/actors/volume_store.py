"""Finds the calls to actors that have moved into volumes, for the reruns that need them.

A volume is a blob of old calls. Each call has a key, and a volume's *spans* are the ranges of keys
that it may contain (see `volumes.py`). Whether a key may be in any volume is answered from memory,
in logarithmic time. Volumes are read one at a time and in the order of the requests, so the steps
that concern one caller never overtake each other.
"""

from __future__ import annotations

import bisect
import errno
import itertools
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

import trio

from dht.core.bounded import BoundedTable
from grid.protocol.errors import BlobLostError
from grid.protocol.job import BlobRef
from grid.replication.state.actors import Volume
from grid.replication.state.events import VolumeKey
from grid.scheduler.actors.volumes import Contents, decoder
from grid.storage.blobs.blob import StoreFull

CACHED_MAX: Final = 3
"""The number of volumes that stay in memory after a read. Each takes up to about 8 MB there."""

Fetch: TypeAlias = Callable[[BlobRef, int], Awaitable[bytes | None]]
"""Gets a volume and the number of earlier tries. It returns None if it should be called again."""


class VolumeStore:
    """The volumes of one job, as its leader reads them. `begin` must be called first."""

    put: Callable[[bytes], Awaitable[bytes]]
    """A function that stores a volume and returns its hash. It raises OSError or StoreFull."""
    disk_failed: Callable[[OSError], None]
    """A function that ends this run, because volumes can't be stored or read here."""

    def __init__(self, volumes: Callable[[], dict[bytes, Volume]]) -> None:
        """`volumes` returns the table's volumes. A checkpoint makes that a new dictionary."""
        self._volumes = volumes
        self._indexed_table: dict[bytes, Volume] = {}
        self._indexed_blobs: set[bytes] = set()
        """The keys of `_indexed_table` that have been indexed so far."""
        self._bounds: list[VolumeKey] = []
        self._covers: list[tuple[bytes, ...]] = [()]
        """`_bounds` has the ends of all spans, sorted. `_covers[i]` lists the volumes that cover
        the keys between `_bounds[i - 1]` and `_bounds[i]`, newest first.
        """
        self._cache = BoundedTable[bytes, Contents](CACHED_MAX)
        self._steps: deque[Callable[[], Awaitable[None]]] = deque()

    def begin(
        self, nursery: trio.Nursery, put: Callable[[bytes], Awaitable[bytes]], fetch: Fetch
    ) -> None:
        """Connect this object to the job's storage."""
        self._nursery = nursery
        self.put = put
        self._fetch = fetch

    @property
    def is_busy(self) -> bool:
        """True while some step that was given to `later` has not ended."""
        return bool(self._steps)

    def later(self, step: Callable[[], Awaitable[None]]) -> None:
        """Run `step` in the background, after all earlier steps."""
        self._steps.append(step)
        if len(self._steps) == 1:
            self._nursery.start_soon(self._run)

    async def _run(self) -> None:
        while self._steps:
            await trio.lowlevel.checkpoint()
            await self._steps[0]()
            self._steps.popleft()

    def may_have(self, key: VolumeKey) -> tuple[bytes, ...]:
        """Return the hashes of the volumes whose spans contain `key`, newest first.

        Some of them may have become obsolete.
        """
        volumes = self._volumes()
        if volumes is not self._indexed_table:
            self._indexed_table, self._indexed_blobs, self._bounds, self._covers = (
                volumes,
                set(),
                [],
                [()],
            )
        # New volumes are at the end of the dictionary. They are indexed oldest first.
        new_volumes = itertools.takewhile(
            lambda blob: blob not in self._indexed_blobs, reversed(volumes)
        )
        for blob in reversed(list(new_volumes)):
            self._indexed_blobs.add(blob)
            for lo, hi in volumes[blob].spans:
                for index in range(self._split(lo), self._split(max(lo, hi))):
                    self._covers[index] = (blob, *self._covers[index])
        return self._covers[bisect.bisect_right(self._bounds, key)]

    def _split(self, key: VolumeKey) -> int:
        """Make `key` a bound, and return the index in `_covers` of the keys from there on."""
        index = bisect.bisect_right(self._bounds, key)
        if index and self._bounds[index - 1] == key:
            return index
        self._bounds.insert(index, key)
        self._covers.insert(index, self._covers[index])
        return index + 1

    async def read(self, blob: bytes) -> Contents:
        """Return a volume's contents, which are empty if it has become obsolete.

        The job can't continue without the volume, so this waits until some machine offers it. If
        this machine can't read it, the run is ended, which cancels the call.
        """
        tries = itertools.count()
        while blob not in self._cache:
            if (volume := self._volumes().get(blob)) is None:
                return Contents({}, {})
            try:
                if data := await self._fetch(BlobRef(blob, volume.size), next(tries)):
                    self._cache[blob] = decoder.decode(data)
            except (OSError, StoreFull, BlobLostError, ValueError) as error:
                if blob in self._volumes():
                    self.disk_failed(
                        OSError(
                            errno.EIO,
                            f"old calls to actors can't be read: {error}. "
                            "Run `grid doctor` on the job's machines to check their disks",
                        )
                    )
                    await trio.sleep_forever()
        return self._cache.renew(blob, self._cache[blob])
