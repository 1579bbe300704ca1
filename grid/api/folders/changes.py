"""Describes changes to files, and applies them to another process's copy of the job's folder.

Each process of a job has its own copy of the folder. A task's changes are sent to its caller with
the result, and a caller's changes are sent to workers with its calls (see `folder.py`). Both
directions use the `Change` records that are defined here.

Tasks run in parallel and their results arrive in any order, but the caller's folder should end up
as if the tasks had run one after another. `Arrivals` merges their changes by these rules:

- If two tasks overwrite the same file, the task that was called later wins.
- If several tasks append to a file, their bytes appear in the order of the calls.
- If two tasks change the same file in place, their changes can't be merged. This raises an error,
  so that no update is lost silently.

Changes come from other machines, so their names are checked. A name is relative to the job's folder
and must not lead out of it.
"""

from __future__ import annotations

import contextlib
import hashlib
import mmap
import os
import pickle
import stat
import sys
import threading
import time
import weakref
from bisect import bisect
from collections.abc import Callable, Iterable, Sequence
from io import BufferedReader
from typing import Any, Final, NamedTuple, TypeAlias

from grid.api.channel import requests
from grid.api.errors import GridError
from grid.api.folders import sqlite_wal
from grid.platform import open_filter, placeholders
from grid.platform.files import open_files

WHOLE, APPENDED, EDIT, FOLDER, LINK, REMOVED, DEFERRED = range(7)
"""The kinds of change within the job's folder. Their numbers are pickled, so keep the order.

- `WHOLE`: a file was created or overwritten.
- `APPENDED`: bytes were added to the end of a file.
- `EDIT`: a file was changed in place, so its new contents depend on its old ones.
- `FOLDER`: a folder was created, or its mode was changed.
- `LINK`: a symbolic link was created.
- `REMOVED`: a file, link or folder was removed.
- `DEFERRED`: like `WHOLE`, but the contents are in a blob. Where the system allows it, the file
  becomes a placeholder, and the blob is downloaded only if the file is opened.
"""
PRINTED: Final = -1
"""The kind of a nameless change that carries a task's standard output.

The data is bytes, or text if the output mentions the job's folder. When a task fails, a large
output is stored as a blob and sent as a `DEFERRED` change instead.
"""
OUTSIDE: Final = -2
"""The kind of a change that carries a warning for the user (see `outside_writes.py`).

Usually a task has written outside the job's folder. `name` is then the folder that it wrote to, and
`data` is the name of the machine that ran the task. If `data` is empty, `name` is the text of the
warning.
"""
LEFTOVER: Final = -3
"""The kind of a change to a file in a sandbox's /tmp or home (see `private.py`).

`before` holds the file's `private.Version` as JSON, or b"" if the task has removed the file. `data`
holds the file's last bytes, starting at the offset `Version.size - len(data)`. That offset is
normally 0. It can be higher if the earlier bytes were already sent, or if the file is too large to
send.
"""
WARNED: Final = -4
"""The kind of a nameless change that carries a warning of Python's `warnings` module, as a pickle.

Only a caller that has asked for these gets them (see `grid.api.settings.warning_hooks`).
"""
NEW: Final = b"new"
"""The value of `before` in a `DEFERRED` change that stands for an `EDIT` of an absent file."""
MAP_BYTES: Final = 64 << 10
"""Contents of at least this size are memory-mapped instead of read."""
MAPS_MAX: Final = 256
"""The maximum number of files that are mapped at once. Each mapping holds a descriptor, so further
files are read instead.
"""
INPUT_BYTES_COPIED: Final = 64 << 20
"""Each process copies the job's smallest input files up to this total size, and then as much again
in the order of their names. Any further input files remain read-only symbolic links.
"""
STEP_NS: Final = 1_000
"""If two files are written in sequence, their modification times differ by at least this much.

The kernel's clock is so coarse that both files could otherwise get the same time.
"""
CACHE_FOLDER: Final = "__pycache__"
_FLAGS: Final = {
    WHOLE: os.O_WRONLY | os.O_TRUNC,
    APPENDED: os.O_WRONLY | os.O_APPEND,
    EDIT: os.O_RDWR,
}

Key: TypeAlias = tuple[int, int]
"""A task's position in the order of calls: the call's number, and the task's index in the call."""


class State(NamedTuple):
    """The metadata that is compared to detect a change. Only the mode is recorded for a folder."""

    mode: int
    size: int = 0
    changed_ns: int = 0
    inode: int = 0

    @property
    def is_folder(self) -> bool:
        return stat.S_ISDIR(self.mode)

    @property
    def denies_owner(self) -> bool:
        """True for a folder whose owner lacks permission to list, enter or change it."""
        return self.is_folder and self.mode & stat.S_IRWXU != stat.S_IRWXU

    @property
    def is_link(self) -> bool:
        return stat.S_ISLNK(self.mode)


class Change(NamedTuple):
    """A change to one file, link or folder.

    This class is pickled with results and in checkpoints, so its name and fields must not change.
    """

    name: str
    kind: int
    mode: int = 0
    data: Any = b""
    """The file's contents, the appended bytes, or the link's target. A `DEFERRED` change holds the
    hex hash and the size of a blob.
    """
    before: bytes = b""
    """The digest of the contents that an `EDIT` started from, or b"" if the file didn't exist."""
    time_ns: int = 0
    """The modification time if it was set explicitly. With 0, the file gets the current time."""


def size_of(changes: Iterable[Change]) -> int:
    """Return the total number of data bytes in these changes."""
    return sum(
        len(change.data) if isinstance(change.data, str) else memoryview(change.data).nbytes
        for change in changes
        if change.kind <= EDIT
    )


# ---- reading files ----


def state_of(path: str) -> State | None:
    """Return the state of the file, link or folder at `path`, or None if there is none.

    Special files, and SQLite's auxiliary files that hold no data, are treated as absent.
    """
    try:
        found = os.lstat(path)
    except OSError:
        return None
    if stat.S_ISDIR(found.st_mode):
        return State(found.st_mode)
    is_file = stat.S_ISREG(found.st_mode) and not sqlite_wal.holds_no_data(path, found.st_size)
    if is_file or stat.S_ISLNK(found.st_mode):
        return State(found.st_mode, found.st_size, found.st_mtime_ns, found.st_ino)
    return None


def explicit_mtime_ns(path: str, since_ns: int) -> int:
    """Return a file's modification time if a program has set it explicitly, and 0 otherwise.

    For example, `shutil.copy2` sets the time explicitly. The caller must know that the file was
    written after `since_ns`, a value of `now_ns`. A plain write gives a modification time between
    `since_ns` and the inode's change time, so a time outside that range must have been set
    explicitly.
    """
    found = os.lstat(path)
    return (
        found.st_mtime_ns
        if found.st_mtime_ns < since_ns or found.st_mtime_ns > found.st_ctime_ns
        else 0
    )


def now_ns() -> int:
    """Return the timestamp that a file would get now. It lags slightly behind the precise clock."""
    return time.clock_gettime_ns(getattr(time, "CLOCK_REALTIME_COARSE", time.CLOCK_REALTIME))


def scan(
    root: str, below: str = "", entering: Callable[[str], None] | None = None
) -> dict[str, State]:
    """Return the `State` of everything in the subfolder `below`. The keys are paths relative to
    `root`.

    Each folder precedes its contents, and `__pycache__` is skipped. `entering` is called with the
    name of each folder just before that folder is listed.
    """
    found: dict[str, State] = {}
    left = [below]
    while left:
        folder = left.pop()
        if entering is not None:
            entering(folder)
        with contextlib.suppress(OSError), os.scandir(os.path.join(root, folder)) as entries:
            for entry in entries:
                name = os.path.join(folder, entry.name)
                state = state_of(entry.path)
                if state is not None and entry.name != CACHE_FOLDER:
                    found[name] = state
                    if state.is_folder:
                        left.append(name)
    return found


def target_of(path: str, root: str, folder: int | None = None) -> str:
    """Return the target of the symbolic link at `path`.

    A target below `root` is made relative, so that it is valid in every copy of the job's folder.
    `folder` may be an open descriptor of the link's parent folder.
    """
    target = os.readlink(path if folder is None else os.path.basename(path), dir_fd=folder)
    return (
        os.path.relpath(target, os.path.dirname(path))
        if target.startswith(root + os.sep)
        else target
    )


def _opened(path: str) -> BufferedReader:
    """Open a file for reading, even if the job has removed the file's read permission."""
    try:
        return open(path, "rb")
    except PermissionError:
        mode = os.stat(path).st_mode
    os.chmod(path, mode | stat.S_IRUSR)
    try:
        return open(path, "rb")
    finally:
        os.chmod(path, mode)


_maps: weakref.WeakSet[mmap.mmap] = weakref.WeakSet()


def read(path: str, start: int = 0) -> Any:
    """Return a file's contents from offset `start`, as bytes or as a `pickle.PickleBuffer`.

    The result stays valid if the file is removed. A large file is memory-mapped, however, so the
    result changes if the file is overwritten in place.
    """
    with _opened(path) as file:
        size = os.fstat(file.fileno()).st_size
        if size - start < MAP_BYTES:
            file.seek(start)
            return file.read()
        if len(_maps) >= MAPS_MAX:
            file.seek(start)
            return pickle.PickleBuffer(file.read())
        mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        _maps.add(mapped)
        return pickle.PickleBuffer(memoryview(mapped)[start:])


def digest(path: str) -> bytes:
    """Return a 32-byte hash of a file's contents, or b"" if the file doesn't exist."""
    try:
        with _opened(path) as file:
            return hashlib.file_digest(file, "blake2b").digest()[:32]
    except FileNotFoundError:
        return b""


# ---- copying ----


def copy_all(base_snapshot: str, root: str) -> None:
    """Copy the base snapshot, which holds the job's submitted files, into `root`.

    Links to the job's input files are replaced with writable copies, as far as
    `INPUT_BYTES_COPIED` allows. The copy of a placeholder is a placeholder. Raises OSError.
    """
    # Import shutil late, because it loads all compression modules, and a script that runs in the
    # user's own folder never calls this function.
    import shutil

    states = sorted(scan(base_snapshot).items())
    links = {name: os.path.join(base_snapshot, name) for name, state in states if state.is_link}
    # A link may dangle, because other machines download input files later.
    sizes = {
        name: os.stat(path).st_size
        for name, path in links.items()
        if os.path.isabs(os.readlink(path)) and os.path.exists(path)
    }
    copied: dict[str, str] = {}
    for names in sorted(sizes, key=sizes.__getitem__), list(sizes):
        room = INPUT_BYTES_COPIED
        for name in filter(sizes.__contains__, names):
            if (room := room - sizes[name]) < 0:
                break
            del sizes[name]
            copied[links[name]] = os.path.join(root, name)

    def skipped(folder: str, names: list[str]) -> set[str]:
        return {name for name in names if os.path.join(folder, name) in copied}

    shutil.copytree(base_snapshot, root, True, skipped, _copy_file, dirs_exist_ok=True)
    for source, path in copied.items():
        copy(source, path, linked=False)


def _copy_file(source: str, path: str) -> None:
    import shutil

    if (content := placeholders.content_of(source)) is None:
        shutil.copy2(source, path)
    else:
        status = os.stat(source)
        mode = stat.S_IMODE(status.st_mode)
        placeholders.create(path, content, status.st_size, mode, status.st_mtime_ns)


def copy(source: str, path: str, linked: bool) -> None:
    """Copy `source` to `path`, with its mode and modification time.

    If `source` is a link and `linked` is true, the link itself is copied. If `linked` is false, the
    link's target is copied and the copy is made writable.
    """
    remove(path)
    if linked and os.path.islink(source):
        os.symlink(os.readlink(source), path)
    else:
        _copy_file(source, path)
    if not linked and os.path.islink(source):
        os.chmod(path, os.stat(path).st_mode | stat.S_IWUSR)


# ---- applying changes ----


def path_of(root: str, name: str) -> str:
    """Return the path below `root` for a name that came from another process.

    Raises GridError if the name leads out of `root`, either directly or through a link.
    """
    path = os.path.join(root, name)
    if (
        not name
        or name.startswith("/")
        or ".." in name.split("/")
        or "\0" in name
        or _links_out(root, name)
    ):
        raise GridError(f"a task wrote a file whose name leads out of the job's folder: {name!r}")
    return path


def _links_out(root: str, name: str) -> bool:
    # Resolving a whole path costs more than writing a small file, so do it only if the path
    # contains a link.
    if not is_behind_link(root, name):
        return False
    parent = os.path.realpath(os.path.dirname(os.path.join(root, name)))
    home = os.path.realpath(root)
    return parent != home and not parent.startswith(home + os.sep)


def is_behind_link(root: str, name: str) -> bool:
    """Return whether one of the folders on the way from `root` to a name is a symbolic link."""
    while name := name.rpartition("/")[0]:
        if os.path.islink(f"{root}/{name}"):
            return True
    return False


def make(root: str, change: Change) -> None:
    """Apply one change to the folder `root`. Raises GridError or OSError."""
    path = path_of(root, change.name)
    if change.kind == REMOVED:
        if not sqlite_wal.empty(path):
            remove(path)
        return
    if not os.path.isdir(parent := os.path.dirname(path)):
        os.makedirs(parent, exist_ok=True)
    if change.kind == FOLDER:
        if os.path.islink(path) or not os.path.isdir(path):
            remove(path)
            os.mkdir(path)
        # Avoid a needless chmod, because the resulting inotify event would cause the folder to be
        # scanned again.
        if stat.S_IMODE(os.stat(path).st_mode) != stat.S_IMODE(change.mode):
            os.chmod(path, stat.S_IMODE(change.mode))
    elif change.kind == LINK:
        remove(path)
        os.symlink(change.data, path)
    elif change.kind == DEFERRED and _may_defer(path):
        remove(path)
        blob, size = change.data
        content = placeholders.Content(bytes.fromhex(blob), size)
        placeholders.create(path, content, size, stat.S_IMODE(change.mode))
        _keep_order(path, change.time_ns)
    elif change.kind == DEFERRED:
        make(root, change._replace(kind=WHOLE, data=read(requests.current().fetch(*change.data))))
    else:
        if os.path.islink(path) or (os.path.exists(path) and not os.access(path, os.W_OK)):
            remove(path)
        descriptor = os.open(path, _FLAGS[change.kind] | os.O_CREAT | os.O_CLOEXEC, 0o666)
        with open(descriptor, "wb") as file:
            file.write(change.data)
            if change.kind == EDIT:
                file.truncate()
            if stat.S_IMODE(os.fstat(file.fileno()).st_mode) != stat.S_IMODE(change.mode):
                os.fchmod(file.fileno(), stat.S_IMODE(change.mode))
        _keep_order(path, change.time_ns)
        sqlite_wal.arrived(path)


def _may_defer(path: str) -> bool:
    """Return True if the file at `path` may be replaced by a placeholder.

    A file that is open or has another name must instead be overwritten, as the task did.
    """
    if (old := state_of(path)) and stat.S_ISREG(old.mode):
        is_open = any(inode == old.inode for _, inode, _ in open_files(path))
        if is_open or os.stat(path).st_nlink > 1:
            return False
    return open_filter.widen()


def stored_as(path: str) -> tuple[str, int] | None:
    """Return the data of a `DEFERRED` change if `path` is the placeholder of a whole blob."""
    content = placeholders.content_of(path)
    if content is None or content.blob_size != os.stat(path).st_size:
        return None
    return content.blob.hex(), content.blob_size


_made_ns = 0


def _keep_order(path: str, time_ns: int) -> None:
    """Set a file's modification time to `time_ns`.

    If `time_ns` is 0, ensure instead that the file is newer than the last file for which `time_ns`
    was also 0. Sorting the files by time then gives the order in which their changes were applied.
    """
    global _made_ns
    if not time_ns:
        noted = os.stat(path).st_mtime_ns
        _made_ns = max(noted, _made_ns + STEP_NS)
        if noted == _made_ns:
            return
        time_ns = _made_ns
    os.utime(path, ns=(time_ns, time_ns))


def remove(path: str) -> None:
    """Remove the file, link or whole folder at `path`, if it exists."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        if os.path.isdir(path) and not os.path.islink(path):
            import shutil

            shutil.rmtree(path, ignore_errors=True)
        else:
            os.unlink(path)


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
        self._root = root
        self._warned = False
        self.made: dict[str, State | None] = {}
        """The state of each name right after a task's change was applied to it."""
        self.lock = threading.Lock()
        """The lock that is held while changes are being applied."""
        self.conflicts: list[str] | None = None
        """If this is a list, a conflicting change is dropped and its path is added to the list.
        Otherwise the conflict raises an error.
        """
        self._below = below and f"{below}/"
        self._pieces: dict[str, list[tuple[Key, int, int]]] = {}
        """The pieces of each file in call order, as (task's key, kind of change, bytes)."""

    def make(self, changes: Sequence[Change], key: Key, keep_links: bool = False) -> None:
        """Apply the changes of the task at position `key`.

        A task may create a folder where `root` has a link to a folder. With `keep_links`, the link
        stays. This protects links in the user's own folder, which the task did not know about.

        Raises GridError if a file can't be written or if the changes conflict with another task's.
        """
        try:
            # Several threads may read results at once.
            with self.lock:
                for change in changes:
                    if not change.name.startswith(self._below):
                        raise GridError(
                            "a task wrote a file outside this process's working folder: "
                            f"{change.name!r}"
                        )
                    name = change.name.removeprefix(self._below)
                    path = os.path.join(self._root, name)
                    if (
                        keep_links
                        and change.kind == FOLDER
                        and os.path.islink(path)
                        and os.path.isdir(path)
                    ):
                        continue
                    self._make(change._replace(name=name), key)
                    while name:
                        self.made[name] = state_of(os.path.join(self._root, name))
                        name = os.path.dirname(name)
        except OSError as error:
            raise GridError(f"a task's file can't be written: {error}") from error

    def forget(self) -> None:
        """Drop the merge history, so that later changes are applied on top of the current files.

        Call this only while no call is in progress.
        """
        with self.lock:
            self._pieces.clear()
            self.made.clear()

    def _make(self, change: Change, key: Key) -> None:
        # Another task has created the same file, so the contents are needed to judge the conflict.
        if change.before == NEW and os.path.lexists(path_of(self._root, change.name)):
            data = read(requests.current().fetch(*change.data))
            change = change._replace(kind=EDIT, data=data, before=b"")
        pieces = self._pieces.setdefault(change.name, [])
        at = bisect(pieces, key, key=lambda piece: piece[0])
        later = pieces[at:]
        kind = change.kind if change.kind != DEFERRED else EDIT if change.before else WHOLE
        if kind == WHOLE and any(
            of[0] == key[0] and of != key and was == WHOLE for of, was, _ in pieces
        ):
            self._warn_overwritten(change.name)
        is_final_edit = change.kind == EDIT and all(kind != WHOLE for _, kind, _ in later)
        if is_final_edit and not self._check(change):
            return
        if any(kind != APPENDED for _, kind, _ in later):
            # A later task has already replaced or removed the file.
            return
        length = memoryview(change.data).nbytes if change.kind <= EDIT else 0
        tail = sum(piece[2] for piece in later)
        path = os.path.join(self._root, change.name)
        # If later tasks have appended bytes, cut those off, apply this change, and put them back.
        if tail and kind <= EDIT and os.path.isfile(path):
            size = os.path.getsize(path)
            with open(path_of(self._root, change.name), "r+b") as file:
                file.seek(max(0, size - tail))
                after = file.read()
                file.seek(-len(after), os.SEEK_END)
                file.truncate()
            make(self._root, change)
            make(self._root, Change(change.name, APPENDED, change.mode, after))
        else:
            make(self._root, change)
        if change.kind != APPENDED:
            del pieces[:at]
            at = 0
        elif at and pieces[at - 1][1] == APPENDED and pieces[at - 1][0] == (key[0], key[1] - 1):
            # The previous piece was appended by the task just before this one. No other task's
            # bytes can belong between the two, so they are merged into one piece.
            pieces[at - 1] = key, APPENDED, pieces[at - 1][2] + length
            return
        pieces.insert(at, (key, kind, length))

    def _warn_overwritten(self, name: str) -> None:
        """Warn, only once, that several tasks wrote a file without seeing each other's version."""
        if not self._warned:
            name = os.path.relpath(os.path.join(self._root, name))
            print(
                f"grid: several tasks wrote {name!r} without seeing each other's versions; "
                "the last task's version is kept",
                file=sys.stderr,
            )
        self._warned = True

    def _check(self, change: Change) -> bool:
        """Return True if the file is still the version that this `EDIT` started from.

        Otherwise raise GridError, or add the file to `conflicts` and return False.

        Two tasks may create the same new file with identical contents, for example a cache. That
        only causes a warning. If the file existed before the tasks ran, the tasks conflict even if
        they produce identical contents. For example, both may have raised a counter from 5 to 6,
        and one of the two increments would be lost.
        """
        path = path_of(self._root, change.name)
        now = digest(path) if state_of(path) else b""
        if now == change.before:
            return True
        if not change.before and now == hashlib.blake2b(change.data).digest()[:32]:
            self._warn_overwritten(change.name)
            return True
        name = os.path.relpath(os.path.join(self._root, change.name))
        if self.conflicts is None:
            raise GridError(
                f"tasks that ran in parallel changed {name!r} in place, "
                "so all but one of the changes would be lost: "
                "have each task return its data, and write the file in the script"
            )
        self.conflicts.append(name)
        return False
