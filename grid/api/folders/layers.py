"""What a calling process has changed in its folder, as layers that travel with its calls.

Each layer is a blob with the changes since the one before. The same script makes the same layers
each time. A file that the process still writes is not finished, so it is left out. One that is open
for reading and writing is a database or a memory map: tasks find it as it is on the disk.

A script may make a call after each of a million files, so a call must not cost time in proportion
to the folder. When there are too many layers, only the newest ones are merged, as in a
log-structured merge tree: the merge begins at the first layer that is no larger than all later ones
together. So large layers are seldom sent again, and the workers that have laid them out can keep
them.
"""

from __future__ import annotations

import functools
import hashlib
import operator
import os
import stat
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from grid.api.channel import requests
from grid.api.folders import changes
from grid.api.folders.changes import DEFERRED, FOLDER, LINK, WHOLE, Change, State
from grid.api.folders.local_copy import LocalCopy, open_inodes, removals
from grid.api.pickling import serialize

EAGER_BYTES_MAX: Final = 64 << 20
"""Of the files that a caller has made, workers fetch more than this only once a task needs it."""
LAYERS_MAX: Final = 32
"""Then the newest layers are merged, because a new worker has to fetch them one by one."""
SMALL_LAYER_NAMES: Final = 64
"""A layer with no more names always joins a merge, which drops old versions of its files."""

Layers: TypeAlias = tuple[tuple[str, int, int], ...]
"""Blobs that make the picture what a caller's folder is: hex name, size, and what the caller itself
had written by then.

The third names that whenever the script runs; files that came with results may come in another
order.
"""


@dataclass
class _Record:
    """The facts about one layer that are needed to merge it with others."""

    before: dict[str, State | None] = field(default_factory=dict)
    """The state of each of its names in the layers below. None means that it did not exist."""
    eager_bytes: int = 0
    deferred: list[str] = field(default_factory=list)
    """The blobs of the files that the layer only names."""


class LayerBuilder:
    """What has travelled of a process's own copy of the job's folders."""

    def __init__(self, copy: LocalCopy) -> None:
        self._copy = copy
        self._lock = threading.RLock()
        self._shared: tuple[str, ...] = ()
        """Files that were sent although they are open: only their state tells of a change."""
        self._unsent: list[Change] = []
        """Of the next layer, while it is being stored."""
        self.begin(copy.first, ())

    def begin(self, states: dict[str, State], layers: Layers) -> None:
        """The folder is like this now, which these layers make it."""
        self._states, self._layers = states, layers
        self._owns_states = False
        """The table is the caller's, and is copied before the first change."""
        self._records: list[_Record] = []
        """One record for each layer that this process has added. These are the last layers."""
        self._next = _Record()
        self._bytes = 0
        self._own: dict[str, int] = {}
        self._written = written(layers)
        """What this process itself has changed, and all of it together."""

    @property
    def own(self) -> dict[str, int]:
        """A number for each file that the script itself has written. A script that resumes sets
        them, since it has restored its tasks' files, too."""
        return {name: number for name, number in self._own.items() if number}

    @own.setter
    def own(self, own: dict[str, int]) -> None:
        self._own, self._written = own, functools.reduce(operator.xor, own.values(), 0)
        self._layers = tuple((blob, size, self._written) for blob, size, _ in self._layers)

    def blobs(self) -> list[str]:
        """Return the hex names of the blobs that the next call's tasks may need."""
        return [
            *(layer[0] for layer in self._layers),
            *(blob for record in self._records for blob in record.deferred),
        ]

    def capture(self) -> Layers:
        """What makes the picture this folder as it is now."""
        with self._lock:  # several threads may make calls
            return self._capture()

    def _capture(self) -> Layers:
        with self._copy.arrivals.lock:  # no file is half there
            self._unsent = [*self._unsent, *self._take_layer()]
        if self._unsent:
            stored = _store(
                [
                    self._store_deferred(change) if change.kind == DEFERRED else change
                    for change in self._unsent
                ]
            )
            self._unsent = []
            self._layers = *self._layers, (*stored, self._written)
            self._records.append(self._next)
            self._next = _Record()
        return self._layers

    def _take_layer(self) -> list[Change]:
        """What has changed since the last call."""
        self._copy.poll()
        held = open_inodes(self._copy.root)
        shared = open_inodes(self._copy.root, os.O_RDWR) if held else {}
        self._shared = tuple(shared.values())
        events, self._copy.since_call = (
            {**dict.fromkeys(self._shared, 0), **self._copy.since_call},
            {},
        )
        if events == {}:
            return []
        held = {inode: name for inode, name in held.items() if inode not in shared}
        changed = self._copy.changed(events, self._states)
        changed = {
            name: state
            for name, state in changed.items()
            if state is None or state.inode not in held
        }
        arrived = self._copy.arrivals.made
        own = [name for name, state in changed.items() if arrived.get(name, ()) != state]
        if not changed:
            return []
        if not self._owns_states:
            self._states, self._owns_states = dict(self._states), True
        earlier = {name: self._states.get(name) for name in changed}
        for name, state in changed.items():
            if state is None:
                self._states.pop(name, None)
            else:
                self._states[name] = state
        if len(self._records) >= LAYERS_MAX and not self._unsent:
            earlier = self._drop_newest_layers(earlier)
            changed = {
                name: self._states.get(name)
                for name in sorted(earlier)
                if earlier[name] or name in self._states
            }
        before = {name: state for name, state in earlier.items() if state is not None}
        self._next.before = {name: earlier[name] for name in changed} | self._next.before
        layer = removals(changed, before)
        there = [(name, state) for name, state in changed.items() if state is not None]
        layer += [
            self._describe(name, state)
            for name, state in sorted(there, key=lambda each: each[1].changed_ns)
        ]
        by_name = {change.name: change for change in layer}
        for name in own:
            new = _fingerprint(by_name[name]) if name in by_name else 0
            self._written ^= self._own.get(name, 0) ^ new
            self._own[name] = new
        return layer

    def _drop_newest_layers(self, earlier: dict[str, State | None]) -> dict[str, State | None]:
        """Drop the layers that the next one will replace. Return `earlier` with their names
        added.
        """
        sizes = [len(record.before) for record in self._records]
        joins = (
            at
            for at, size in enumerate(sizes)
            if size <= max(SMALL_LAYER_NAMES, sum(sizes[at + 1 :]) + len(earlier))
        )
        first = next(joins, 0)
        dropped, self._records = self._records[first:], self._records[:first]
        self._layers = self._layers[: -len(dropped)]
        for record in reversed(dropped):
            earlier |= record.before
            self._bytes -= record.eager_bytes
        return earlier

    def _describe(self, name: str, state: State) -> Change:
        path = self._copy.path(name)
        if state.is_folder:
            # or a worker couldn't put its files there
            return Change(name, FOLDER, state.mode | stat.S_IRWXU)
        if state.is_link:
            return Change(name, LINK, state.mode, changes.target_of(path, self._copy.root))
        if self._bytes + state.size > EAGER_BYTES_MAX:
            return Change(name, DEFERRED, state.mode, changes.read(path))
        self._bytes += state.size
        self._next.eager_bytes += state.size
        data = bytes(memoryview(changes.read(path)))  # what is mapped may yet be written anew
        return Change(
            name,
            WHOLE,
            state.mode,
            data,
            time_ns=changes.explicit_mtime_ns(path, self._copy.since_ns),
        )

    def _store_deferred(self, change: Change) -> Change:
        size = memoryview(change.data).nbytes
        blob = requests.current().put([change.data], size)
        self._next.deferred.append(blob)
        return change._replace(data=(blob, size))

    def changed(self, layers: Layers) -> bool:
        """Whether `capture` would return something else now."""
        if (
            self._copy.quiet()
            and self._copy.since_call == {}
            and not any(map(self._differs, self._shared))
        ):
            return self._layers != layers
        return self.capture() != layers

    def _differs(self, name: str) -> bool:
        return changes.state_of(self._copy.path(name)) != self._states.get(name)


def written(layers: Layers) -> int:
    """Return a number for all that the caller had written: the same each time the script runs."""
    return layers[-1][2] if layers else 0


def _store(layer: Sequence[Change]) -> tuple[str, int]:
    parts, _ = serialize.dump_segment([list(layer)])
    size = sum(memoryview(part).nbytes for part in parts)
    return requests.current().put(parts, size), size


def _fingerprint(change: Change) -> int:
    """A number for a file as it is now."""
    data = change.data
    digest = hashlib.blake2b(
        repr((change.name, stat.S_IMODE(change.mode))).encode(), digest_size=16
    )
    digest.update(data.encode(errors="surrogatepass") if isinstance(data, str) else data)
    return int.from_bytes(digest.digest(), "big")
