"""Saves and restores a task's checkpoints in a worker, with the task's files and printed text.

A task calls `grid.resume` before its loop, and `grid.checkpoint` inside it. Suppose that it writes
one file in each round, and its machine is lost after round 7. The next attempt continues with round
8, so the files and text of the first seven rounds must come from the checkpoint.

The next attempt runs the code before `grid.resume` again, which repeats that code's files and text.
A checkpoint therefore holds only what has happened since `resume`. This also keeps out the files of
earlier tasks that the worker has not collected yet.

There are two groups of files:

- *Inside* files are in the worker's private copy of the job's folder. All changes to them are
  saved. When the task ends, its caller merges these files with those of other tasks, and must know
  how each was used: appended lines are added, for example, whereas an overwritten file replaces the
  older one. The checkpoint therefore also says how the task has opened each file.
- *Outside* files may be shared with other tasks, so they are not rolled back. They are saved only
  if they would otherwise be lost: the files in the sandbox's /tmp and home, which stay on this
  machine, and the files that the code before `resume` empties.

`Attempt`, the base class, keeps the loop's state. It calls `_effects` to add the files and text to
a checkpoint, `_send` to pass that to the peer, and `_restore` to repeat them in the next attempt.
`_LoopFiles` handles the files. It relies on these records of what the task has done:

    folder.current   the worker's copy, and the files in it that have changed (None without a copy)
    opens.opened     the flags with which the task has opened each file for writing
    opens.missing    the paths that the task has looked for and not found
    OpenFiles        the Python streams that the task has opened for writing
"""

from __future__ import annotations

import contextlib
import io
import os
import pickle
import types
from typing import IO, Any, NamedTuple

from grid.api.errors import warn
from grid.api.folders import changes, folder, opens, outside_writes, placeholders, touches, watcher
from grid.api.folders.changes import (
    APPENDED,
    FOLDER,
    LINK,
    REMOVED,
    WHOLE,
    Change,
    State,
    open_inodes,
)
from grid.api.pickling import paths, serialize
from grid.api.session import interruptions
from grid.api.session.attempts import Attempt, LoopCheckpoint
from grid.api.session.session import Session
from grid.ipc import wire
from grid.platform.notifications import READ
from grid.worker.child.open_files import OpenFiles
from grid.worker.child.prints import Prints


class WorkerAttempt(Attempt):
    """One run of a task, which gets its checkpoints from the peer and sends new ones there.

    If `may_save` is false, the task starts from its beginning, and no checkpoint is sent. That is
    the case when `--verify` runs a task again in order to watch everything that it does.
    """

    def __init__(
        self, session: Session, prints: Prints, open_files: OpenFiles, may_save: bool
    ) -> None:
        # The base class keeps `saved`, the last checkpoint of each of the task's loops, by the
        # loop's number. It also saves the counts of the task's grid calls, which `caller` holds.
        super().__init__({})
        self.caller = session.caller
        self._session = session
        self._requests = session.requests
        self._prints = prints
        self._open_files = open_files
        self._task = session.task
        """The task's (stage, index, attempt)."""
        self._stdout_at_resume = 0
        """The position in the task's stdout at `grid.resume`."""
        self._loop_files: _LoopFiles | None = None
        """The files of the current loop. It is None before `grid.resume`, and unless saving."""
        self._is_saving = False
        """True if the peer has agreed to store this task's checkpoints."""
        if may_save:
            # Ask for the last checkpoint of this (stage, index). If there is one, it is at `path`.
            reply = session.requests.ask(lambda id_: wire.ResumeTask(id_, *self._task[:2]))
            self._is_saving = reply.text == wire.SAVES
            _warn(reply.warning)
            if reply.path:
                # `touches` records which files a task reads, because its result is reused only
                # while those are unchanged. We haven't seen which the earlier attempt read, so
                # `give_up` makes all of them count.
                touches.current.give_up()
                # The file holds (random bytes, loops), as `_send` wrote it.
                _, loops = pickle.loads(serialize.map_file(reply.path, private=False))
                self.saved = {number: LoopCheckpoint(*loop) for number, loop in loops}
                session.requests.unlink(reply.path)

    def resume(self, place: str, state: Any) -> Any:
        """Begin a loop. `place` is the function and line that call `grid.resume`."""
        self._stdout_at_resume = self._prints.mark()
        self._loop_files = _LoopFiles(self._open_files) if self._is_saving else None
        return super().resume(place, state)

    def obstacle(self) -> str:
        return super().obstacle() or (
            self._loop_files.obstacle() if self._loop_files is not None else ""
        )

    def _effects(self) -> Any:
        """Return (printed text, changed files) since `grid.resume`, or None if nothing is kept."""
        if self._loop_files is None:
            return None
        # The job's folder may have another path in the next attempt. Output that mentions it is
        # therefore saved as a str, in which the path gets rewritten. Other output stays bytes.
        return paths.relocatable_text(
            self._prints.since(self._stdout_at_resume)
        ), self._loop_files.save()

    def _restore(self, effects: Any) -> None:
        assert self._loop_files is not None, f"task {self._task} has a checkpoint that wasn't kept"
        text, files = effects
        self._prints.repeat(text.encode("utf-8", "surrogateescape") if type(text) is str else text)
        self._loop_files.restore(*files)

    def _send(self) -> None:
        """Send the checkpoints of all of the task's loops to the peer, as one pickle."""
        if not self._is_saving:
            return
        interruptions.exit_if_interrupted(self._session)
        loops = [(number, tuple(loop)) for number, loop in self.saved.items()]
        # A pickler passes large bytes to its file without copying them.
        parts: list[bytes] = []
        # The peer deletes a checkpoint by its hash. The random bytes keep two checkpoints of the
        # same state from being one blob, which would be deleted for both.
        pickle.dump((os.urandom(16), loops), types.SimpleNamespace(write=parts.append), 5)
        # `refs` lists each blob that the saved states refer to, once. A large pickle goes to the
        # peer in a file, and a small one in the message's body.
        refs = tuple({bytes.fromhex(ref): 0 for loop in self.saved.values() for ref in loop.refs})
        path = self._requests.spool(parts) if sum(map(len, parts)) > wire.INLINE_BYTES_MAX else ""
        body = () if path else (b"".join(parts),)
        _warn(self._requests.ask(lambda id_: wire.SaveTask(id_, path, refs), *body).warning)


def _warn(why: str) -> None:
    if why:
        warn(f"grid.checkpoint saves nothing: {why}", about=why)


class _File(NamedTuple):
    """A changed inside file, and how the task has used it, which decides how it is merged."""

    change: Change
    flags: tuple[int, int] | None
    """The flags of the file's first open for writing, and the union of those of all such opens."""
    was_missing: bool
    """True if the task looked for the file and found none, which the merge treats as a read."""
    was_read: bool
    """True if the task read the file before it changed it."""


class _LoopFiles:
    """The files that a task has changed since it called `grid.resume`."""

    def __init__(self, open_files: OpenFiles) -> None:
        open_files.flush()
        self._open_files = open_files
        self._folder = folder.current
        self._root = self._folder.copy.root if self._folder is not None else ""
        self._written_paths = open_files.of_task()
        """Maps each path that the task opens for writing to whether it has emptied the file."""
        self._emptied_before_resume = [
            path for path, empties in self._written_paths.items() if empties
        ]
        self._streams_before_resume = set(open_files.files)
        """The streams that were opened before `grid.resume`. The next attempt opens them again."""
        self._states_at_resume = self._changed_states()
        """The states of the files that had already changed at `grid.resume`, by name."""
        self._resumed_ns = changes.now_ns()
        """The time of `grid.resume`, for comparison with the files' modification times."""

    def _changed_states(self) -> dict[str, State | None]:
        """Return the metadata of each inside file that the task has changed, or None if removed."""
        return self._folder.changed() if self._folder is not None else {}

    def _streams(self) -> dict[str, IO[Any]]:
        """Return the open streams that write to the files of a checkpoint, by path."""
        # Streams are matched with paths through their inodes, which a rename doesn't change.
        path_by_inode = {
            state.inode: path
            for path in (*self._outside_paths(), *self._open_inside_paths())
            if (state := changes.state_of(path)) is not None
        }
        stream_by_inode = {
            os.fstat(stream.fileno()).st_ino: stream for stream in self._open_files.files
        }
        return {
            path: stream_by_inode[inode]
            for inode, path in path_by_inode.items()
            if inode in stream_by_inode
        }

    def _open_inside_paths(self) -> list[str]:
        """Return the inside files that are open for writing, even without a Python stream."""
        # Examining the process's descriptors is needless if the task has touched no file.
        if self._folder is None or not (self._open_files.files or self._folder.touched()):
            return []
        return [os.path.join(self._root, name) for name in open_inodes(self._root).values()]

    def _outside_paths(self) -> list[str]:
        """Return the paths of the files to save that are not in the worker's copy.

        A file qualifies if the code before `grid.resume` empties it, or if it is in the sandbox's
        /tmp or home and not under a hidden name such as ~/.cache. `hold` tests for those folders.
        It also marks the file as this task's, so that other workers don't send it.
        """
        return [
            path
            for path in self._written_paths
            if not (self._root and path.startswith(f"{self._root}/"))
            and (
                path in self._emptied_before_resume
                or ("/." not in path and outside_writes.current.hold(path))
            )
            and os.path.isfile(path)
        ]

    def obstacle(self) -> str:
        """Flush the task's files. Return why they can't be saved at the moment, or ""."""
        self._open_files.flush()
        streams = self._streams()
        for path in (*self._open_inside_paths(), *streams):
            stream = streams.get(path)
            name = os.path.basename(path)
            if type(stream) is not io.TextIOWrapper:
                return f"{name} is open for writing and is not a plain text file; close it first"
            if stream not in self._streams_before_resume and "a" not in stream.mode:
                return f"{name} would be emptied when the task resumes; open it before grid.resume"
        return ""

    @placeholders.paused()
    def save(self) -> tuple[list[Any], list[Any], dict[str, int]]:
        """Return the three arguments for `restore`:

        1. The fields of a `_File` for each change in the worker's copy of the job's folder.
        2. For each changed file outside it: the path, whether the task emptied it, and its bytes.
        3. The position of each open stream, by path.
        """
        streams = self._streams()
        current_states = self._changed_states()
        inside = []
        # Add the opens of C code and of other programs, which the kernel has logged, to `opens`.
        opens.complete()
        for name in sorted(current_states.keys() | self._states_at_resume.keys()):
            assert self._folder is not None
            path = self._folder.copy.path(name)
            # Both tables list only changed files, so a name that one lacks had its `base` state
            # at that time. A state of None means that there is no such file.
            base = self._folder.base_state(name)
            state = current_states.get(name, base)
            state_at_resume = self._states_at_resume.get(name, base)
            # Skip a file that is as it was at `resume`. Equal states prove that only if its time is
            # older, because a write in the same clock tick may leave the state unchanged.
            if state == state_at_resume and (state is None or state.changed_ns < self._resumed_ns):
                continue
            flags = opens.opened.get(path)
            # If the task has only appended to the file, saving the new bytes is enough. The flags
            # of its opens tell that. If none are recorded, we ask the open stream.
            if flags:
                _, all_flags = flags
                appends = all_flags & (os.O_APPEND | os.O_TRUNC | os.O_RDWR) == os.O_APPEND
            else:
                appends = path in streams and "a" in streams[path].mode
            # `since_task` has each file's inotify events since the last task's files were
            # collected. `READ_FIRST` means that the first event was a read.
            was_read = bool(self._folder.copy.since_task.get(name, 0) & watcher.READ_FIRST)
            change = self._change(name, path, state, state_at_resume if appends else None)
            inside.append(tuple(_File(change, flags, path in opens.missing, was_read)))
        if self._folder is not None:
            # Saving has read the files. Discard inotify's events for that, or the merge would
            # conclude that the task has read them.
            self._folder.copy.poll(ignored=READ | watcher.READ_FIRST)
        outside = [
            (path, self._written_paths[path], changes.read(path))
            for path in self._outside_paths()
            if os.stat(path).st_mtime_ns >= self._resumed_ns
        ]
        positions = {
            path: os.lseek(stream.fileno(), 0, os.SEEK_CUR) for path, stream in streams.items()
        }
        return inside, outside, positions

    def _change(
        self, name: str, path: str, state: State | None, appended_to: State | None
    ) -> Change:
        """Describe a file. `appended_to` is its earlier state if the task has only appended."""
        if state is None:
            return Change(name, REMOVED)
        if state.is_folder:
            return Change(name, FOLDER, state.mode)
        if state.is_link:
            return Change(name, LINK, state.mode, changes.target_of(path, self._root))
        if (
            appended_to is not None
            and appended_to.inode == state.inode
            and appended_to.size <= state.size
        ):
            return Change(name, APPENDED, state.mode, changes.read(path, appended_to.size))
        # Keep the modification time only if a program has set it, as `shutil.copy2` does. A plain
        # write gives a time of at least `since_ns`, and `time_ns` is then 0.
        time_ns = changes.explicit_mtime_ns(path, self._folder.copy.since_ns if self._folder else 0)
        return Change(name, WHOLE, state.mode, changes.read(path), time_ns=time_ns)

    @placeholders.paused()
    def restore(self, inside: list[Any], outside: list[Any], positions: dict[str, int]) -> None:
        """Repeat the changes that `save` returned in an earlier attempt."""
        for change, flags, was_missing, was_read in inside:
            assert self._folder is not None
            path = self._folder.copy.path(change.name)
            if change.kind == WHOLE and os.path.isdir(path):
                changes.remove(path)
            changes.make(self._root, change)
            # The merge must see how the task used the file, and not how we have just written it.
            opens.opened.pop(path, None)
            if flags is not None:
                opens.opened[path] = flags
            if was_missing:
                opens.note_missing(path)
            if was_read:
                self._folder.note_read(change.name)
        for path, empties, data in outside:
            # A file that the task only appends to may have the lines of other tasks by now.
            if empties or not os.path.exists(path):
                with contextlib.suppress(OSError):
                    os.makedirs(os.path.dirname(path), exist_ok=True)
                    with open(path, "wb" if empties else "ab") as file:
                        file.write(data)
        self._open_files.flush()
        # The code before `grid.resume` has opened its streams again. Move them to where the earlier
        # attempt was, or their next write would overwrite the restored text.
        for path, stream in self._streams().items():
            if path in positions and "a" not in stream.mode:
                stream.seek(positions[path])
