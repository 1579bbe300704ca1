"""Merges the changes of many tasks into their caller's folder.

Tasks run in parallel and their results arrive in any order, but the caller's folder should end up
as if the tasks had run one after another. These are the rules:

- If two tasks overwrite the same file, the task that was called later wins.
- If several tasks append to a file, their bytes appear in the order of the calls. If each of them
  found the file missing and began it with the same header, the header is kept once.
- If a task's machine could not tell whether the task appended or overwrote, the later task wins,
  and the other version is kept in the folder `VERSIONS` beside the file.
- If two tasks change the same file in place, their changes can't be merged. This raises an error,
  so that no update is lost silently.
"""

from __future__ import annotations

import hashlib
import os
import threading
from bisect import bisect
from collections import deque
from collections.abc import Callable, Container, Sequence
from typing import Final, NamedTuple

from grid.api.channel import requests
from grid.api.errors import GridError, tell
from grid.api.folders import changes, opens
from grid.api.folders.changes import APPENDED, DEFERRED, EDIT, UNSURE, WHOLE, Change, Key, State
from grid.api.folders.merging import kinds
from grid.api.folders.merging.siblings import Siblings
from grid.platform import open_log

VERSIONS: Final = "grid-versions"
TOLD_FILES_MAX: Final = 5
"""The number of files that are named in each kind of warning."""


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
        self.made: dict[str, State | None] = {}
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
        """A function that warns if a name that a task has missed or listed is the user's file."""
        self.siblings = Siblings(self.shown)
        self._told: dict[str, list[str]] = {}
        """The names about which each warning has been given, by the warning's text."""
        self._pieces: dict[str, list[_Piece]] = {}
        """The pieces of each file, in call order."""

    def make(self, found: Sequence[Change], key: Key, keep_links: bool = False) -> None:
        """Apply the changes of the task at position `key`.

        A task may create a folder where `root` has a link to a folder. With `keep_links`, the link
        stays. This protects links in the user's own folder, which the task did not know about.

        Raises GridError if a file can't be written or if the changes conflict with another task's.
        """
        left = deque(found)
        try:
            while left:
                # Several threads may read results at once.
                with self.lock:
                    while left and self._try(left[0], key, keep_links):
                        left.popleft()
                # No thread may wait for the peer while it holds the lock, because the thread that
                # reads the peer's replies may need the lock too.
                if left:
                    left[0] = _with_contents(left[0])
        except OSError as error:
            raise GridError(f"a task's file can't be written: {error}") from error

    def _try(self, change: Change, key: Key, keep_links: bool) -> bool:
        """Apply a change, or return False if the contents of its blob are needed for that."""
        if not change.name.startswith(self.below):
            raise GridError(
                f"a task wrote a file outside this process's working folder: {change.name!r}"
            )
        name = change.name.removeprefix(self.below)
        path = changes.path_of(self.root, name)
        exists = os.access(path, os.F_OK)
        if change.kind == DEFERRED:
            must_merge = exists and change.before not in (b"", UNSURE)
            if must_merge or not changes.can_defer(path):
                return False
        if change.kind != changes.FOLDER:
            self.siblings.changed(name, key, is_new=not exists)
        elif keep_links and os.path.islink(path) and os.path.isdir(path):
            return True
        self._make(change._replace(name=name), key, path)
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
        while name:
            self.made[name] = changes.state_of(os.path.join(self.root, name))
            name = os.path.dirname(name)

    def _make(self, change: Change, key: Key, path: str) -> None:
        if change.before == changes.DAMAGED:
            self._refuse_damaged(change)
            return
        if change.kind == APPENDED:
            change = self._without_header(change, path)
        self._merge(change, key, path)
        if change.name in self.inputs:
            opens.record(open_log.SENT, path)
        elif change.kind == DEFERRED and changes.header_size(change):
            opens.record(open_log.CONTINUED, path)
        elif change.before in (UNSURE, changes.LOOKED, changes.NEW):
            opens.record(open_log.KEPT, path)

    def _merge(self, change: Change, key: Key, path: str) -> None:
        pieces = self._pieces.setdefault(change.name, [])
        at = bisect(pieces, key, key=lambda piece: piece.key)
        later = pieces[at:]
        kind = change.kind
        length = memoryview(change.data).nbytes if kind <= EDIT else 0
        if kind == DEFERRED and changes.header_size(change):
            kind, length = APPENDED, change.data[1] - changes.header_size(change)
        elif kind == DEFERRED:
            kind = EDIT if change.before == changes.NEW else WHOLE
        is_superseded = any(piece.kind != APPENDED for piece in later)
        tail = sum(piece.size for piece in later)
        if kind == WHOLE and self._may_lose_data(change, path):
            if is_superseded:
                self._keep_version(change, key)
            elif os.path.isfile(path) and os.path.getsize(path) > tail:
                earlier = Change(change.name, WHOLE, os.stat(path).st_mode, changes.read(path))
                self._keep_version(earlier, pieces[at - 1].key if at else None)
        elif kind == WHOLE and any(_is_rival(piece, key) for piece in pieces):
            self._warn_overwritten(change.name)
        is_final_edit = change.kind == EDIT and all(piece.kind != WHOLE for piece in later)
        if (is_final_edit and not self._check(change, path)) or is_superseded:
            return
        if tail and kind <= EDIT and os.path.isfile(path):
            self._insert(change, path, tail)
        else:
            changes.make(self.root, change)
        if kind != APPENDED:
            pieces[:at] = [_Piece(key, kind, length)]
        elif at and pieces[at - 1][:2] == ((key[0], key[1] - 1), APPENDED):
            # The previous piece was appended by the task just before this one. No other task's
            # bytes can belong between the two, so they are merged into one piece.
            pieces[at - 1] = _Piece(key, APPENDED, pieces[at - 1].size + length)
        else:
            pieces.insert(at, _Piece(key, kind, length))

    def _may_lose_data(self, change: Change, path: str) -> bool:
        """Return True if a whole file might, in a plain loop, have built on another version.

        A task that has looked for the file may append to one that it finds. Or it may use that file
        as a cache, and then all versions are usually equal.
        """
        if change.before == changes.LOOKED and os.path.isfile(path):
            return changes.digest(path) != hashlib.blake2b(change.data).digest()[:32]
        return change.before == UNSURE or change.name in self.inputs

    def _insert(self, change: Change, path: str, tail: int) -> None:
        """Apply a change before the last `tail` bytes of a file, which later tasks have added."""
        size = os.path.getsize(path)
        with open(path, "r+b") as file:
            file.seek(max(0, size - tail))
            after = file.read()
            file.seek(-len(after), os.SEEK_END)
            file.truncate()
        changes.make(self.root, change)
        changes.make(self.root, Change(change.name, APPENDED, change.mode, after))

    def _without_header(self, change: Change, path: str) -> Change:
        """Return what remains to be merged of an append, once the file has its header."""
        size, data = changes.header_size(change), memoryview(change.data)
        is_empty = not os.path.isfile(path) or not os.path.getsize(path)
        if not size:
            line = kinds.first_line(data)
            if not is_empty and kinds.has_columns(line) and _beginning(path, len(line)) == line:
                self._warn(
                    "several tasks appended the line with which {} begins: "
                    "if that is a header, write it before the tasks start",
                    change.name,
                )
            return change
        header = bytes(data[:size])
        if is_empty:
            changes.make(self.root, change._replace(data=header))
        elif header.endswith(b"\n") and _beginning(path, size) == header:
            self._warn(
                "several tasks began {} with the same header, so it is kept once, with the rows of "
                "all tasks: to avoid this message, write the header before the tasks start",
                change.name,
            )
        elif change.before.startswith(changes.FIRST_LINE):
            self._warn(
                "several tasks found {} missing and appended to it: all their lines are kept, but "
                "may be out of order; create the file before the tasks start",
                change.name,
            )
            return change._replace(before=b"")
        else:
            return change._replace(kind=WHOLE, before=UNSURE)
        return change._replace(data=data[size:], before=b"")

    def _keep_version(self, change: Change, key: Key | None) -> None:
        """Keep a version that another replaces. `key` is its task, if it came from one."""
        folder, base = os.path.split(change.name)
        label = "earlier" if key is None else f"{key[0]}-{key[1]}"
        name = os.path.join(folder, VERSIONS, f"{base}.~{label}~")
        changes.make(self.root, change._replace(name=name))
        self._note_made(name)
        versions = self.shown(os.path.dirname(name)).replace("{", "{{").replace("}", "}}")
        self._warn(
            "several tasks wrote {}, and the grid can't tell whether they meant to append: "
            f"the last task's version is kept, and all others are in {versions}/; "
            "give each task its own file",
            change.name,
        )

    def _warn_overwritten(self, name: str) -> None:
        self._warn(
            "several tasks wrote {} without seeing each other's versions; "
            "the last task's version is kept",
            name,
        )

    def _warn(self, text: str, name: str) -> None:
        """Print a warning with a file's name in place of "{}", once for each of the first files."""
        told = self._told.setdefault(text.partition("/")[0], [])
        if name not in told and len(told) < TOLD_FILES_MAX:
            told.append(name)
            tell(text.format(repr(self.shown(name))))

    def _check(self, change: Change, path: str) -> bool:
        """Return True if the file is still the version that this `EDIT` started from.

        Otherwise raise GridError, or add the reason to `conflicts` and return False.

        Two tasks may create the same new file with identical contents, for example a cache. That
        only causes a warning. If the file existed before the tasks ran, the tasks conflict even if
        they produce identical contents. For example, both may have raised a counter from 5 to 6,
        and one of the two increments would be lost.
        """
        now = changes.digest(path) if changes.state_of(path) else b""
        if now == change.before:
            return True
        if not change.before and now == hashlib.blake2b(change.data).digest()[:32]:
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
        self.conflicts.append(f"its change to {name} is lost: another command changed that file")
        return False

    def _refuse_damaged(self, change: Change) -> None:
        machine = os.fsdecode(bytes(change.data))
        reason = (
            f"a task changed the large file {self.shown(change.name)!r} in place or set its time, "
            f"but the workers on {machine} share that file, so the change is lost: "
            "write a new file and rename that, or change the file before the tasks start"
        )
        if self.conflicts is None:
            raise GridError(reason)
        self.conflicts.append(reason)


def _with_contents(change: Change) -> Change:
    """Return the change for which a `DEFERRED` one stands. Raises GridError or OSError."""
    data = changes.read(requests.current().fetch(*change.data))
    if change.before == changes.NEW:
        return change._replace(kind=EDIT, data=data, before=b"")
    return change._replace(kind=APPENDED if changes.header_size(change) else WHOLE, data=data)


def _is_rival(piece: _Piece, key: Key) -> bool:
    """Return True if another task of the same call has overwritten the file."""
    return piece.kind == WHOLE and piece.key[0] == key[0] and piece.key != key


def _beginning(path: str, size: int) -> bytes:
    with open(path, "rb") as file:
        return file.read(size)
