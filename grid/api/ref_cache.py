"""Caches the objects that `grid.Ref`s stand for, and hides one task's changes to them from other
tasks.

`grid.put` stores an object's pickle as a blob. `Ref.get` loads the object through this cache, in
scripts and in workers.

Every task must get a stored object unmodified. Most objects are therefore simply unpickled again
for each task. Unpickling takes microseconds for a small object. It is as fast for large arrays and
data frames, whose contents are memory-mapped from the blob's file.

A dict with a million keys, however, takes a large fraction of a second to unpickle, and a map may
have thousands of tasks that each look up one key. A worker therefore *reuses* an object that is
slow to load. After loading the object, the worker computes a hash of its contents, called the
fingerprint. Before the next task gets the object, the worker computes the fingerprint again and
compares the two. If the object has changed, it is loaded again.

Even a fingerprint takes far longer than a very short task. Such tasks get the object *unchecked*.
One comparison covers all of them, just before their results leave the worker (`verify`). If the
object has changed by then, some of those tasks may have seen the change. The worker and those
results are discarded, and the tasks run again with a comparison before every task.

A fingerprint covers the same data as a pickle of the object would. The comparison in `verify`
misses a change if a later task has exactly undone that change before the comparison.
"""

from __future__ import annotations

import math
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Container
from dataclasses import dataclass
from typing import Any, Final

from grid.api.channel import requests
from grid.api.pickling import fingerprint, serialize
from grid.api.pickling.definitions import SCALARS
from grid.api.pickling.values import OUT_OF_BAND_BYTES

CACHE_BYTES_MAX: Final = 256 << 20
"""The total size of the blobs that stay loaded. The least recently used blob is evicted first."""
MAPPED_BYTES_MIN: Final = 1 << 20
"""A mapped blob counts as at least this large, because each one holds a file descriptor."""
SMALL_BYTES_MIN: Final = 16 << 10
"""Any other blob counts as at least this large, which limits the number of entries."""
RELOAD_S_MAX: Final = 0.0005
"""An object that loads within this time is simply loaded again for each task."""
SHORT_TASK_S: Final = 0.025
"""A task gets an object unchecked only if fewer than this many seconds have passed since the
previous task got it. Results leave the worker every 150 ms, with a comparison each time. If each
task takes 25 ms or more, at most six tasks fit into that interval, so sharing a comparison would
save less than it does for shorter tasks.
"""


@dataclass(eq=False)
class _Entry:
    """One blob, and the object that was most recently loaded from it."""

    stored: memoryview
    weight: int
    """The number of bytes that this entry counts towards `CACHE_BYTES_MAX`."""
    value: Any = None
    user: object = None
    """The task that got `value` last."""
    used_s: float = -math.inf
    """The time at which `user` got the value, plus the time spent on comparisons since then."""
    loads: int = 0
    load_s: float = math.inf
    """The duration of the fastest load. The first load may be slowed by imports."""
    fingerprint: int | None = None
    """The fingerprint of `value` as it was loaded. None means that `value` is not reused."""


class RefCache:
    """The stored objects that this process used last. All methods are thread-safe."""

    def __init__(self) -> None:
        self.running_task: Callable[[], object] = lambda: None
        """A function that returns an identifier for this process's current task."""
        self.reuses = False
        """True if objects may be reused, which is the case in workers. A worker runs one task at a
        time, so a task has finished with an object when the next task asks for it.
        """
        self.checks_late = False
        """True while the running tasks may get objects unchecked."""
        self.overhead_s = 0.0
        """The time spent on the first two loads of each object, and on the comparisons made while
        `checks_late` is true. These costs are paid once for many short tasks, so they are not part
        of any one task. Two loads count because an object is reused only after its second load.

        The worker subtracts this value from the measured time of its tasks, and then resets the
        value. Otherwise the tasks would seem slow and be sent in small batches. Each batch needs
        its own comparison.
        """
        # The lock is reentrant, because an object's pickling methods may load another stored
        # object.
        self._lock = threading.RLock()
        self._entries: OrderedDict[str, _Entry] = OrderedDict()
        self._weight = 0
        self._unchecked: dict[_Entry, None] = {}
        """The entries whose objects tasks have got without a comparison since the last one."""
        self._tainted = False
        """True once such an object turned out to have changed, so that results may be wrong."""

    def get(self, name: str, size: int, user: object) -> Any:
        """Return the object in the blob `name`, with no changes other than those that `user` made.

        `user` identifies the calling task. Consecutive calls by the same user return the same
        object. Raises GridError if the blob is lost. Errors of unpickling are propagated.
        """
        entry = self._entry(name, size)
        with self._lock:
            # A scalar is immutable, so all tasks can share it.
            if entry.loads and (entry.user == user or type(entry.value) in SCALARS):
                return entry.value
            if self._can_reuse(entry):
                entry.user, entry.used_s = user, time.monotonic()
                return entry.value
        return self._load(entry, user)

    @property
    def needs_verifying(self) -> bool:
        """True if a task has received an unchecked object since the last successful `verify`."""
        return self._tainted or bool(self._unchecked)

    def verify(self) -> bool:
        """Check the fingerprints of the objects that were handed to tasks unchecked.

        Return True if no task can have seen another task's change to a stored object.
        """
        with self._lock:
            for entry in list(self._unchecked):
                self._is_unchanged(entry)
            return not self._tainted

    def keep(self, names: Container[str]) -> None:
        """Forget all blobs except those with these names."""
        with self._lock:
            for name in [name for name in self._entries if name not in names]:
                self._weight -= self._entries.pop(name).weight

    def _load(self, entry: _Entry, user: object) -> Any:
        """Unpickle a fresh object for `user`, and fingerprint it if it is worth reusing."""
        # Loading runs the user's code and may wait for the peer, so it happens without the lock.
        began_s = time.monotonic()
        # The blob has the format of a list of task results, with the object as its only item.
        value = serialize.load_results(entry.stored)[0]
        load_s = min(entry.load_s, time.monotonic() - began_s)
        is_worth_reusing = self.reuses and entry.loads and load_s > RELOAD_S_MAX
        loaded_fingerprint = (
            fingerprint.fingerprint(value, entry.stored) if is_worth_reusing else None
        )
        with self._lock:
            entry.value = value
            entry.user = user
            entry.fingerprint = loaded_fingerprint
            if entry.loads < 2:
                self.overhead_s += time.monotonic() - began_s
            entry.loads += 1
            entry.load_s = load_s
            # This forces a comparison before the next use, so that we notice at once if every task
            # changes the object.
            entry.used_s = -math.inf
        return value

    def _can_reuse(self, entry: _Entry) -> bool:
        if entry.fingerprint is None:
            return False
        if self.checks_late and time.monotonic() - entry.used_s < SHORT_TASK_S:
            self._unchecked[entry] = None
            return True
        return self._is_unchanged(entry)

    def _is_unchanged(self, entry: _Entry) -> bool:
        """Compare the object with its fingerprint. A changed object is not reused again."""
        began_s = time.monotonic()
        unchanged = fingerprint.fingerprint(entry.value, entry.stored) == entry.fingerprint
        spent_s = time.monotonic() - began_s
        entry.used_s += spent_s
        if self.checks_late:
            self.overhead_s += spent_s
        if not unchanged:
            entry.fingerprint = None
            self._tainted |= entry in self._unchecked
        self._unchecked.pop(entry, None)
        return unchanged

    def _entry(self, name: str, size: int) -> _Entry:
        """Return a blob's entry. If it has none, fetch the blob and evict older entries to fit."""
        with self._lock:
            if name in self._entries:
                self._entries.move_to_end(name)
                return self._entries[name]
        stored = serialize.map_file(requests.current().fetch(name, size), private=False)
        # A blob this small has no buffer that would be used in place. Copying it frees the mapping
        # and its file descriptor.
        if size < OUT_OF_BAND_BYTES:
            entry = _Entry(memoryview(bytes(stored)), max(size, SMALL_BYTES_MIN))
        else:
            entry = _Entry(stored, max(size, MAPPED_BYTES_MIN))
        with self._lock:
            if self._entries.setdefault(name, entry) is entry:
                self._weight += entry.weight
            entry = self._entries[name]
            while self._weight > CACHE_BYTES_MAX and len(self._entries) > 1:
                self._weight -= self._entries.popitem(last=False)[1].weight
            return entry


cache = RefCache()
"""The cache of this process."""
