"""Merges the changes of many tasks into their caller's folder.

Each task works in a copy of its caller's folder, and sends its changes to files with its result.
Results arrive in any order, but the caller's folder should end up as if the tasks had run one after
another. These are the rules:

- If two tasks overwrite the same file, the task that was called later wins.
- If several tasks append to a file, their bytes appear in the order of the calls. If each of them
  found the file missing and began it with the same header, the header is kept once. Records may
  begin with equal lines too, so a mere first line counts as a header only if the task was seen to
  look for the file, or if it names the columns of a CSV or TSV table.
- If a task might have appended to a file that it did not see, the later task wins, and the other
  version is kept in the folder `VERSIONS` beside the file.
- If two tasks change the same file in place, their changes can't be merged. This raises an error,
  so that no update is lost silently.

A change's `kind` says what happened: `WHOLE` (the file was created or overwritten), `APPENDED`,
`EDIT` (it was changed in place), or a new folder, a link or a removal. Its `Basis` says what the
task might have done differently if it had seen the other tasks' files:

    HEADER        It found no file, and wrote a header before it appended its rows.
    FIRST_LINE    It found no file, and only appended. Its first line may be a header.
    ASSUMED_...   The same two for a subprocess, which we only assume to have looked for the file.
    LOOKED        It found no file, and wrote a whole one. It might have extended an existing one.
    UNSURE        We can't tell whether it would have appended or overwritten.
    DAMAGED       It used a file that workers share, and that was changed in place: an error.

A task's `Key` is its position in the order of calls: (the call's number, the task's index in the
call). A change is *stored* if its contents are in a blob instead of the result. If it needs no
merging, it can become a placeholder that is downloaded only when the file is opened.

For example, three tasks each find `all.csv` missing, write a header and append a row. Task 2
arrives first, and gives the file its header and row. The headers of tasks 0 and 1 are then dropped,
and their rows are inserted above that of task 2.

A change passes through these methods:

1. `_try_apply` checks its name, and decides whether its blob must be downloaded first.
2. `_without_header` strips a repeated header from an append.
3. `_merge` writes the rest at the task's position among the changes that have already arrived.
"""

from __future__ import annotations

import hashlib
import os
import threading
from bisect import bisect
from collections import deque
from collections.abc import Callable, Container, Sequence
from typing import Final, NamedTuple

from grid.api.errors import GridError, tell
from grid.api.folders import changes, opens, placeholders
from grid.api.folders.changes import APPENDED, EDIT, WHOLE, Basis, Changed, FileChange, Key
from grid.api.folders.merging import kinds
from grid.api.folders.merging.siblings import Siblings
from grid.api.patches import exists
from grid.ipc.patterns import upwards
from grid.platform import open_log

VERSIONS: Final = "grid-versions"
TOLD_FILES_MAX: Final = 5
"""The number of files that are named in each kind of warning."""
_DOUBTFUL: Final = Basis.UNSURE, Basis.LOOKED
"""With these bases, a task that wrote a whole file might have kept an existing file's contents."""
_FIRST_LINES: Final = Basis.FIRST_LINE, Basis.ASSUMED_FIRST_LINE
"""With these bases, the possible header is merely the first of the appended lines."""


class _Piece(NamedTuple):
    """A task's contribution to the current contents of a file."""

    key: Key
    kind: int
    size: int


class Arrivals:
    """Merges the changes of many tasks into one folder, as if the tasks had run in call order.

    For each file, it remembers which tasks contributed the current contents and how many bytes each
    one added. A change that arrives late can then be inserted at the right offset, or be dropped if
    a later task has already overwritten the file.
    """

    def __init__(self, root: str, below: str = "") -> None:
        """Apply changes to the folder `root`.

        If `root` corresponds to a subfolder of the tasks' folder, `below` is that subfolder's name.
        """
        self.root = root
        self.below = f"{below}/" if below else ""
        self.made: Changed = {}
        """The state of each name right after a task's change was applied to it."""
        self.lock = threading.Lock()
        """The lock that is held while changes are being applied."""
        self.conflicts: list[str] | None = None
        """If this is a list, a conflicting change is dropped and the reason is added to the list.
        Otherwise the conflict raises an error.
        """
        self.inputs: Container[str] = ()
        """The names of the input files that only some tasks get, and that this folder lacks."""
        self.check_miss: Callable[[str, bool, Key], None] = lambda name, is_pattern, key: None
        """A function that `lookups.py` calls with each name that a task has failed to find, or has
        listed. It warns if the user has such a file.
        """
        self.siblings = Siblings(self.shown)
        """Warns if a task has read a file without seeing a parallel task's change to it."""
        self._warned_names: dict[str, list[str]] = {}
        """The names about which each warning has been given, by the warning's text."""
        self._pieces: dict[str, list[_Piece]] = {}
        """The pieces of each file, in call order."""

    def make(self, task_changes: Sequence[FileChange], key: Key, keep_links: bool = False) -> None:
        """Apply the changes of the task at position `key`.

        A task may create a folder where `root` has a link to a folder. With `keep_links`, the link
        stays. This protects links in the user's own folder, which the task did not know about.

        Raises GridError if a file can't be written or if the changes conflict with another task's.
        """
        queue = deque(task_changes)
        try:
            while queue:
                # Several threads may read results at once.
                with self.lock:
                    while queue and self._try_apply(queue[0], key, keep_links):
                        queue.popleft()
                # No thread may wait for the peer while it holds the lock, because the thread that
                # reads the peer's replies may need the lock too.
                if queue:
                    data = changes.read_blob(queue[0].data)
                    queue[0] = queue[0]._replace(data=data)
        except OSError as error:
            raise GridError(
                f"a task's file can't be written: {error}. "
                "Check the free space and the permissions of that folder"
            ) from error

    def _try_apply(self, change: FileChange, key: Key, keep_links: bool) -> bool:
        """Apply a change, or return False if the contents of its blob are needed for that."""
        if not change.name.startswith(self.below):
            raise GridError(
                f"a task wrote a file outside this process's working folder: {change.name!r}. "
                "Have tasks write only below that folder"
            )
        name = change.name.removeprefix(self.below)
        path = changes.path_of(self.root, name)
        placeholders.discard(path)
        is_present = exists(path)
        if change.is_stored:
            # The bytes are needed to append to or edit an existing file, or to compare with it.
            # `can_defer` says whether a placeholder is possible at this path.
            must_merge = is_present and (change.kind != WHOLE or change.basis is Basis.LOOKED)
            if must_merge or not changes.can_defer(path):
                return False
        if change.kind == changes.FOLDER:
            if keep_links and os.path.islink(path) and os.path.isdir(path):
                return True
        elif not _is_joblib_source(name):
            self.siblings.changed(name, key, is_new=not is_present)
        self._merge_and_log(change._replace(name=name), key, path)
        self._note_made(name)
        return True

    def forget(self) -> None:
        """Forget the earlier merges, so that later changes are applied on top of the current files.

        Call this only while no call is in progress.
        """
        with self.lock:
            self._pieces.clear()
            self.made.clear()

    def shown(self, name: str) -> str:
        """Return a name as the user would write it."""
        return os.path.relpath(os.path.join(self.root, name))

    def _note_made(self, name: str) -> None:
        """Record the state of `name` in `made`, and those of its folders, which may be new too."""
        for each in upwards(name):
            self.made[each] = changes.state_of(os.path.join(self.root, each))

    def _merge_and_log(self, change: FileChange, key: Key, path: str) -> None:
        """Merge one change, and log whether the file may build on an earlier version.

        The peer reads that log when it collects the output files (see `grid.platform.open_log`).
        """
        # `_without_header` may change the basis.
        original_basis = change.basis
        if original_basis is Basis.DAMAGED:
            self._refuse_damaged(change)
            return
        if change.kind == APPENDED and not change.is_stored:
            change = self._without_header(change, path)
        self._merge(change, key, path)
        # Whether the file builds on an earlier version is normally logged from the flags with which
        # the merge opens it. These are the cases that flags don't show:
        #   SENT        The file is an input that this folder lacked.
        #   KEPT        It was written whole here, but the task may have kept earlier contents.
        #   CONTINUED   It was written whole here, but the task has appended to it.
        if change.name in self.inputs:
            opens.record(open_log.SENT, path)
        elif change.basis in _DOUBTFUL or original_basis is Basis.ASSUMED_HEADER:
            opens.record(open_log.KEPT, path)
        elif change.is_stored and change.kind != WHOLE:
            opens.record(open_log.CONTINUED if change.kind == APPENDED else open_log.KEPT, path)

    def _merge(self, change: FileChange, key: Key, path: str) -> None:
        """Apply a change at its position `key` among the changes that the file already has.

        If a later task has replaced or removed the file, the change is not applied. If later tasks
        have only appended, their bytes (the tail) stay at the end. For example, if the appends of
        tasks 0 and 2 have arrived, that of task 1 is inserted between them.
        """
        # 1. Find the task's position among the pieces, and see what later tasks have done.
        pieces = self._pieces.setdefault(change.name, [])
        index = bisect(pieces, key, key=lambda piece: piece.key)
        later_pieces = pieces[index:]
        kind = change.kind
        piece_bytes = 0
        # A stored change's `data` is (blob, size). A separately written header belongs to no piece.
        # `kind <= EDIT` holds for the three kinds with contents: `WHOLE`, `APPENDED` and `EDIT`.
        if change.is_stored:
            pinned_bytes = 0 if change.basis in _FIRST_LINES else change.header_bytes
            piece_bytes = change.data[1] - pinned_bytes
        elif kind <= EDIT:
            piece_bytes = memoryview(change.data).nbytes
        is_superseded = any(piece.kind != APPENDED for piece in later_pieces)
        tail_bytes = sum(piece.size for piece in later_pieces)
        # 2. If an overwrite may have been meant as an append, save the losing version. That is this
        # change if it is superseded, and otherwise the file, if it holds more than the tail.
        if kind == WHOLE and self._may_lose_data(change, path):
            if is_superseded:
                self._keep_version(change, key)
            elif os.path.isfile(path) and os.path.getsize(path) > tail_bytes:
                old_version = FileChange(
                    change.name, WHOLE, os.stat(path).st_mode, changes.read(path)
                )
                self._keep_version(old_version, pieces[index - 1].key if index else None)
        elif kind == WHOLE and any(_is_rival(piece, key) for piece in pieces):
            self._warn_overwritten(change.name)
        # 3. Check that an edit started from the file's current contents, and write the change. A
        # conflict doesn't matter if a later task has overwritten the whole file anyway.
        is_edit = kind == EDIT and not change.is_stored
        is_final_edit = is_edit and all(piece.kind != WHOLE for piece in later_pieces)
        if (is_final_edit and not self._check_edit(change, path)) or is_superseded:
            return
        if tail_bytes and kind <= EDIT and os.path.isfile(path):
            self._insert(change, path, tail_bytes)
        else:
            changes.make(self.root, change)  # This writes the change to the disk.
        # 4. Record the new piece. Anything but an append replaces all earlier pieces.
        if kind != APPENDED:
            pieces[:index] = [_Piece(key, kind, piece_bytes)]
        elif index and pieces[index - 1][:2] == ((key[0], key[1] - 1), APPENDED):
            # The previous piece was appended by the task just before this one. No other task's
            # bytes can belong between the two, so they are merged into one piece.
            pieces[index - 1] = _Piece(key, APPENDED, pieces[index - 1].size + piece_bytes)
        else:
            pieces.insert(index, _Piece(key, kind, piece_bytes))

    def _may_lose_data(self, change: FileChange, path: str) -> bool:
        """Return True if a task that wrote a whole file might have extended one that it had seen.

        A task that has looked for the file may append to one that it finds. Or it may use that file
        as a cache. All versions are then usually equal, and nothing is lost by keeping only one.
        """
        if change.basis is Basis.LOOKED and os.path.isfile(path):
            # The second expression is what `changes.digest` would return for the change's data.
            return changes.digest(path) != hashlib.blake2b(change.data).digest()[:32]
        return change.basis is Basis.UNSURE or change.name in self.inputs

    def _insert(self, change: FileChange, path: str, tail_bytes: int) -> None:
        """Apply a change before the last `tail_bytes` of a file, which later tasks have added."""
        size = os.path.getsize(path)
        with open(path, "r+b") as file:
            file.seek(max(0, size - tail_bytes))
            tail_data = file.read()
            file.seek(-len(tail_data), os.SEEK_END)
            file.truncate()
        changes.make(self.root, change)
        changes.make(self.root, FileChange(change.name, APPENDED, change.mode, tail_data))

    def _without_header(self, change: FileChange, path: str) -> FileChange:
        """Handle the possible header of an append, and return the change that remains to be merged.

        - If the file is absent or empty, the header is written at once, so that it stays before the
          rows of all tasks. A mere first line counts as data until another task repeats it.
        - If the file already begins with the same header, the header is dropped.
        - If the file begins differently, a mere first line is kept as data. A separately written
          header turns the change into an `UNSURE` overwrite, so that both versions are kept.
        """
        # The worker has measured the possible header at the start of the data. A size of 0 means
        # that it saw none. Nothing is stripped then, and the first line is compared only for the
        # sake of a warning.
        header_bytes = change.header_bytes
        data = memoryview(change.data)
        is_assumed = change.basis is Basis.ASSUMED_FIRST_LINE
        header = bytes(data[:header_bytes]) or kinds.first_line(data)
        is_first_line = change.basis in _FIRST_LINES
        # This is the first change to give the file any contents.
        if not os.path.isfile(path) or not os.path.getsize(path):
            if is_first_line or not header_bytes:
                return change
            kind = WHOLE if change.basis is Basis.ASSUMED_HEADER else APPENDED
            changes.make(self.root, change._replace(kind=kind, data=header))
            return change._replace(data=data[header_bytes:])
        # The file has contents, so the question is whether they begin with the same header.
        is_repeated = header.endswith(b"\n") and _beginning(path, len(header)) == header
        resembles_row = is_first_line and kinds.has_number(header)
        is_table = change.name.lower().endswith(kinds.TABLE_SUFFIXES)
        may_be_header = not is_assumed or (is_table and not resembles_row)
        if is_repeated and header_bytes and may_be_header:
            self._drop_header(change, path, is_doubtful=is_assumed or resembles_row)
        elif is_first_line:
            self._warn(
                "several tasks found {} missing and appended to it: all their lines are kept, but "
                "no task saw those of the others; to avoid this message, create the file first",
                change.name,
            )
            return change
        elif header_bytes:
            # The task wrote a separate header, and it doesn't match the start of the file.
            return change._replace(kind=WHOLE, basis=Basis.UNSURE)
        elif is_repeated and self._is_all_appended(change.name, path):
            self._warn(
                "several tasks appended the line with which {} begins: "
                "if that is a header, write it before the tasks start",
                change.name,
            )
        return change._replace(data=data[header_bytes:])

    def _is_all_appended(self, name: str, path: str) -> bool:
        """Return True if all of a file's bytes belong to the pieces of tasks."""
        return sum(piece.size for piece in self._pieces.get(name, ())) == os.path.getsize(path)

    def _drop_header(self, change: FileChange, path: str, is_doubtful: bool) -> None:
        """Prepare to merge a change without its repeated header, and tell the user.

        `is_doubtful` means that the line may be data. A version with every line is then kept in
        `VERSIONS`.
        """
        if self._is_all_appended(change.name, path):
            # The file's first line has so far counted as part of the first piece. Take it out, so
            # that the rows of an earlier task that arrives late are inserted below it.
            first = self._pieces[change.name][0]
            self._pieces[change.name][0] = first._replace(size=first.size - change.header_bytes)
        if not is_doubtful:
            self._warn(
                "several tasks began {} with the same header, so it is kept once, with the rows of "
                "all tasks: to avoid this message, write the header before the tasks start",
                change.name,
            )
            return
        name = _version_name(change.name, "every-line")
        if name not in self.made:
            self._make_version(FileChange(name, WHOLE, change.mode, changes.read(path)))
        self._make_version(change._replace(name=name))
        self._warn(
            "several tasks began {} with the same line, so it is kept once, as a header. If it is "
            "not a header, take the version in {}/, and create the file before the tasks start",
            change.name,
        )

    def _keep_version(self, change: FileChange, key: Key | None) -> None:
        """Keep a version that another replaces. `key` is its task, if it came from one."""
        label = "earlier" if key is None else f"{key[0]}-{key[1]}"
        self._make_version(change._replace(name=_version_name(change.name, label)))
        self._warn(
            "several tasks wrote {}, and the grid can't tell whether they meant to append: "
            "the last task's version is kept, and all others are in {}/; "
            "give each task its own file",
            change.name,
        )

    def _make_version(self, change: FileChange) -> None:
        changes.make(self.root, change)
        self._note_made(change.name)

    def _warn_overwritten(self, name: str) -> None:
        if _is_joblib_source(name):
            return
        self._warn(
            "several tasks wrote {} without seeing each other's versions; "
            "the last task's version is kept. "
            "To keep them all, give each task its own file",
            name,
        )

    def _warn(self, text: str, name: str) -> None:
        """Print a warning about a file, unless it has been given for that file or for several.

        The file's name replaces the first "{}", and the folder of its versions the second.
        """
        warned_names = self._warned_names.setdefault(text, [])
        if name not in warned_names and len(warned_names) < TOLD_FILES_MAX:
            warned_names.append(name)
            versions = os.path.join(os.path.dirname(name), VERSIONS)
            tell(text.format(repr(self.shown(name)), self.shown(versions)))

    def _check_edit(self, change: FileChange, path: str) -> bool:
        """Return True if the file is still the version that this `EDIT` started from.

        Otherwise raise GridError, or add the reason to `conflicts` and return False.

        Two tasks may create the same new file with identical contents, for example a cache. That
        only causes a warning. If the file existed before the tasks ran, the tasks conflict even if
        they produce identical contents. For example, both may have raised a counter from 5 to 6,
        and one of the two increments would be lost.
        """
        # `change.digest` is the hash of the contents that the task started from. In both digests,
        # b"" stands for a file that doesn't exist.
        current_digest = changes.digest(path) if changes.state_of(path) else b""
        if current_digest == change.digest:
            return True
        if not change.digest and current_digest == hashlib.blake2b(change.data).digest()[:32]:
            self._warn_overwritten(change.name)
            return True
        name = self.shown(change.name)
        if self.conflicts is None:
            raise GridError(
                f"tasks that ran in parallel changed {name!r} in place, "
                "so all but one of the changes would be lost: "
                "have each task return its data, and write the file in the script"
            )
        name = name if name.isprintable() else repr(name)
        self.conflicts.append(
            f"its change to {name} is lost: another command changed that file; "
            "give each command its own file"
        )
        return False

    def _refuse_damaged(self, change: FileChange) -> None:
        """Report a `DAMAGED` change as a conflict. Its data is the machine's name."""
        machine = os.fsdecode(bytes(change.data))
        reason = (
            f"a task changed the large file {self.shown(change.name)!r} in place or set its time, "
            f"but the workers on {machine} share that file, so the change is lost: "
            "write a new file and rename that, or change the file before the tasks start"
        )
        if self.conflicts is None:
            raise GridError(reason)
        self.conflicts.append(reason)


def _version_name(name: str, label: str) -> str:
    """Return the name of a saved version, such as "out/grid-versions/a.csv.~3-0~"."""
    folder, base = os.path.split(name)
    return os.path.join(folder, VERSIONS, f"{base}.~{label}~")


def _is_joblib_source(name: str) -> bool:
    """Return True for the file in which `joblib.Memory` keeps the source of a cached function.

    Each task that doesn't find it writes the same text, so it is no reason for a warning.
    """
    return name.endswith("/func_code.py") and "joblib" in name.split("/")


def _is_rival(piece: _Piece, key: Key) -> bool:
    """Return True if another task of the same call has overwritten the file."""
    return piece.kind == WHOLE and piece.key[0] == key[0] and piece.key != key


def _beginning(path: str, size: int) -> bytes:
    with open(path, "rb") as file:
        return file.read(size)
