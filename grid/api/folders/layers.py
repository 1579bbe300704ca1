"""Packs the changes that a caller has made to its folder, so that its tasks see the same files.

Every process of a job starts with a copy of the submitted files, called the base snapshot. A call
is a request to run tasks, such as `grid.map` or `grid.submit`. The caller is the script or task
that makes the request. Before each call, the caller stores its changes since the previous call as a
layer. A layer is a blob, so other machines can fetch it. The call lists all layers so far, and a
worker applies them in order (`folder.py`). For example:

    the script                        the call's layers
    writes a.txt, and calls map       L1 = {a.txt}
    calls map again                   L1
    removes a.txt, writes b.txt,      L1, L2 = {a.txt removed, b.txt}
    and calls submit

The grid records the script's calls and their results. After a failure, the script is run again, and
its calls are matched with the recorded ones in order to reuse the results. The match also compares
a fingerprint of the files that the script itself wrote, so that fingerprint must be the same in
every run (see `Layers`).

A file that is open in write-only mode is unfinished, so it is *withheld*. Most such files are logs,
which would cost a layer for each call, and would differ in each run. A task that reads a withheld
file fails the job (`check_reads`). A file that is open for both reading and writing is assumed to
be a database or a memory map. It is sent with the contents that it has on disk. Under `--verify`,
where results list only their reads of logging handlers' files, so is every other open file.

A script may make a call after writing each of a million files, so the cost of a call must not grow
with the size of the folder. When there are too many layers, only the newest ones are merged, as in
a log-structured merge tree. We find the oldest layer that has no more files than all later layers
together, and merge it with those later layers. Large layers are therefore seldom sent again, and
workers that have applied them can keep them. For example, if layers with 5,000, 200, 150 and 100
files are followed by many with one file each, all but the first are merged.

Throughout this file, a name is a path relative to the job's folder.
"""

from __future__ import annotations

import fnmatch
import functools
import hashlib
import math
import operator
import os
import stat
import threading
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from grid.api.channel import requests
from grid.api.folders import changes, large_files, log_files, outside_writes
from grid.api.folders.changes import (
    DEFERRED,
    FOLDER,
    LINK,
    WHOLE,
    Change,
    Changed,
    State,
    States,
    open_inodes,
)
from grid.api.folders.effects import Read, Reading
from grid.api.folders.large_files import Blob
from grid.api.folders.local_copy import LocalCopy, removals
from grid.api.folders.merging import siblings
from grid.api.pickling import serialize
from grid.ipc.frames import size_of

EAGER_BYTES_MAX: Final = 64 << 20
"""The limit on the total size of the files that are stored inside the layers themselves.

Any file beyond this limit is deferred: it is stored as a separate blob, which a worker downloads
only when a task needs the file.
"""
LAYERS_MAX: Final = 32
"""The number of layers at which the newest ones are merged. A new worker fetches layers one by
one, so there must not be many.
"""
SMALL_LAYER_NAMES: Final = 64
"""A layer with at most this many names is always included in a merge. That is cheap, and it drops
outdated versions of the layer's files.
"""

Layers: TypeAlias = tuple[tuple[str, int, int], ...]
"""The layers that turn the base snapshot into a caller's folder, oldest first.

Each entry holds the blob's hex hash, the blob's size, and a fingerprint. The fingerprint covers all
files that the caller itself had written up to that layer.

The hashes can differ between runs of the script. Layers also contain the files that tasks returned,
and those files can arrive in any order. The fingerprint leaves out the tasks' files, so it is the
same in every run.
"""


_Fingerprints: TypeAlias = dict[str, int]
"""The result of `_fingerprint` for each name's last change.

The fingerprint of many files is the XOR of theirs. It doesn't depend on their order, and
`total ^= old ^ new` updates it for one file without visiting the others.
"""


@dataclass
class _LayerFacts:
    """The facts about one layer that are needed to merge it with others."""

    before: Changed = field(default_factory=dict)
    """Maps each name in the layer to its `State` in the older layers. None means that the name was
    absent there.
    """
    eager_bytes: int = 0
    """The size of the files whose contents are inside the layer, and not deferred."""
    deferred: list[str] = field(default_factory=list)
    """The hex hashes of the blobs that hold the layer's deferred files."""


class LayerBuilder:
    """Turns the changes in this process's copy of the job's folder into layers.

    `_layers` and `_layer_facts` describe the stored layers, and the two `_pending_*` attributes the
    one that is being built. `_captured_states` describes the folder as all these layers leave it,
    so the next layer is the difference between `_captured_states` and the disk.

    The folder changes in two ways: this process writes files (its *own* writes), and results bring
    the files that tasks have written. Layers hold both kinds, but fingerprints tell them apart:

        per name            covers       their XOR                   used for
        _own_fingerprints   own writes   _written_fingerprint        matching calls after a restart
        _all_fingerprints   both kinds   _files_fingerprint and      `--reuse` (see `contents`)
                                         _folders_fingerprint

    `copy` is the folder. It collects inotify events in `since_call`, so that only the names with
    events need to be compared, and its `arrivals` writes the tasks' files.
    """

    def __init__(self, copy: LocalCopy) -> None:
        self._copy = copy
        self._lock = threading.RLock()
        self._read_write_names: tuple[str, ...] = ()
        """The names of the files that are open for reading and writing. They may change without an
        inotify event, so their states are compared at each call.
        """
        self._pending_changes: list[Change] = []
        """The changes of the next layer. They stay here until the layer has been stored."""
        self.withholds_only_logs = False
        """True if `check_reads` is told only of reads of logs, and so can guard no other file."""
        self.has_new_writer = False
        """True if Python has opened a file for writing since the last search for open files."""
        # `copy.first` has the state of each name in the base snapshot.
        self.begin(copy.first, ())

    def begin(self, states: States, layers: Layers) -> None:
        """Start again from a folder that consists of `layers`.

        `states` has the mode, size, mtime and inode of each name. A worker inherits `layers` from
        its task's caller. Only the layers that are added from now on can be merged here.
        """
        self._captured_states = states
        self._layers = layers
        self._has_copied_states = False
        """False while `_captured_states` is still the dictionary passed to `begin`. We copy that
        dictionary before the first change.
        """
        self._layer_facts: list[_LayerFacts] = []
        """One record for each layer that this process has added. Those layers end `_layers`."""
        self._withheld: dict[str, tuple[State | None, float]] = {}
        """Maps each withheld file to the state in which tasks got it instead, and the number of
        the first call that got it closed. That number is infinite while the file is open.
        """
        self._open_names: set[str] = set()
        """The names of the files that the latest call has withheld."""
        self._pending_facts = _LayerFacts()
        self._eager_bytes = 0
        """The size of the files inside this process's layers, which `EAGER_BYTES_MAX` limits."""
        self._own_fingerprints: _Fingerprints = {}
        """The fingerprint of each file that this process itself has changed, by name.

        Files that tasks returned are left out, so a restarted script arrives at the same values.
        They are used to match its calls with the recorded ones.
        """
        self._all_fingerprints: _Fingerprints = {}
        """The fingerprint of each name in this process's layers, whoever has changed it.

        Unlike `_own_fingerprints`, this includes the files that tasks returned. It describes the
        folder as the next tasks will see it, for `contents` and `version_of`.
        """
        # The XORs of `_all_fingerprints`: one for folders, and one for all other names.
        self._files_fingerprint = self._folders_fingerprint = 0
        self._folder_names: set[str] = set()
        """The names in `_all_fingerprints` that are folders, and so count in the second XOR."""
        self.contents: tuple[Layers, int, int] = layers, 0, 0
        """The current layers, and the XORs of the fingerprints of their files and of their folders.
        Unlike the layers' hashes, these don't depend on the order in which files were written.
        The keys of `--reuse` are built from them.
        """
        self._written_fingerprint = written(layers)
        """The XOR of `_own_fingerprints` and the fingerprint of the inherited layers."""

    @property
    def own(self) -> _Fingerprints:
        """The fingerprint of each file that the script itself has written, by name.

        A checkpoint is a saved state from which the script can resume. It includes this value,
        which is restored when the script resumes. Resuming rewrites both the script's files and the
        files that its tasks returned. Without the saved value, the tasks' files would count as the
        script's own writes.
        """
        return {
            name: fingerprint for name, fingerprint in self._own_fingerprints.items() if fingerprint
        }

    @own.setter
    def own(self, own: _Fingerprints) -> None:
        self._own_fingerprints, self._written_fingerprint = (
            own,
            functools.reduce(operator.xor, own.values(), 0),
        )
        self._layers = tuple(
            (blob, size, self._written_fingerprint) for blob, size, _ in self._layers
        )

    def per_file_fingerprints(self, layers: Layers, count_max: int) -> _Fingerprints | None:
        """Return the fingerprint of each file that the script had written as of `layers`.

        With these, a restarted script can reuse a result although a file differs, if the task never
        accessed that file (see `grid.ipc.file_use`).

        Return None if results must depend on all files together. That is so if there are more than
        `count_max`, if one is a symbolic link, or if another thread has changed them since.
        """
        with self._lock:
            if len(self._own_fingerprints) > count_max or self._written_fingerprint != written(
                layers
            ):
                return None
            has_links = any(
                state.is_link
                for state in filter(None, map(self._captured_states.get, self._own_fingerprints))
            )
            return None if has_links else self.own

    def version_of(self, name: str) -> int:
        """Return a fingerprint of a name's last change that was captured, or 0 if it had none."""
        return self._all_fingerprints.get(name, 0)

    def blobs(self) -> list[str]:
        """Return the hex hashes of the blobs that the next call's tasks may need."""
        return [
            *(layer[0] for layer in self._layers),
            *(blob for facts in self._layer_facts for blob in facts.deferred),
        ]

    def capture(self) -> Layers:
        """Store any new changes as a layer, and return all layers that make up the folder."""
        # Several threads may make calls at once.
        with self._lock:
            # This lock is also held while a task's returned files are written to the folder. The
            # layer therefore never includes a half-written file from a task.
            with self._copy.arrivals.lock:
                self._pending_changes = [*self._pending_changes, *self._take_layer()]
            if self._pending_changes:
                layer_blob = store(
                    [
                        self._store_deferred(change) if change.kind == DEFERRED else change
                        for change in self._pending_changes
                    ]
                )
                self._pending_changes = []
                self._layers = *self._layers, (*layer_blob, self._written_fingerprint)
                self._layer_facts.append(self._pending_facts)
                self._pending_facts = _LayerFacts()
            self.contents = self._layers, self._files_fingerprint, self._folders_fingerprint
            return self._layers

    def _take_layer(self) -> list[Change]:
        """Return the changes for the next layer, including those of any layers that it replaces.

        `_captured_states` describes the folder as the existing layers leave it. The new layer is
        the difference between that and the disk, and `_captured_states` is advanced to include it.
        """
        copy = self._copy
        # Return early if nothing can have changed, because searching the open files would take a
        # tenth of a small map's time. `since_call` has the events that were already read from the
        # kernel, and `quiet()` says that no more are waiting. Only a file that is open for reading
        # and writing can change without an event. Such a file is either in `_read_write_names`, or
        # was opened since the last call, which `may_have_opened()` reports.
        if (
            not (copy.may_have_opened() or self._read_write_names or copy.since_call)
            and copy.quiet()
        ):
            return []
        with copy.without_placeholders(self._read_write_names):
            return self._find_layer()

    def _find_layer(self) -> list[Change]:
        """Do the work of `_take_layer` for a folder that may have changed."""
        copy = self._copy
        # 1. Find the changes. Files that are open for reading and writing are examined even without
        # an event. Those that are open only for writing are unfinished, and are left out.
        self.has_new_writer = False
        copy.poll()  # This moves the waiting events into `since_call`.
        # Both map inodes to names. The first has all files that are open for writing, until the
        # second's are taken out of it below.
        writing_inodes = open_inodes(copy.root)
        read_write_inodes = self._sent_while_open(writing_inodes) if writing_inodes else {}
        self._read_write_names = tuple(read_write_inodes.values())
        # `events` has an inotify mask for each name to examine. The mask 0 stands for no event.
        events = {**dict.fromkeys(self._read_write_names, 0), **copy.since_call}
        copy.since_call = {}
        writing_inodes = {
            inode: name for inode, name in writing_inodes.items() if inode not in read_write_inodes
        }
        self._withhold({*writing_inodes.values()})
        if events == {}:
            return []
        # This has the new `State` of each name that differs, or None if the name was removed.
        changed = copy.changed(events, self._captured_states)
        changed = {
            name: state
            for name, state in changed.items()
            if state is None or state.inode not in writing_inodes
        }
        task_file_states = copy.arrivals.made
        # A change is this process's own unless the file is exactly as a task's result left it. For
        # a name that no task has changed, the default () differs from every state. None would not,
        # because it stands for a removal.
        own_names = {
            name: None for name, state in changed.items() if task_file_states.get(name, ()) != state
        }
        if not changed:
            return []
        # 2. Advance `_captured_states`, and keep the previous states in `old_states`.
        if not self._has_copied_states:
            self._captured_states = dict(self._captured_states)
            self._has_copied_states = True
        newly_changed = list(changed)
        old_states = {name: self._captured_states.get(name) for name in changed}
        for name, state in changed.items():
            if state is None:
                self._captured_states.pop(name, None)
            else:
                self._captured_states[name] = state
        if not copy.is_worker:
            # If inotify has run out of watches, this switches to comparing ctimes.
            copy.adapt(self._captured_states)
        # 3. If there are too many layers, drop the newest and send their files again in this one.
        # `changed` then has their names too, whereas `newly_changed` doesn't.
        if len(self._layer_facts) >= LAYERS_MAX and not self._pending_changes:
            old_states = self._drop_newest_layers(old_states)
            # A name that was both created and removed within the merged layers needs no change.
            changed = {
                name: self._captured_states.get(name)
                for name in sorted(old_states)
                if old_states[name] or name in self._captured_states
            }
        # 4. Build the layer: first the removals, then the rest by modification time. Folders have
        # the time 0, so they precede their files.
        old_existing = {name: state for name, state in old_states.items() if state is not None}
        # `_pending_facts` has entries if storing the last layer failed. Those older states win.
        self._pending_facts.before = {
            name: old_states[name] for name in changed
        } | self._pending_facts.before
        layer = removals(changed, old_existing)
        existing = [(name, state) for name, state in changed.items() if state is not None]
        layer += [
            self._describe(name, state, name in own_names)
            for name, state in sorted(existing, key=lambda each: each[1].changed_ns)
        ]
        self._update_fingerprints(layer, newly_changed, own_names)
        return layer

    def _sent_while_open(self, writing_inodes: dict[int, str]) -> dict[int, str]:
        """Return those of the files that are open for writing which are not withheld."""
        sent = open_inodes(self._copy.root, os.O_RDWR)
        if self.withholds_only_logs:
            logs = log_files.find(self._copy.root)
            sent |= {inode: name for inode, name in writing_inodes.items() if name not in logs}
        return sent

    def _update_fingerprints(
        self, layer: list[Change], newly_changed: list[str], own_names: dict[str, None]
    ) -> None:
        """Take a new layer into the fingerprints. Files that a merge only repeats keep theirs."""
        by_name = {change.name: change for change in layer}
        for name in newly_changed:
            self._update_fingerprint(
                by_name.get(name) or Change(name, changes.REMOVED), name in own_names
            )
        for name in own_names:
            # A name that needs no change in this layer gets 0, which takes it out of the XOR.
            fingerprint = self._all_fingerprints[name] if name in by_name else 0
            self._written_fingerprint ^= self._own_fingerprints.get(name, 0) ^ fingerprint
            self._own_fingerprints[name] = fingerprint

    def _withhold(self, open_names: set[str]) -> None:
        """Record the files that the coming call withholds, and those that it no longer does."""
        for name in open_names - self._open_names:
            self._withheld[name] = self._captured_states.get(name), math.inf
        for name in self._open_names - open_names:
            self._withheld[name] = self._withheld[name][0], next(siblings.calls)
        self._open_names = open_names

    def check_reads(self, reads: Iterable[Read], call: int) -> None:
        """Fail the job if a task of this call has used a file whose contents were withheld.

        A listing of a whole folder doesn't count, because it meets any log that lies there.
        """
        for kind, text in reads if self._withheld else ():
            names = [text] if kind in (Reading.READ, Reading.MISSED) else []
            if kind == Reading.LISTED and os.path.basename(text) != "*":
                names = fnmatch.filter(self._withheld, text)
            for name in names:
                sent_state, closed_from = self._withheld.get(name, (None, 0))
                if call < closed_from and changes.state_of(self._copy.path(name)) != sent_state:
                    outside_writes.current.fail(
                        f"a task used {self._copy.arrivals.shown(name)!r} while the script had it "
                        "open for writing, and so lacked what was written: "
                        "close that file before the call"
                    )

    def _update_fingerprint(self, change: Change, is_own: bool) -> None:
        """Replace a name's entry in `_all_fingerprints`, and update the XOR that includes it."""
        name = change.name
        fingerprint = _fingerprint(change, is_own)
        if name in self._folder_names:
            self._folders_fingerprint ^= self._all_fingerprints[name]
            self._folder_names.remove(name)
        else:
            self._files_fingerprint ^= self._all_fingerprints.get(name, 0)
        self._all_fingerprints[name] = fingerprint
        if change.kind == FOLDER:
            self._folders_fingerprint ^= fingerprint
            self._folder_names.add(name)
        else:
            self._files_fingerprint ^= fingerprint

    def _drop_newest_layers(self, old_states: Changed) -> Changed:
        """Drop the newest layers, which are about to be merged into a new layer.

        `old_states` maps each name in the new layer to its previous state. The result also covers
        the names in the dropped layers. It gives each name's state before the oldest dropped layer.
        """
        name_counts = [len(facts.before) for facts in self._layer_facts]
        # Start at the oldest layer that is small, or no larger than all newer ones together.
        merge_starts = (
            index
            for index, name_count in enumerate(name_counts)
            if name_count <= max(SMALL_LAYER_NAMES, sum(name_counts[index + 1 :]) + len(old_states))
        )
        merge_start = next(merge_starts, 0)
        dropped = self._layer_facts[merge_start:]
        self._layer_facts = self._layer_facts[:merge_start]
        self._layers = self._layers[: -len(dropped)]
        # Go from new to old, so that each name ends up with its oldest state.
        for facts in reversed(dropped):
            old_states |= facts.before
            self._eager_bytes -= facts.eager_bytes
        return old_states

    def _describe(self, name: str, state: State, is_own: bool) -> Change:
        """Return a change that recreates the file, link or folder `name` in its current state.

        A stub is a placeholder for a file that is not downloaded yet, and is normally sent as a
        reference to its blob. If this process has changed it (`is_own`), such as by renaming it,
        it is read instead. Its fingerprint must equal that of a run in which it was no stub.
        """
        path = self._copy.path(name)
        if state.is_folder:
            # A worker needs full access to the folder in order to create the files in it.
            return Change(name, FOLDER, state.mode | stat.S_IRWXU)
        if state.is_link:
            return Change(name, LINK, state.mode, changes.target_of(path, self._copy.root))
        # This is 0 unless a program has set the file's time explicitly, as `shutil.copy2` does.
        time_ns = changes.explicit_mtime_ns(path, self._copy.since_ns)
        # `stored_as` returns a stub's blob as (hash, size), and None for an ordinary file. A
        # `DEFERRED` change holds that pair, or contents that `_store_deferred` turns into one.
        if not is_own and (stub_blob := large_files.stored_as(path)):
            return Change(name, DEFERRED, state.mode, stub_blob, time_ns=time_ns)
        if self._eager_bytes + state.size > EAGER_BYTES_MAX:
            return Change(name, DEFERRED, state.mode, changes.read(path), time_ns=time_ns)
        self._eager_bytes += state.size
        self._pending_facts.eager_bytes += state.size
        # Copy the contents, because a memory-mapped file may be overwritten before it is stored.
        data = bytes(memoryview(changes.read(path)))
        return Change(name, WHOLE, state.mode, data, time_ns=time_ns)

    def _store_deferred(self, change: Change) -> Change:
        """Return the change with its data as a blob's (hash, size). Store the blob if necessary."""
        if not isinstance(change.data, tuple):
            size = memoryview(change.data).nbytes
            change = change._replace(data=(requests.current().put([change.data], size), size))
        self._pending_facts.deferred.append(change.data[0])
        return change

    def changed(self, layers: Layers) -> bool:
        """Return True if `capture` would return something other than `layers`."""
        if (
            self._copy.quiet()
            and self._copy.since_call == {}
            and not self.has_new_writer
            and not any(map(self._differs, self._read_write_names))
        ):
            return self._layers != layers
        return self.capture() != layers

    def _differs(self, name: str) -> bool:
        return changes.state_of(self._copy.path(name)) != self._captured_states.get(name)


def written(layers: Layers) -> int:
    """Return the fingerprint of the caller's own writes, which is the same in every run."""
    return layers[-1][2] if layers else 0


def store(layer: list[Change]) -> Blob:
    """Store a layer as a blob, and return the blob's hex hash and size."""
    parts, _ = serialize.dump_segment([layer])
    size = size_of(parts)
    return requests.current().put(parts, size), size


def _fingerprint(change: Change, is_own: bool) -> int:
    """Return a 128-bit hash of a change's name, permissions and data.

    A process's own files are hashed with BLAKE2b, because their hashes are part of its functions'
    identities, which all releases must compute alike. Other files use SHA-256, which is twice as
    fast as BLAKE2b on today's processors.
    """
    data = change.data
    head = repr((change.name, stat.S_IMODE(change.mode))).encode()
    # For a change that names a blob, the blob's hash stands for the contents.
    data = data[0] if isinstance(data, tuple) else data
    digest = hashlib.blake2b(head, digest_size=16) if is_own else hashlib.sha256(head)
    digest.update(data.encode(errors="surrogatepass") if isinstance(data, str) else data)
    return int.from_bytes(digest.digest()[:16], "big")
