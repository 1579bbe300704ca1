"""Looks up old calls to actors, after they have moved from the leader's memory into blobs.

A task or script that runs again after a failure must get the answers that its calls to actors got
the first time. The leader therefore keeps all such calls in a table, and moves old ones into
immutable blobs called *volumes*. Nearly every lookup is for a new call that is in no volume, so it
must not need the disk.

Each call has a sortable key: (its caller, its position among that caller's calls). The table keeps
each volume's *spans*, the ranges of keys that it may contain (see `volumes.py`). `may_have`
searches an interval index of these spans in logarithmic time. With numbers for keys, a volume A
with the span [0, 10) and a newer volume B with [5, 20) give this index:

    _bounds         0        5          10        20
    _covers     ()     (A,)     (B, A)      (B,)       ()

If a volume may have the key, the caller passes `later` a *step*: an async function that reads the
volume and acts on it. Steps run one at a time and in the order of the requests, so those for one
caller never overtake each other.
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
"""A function that takes a volume's blob and the number of earlier tries, and returns the blob's
bytes. It returns None if it should be called again.
"""


class VolumeStore:
    """The volumes of one job, as its leader reads them. `begin` must be called first."""

    put: Callable[[bytes], Awaitable[bytes]]
    """A function that stores a volume and returns its hash. It raises OSError or StoreFull."""
    disk_failed: Callable[[OSError], None]
    """A function that ends this run, because volumes can't be stored or read here."""

    def __init__(self, volumes: Callable[[], dict[bytes, Volume]]) -> None:
        """`volumes` returns the table's summary of each volume, by hash and oldest first.

        A checkpoint of the script replaces that dictionary, and the index is then built anew.
        """
        self._volumes = volumes
        self._indexed_table: dict[bytes, Volume] = {}
        """The dictionary of volumes that the index was built from."""
        self._indexed_blobs: set[bytes] = set()
        """The keys of `_indexed_table` that have been indexed so far."""
        self._bounds: list[VolumeKey] = []
        self._covers: list[tuple[bytes, ...]] = [()]
        """`_bounds` has the ends of all spans, sorted. `_covers[i]` lists the volumes that cover
        the keys between `_bounds[i - 1]` and `_bounds[i]`, newest first.
        """
        self._cache = BoundedTable[bytes, Contents](CACHED_MAX)
        self._steps: deque[Callable[[], Awaitable[None]]] = deque()
        """The unfinished steps. The first is running, so `_run` is active exactly while any exist.
        """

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

        The index never drops single volumes, so some may be obsolete (removed from the table
        because nobody needs their calls).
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
                # Make both ends bounds, and add the volume to each interval between them.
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
                    # `disk_failed` has ended the run, so wait here to be cancelled.
                    await trio.sleep_forever()
        return self._cache.renew(blob, self._cache[blob])
