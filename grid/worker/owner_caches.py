"""Keeps the folder `~/.cache` of sandboxed jobs with `--cache`, one for each owner of jobs.

A cache is written by untrusted code. The peer therefore only measures and removes it, and follows
no link while it does. Caches are evicted whole, because a library's files are of use only together.
"""

from __future__ import annotations

import contextlib
import math
import os
import secrets
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import trio

from dht.supervision import Nursery
from grid.ipc.units import CACHES_BYTES
from grid.platform.disk_use import BLOCK_BYTES
from grid.storage import trees
from grid.worker.sandbox.sandbox import TMPDIR

EVICTED: Final = ".evicted"
"""The suffix of a cache that is being deleted."""


def variables(cache: Path) -> dict[str, str]:
    """Return the variables for a job with this cache. Hugging Face's token ends with the job."""
    return {"XDG_CACHE_HOME": str(cache), "HF_TOKEN_PATH": f"{TMPDIR}/huggingface/token"}


class OwnerCaches:
    """The caches in `folder`. Those that no job uses are evicted to keep all within `bytes_max`."""

    def __init__(self, folder: Path, nursery: Nursery, bytes_max: int | None = None) -> None:
        self._folder = folder
        self._nursery = nursery
        self._bytes_max = CACHES_BYTES if bytes_max is None else bytes_max
        self._users = Counter[Path]()
        self._evicting = trio.Lock()

    def path_of(self, owner: bytes) -> Path:
        """Return the folder of an owner's cache, which may not exist."""
        return self._folder / owner.hex()

    @contextlib.contextmanager
    def using(self, cache: Path) -> Iterator[None]:
        """Create a cache if necessary, and protect it during the block. Raises OSError."""
        cache.mkdir(parents=True, exist_ok=True)
        # An earlier job may have changed the mode.
        cache.chmod(0o700)
        self._users[cache] += 1
        try:
            yield
        finally:
            self._users[cache] -= 1
            with contextlib.suppress(OSError):
                os.utime(cache)
            # The peer may be stopping.
            with contextlib.suppress(RuntimeError):
                self._nursery.start_soon(self.evict)

    async def evict(self) -> None:
        """Remove the caches that were used longest ago, until the rest fit."""
        if self._evicting.statistics().tasks_waiting:
            return
        async with self._evicting:
            sizes = await trio.to_thread.run_sync(self._measure)
            for cache in [*sizes]:
                if sum(sizes.values()) > self._bytes_max and not self._users[cache]:
                    del sizes[cache]
                    await self._remove(cache)

    async def remove_unused(self, kept_owners: Iterable[bytes]) -> int:
        """Remove and count the caches that no job uses, except those of some owners."""
        kept = [*map(self.path_of, kept_owners)]
        count = 0
        async with self._evicting:
            for cache in sorted(self._folder.glob("*")):
                if cache not in kept and not self._users[cache]:
                    await self._remove(cache)
                    count += 1
        return count

    async def _remove(self, cache: Path) -> None:
        # A job that starts during the deletion gets a new folder.
        evicted = self._folder / f"{secrets.token_hex(8)}{EVICTED}"
        os.rename(cache, evicted)
        await trio.to_thread.run_sync(trees.remove, evicted)

    def _measure(self) -> dict[Path, float]:
        """Return the size of each cache, oldest first. One that can't be measured is infinite."""
        for leftover in self._folder.glob(f"*{EVICTED}"):
            trees.remove(leftover)
        caches = [path for path in self._folder.iterdir() if path.suffix != EVICTED]
        sizes: dict[Path, float] = {}
        for cache in sorted(caches, key=os.path.getmtime):
            # A running job's cache changes under the walk, which must not cost the others theirs.
            sizes[cache] = 0 if self._users[cache] else math.inf
            with contextlib.suppress(OSError, trees.TooDeepError):
                with trees.opened(self._folder, cache.name) as folder:
                    blocks = sum(status.st_blocks for _, status in trees.walk(folder))
                sizes[cache] = blocks * BLOCK_BYTES
        # Otherwise all older caches would be evicted to make room for an infinite one.
        return dict(sorted(sizes.items(), key=lambda item: item[1] < math.inf))
