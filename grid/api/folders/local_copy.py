"""Creates a process's own copy of the job's folder, and finds out which files in it have changed.

The *base snapshot* is a folder with the files that were submitted. Each process of the job works in
a copy of it. A worker's copy may instead be an overlayfs mount on top of the snapshot. A *name* is
a path relative to the root of the copy.

The changes are needed at two moments, and each has its own table of pending inotify events:

- After a task, its worker sends the changes back with the result (`since_task`, `folder.py`).
- Before a call such as `grid.map`, the caller sends its changes to the new tasks (`since_call`,
  `layers.py`). A worker needs this table too, because its task may make such calls.

The copy may hold a million files, so the time to find changes must depend on their number, and not
on the size of the folder. There are three steps:

1. `poll` adds the kernel's events to the tables.
2. `changed` examines only the names in one table. It compares each one's `State` (mode, size, mtime
   and inode) with an earlier state that the caller has kept.
3. `settle` discards the events, and so starts the next period.

For example, a task writes a.txt and creates out/b.txt in a new folder. The events name only "a.txt"
and "out", because the new folder had no watch. `changed` scans "out", watches it from then on, and
returns all three names.

If events were missed, the table has the key `watcher.RESCAN_ALL`, and the whole copy is scanned. If
inotify is unavailable or out of watches, that happens every time, and ctimes are compared too.

The rest of this file deals with large inputs, which are not really copied (see `large_files.py`):

- A *stub* is a placeholder that is *filled* with its contents when it is first opened.
- A *shared* file is a hard link to the machine's single copy. Before writing to it, the process
  replaces it with a *private* copy.

Filling a stub and making a private copy both change a file's state, but must not count as changes.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import stat
from collections.abc import Callable, Iterable, Iterator
from os import lstat  # This is the function without the grid's patches.
from typing import Final, TypeAlias

from grid.api.folders import (
    changes,
    large_files,
    observer,
    opens,
    outside_writes,
    placeholders,
    watcher,
)
from grid.api.folders.changes import Change, Changed, State, States
from grid.api.folders.effects import Reading, TaskEffects
from grid.api.folders.merging.arrivals import Arrivals
from grid.api.patches import exists
from grid.platform import open_log
from grid.platform.notifications import CLOSE_WRITE, CREATE, DELETE, IS_FOLDER, MODIFY, MOVED

Events: TypeAlias = dict[str, int]
"""The combined inotify event mask of each name, as returned by `Watch.take`."""
ARRIVALS_PER_POLL: Final = 1_000
"""The kernel's event queue is drained whenever task results have added this many files to the copy.

Each file causes up to four events, and Linux drops events once 16,384 are unread.
"""


class LocalCopy:
    """A copy of the base snapshot, together with the file events that are not yet processed."""

    def __init__(self, root: str, base_snapshot: str, worker: bool, room_bytes: int = 0) -> None:
        """Copy `base_snapshot` into the folder `root`, and start to watch it. Raises OSError.

        `room_bytes` is the size of the copies of input files for which the machine has room.
        """
        self.root = root
        self.base_snapshot = base_snapshot
        # `FINISHED` selects the events of completed changes. `ALL` adds reads, and writes to files
        # that are still open.
        self.watch = watcher.Watch(root, watcher.ALL if worker else watcher.FINISHED)
        # Without inotify, an edit that preserves size and mtime is invisible. These process-wide
        # switches turn on the fallbacks: ctimes for ordinary files, and hashes for shared ones.
        changes.compares_ctime = not self.watch.active
        large_files.unwatched_root = "" if self.watch.active else root
        self._shared: set[str] = set()
        """The names of the large inputs that are hard links, not copies (see `large_files.py`)."""
        # `large_files.overlays` is set only if this copy is an overlay, which needs no copying.
        self.first = self._overlay_states() if large_files.overlays else self._copy_all(room_bytes)
        """The state of each file right after the base snapshot was copied, by name."""
        self.since_task: Events = {}
        """The events since a task's changes were last collected. Only workers record them."""
        self.since_call: Events = {}
        """The events since changes were last collected for a call that submits tasks."""
        self.is_worker = worker
        self._arrived = 0
        """The number of files that results have added since `arrived` last drained the queue."""
        self.quiet = self.watch.quiet
        """Returns True if it is certain that nothing has changed."""
        self.may_have_opened: Callable[[], bool] = (
            (lambda: True) if worker else self.watch.may_have_opened
        )
        """Returns False if no file was opened since the previous call. In a worker it always
        returns True, because this takes an inotify instance, and a user may have only 128.
        """
        self.watch.follow(["", *(name for name, state in self.first.items() if state.is_folder)])
        # `follow` may have run out of watches. No caller has kept states yet, hence the `{}`.
        self.adapt({})
        self.settle()

    def _copy_all(self, room_bytes: int) -> States:
        """Copy the base snapshot, and return the states of the copies."""
        submitted = changes.scan(self.base_snapshot)
        # Without inotify, use all the room for copies. An edit to a shared file that preserves its
        # mtime would then be hard to detect (see `large_files.reveal_edits`).
        if self.watch.active:
            room_bytes = min(room_bytes, large_files.SCRIPT_COPY_BYTES_MAX)
        self._shared = self._inputs_to_share(submitted, room_bytes)
        os.makedirs(self.root, exist_ok=True)
        for name, state in submitted.items():
            if stat.S_ISREG(state.mode):
                source = f"{self.base_snapshot}/{name}"
                large_files.copy_submitted(source, self.root, name, shares=name in self._shared)
            else:
                self.copy_submitted(name)
        # A scan would also examine each placeholder.
        return self._states_of([*placeholders.folders(), *submitted])

    def _states_of(self, names: Iterable[str]) -> States:
        states = ((name, changes.state_of(self.path(name))) for name in names)
        return {name: state for name, state in states if state}

    def _overlay_states(self) -> States:
        """Return the states in a new overlay, which are those of the base snapshot.

        The first worker scans the snapshot, and saves the result in a file for all others.
        """
        cache_path = f"{os.path.dirname(self.root)}/.states-{changes.compares_ctime}"
        with large_files.locked(self.root):
            if not exists(cache_path):
                with open(f"{cache_path}.partial", "wb") as partial:
                    pickle.dump(changes.scan(self.base_snapshot), partial)
                os.rename(partial.name, cache_path)
        states: States = pickle.loads(changes.read(cache_path))
        return states | self._states_of(placeholders.folders())

    def forget_removed_folders(self) -> None:
        """Drop the folders from `first` that have gone with the placeholders in them."""
        for name, state in [*self.first.items()]:
            if state.is_folder and not exists(self.path(name)):
                del self.first[name]

    def adapt(self, states: States) -> None:
        """Fall back on comparing ctimes, if inotify has run out of watches.

        Without events, only the ctime reveals an edit that preserves a file's size and mtime. The
        present ctimes are added to `first` and to `states`, the caller's table for its next
        `changed`. That table must describe the folder as it is now.
        """
        if self.watch.active or changes.compares_ctime:
            return
        changes.compares_ctime, large_files.unwatched_root = True, self.root
        large_files.reveal_edits()
        for name, state in changes.scan(self.root).items():
            for table in (states, self.first):
                if name in table and looks_same(table[name], state):
                    table[name] = state

    def _inputs_to_share(self, submitted: States, room_bytes: int) -> set[str]:
        """Return the inputs to hard-link. The others, smallest first, fit into `room_bytes`."""
        # Only inputs can be shared. In the snapshot, they are symbolic links or stubs. A stub
        # normally stays a stub and needs no room. It is "unguarded" if this process has no seccomp
        # filter to fill it when it is opened, and then needs room like any other input.
        sizes = {}
        for name, state in submitted.items():
            source = os.path.join(self.base_snapshot, name)
            is_input_link = state.is_link and not self._is_users_link(source)
            if is_input_link or large_files.is_unguarded_stub(source):
                sizes[name] = os.stat(source).st_size
        # Remove those that fit from `sizes`. The inner sort breaks ties by name.
        for name in sorted(sorted(sizes), key=sizes.__getitem__):
            if sizes[name] > room_bytes:
                break
            room_bytes -= sizes.pop(name)
        return {*sizes}

    def _is_users_link(self, source: str) -> bool:
        """Return True for a link that was submitted. That of an input stays in the workspace."""
        workspace = os.path.dirname(self.base_snapshot)
        return os.path.islink(source) and not os.readlink(source).startswith(f"{workspace}/")

    def copy_submitted(self, name: str) -> None:
        """Copy the file, link or folder `name` from the base snapshot. Raises OSError."""
        source = os.path.join(self.base_snapshot, name)
        path = self.path(name)
        if self._is_users_link(source):
            changes.remove(path)
            os.symlink(os.readlink(source), path)
            os.utime(path, ns=(os.lstat(source).st_mtime_ns,) * 2, follow_symlinks=False)
            return
        is_folder = os.path.isdir(source)
        if not is_folder or os.path.islink(path) or not os.path.isdir(path):
            changes.remove(path)
        if is_folder:
            os.makedirs(path, exist_ok=True)
            os.chmod(path, stat.S_IMODE(os.stat(source).st_mode))
        else:
            large_files.copy_submitted(source, self.root, name, shares=name in self._shared)

    def relink(self, path: str, inode: int) -> list[str]:
        """Make all names of the shared file `inode` lead to the file at `path`, and return them.

        `large_files.make_private` has just replaced `path` with a private copy, for a write. If the
        job has run `ln big.bin alias`, then `alias` still leads to the shared file, and would miss
        that write.
        """
        self.poll()
        events = self.since_task if self.is_worker else self.since_call
        # To avoid a full scan, look only where a link can be: at the names that were created or
        # renamed, and at the name under which the shared file was first placed. The names in
        # `_private` are skipped: each was renamed into place, but is a private copy and no link,
        # and a task may make thousands of them.
        self._private.add(private_name := os.path.relpath(path, self.root))
        new_names = (
            name for name in events.keys() - self._private if events[name] & (CREATE | MOVED)
        )
        created = {name: events[name] for name in sorted(new_names)}
        # The mask 0 makes `_examine` look at a name that has had no event.
        created[os.path.relpath(large_files.placed_at(inode), self.root)] = 0
        states = self._scan("") if watcher.RESCAN_ALL in events else self._examine(created)
        names = [name for name, state in states.items() if state.inode == inode]
        for name in names:
            os.unlink(self.path(name))
            os.link(path, self.path(name))
        return [*names, private_name]

    def settle(self) -> None:
        """Discard all pending events, so that later changes are measured from the current state."""
        self.watch.take()
        self.watch.closed_by_readers.clear()
        self.watch.opened_names.clear()
        self.watch.listings.found.clear()
        self.watch.listings.possible.clear()
        opens.forget()
        self.since_task = {}
        self.since_call = {}
        self._private: set[str] = set()
        """The names of the shared files that got a private copy since the last `settle`."""
        self.links: dict[str, str] = {}
        """The other name of each hard link that this process or one of its tasks has made."""
        self.since_ns = changes.now_ns()
        """The time of the last `settle`. Any file that is written afterwards gets at least this
        timestamp.
        """
        self.arrivals = Arrivals(self.root)
        """Merges the files from task results into this copy, in the order of the calls."""

    def poll(self, ignored: int = 0) -> None:
        """Read the kernel's pending events into `since_call`, and in a worker into `since_task`
        too. The kinds of event in the bit mask `ignored` are dropped.
        """
        events = self.watch.take()
        if ignored:
            events = {name: mask & ~ignored for name, mask in events.items()}
        _add(self.since_call, events)
        if self.is_worker:
            _add(self.since_task, events)
            return
        # The rest concerns only the script's process. It logs how it has written each file (see
        # `grid.platform.open_log`), so that the peer knows whether an output file replaces an
        # earlier version or adds to it. A rename into place replaces, but only inotify sees it, so
        # it is logged here. If the script has run other programs, the rename may be theirs, so
        # nothing is logged.
        renamed = [name for name, mask in events.items() if mask & MOVED]
        for name in renamed if renamed and not observer.has_run_programs() else ():
            opens.record(open_log.REPLACED, self.path(name))

    def has_used_unsent(self, more_names: Iterable[str] = ()) -> bool:
        """Return True if the pending events, or `more_names`, may concern an unsent file."""
        if not placeholders.root:
            return False
        self.poll()
        events = self.since_task if self.is_worker else self.since_call
        # A listing of a folder counts among the opens.
        opened = filter(placeholders.is_unsent_file, self.watch.opened_names)
        closed = filter(placeholders.is_unsent_file, self.watch.closed_by_readers)
        return placeholders.concern([*events, *opened, *closed, *more_names])

    @contextlib.contextmanager
    def without_placeholders(self, names: Iterable[str] = ()) -> Iterator[None]:
        """Let the block collect the changed files, or write those with these `names`."""
        with placeholders.paused() if self.has_used_unsent(names) else contextlib.nullcontext():
            yield

    def arrived(self, count: int) -> None:
        """Record that task results have added `count` files to this copy. Drain the event queue
        before it fills.
        """
        self._arrived += count
        if self._arrived >= ARRIVALS_PER_POLL and not self.is_worker:
            self._arrived = 0
            with self.arrivals.lock:
                self.poll()

    def path(self, name: str) -> str:
        """Return the path of the file or folder that has this name within the copy."""
        return f"{self.root}/{name}"

    def changed(self, events: Events, before: States) -> Changed:
        """Return the current state of each name that has changed, or None if it was removed.

        `events` says which names to examine, and `before` holds their earlier states. A file that
        was written or replaced counts as changed even if its size and time are the same. In the
        result, each folder precedes its contents. A difference that the grid itself has caused, as
        by filling a stub, is not returned. `before` is updated in place to absorb it.
        """
        if watcher.RESCAN_ALL in events or _may_hide_link(events):
            placeholders.check(placeholders.Action.CHECK_LINKS)
            large_files.reveal_edits()
            current_states = self._scan("")
            names: Iterable[str] = current_states.keys() | before.keys()
        else:
            current_states = self._examine(events)
            names = {*events, *current_states, *_in_moved_folders(events, before)}
        # On a machine that uses stubs (`table` is set), a state can change without any write by the
        # job. Bring such entries of `before` up to date, so that they show no difference below.
        if large_files.table is not None:
            for name, state in current_states.items():
                if before.get(name, state) != state:
                    before[name] = self._updated(name, before[name], state)
        differences = {
            name: current_states.get(name)
            for name in sorted(names)
            if current_states.get(name) != before.get(name)
            or (
                name in current_states
                and self._has_new_content(name, current_states[name], events.get(name, 0))
            )
        }
        return self._with_hard_links(differences, before)

    def _updated(self, name: str, old: State, state: State) -> State:
        """Return the state with which to compare a file's current `state`, in place of `old`.

        Two fields can change although the job has not changed the file:

        - The inode. An overlay *copies up* a file from the snapshot, its lower layer, when the file
          is opened for writing. The file gets a new number once it leaves the kernel's cache.
        - The ctime, which is set by copying up and by filling a stub. An edit that preserves the
          size and the mtime looks the same, so the contents must be compared.
        """
        path = self.path(name)
        initial_state = self.first.get(name)
        # A file in an overlay that was unchanged so far has its old contents in the base snapshot.
        is_old_in_snapshot = large_files.overlays is not None and old == initial_state
        # Ignore the inode's number if this is still the snapshot's file, perhaps copied up.
        if large_files.overlays and large_files.overlays.is_original(os.path.realpath(path)):
            old = old._replace(inode=state.inode)
        if old == state or not looks_same(old, state):
            return old
        # Only the ctime or `content` differs. `content` is set for a stub, and locates its data.
        if state.content:  # It is still a stub.
            is_same = state.content == old.content
        elif old.content:  # It was a stub, and has been filled.
            is_same = large_files.has_content(path, self.root, old.content)
        else:  # It is an ordinary file, which may have been copied up.
            is_same = is_old_in_snapshot and large_files.are_equal(
                path, f"{self.base_snapshot}/{name}"
            )
        return state if is_same else old

    def _has_new_content(self, name: str, state: State, mask: int) -> bool:
        """Return True if the events in `mask` show that a file was written or replaced.

        The inode's number doesn't reveal every replacement. A file system may hand a freed number
        out again, so a file that is replaced twice can end with the number that it began with.
        """
        # CLOSE_WRITE only shows that the file was open for writing. MODIFY confirms a write, but
        # only workers subscribe to it.
        write_mask = CLOSE_WRITE | (MODIFY if self.is_worker else 0)
        if mask & write_mask == write_mask:
            return True
        # The rename that puts a private copy in place is the grid's own, and doesn't count.
        is_replaced = bool(mask & (CREATE | MOVED)) and name not in self._private
        return is_replaced and stat.S_ISREG(state.mode)

    def _with_hard_links(self, found: Changed, before: States) -> Changed:
        """Return the changes `found`, together with the other hard links of the changed files.

        The kernel reports a write only under the name by which the file was opened. The user is
        warned, because the other processes get such names as separate files.
        """
        name_by_inode = {
            state.inode: name for name, state in found.items() if state and self._has_links(name)
        }
        if not name_by_inode:
            return found
        placeholders.check(placeholders.Action.CHECK_LINKS)
        for name, known_state in (before | found).items():
            if (
                known_state is None
                or known_state.inode not in name_by_inode
                or name_by_inode[known_state.inode] == name
            ):
                continue
            if (state := changes.state_of(self.path(name))) != before.get(name):
                found[name] = state
            self._note_link(name, name_by_inode[known_state.inode])
        return dict(sorted(found.items()))

    def _note_link(self, name: str, other: str) -> None:
        first, second = sorted(map(self.arrivals.shown, (name, other)))
        outside_writes.current.warn(
            f"{first!r} and {second!r} are hard links to one file, but other tasks and your folder "
            "get two separate files: use a symbolic link if a write must reach both"
        )
        self.links |= {name: other, other: name}

    def follow_links(self, effects: TaskEffects) -> None:
        """Fail the job if a task has appended to a hard link, and note the links that it has left.

        Any other change may have replaced the file, which ends the link in a plain folder too.
        """
        for change in effects.files:
            if other := self.links.pop(change.name, None):
                self.links.pop(other, None)
                if change.kind == changes.APPENDED:
                    self._report_split(change.name, other)
        self.links.update(
            text.partition("//")[::2] for kind, text in effects.reads if kind == Reading.LINKED
        )

    def check_tasks_links(self) -> None:
        """Fail the job if this process has written in place to a hard link that a task has left."""
        for name, other in self.links.items():
            old, new = self.arrivals.made.get(name), changes.state_of(self.path(name))
            is_written = old and new and old.inode == new.inode and old.changed_ns != new.changed_ns
            if is_written and not self._has_links(name):
                self._report_split(name, other)

    def _report_split(self, name: str, other: str) -> None:
        if exists(self.path(other)):
            outside_writes.current.fail_later(
                f"a write to {self.arrivals.shown(name)!r} did not reach its hard link in all "
                "processes: use a symbolic link"
            )

    def _has_links(self, name: str) -> bool:
        """Return True for a file with several names that is not shared with other processes.

        A shared file always has several. The user is warned if the job has given it a further one.
        """
        try:
            status = lstat(self.path(name))
        except OSError:
            return False
        if large_files.is_shared(status.st_ino):
            placed = large_files.placed_at(status.st_ino)
            if placed != self.path(name) and exists(placed):
                self._note_link(name, os.path.relpath(placed, self.root))
            return False
        return stat.S_ISREG(status.st_mode) and status.st_nlink > 1

    def _examine(self, events: Events) -> States:
        """Return the states of the names in `events`, and of the contents of changed folders."""
        states: States = {}
        scanned: set[str] = set()
        for name in sorted(events):
            # Skip names inside a folder that this loop has already handled. If that folder still
            # exists, its scan has covered those names. If a link has replaced the folder, their
            # paths would lead to unrelated files.
            if os.path.basename(name) == changes.CACHE_FOLDER or (
                scanned and _lies_in(name, scanned)
            ):
                continue
            state = changes.state_of(self.path(name))
            if state is not None:
                states[name] = state
            # A folder that was created, moved, removed or given another mode is scanned in full.
            if events[name] & IS_FOLDER and events[name] & watcher.FINISHED:
                scanned.add(name)
                if state is not None and state.is_folder:
                    states |= self._scan(name)
        return states

    def _scan(self, below: str) -> States:
        """Scan a folder recursively, and watch every folder in it.

        Each watch is set before the folder is listed, so that a new file shows up in the listing,
        in an event, or in both.
        """
        # In an overlay, `scan` takes the states of untouched files from `first`, to save reads.
        lower_layer_states = self.first if large_files.overlays else None
        return changes.scan(
            self.root, below, lambda folder: self.watch.follow([folder]), lower_layer_states
        )


def looks_same(old: State, state: State) -> bool:
    """Return True if two states have the same mode, size, modification time and inode."""
    return old[:4] == state[:4]


def _may_hide_link(events: Events) -> bool:
    """Return True if a file may have been written through a hard link that is gone again.

    After `ln a b; echo x >> b; rm b`, inotify has named only `b`, so it takes a full scan to find
    the change to `a`. This concerns only other programs whose calls the kernel doesn't report.
    When Python writes to a file with several links, `opens.py` asks for the scan.
    """
    if opens.sees_programs:
        return False
    is_transient = any(mask & DELETE and mask & (CREATE | MOVED) for mask in events.values())
    return is_transient and observer.has_run_programs()


def _in_moved_folders(events: Events, before: States) -> list[str]:
    """Return the former contents of renamed folders. The kernel sends no events for those
    contents.
    """
    moved = {
        name
        for name, mask in events.items()
        if mask & MOVED and name in before and before[name].is_folder
    }
    return [name for name in before if _lies_in(name, moved)] if moved else []


def _lies_in(name: str, folders: set[str]) -> bool:
    while name := name.rpartition("/")[0]:
        if name in folders:
            return True
    return False


def removals(changed: Changed, before: States) -> list[Change]:
    """Return a `REMOVED` change for each removed name, with contents before their folder.

    A folder that was replaced by a file or a link also counts as removed.
    """
    return [
        Change(name, changes.REMOVED)
        for name, state in reversed(changed.items())
        if name in before and (state is None or replaces_folder(before[name], state))
    ]


def replaces_folder(old: State, state: State) -> bool:
    return old.is_folder and not state.is_folder


def _add(events: Events, later: Events) -> None:
    """Merge `later` into `events`.

    `READ_FIRST` means that a file's first event was a read, so the flag is ignored for a name that
    already has events.
    """
    for name, mask in later.items():
        events[name] = events[name] | mask & ~watcher.READ_FIRST if name in events else mask
