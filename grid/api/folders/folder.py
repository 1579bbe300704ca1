"""Makes a job's script and tasks seem to share one working folder, although each has its own copy.

The problem: Ordinary scripts pass data through files. The script writes `config.json` and expects
its tasks to read it, and tasks write `out/7.csv` and expect the script to find it. But tasks run on
machines that share no disk. A task may also run twice, and then we must keep the file changes of
only one run.

The approach: The files that were submitted with the job form the base snapshot. Every process of
the job starts with its own copy of that snapshot. Changes to files then follow the calls and their
results:

1. When a process makes a call, it stores its recent changes as a layer. A layer is a list of
   changes (`layers.py`). It is stored as a blob. The call lists all layers that the caller has made
   so far.
2. Before a worker runs the call's tasks, it applies these layers to its copy (`Folder.enter`).
3. After a task, the worker collects the task's changes and undoes them (`Folder.take`). The changes
   are sent with the task's result, so they are discarded if the result is.
4. When the result reaches the caller, the caller applies the changes (`arrive`). It merges them in
   the order of the calls, whatever the order of arrival (`merging/`).

The invariant: At the start of each task,

    the worker's copy = the base snapshot + the caller's layers at the time of the call

A task therefore doesn't depend on which tasks its worker has run before. The exception is a file
that a task leaves open for writing, such as a log. That file is not reset, because later tasks may
write through the same descriptor. Each result then includes only the bytes that its task added.

An example: The script writes `config.json` and maps a function over two items. Both tasks read
`config.json` from the layer, and each appends a line to `log.txt`. Neither task sees the other's
line. The result of task 1 arrives first, so its line is written first. The line of task 0 is then
inserted before it, which gives the same file as a plain loop would.

Large files are not copied for each process (see `large_files.py`). Such a file is either a *stub*,
a placeholder that is *filled* with its contents when it is first opened, or a *shared* file, a hard
link to the machine's single copy.

Under `python job.py`, all processes work in the user's real folder, and nothing is synchronized.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import os
import stat
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, Final

from grid.api.channel import requests
from grid.api.errors import GridError
from grid.api.folders import (
    changes,
    large_files,
    log_files,
    observer,
    opens,
    outside_writes,
    placeholders,
    sqlite_wal,
    touches,
    unsent_hooks,
    unsent_list,
    watcher,
)
from grid.api.folders.changes import (
    APPENDED,
    DEFERRED,
    EDIT,
    FOLDER,
    LINK,
    REMOVED,
    WHOLE,
    Basis,
    Change,
    Changed,
    FileChange,
    State,
    States,
    open_inodes,
)
from grid.api.folders.effects import Read, Reading, TaskEffects
from grid.api.folders.large_files import Blob
from grid.api.folders.layers import EAGER_BYTES_MAX, LayerBuilder, Layers, written
from grid.api.folders.local_copy import Events, LocalCopy, looks_same, removals, replaces_folder
from grid.api.folders.merging import kinds, lookups, temporary
from grid.api.folders.merging.arrivals import Arrivals
from grid.api.folders.observer import Action
from grid.api.pickling import serialize
from grid.api.refs import Ref
from grid.ipc import wire
from grid.ipc.patterns import RECEIPTS, upwards
from grid.ipc.phrases import first_few
from grid.ipc.unsent_facts import Claim
from grid.platform import open_log
from grid.platform.files import writers
from grid.platform.notifications import MODIFY, MOVED, READ

SHOWN_MAX: Final = 5
"""The number of files that a warning at the script's end lists by name."""
_SHARED: Final = DEFERRED + 1
"""A `DEFERRED` change refers to a large file's blob. A worker gives it this kind of its own if it
hard-links the file instead of copying it.
"""
_PLAIN_APPENDS: Final = Basis.NONE, Basis.ASSUMED_FIRST_LINE
"""An append with one of these bases is always sent inside the result, and never as a blob. A basis
tells the merge whether a task's change depended on the file's absence (see `changes.Basis`).
"""


class Folder:
    """Prepares this process's copy of the job's folder for tasks, and collects their changes.

    A worker's cycle is `enter` (apply the caller's layers), the task, and `take` (collect and undo
    the task's changes). The script's process only builds layers and receives changes.

    In this class, a *name* is a path relative to the root of the copy, and a `State` is a file's
    metadata, such as its inode, size and time. `copy.first` has the states of the base snapshot.

    Two sources tell what a task has done:

    - `Events` map each name to a mask of inotify's events. `copy.since_task` collects them whenever
      `copy.poll` is called. Comparing those names with `_start_states` gives the real changes.
    - The module `opens` knows what inotify doesn't, such as whether a file was opened to append. It
      uses absolute paths, which `path[root_length:]` turns into names.

    Three attributes describe the applied layers. `_layers` and `_layer_names` have one entry for
    each layer. `_layer_versions` has, for each name, a stack with its versions from those layers.
    Undoing a layer pops the stack of each of its names, and recreates the file from the version
    below, or else from the base snapshot. `_start_states` has the metadata of the resulting files.

    This class also reports to `touches`, which records the files that the worker's results depend
    on. A restarted script uses that to decide which results are still valid.
    """

    def __init__(self, root: str, base_snapshot: str, worker: bool, room_bytes: int = 0) -> None:
        """Make a `LocalCopy` with these arguments. Raises OSError."""
        self.copy = LocalCopy(root, base_snapshot, worker, room_bytes)
        self.layer_builder = LayerBuilder(self.copy)
        """The builder of the layers that are sent with this process's own calls."""
        self._start_states = dict(self.copy.first)
        """The state that each file must have at the start of a task, by name."""
        self._layers: Layers = ()
        """The caller's layers that are currently applied on top of the base snapshot."""
        self._layer_versions: dict[str, list[Change]] = {}
        """The changes in the applied layers, by name. Each change describes the whole file, so only
        the last change in a list is in effect.
        """
        self._layer_names: list[list[str]] = []
        """The names that each applied layer changes. They are needed to undo the layer."""
        self._left_open: set[str] = set()
        """The names of the files that tasks have left open, and of their parent folders."""
        self._filled_sizes: OrderedDict[str, int] = OrderedDict()
        """The sizes of the stubs that tasks have filled, least recently read first."""
        self._filled_bytes = 0
        self._digests: dict[str, bytes] = {}
        """The latest known digest of each file that is updated in place and may stay open."""
        self._stored_states: Changed = {}
        """The files that the task has passed to `grid.store`. Each real path maps to the file's
        state at the time of that call.
        """
        self._sqlite_logs: dict[str, None] = {}
        """The paths of the SQLite write-ahead logs in the caller's layers."""
        self._locks = contextlib.ExitStack()
        """The locks that this process holds on those logs' databases (see `_settle`)."""
        self.store_file: Callable[[str, int], Blob | None] = lambda path, size: None
        """A function that may store a task's whole file as a blob, and return its hash and size."""
        self._unfinished: tuple[str, str, Collection[str]] | None = None
        """The working folder, the folder for its files, and the logs (see `mark_unfinished`)."""

    def follow_placeholders(self) -> None:
        """Begin to work with the placeholders, which have just been either watched or removed."""
        if placeholders.root and self.copy.is_worker:
            # Mapping a file into memory causes no other event.
            self.copy.watch.follow_opens()
        elif not self.copy.quiet() or not self.copy.watch.active:
            self.copy.forget_removed_folders()
            self._start_states = dict(self.copy.first)
            self._settle()

    # ---- tasks ----

    def touched(self, by_programs: bool = True) -> bool:
        """Return True if a task may have changed a file since the last `take`.

        Also return True if a task has looked for a file, or has written outside the job's folder,
        and that has yet to be reported. Other programs' calls that have changed no file count only
        with `by_programs`, which costs a system call.
        """
        # Check what is already collected: events, listed folders and writes outside the copy.
        if self.copy.since_task or self.copy.watch.listings.found or outside_writes.current.new:
            return True
        # Then check for new lookups, opened temporary files, and unread inotify events.
        if opens.seen or temporary.opened or not self.copy.quiet():
            return True
        return by_programs and opens.has_reports()

    def changed(self) -> Changed:
        """Return the state of each name that has changed since the last `take`. Undo nothing."""
        with self.copy.without_placeholders():
            self.copy.poll()
            return self.copy.changed(self.copy.since_task, self._start_states)

    def newly_changed(self) -> Changed:
        """Do the work of `changed`, and forget the events. This is for a task that never ends."""
        if self.copy.quiet() and not self.copy.since_task:
            return {}
        changed = self.changed()
        self.copy.since_task.clear()
        return changed

    def base_state(self, name: str) -> State | None:
        """Return the state that a name had at the start of the task, or None if it was absent."""
        return self._start_states.get(name)

    def note_read(self, name: str) -> None:
        """Record that an earlier attempt of the task read a file before it changed the file."""
        self.copy.poll()
        self.copy.since_task[name] = self.copy.since_task.get(name, 0) | watcher.READ_FIRST

    def stored(self, path: str) -> None:
        """Record that the running task has passed the file at `path` to `grid.store`.

        If the file is new and doesn't change afterwards, it is left out of the task's result.
        """
        path = os.path.realpath(path)
        if path.startswith(os.path.realpath(self.copy.root) + os.sep):
            self._stored_states[path] = changes.state_of(path)

    def mark_unfinished(self, workdir: str, subfolder: str, logs: Collection[str] = ()) -> None:
        """Report this task's files as new ones in a subfolder of `workdir`, and no other change.

        This is for a task that the grid has stopped or failed. Its files may be half written, so
        they must replace neither an input nor the output of a task that has finished. Those at the
        absolute paths `logs` keep their places.
        """
        name = f"{workdir}/".removeprefix(f"{self.copy.root}/")
        self._unfinished = name, name + subfolder, logs

    def _split_unfinished(
        self, changed: Changed, workdir: str, folder: str, logs: Collection[str]
    ) -> tuple[list[FileChange], Changed]:
        """Return the task's files under their new names, and the part of `changed` for its logs."""
        files = []
        changed_logs: Changed = {}
        for name, state in changed.items():
            if self.copy.path(name) in logs:
                changed_logs[name] = state
            elif state is not None and stat.S_ISREG(state.mode) and name != RECEIPTS:
                change = self._with_data(
                    FileChange(name, WHOLE, state.mode), state.size, is_new=True
                )
                files.append(change._replace(name=folder + name.removeprefix(workdir)))
        return files, changed_logs

    def made_private(self, path: str, inode: int) -> None:
        """Record that a shared file, which had `inode`, was replaced by this process's own copy.

        That happens before a write. The new inode alone must not count as a change.
        """
        for name in self.copy.relink(path, inode):
            if name in self._start_states and self._start_states[name].inode == inode:
                self._start_states[name] = self._start_states[name]._replace(
                    inode=os.stat(path).st_ino
                )

    def fetch_first(self) -> None:
        """Download the contents of all stubs now, if this worker can't do so when they are opened.

        That is the case in a worker without a seccomp filter. Raises GridError or OSError.
        """
        # `is_unpaused` means that nothing stops this worker at an `open` to fill a stub. Once
        # `can_fetch` is set, restoring a stub (for which `content_of` is true) gives the real file.
        if large_files.is_unpaused:
            large_files.can_fetch = True
            self._restore(
                n for n in self._start_states if large_files.content_of(self.copy.path(n))
            )
            self._settle()

    def take(self) -> TaskEffects:
        """Return the changes and reads since the last `take`, and undo the changes in this copy.

        Files that are still open for writing are reported, but not reset. The changes are listed in
        an order in which they can be applied:

        1. Removals.
        2. Folders and links.
        3. Files, by modification time.
        4. Folder permissions that deny access to the folder's owner.
        """
        if not self.copy.has_used_unsent():
            return self._take()
        with placeholders.paused(end=placeholders.Action.RESET):
            effects = self._take()
        self._settle()
        return effects

    def _take(self) -> TaskEffects:
        copy = self.copy
        unfinished, self._unfinished = self._unfinished, None
        # 1. Find what has changed. Do it first, since our own accesses below cause events too.
        copy.poll()
        events = copy.since_task
        copy.since_task = {}
        touches.current.add_events(events, self._layer_versions)
        changed = copy.changed(events, self._start_states)
        stored_states = self._stored_states
        self._stored_states = {}
        # Complete `opens.seen`, whose keys are (kind of access, absolute path) for this task.
        opens.complete()
        self._note_unsent_appends(events, changed)
        reads = self._collect_reads(events)
        damaged = self._damage_reports(events, changed)
        # `_evict_filled` needs the names that the task has used. Without inotify, `events` lacks
        # the reads, so they are added from `opens`, with an empty mask.
        root_length = len(copy.root) + 1
        accessed_names = {
            path[root_length:]: 0 for kind, path in opens.seen if kind == open_log.READ
        } | events
        if not changed:
            if self._evict_filled(accessed_names):
                self._settle()
            opens.forget()
            return TaskEffects([*damaged.values()], reads)
        changed, restrictive_modes = self._open_denied_folders(events, changed)
        changed_names = [*changed]
        file_changes: list[FileChange] = []
        if unfinished is not None:
            file_changes, changed = self._split_unfinished(changed, *unfinished)
            restrictive_modes, damaged, reads = [], {}, []
        # 2. Describe each change while the task's version is still on disk.
        read_names = self._read_first(events, changed)
        # We saw the task read or open these files, so an `EDIT` of one is certain. Any other `EDIT`
        # is a guess, which `kinds.compared` may turn into an append or a rewrite below.
        observed_names = {
            name for name in changed if name in read_names or copy.path(name) in opens.opened
        }
        # Removals and damaged files are reported separately.
        present = {name: state for name, state in changed.items() if state and name not in damaged}
        described = self._describe_changes(present, changed, events, read_names, stored_states)
        more_changes, still_open, closed_mtimes, doubtful_names = described
        file_changes += more_changes
        file_changes.sort(key=lambda change: closed_mtimes.get(change.name, 0))
        # An `EDIT` is a change in place, whose result depends on the old contents. Step 4 checks
        # these edits, which needs their data in memory and not in a blob (`is_stored`).
        edit_indices = [
            index
            for index, change in enumerate(file_changes)
            if change.kind == EDIT and change.name in closed_mtimes and not change.is_stored
        ]
        removal_changes = [
            FileChange(each.name, REMOVED) for each in removals(changed, self._start_states)
        ]
        # 3. Undo the changes. Open files and their parent folders stay for the next task.
        self._undo(changed_names, changed, still_open)
        # 4. The old contents are back on disk, so compare the files that seem edited with them.
        for index in edit_indices:
            name = file_changes[index].name
            file_changes[index] = kinds.compared(
                file_changes[index], copy.path(name), name in observed_names
            )
        file_changes = [
            change
            for change in file_changes
            if change.name not in doubtful_names
            or memoryview(change.data) != memoryview(changes.read(copy.path(change.name)))
        ]
        self._evict_filled(accessed_names)
        self._settle()
        return TaskEffects(
            [*removal_changes, *file_changes, *reversed(restrictive_modes), *damaged.values()],
            reads,
        )

    def _describe_changes(
        self,
        present: States,
        changed: Changed,
        events: Events,
        read_names: set[str],
        stored_states: Changed,
    ) -> tuple[list[FileChange], States, dict[str, int], set[str]]:
        """Describe the changes to the files that are `present`, which are some of those `changed`.

        Also return the files that are still open, the times of the closed regular files, and the
        names that may be unchanged after all.
        """
        copy = self.copy
        file_changes: list[FileChange] = []
        changed_inodes = {state.inode for state in changed.values() if state}
        writing_inodes = open_inodes(copy.root, among=changed_inodes)
        still_open: States = {}
        # Only closed regular files get an entry, so all other changes sort before them.
        closed_mtimes: dict[str, int] = {}
        # Without inotify, a new ctime counts as a change. But a hard link that came and went sets
        # it too, and sending the old contents of such a file would undo another task's change.
        doubtful_names: set[str] = set()
        for name, state in present.items():
            old = self._start_states.get(name)
            path = copy.path(name)
            # A new file that went to `grid.store`, and has not changed since, is not returned too.
            if stored_states and old is None and stored_states.get(os.path.realpath(path)) == state:
                continue
            if old is not None and replaces_folder(old, state):
                old = None
            if state.is_folder:
                if old is None or old.mode != state.mode:
                    file_changes.append(FileChange(name, FOLDER, state.mode))
            elif state.is_link:
                file_changes.append(
                    FileChange(name, LINK, state.mode, changes.target_of(path, copy.root))
                )
            elif state.inode in writing_inodes:
                file_changes.append(self._open_file_change(name, state, old))
                still_open[name] = state
            else:
                is_moved = bool(events.get(name, 0) & MOVED)
                whole = FileChange(name, WHOLE, state.mode)
                # The files of a `dbm.dumb` database belong together, so none counts as an append or
                # a rewrite, however it was written.
                if kinds.is_dumb_database(name, changed):
                    change = whole._replace(kind=EDIT)
                else:
                    change = kinds.classify(whole, path, state, old, name in read_names, is_moved)
                file_changes.append(self._with_data(change, state.size, is_new=old is None))
                closed_mtimes[name] = state.changed_ns
                if old and old != state and looks_same(old, state) and path not in opens.opened:
                    doubtful_names.add(name)
        return file_changes, still_open, closed_mtimes, doubtful_names

    def _undo(self, names: list[str], changed: Changed, still_open: States) -> None:
        for open_name in list(still_open):
            for name in upwards(os.path.dirname(open_name)):
                still_open[name] = changed.get(name) or self._start_states[name]
        self._start_states.update(still_open)
        self._left_open.update(still_open)
        self._restore(name for name in names if name not in still_open)

    def _note_unsent_appends(self, events: Events, changed: Changed) -> None:
        """Record each append to a placeholder as one to a missing file, which it now looks like."""
        for name in filter(placeholders.is_unsent_file, changed) if placeholders.root else ():
            path = self.copy.path(name)
            is_extended = unsent_list.is_extended(self.copy.root, name)
            if is_extended and name in events:
                # Only the fork server can have read the file.
                events[name] &= ~(READ | watcher.READ_FIRST)
            was_empty = opens.seen.get((open_log.APPENDED, path)) == placeholders.size_of(name) == 0
            if (is_extended or was_empty) and name not in self._start_states:
                opens.note_first_append(path)

    def _collect_reads(self, events: Events) -> list[Read]:
        """Warn of lookups of files that were not uploaded, and return the tasks' reads.

        The caller compares the reads with other tasks' writes (see `merging/siblings.py`).
        """
        review_lookups()
        if opens.has_run_programs:
            touches.current.add_programs()
        root_length = len(self.copy.root) + 1
        read_names = self._read_first(events, events) | {
            path[root_length:] for path in opens.read_first
        }
        # inotify reports no read of an empty file, but it shows that a reader has closed the file.
        closed_names = self.copy.watch.closed_by_readers
        self.copy.watch.closed_by_readers = set()
        read_names.update(
            name
            for name in closed_names
            if name in self._start_states and not self._start_states[name].size
        )
        files = {
            name
            for name in read_names
            if name in self._start_states and not self._start_states[name].is_folder
        }
        # In a plain loop, a task that appends to a file and then reads it would see the earlier
        # tasks' lines too. Such a read therefore counts although it follows a write. `READ_BACK`
        # marks an empty file that was opened for both, and is assumed to have been read.
        for kind, path in opens.seen:
            is_read_later = kind == open_log.APPENDED and events.get(path[root_length:], 0) & READ
            if is_read_later or kind == open_log.READ_BACK:
                files.add(path[root_length:])
        reads = [Read(Reading.READ, name) for name in sorted(files)]
        reads += [Read(Reading.LINKED, "//".join(pair)) for pair in self.copy.links.items()]
        # Add the files that were looked for and not found, and the folders that were listed.
        reads += [Read(kind, path[root_length:]) for kind, path in lookups.in_vain()]
        # Without inotify (`watch.active`), a subprocess may have read any file unseen.
        if opens.has_run_programs and not self.copy.watch.active:
            reads.append(Read(Reading.READ_ANY))
        # A call with futures as arguments has seen their tasks' files (see `inherited`). Its caller
        # doesn't track which ones, so it couldn't check the reads.
        return [] if inherited else reads

    def _damage_reports(self, events: Events, changed: Changed) -> dict[str, FileChange]:
        """Return a report on each damaged file that the tasks have used.

        A shared file is *damaged* if C code or a subprocess has written to it in place, which
        changes it for all processes on this machine. The report makes the task fail in its caller.
        """
        reports: dict[str, FileChange] = {}
        if not large_files.has_shared():
            return reports
        # The key `watcher.RESCAN_ALL` means that any file may have changed.
        for name in self._start_states if watcher.RESCAN_ALL in events else {**events, **changed}:
            if (old := self._start_states.get(name)) is None:
                continue
            is_same_file = (state := changed.get(name)) is not None and state.inode == old.inode
            is_written = is_same_file and bool(events.get(name, 0) & MODIFY)
            if large_files.is_damaged(old.inode, is_written):
                machine = outside_writes.current.machine
                reports[name] = FileChange(name, EDIT, old.mode, machine, basis=Basis.DAMAGED)
        return reports

    def _with_data(self, change: FileChange, size: int, is_new: bool) -> FileChange:
        """Return a change with the bytes of its closed file, or with their blob."""
        path = self.copy.path(change.name)
        time_ns = changes.explicit_mtime_ns(path, self.copy.since_ns)
        if change.kind == EDIT:
            # A database's files are merged together with their log, so they stay inside the result.
            may_store = is_new and not kinds.is_sqlite(path)
        else:
            may_store = change.kind == WHOLE or change.basis not in _PLAIN_APPENDS
        blob = self.store_file(path, size) if may_store else None
        return change._replace(data=blob or changes.read(path), time_ns=time_ns)

    def _evict_filled(self, accessed_names: Events) -> bool:
        """Turn the least recently read downloaded files back into stubs, to limit the disk usage.

        Return True if any file was evicted. The files in `accessed_names` stay, because the next
        task may well read the same ones.
        """
        # Inserting a name again moves it to the end, as the most recently read.
        for name in filter(self._is_filled, accessed_names):
            self._filled_bytes -= self._filled_sizes.pop(name, 0)
            self._filled_sizes[name] = self._start_states[name].size
            self._filled_bytes += self._filled_sizes[name]
        # `share_bytes` is this worker's part of the machine's room for copies of large files.
        # `may_defer` is true if this process can use stubs.
        kept_bytes_max = min(EAGER_BYTES_MAX, large_files.share_bytes)
        evicted_names = []
        while self._filled_bytes > kept_bytes_max and large_files.may_defer():
            name = next(iter(self._filled_sizes))
            if name in accessed_names:
                break
            self._filled_bytes -= self._filled_sizes.pop(name)
            evicted_names.append(name)
        self._restore(filter(self._is_filled, evicted_names))
        return bool(evicted_names)

    def _is_filled(self, name: str) -> bool:
        """Return True if a file takes room, and `_restore` would make it a stub again."""
        # `content_of` is true for a stub. The file's source must be a blob or a stub, while the
        # file itself is no stub any more.
        if name not in self._start_states or name in self._left_open:
            return False
        is_deferred = (
            self._is_in_blob(name)
            if name in self._layer_versions
            else large_files.content_of(f"{self.copy.base_snapshot}/{name}")
        )
        return bool(is_deferred) and not large_files.content_of(self.copy.path(name))

    def _is_in_blob(self, name: str) -> bool:
        """Return True if the file comes from a layer that refers to a blob for its contents."""
        # The comparison matches `DEFERRED` and `_SHARED`.
        return name in self._layer_versions and self._layer_versions[name][-1].kind >= DEFERRED

    def _open_denied_folders(
        self, events: Events, changed: Changed
    ) -> tuple[Changed, list[FileChange]]:
        """Make the folders readable on which a task has removed its own permissions.

        Returns `changed` with the contents of those folders, and the changes that set their
        restrictive modes again, outermost first. Such a folder may contain another one.
        """
        restrictive_modes: dict[str, FileChange] = {}
        while denied := {
            name: state
            for name, state in changed.items()
            if state and state.denies_owner and name not in restrictive_modes
        }:
            for name, folder in denied.items():
                os.chmod(self.copy.path(name), folder.mode | stat.S_IRWXU)
                restrictive_modes[name] = FileChange(name, FOLDER, folder.mode)
            # The key `watcher.RESCAN_ALL` asks for a scan of the whole copy.
            changed = self.copy.changed({**events, watcher.RESCAN_ALL: 0}, self._start_states)
        return changed, [*restrictive_modes.values()]

    def _read_first(self, events: Events, names: Iterable[str]) -> set[str]:
        """Return those of `names` that were read before they were written."""
        # Without inotify, the kernel doesn't report this. Fall back on the module `opens`, which
        # records the files that Python code opens.
        return {
            name
            for name in names
            if events.get(name, 0) & watcher.READ_FIRST
            or (not self.copy.watch.active and self.copy.path(name) in opens.read_first)
        }

    def _open_file_change(self, name: str, state: State, old: State | None) -> FileChange:
        """Return the task's change to a file that is still open, and leave the file untouched.

        The task is assumed to have appended, unless the file is a database or has shrunk.
        """
        path = self.copy.path(name)
        data = changes.read(path)
        if not kinds.is_database(data) and (old is None or old.size <= state.size):
            return FileChange(
                name, APPENDED, state.mode, data if old is None else changes.read(path, old.size)
            )
        # An `EDIT` carries the digest of the version that it started from, by which the caller
        # detects conflicts. The file is not reset, so the next task starts from this version.
        old_digest = self._digests.get(name, b"")
        if old is not None and not old_digest:
            old_digest = changes.digest(os.path.join(self.copy.base_snapshot, name))
        self._digests[name] = changes.digest(path)
        return FileChange(name, EDIT, state.mode, data, digest=old_digest)

    def _restore(self, names: Iterable[str]) -> None:
        """Reset the files and folders with these names to their state at the start of a task."""
        # Sorting puts each folder before its contents, so we remove backwards and create forwards.
        names = sorted(names)
        for name in reversed(names):
            is_folder = name in self._start_states and self._start_states[name].is_folder
            # If a link has replaced a parent folder, the path leads to an unrelated file, which
            # must not be removed.
            if not is_folder and not changes.is_behind_link(self.copy.root, name):
                changes.remove(self.copy.path(name))
        for name in names:
            if name in self._start_states:
                self._recreate(name)

    def _recreate(self, name: str) -> None:
        """Recreate a file or folder from the last layer that has it, or from the base snapshot."""
        if versions := self._layer_versions.get(name):
            if versions[-1].kind != FOLDER:
                changes.remove(self.copy.path(name))
            self._apply_change(versions[-1])
        elif os.path.lexists(os.path.join(self.copy.base_snapshot, name)):
            self.copy.copy_submitted(name)
        elif name in self.copy.first and self.copy.first[name].is_folder:
            # The folder exists only for the placeholders in it.
            changes.make(self.copy.root, Change(name, FOLDER, self.copy.first[name].mode))
        self._accept_state(name)

    def _apply_change(self, change: Change) -> None:
        """Apply one change of a layer."""
        if change.kind != _SHARED:
            changes.make(self.copy.root, change)
            changes.backdate(self.copy.path(change.name))
            return
        path = changes.path_of(self.copy.root, change.name)
        changes.remove(path)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        # `data` is the blob's (hash, size). The peer downloads it, and we hard-link its file.
        source = requests.current().fetch(*change.data)
        large_files.share_blob(source, self.copy.root, change.name, change.mode, change.time_ns)

    def _accept_state(self, name: str) -> None:
        """Accept the current state of a file or folder as the state that tasks start with."""
        if (state := changes.state_of(self.copy.path(name))) is None:
            self._start_states.pop(name, None)
        else:
            self._start_states[name] = state
            if state.is_folder:
                self.copy.watch.follow([name])

    def is_written(self, name: str) -> bool:
        """Return True if a submitted file has changed, and was not seen to be replaced."""
        state = changes.state_of(self.copy.path(name))
        submitted_state = self.copy.first.get(name)
        if state is None or submitted_state is None:
            return state is not None
        # Renaming a file into place ends a link at home too. That is known only of the script's own
        # writes. `_start_states` has the inode of a private copy.
        if name not in self.copy.arrivals.made and state.inode != self._start_states[name].inode:
            return False
        return (state.size, state.changed_ns) != (submitted_state.size, submitted_state.changed_ns)

    def enter(self, layers: Layers) -> None:
        """Make this copy match the folder of the caller that has sent `layers`.

        Layers that are already applied stay in place, so the cost depends only on the difference.
        Raises GridError or OSError if a layer can't be fetched or applied.
        """
        if layers != self._layers:
            with placeholders.paused(end=placeholders.Action.RESET):
                self._enter(layers)
            self._settle()

    def _enter(self, layers: Layers) -> None:
        copy = self.copy
        # 1. Account for what has happened since the last task.
        copy.poll()
        touches.current.add_events(copy.since_task, self._layer_versions)
        # A module may have written files while it was imported, after the last task. The module
        # won't be imported again to recreate those files, so keep them for later tasks.
        for name in copy.changed(copy.since_task, self._start_states):
            self._accept_state(name)
        # Note the path of each open descriptor now, before a layer replaces its file.
        open_paths = writers(f"{copy.root}/") if self._left_open else {}
        # 2. Undo the layers after the common prefix. To go from (A, B, C) to (A, D), we undo B and
        # C, and apply D. `[:2]` is a layer's blob, without the fingerprint.
        kept_count = 0
        while (
            kept_count < min(len(layers), len(self._layers))
            and layers[kept_count][:2] == self._layers[kept_count][:2]
        ):
            kept_count += 1
        undone_changes = {
            name: self._layer_versions[name][-1]
            for layer_names in self._layer_names[kept_count:]
            for name in layer_names
        }
        self._undo_layers(kept_count)
        # 3. Apply the new layers. `_layers` grows with each, so it stays true if one fails.
        new_layers = [Ref[list[Change]](*layer[:2]).get() for layer in layers[kept_count:]]
        for layer, layer_changes, outdated in zip(
            layers[kept_count:], new_layers, _outdated(new_layers), strict=True
        ):
            self._apply_layer(layer_changes, outdated)
            self._layers = *self._layers, layer
        self._layers = layers
        # 4. Update what depends on the replaced files.
        touches.current.note_changed(self._changed_since(undone_changes, kept_count))
        large_files.drop_unused(copy.root)
        for fd, path in open_paths.items():
            self._reopen(fd, os.path.relpath(path, copy.root))
        # Tasks may have left files open, and a layer may have removed the folders of those files.
        # Read the state of those files again.
        for name in self._left_open:
            self._accept_state(name)
        self._left_open = {name for name in self._left_open if name in self._start_states}
        # Have the import system list `sys.path` now, so that those listings don't count as a
        # task's.
        touches.current.refresh_finders()

    def _changed_since(self, undone_changes: dict[str, Change], kept_count: int) -> Iterator[str]:
        """Yield the names that `enter` has changed.

        A caller may merge several layers into one, which then repeats some of `undone_changes`.
        Such repetitions don't count.
        """
        added = (name for layer in self._layer_names[kept_count:] for name in layer)
        for name in dict.fromkeys((*undone_changes, *added)):
            if name not in self._layer_versions or self._layer_versions[name][
                -1
            ] != undone_changes.get(name):
                yield name

    def _reopen(self, fd: int, name: str) -> None:
        """Make a descriptor that a task has left open write at the end of its file again.

        The caller's version of the file may be shorter or longer than this worker's, or may lack
        the file. The next write would then leave a hole, overwrite other bytes, or be lost.
        """
        is_removed = name in self._layer_versions and self._layer_versions[name][-1].kind == REMOVED
        if name in self._left_open and not is_removed:
            with contextlib.suppress(OSError):
                flags = os.O_WRONLY | os.O_CREAT | fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_APPEND
                new_fd = os.open(self.copy.path(name), flags, 0o666)
                os.lseek(new_fd, 0, os.SEEK_END)
                os.dup2(new_fd, fd, inheritable=os.get_inheritable(fd))
                os.close(new_fd)

    def _undo_layers(self, kept_count: int) -> None:
        """Undo all layers after the first `kept_count`, including a partly applied one."""
        names = [name for layer in self._layer_names[kept_count:] for name in layer]
        self._layers, self._layer_names = self._layers[:kept_count], self._layer_names[:kept_count]
        for name in names:
            self._layer_versions[name].pop()
        names = list(dict.fromkeys(names))
        for name in names:
            if versions := self._layer_versions[name]:
                kind = versions[-1].kind
            else:
                del self._layer_versions[name]
                submitted_state = self.copy.first.get(name)
                if submitted_state is None:
                    kind = REMOVED
                elif submitted_state.is_folder:
                    kind = FOLDER
                else:
                    kind = WHOLE
            # `_restore` needs only the type of each name, so a dummy state is enough. It removes
            # everything except folders, and recreates the names that are in `_start_states`.
            self._start_states[name] = State(stat.S_IFDIR if kind == FOLDER else stat.S_IFREG)
            if kind == REMOVED:
                del self._start_states[name]
        self._restore(names)
        for name in names:
            self._index_special_file(name)

    def _apply_layer(self, layer: list[Change], outdated: set[str]) -> None:
        """Apply a layer, except for the large files in `outdated`, which no task will see."""
        layer = [self._as_whole(each) if each.kind == APPENDED else each for each in layer]
        if any(each.kind == DEFERRED for each in layer) and not large_files.may_defer():
            layer = self._with_shared_files(layer, outdated)
        self._layer_names.append([change.name for change in layer])
        for change in layer:
            self._layer_versions.setdefault(change.name, []).append(change)
        for change in layer:
            if change.name not in outdated:
                self._apply_change(change)
        for change in layer:
            # Don't examine the path of a removed file. A link may have replaced its parent folder,
            # and the path would then lead to an unrelated file.
            if self._layer_versions[change.name][-1].kind == REMOVED:
                self._start_states.pop(change.name, None)
            else:
                self._accept_state(change.name)
            self._index_special_file(change.name)

    def _as_whole(self, change: Change) -> Change:
        """Return the whole file that an append results in, so that it can be restored later."""
        path = self.copy.path(change.name)
        old_data = changes.read(path) if os.path.isfile(path) else b""
        return change._replace(kind=WHOLE, data=b"".join((old_data, change.data)))

    def _index_special_file(self, name: str) -> None:
        """Update `_digests` and `_sqlite_logs` after a layer has changed `name`."""
        change = (
            self._layer_versions[name][-1]
            if name in self._layer_versions
            else Change(name, REMOVED)
        )
        path = self.copy.path(name)
        self._sqlite_logs.pop(path, None)
        if change.kind == REMOVED:
            self._digests.pop(name, None)
        elif change.kind == WHOLE and kinds.is_database(change.data):
            self._digests[name] = changes.digest(path)
        if change.kind != REMOVED and name.endswith(sqlite_wal.LOG) and name in self._start_states:
            self._sqlite_logs[path] = None

    def _settle(self) -> None:
        """Treat the current contents of the copy as the starting point for the next task."""
        # The locks pose as one more connection to each SQLite database. Otherwise a task that only
        # reads one would change it, since closing the last connection moves the log into the file.
        self._locks.close()
        sqlite_wal.lock(self._sqlite_logs, self._locks)
        # Switch to comparing times if inotify has run out of watches, and drop pending events.
        self.copy.adapt(self._start_states)
        self.copy.settle()
        # If the next task makes calls, its own layers go on top of those of its caller.
        self.layer_builder.begin(self._start_states, self._layers)

    def _with_shared_files(self, layer: list[Change], outdated: set[str]) -> list[Change]:
        """Return `layer` with the kind `_SHARED` for large files that this worker won't copy.

        This is for a worker that can't use stubs, and so must get each large file at once. It
        copies up to `EAGER_BYTES_MAX`, and hard-links the rest and the files in `outdated`.
        """
        # The `data` of such a change is its blob's (hash, size).
        other_large_files = filter(
            self._is_in_blob, self._layer_versions.keys() - {each.name for each in layer}
        )
        room_bytes = EAGER_BYTES_MAX - sum(
            self._layer_versions[name][-1].data[1] for name in other_large_files
        )
        new_layer = []
        for change in layer:
            if change.kind == DEFERRED:
                if change.data[1] > room_bytes or change.name in outdated:
                    change = change._replace(kind=_SHARED)
                else:
                    room_bytes -= change.data[1]
            new_layer.append(change)
        return new_layer


def _outdated(layers: list[list[Change]]) -> list[set[str]]:
    """Return, for each layer, the names of its large files that a later layer replaces."""
    outdated_by_layer: list[set[str]] = []
    replaced: set[str] = set()
    for layer in reversed(layers):
        outdated_by_layer.append(
            {change.name for change in layer if change.kind == DEFERRED} & replaced
        )
        replaced.update(change.name for change in layer)
        # An append needs the earlier contents, so it doesn't make them outdated.
        replaced.difference_update(change.name for change in layer if change.kind == APPENDED)
    return outdated_by_layer[::-1]


def review_lookups() -> None:
    """Report the lookups of files that were not uploaded, and readers of outdated shared files."""
    unsent_hooks.review()
    for kind, path in list(opens.seen):
        if kind == open_log.STALE:
            large_files.report_stale_reader(path)


# ---- the folder of this process ----

current: Folder | None = None
"""This process's copy of the job's folder, or None if the process works in the user's folder."""
_user_folder: Arrivals | None = None
"""Applies tasks' changes to the user's own folder in a process that has called `grid.connect`."""
inherited: list[Blob] = []
"""In a worker, the extra layers of a dependent call, which is a call with futures as arguments.

They hold the files that those futures' tasks wrote. Unpickling the arguments fills this list, and
the worker then applies it (see `grid.api.stages.inherited_files`).
"""


def load_with_layers(layers: list[Blob], segment: bytes) -> Any:
    """Note a dependent call's layers, and return the value in `segment`. Pickles name this
    function, so it must not be renamed or moved.
    """
    inherited[:] = layers
    return serialize.load_results(bytearray(segment))[0]


def enter_inherited(layers: Layers) -> None:
    """Make the worker's copy consist of the caller's `layers` and the layers in `inherited`."""
    assert current is not None
    if inherited:
        # A layer is (blob, size, fingerprint of the folder up to this layer). We start from the
        # caller's fingerprint, and mix in the first 128 bits of each further blob's hash.
        fingerprint = written(layers)
        extra_layers = []
        for blob, size in inherited:
            fingerprint ^= int(blob[:32], 16)
            extra_layers.append((blob, size, fingerprint))
        layers = (*layers, *extra_layers)
    current.enter(layers)


def begin(setup: wire.Setup, room_bytes: int) -> None:
    """Give this process its own copy of the job's folder. Raises OSError."""
    global current
    worker = setup.role == "worker"
    current = Folder(setup.code, setup.base_snapshot, worker, room_bytes)
    current.layer_builder.withholds_only_logs = not setup.notes_reads
    # Start recording how Python opens files, such as for appending.
    opens.note_modes()
    large_files.fail_later = outside_writes.current.fail_later
    large_files.on_private = current.made_private
    observer.follow(current.copy.watch)
    if worker:
        observer.follow_listings()
        touches.current.begin(current.copy)
    else:
        opens.begin_script(current.copy.since_ns)
        observer.subscribe(Action.TRUNCATE, after=_after_truncate)
        observer.subscribe(Action.OPEN, after=_after_open)


def report_end(setup: wire.Setup, beside: str) -> None:
    """Fail the job if the script's use of files has differed from a local run.

    The script may have looked for files that were not uploaded, or changed files that are links on
    the user's machine. This runs when the script ends. Paths are shown relative to `beside`.
    """
    if current is None:
        return
    # A folder that a program has removed counts as listed, unless it has its mark.
    with placeholders.paused():
        current.copy.poll()
    opens.complete()
    review_lookups()
    unsent_hooks.remove_empty_folders()
    current.copy.check_tasks_links()
    links = unsent_list.claimed(setup, Claim.LINKED)
    linked = map(current.copy.path, filter(current.is_written, links))
    if names := [os.path.relpath(path, beside) for path in linked]:
        outside_writes.current.fail_later(
            f"the job changed {first_few(names, SHOWN_MAX)}, which on your machine is "
            "linked to another name. The job had a plain copy, so the change doesn't reach that "
            "name, and the new file replaces a link: give the job only the file's real name"
        )


def _after_open(event: observer.Event) -> None:
    """Note a file that is opened for writing. The watcher reports it only when it is closed."""
    if current is not None and event.flags & os.O_WRONLY:
        current.layer_builder.has_new_writer = True


def _after_truncate(event: observer.Event) -> None:
    """Open and close a file that was truncated. In the script's process, the folder's watcher
    notices a write only when the file is closed, so it would otherwise miss the truncation.
    """
    if event.call.error is None and event.path:
        os.close(os.open(event.path, os.O_WRONLY))


def begin_in_user_folder(root: str, name: str) -> None:
    """Make tasks' changes go directly to the user's folder `root`. This is for `grid.connect`.

    `name` is the relative path that this folder has within the workers' copies.
    """
    global _user_folder
    if _user_folder is None:
        temporary.watch_script()
    _user_folder = Arrivals(root, name)
    _user_folder.check_miss = functools.partial(lookups.check_own_folder, _user_folder)


def arrive(effects: TaskEffects, key: changes.Key) -> None:
    """Check the reads, and apply the file changes, that have arrived with a task's result.

    `key` is the task's position in the order of calls, as (call's number, task's index). Raises
    GridError if a file can't be written or if two tasks' changes conflict.
    """
    # `arrivals` merges changes into a folder. Before that, each kind of effect goes to its module:
    # lines of log files, reads, the script's temporary files, and writes outside the job's folder.
    arrivals = _user_folder if current is None else current.copy.arrivals
    if current is not None:
        log_files.redirect(effects, current.copy.root)
    if arrivals is not None:
        lookups.receive(effects.reads, key, arrivals)
    temporary.receive(effects)
    outside_writes.current.arrive(effects, key[0])
    if arrivals is not None and effects.files:
        names = (change.name for change in effects.files)
        is_concerned = placeholders.root and placeholders.concern(names)
        try:
            with placeholders.paused() if is_concerned else contextlib.nullcontext():
                arrivals.make(effects.files, key, keep_links=current is None)
        except GridError as error:
            # The script may never ask for this result, as is common with `apply_async`.
            outside_writes.current.fail_later(str(error))
            raise
    if current is not None and effects.files:
        # Our writes cause inotify events, so the copy must drain its queue before it overflows.
        current.copy.arrived(len(effects.files))
        # The peer must know which blob holds each large file, to free it if the script removes the
        # file.
        for change in effects.files:
            if change.is_stored:
                requests.current().arrived(change.name, change.data[0])
    if current is not None:
        current.copy.follow_links(effects)
        current.layer_builder.check_reads(effects.reads, key[0])


class _Aspect:
    """Presents the folder as one kind of process state that is sent with each function.

    The methods implement `grid.api.session.process_state.Aspect`.
    """

    name = "folder"

    def capture(self) -> Any:
        return None if current is None else current.layer_builder.capture() or None

    def changed(self, state: Any) -> bool:
        return current is not None and current.layer_builder.changed(state or ())

    def enter(self, state: Any) -> None:
        if current is not None:
            current.enter(state or ())


ASPECT = _Aspect()
