"""Changes of files, as they travel from the process that made them to one that asked for its work.

Rules this file keeps:

- names are relative to the folder that both processes have a copy of, and never lead out of it;
- what is left is what one process had left that did the same one after the other: of two that wrote
  a file anew the later one counts, in the order of the calls, whatever order they arrive in; what
  was appended stands in that order, too;
- where that can't be had (two changed the same file in place) it is an error, never a loss.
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

from grid.api.errors import GridError
from grid.api.folders import sqlite_wal

WHOLE, APPENDED, EDIT, FOLDER, LINK, REMOVED, DEFERRED = range(7)
"""A file written anew, added to at its end, or changed in place; a folder made; a symbolic link;
something removed; a file that is fetched when a task can't do without it.
"""
PRINTED: Final = -1
"""No file, so it has no name: what the task wrote to its stdout, as bytes, or as text if that names
the job's folder. A lot of it is AWAY where an error brings it along.
"""
OUTSIDE: Final = -2
"""A folder outside the job's to which the task wrote, and the name of its peer: see
`outside.py`.
"""
LEFTOVER: Final = -3
"""The end of a file in a sandbox's /tmp or home; `before` is its `private.Version`, or b"" if the
task has removed it.
"""
MAP_BYTES: Final = 64 << 10
"""Contents from this size on are mapped, not read."""
MAPS_MAX: Final = 256
"""Files that are mapped at one time. Each mapping holds a descriptor, so further files are read."""
INPUT_BYTES_COPIED: Final = 64 << 20
"""Of a job's input files each process has so much as copies of its own, the rest as links."""
STEP_NS: Final = 1_000
"""Between files made one after the other. The kernel's clock is coarser than that."""
CACHE_FOLDER: Final = "__pycache__"
_FLAGS: Final = {
    WHOLE: os.O_WRONLY | os.O_TRUNC,
    APPENDED: os.O_WRONLY | os.O_APPEND,
    EDIT: os.O_RDWR,
}

Key: TypeAlias = tuple[int, int]
"""Orders tasks as their calls are ordered: number of the call, index in it."""


class State(NamedTuple):
    """What changes when a file or link does; of a folder its mode alone."""

    mode: int
    size: int = 0
    changed_ns: int = 0
    inode: int = 0

    @property
    def is_folder(self) -> bool:
        """Whether this is a folder's."""
        return stat.S_ISDIR(self.mode)

    @property
    def denies_owner(self) -> bool:
        """Whether this is a folder's whose owner may not list, enter or change it."""
        return self.is_folder and self.mode & stat.S_IRWXU != stat.S_IRWXU

    @property
    def is_link(self) -> bool:
        """Whether this is a symbolic link's."""
        return stat.S_ISLNK(self.mode)


class Change(NamedTuple):
    """One file, link or folder that is not as it was."""

    name: str
    kind: int
    mode: int = 0
    data: Any = b""
    """A file's content or what was appended; a link's target; AWAY: a blob's hex name and size."""
    before: bytes = b""
    """EDIT: digest of what the file held before; b"": there was none."""
    time_ns: int = 0
    """When a file was changed last, if its maker has set that; 0: now."""


def size_of(changes: Iterable[Change]) -> int:
    """Bytes that these changes bring along."""
    return sum(
        len(change.data) if isinstance(change.data, str) else memoryview(change.data).nbytes
        for change in changes
        if change.kind <= EDIT
    )


# ---- looking -------------------------------------------------------------------------------------


def state_of(path: str) -> State | None:
    """Return the state of a file, link or folder; None if there is none."""
    try:
        found = os.lstat(path)
    except OSError:
        return None
    if stat.S_ISDIR(found.st_mode):
        return State(found.st_mode)
    if (
        stat.S_ISREG(found.st_mode) and not sqlite_wal.holds_no_data(path, found.st_size)
    ) or stat.S_ISLNK(found.st_mode):
        return State(found.st_mode, found.st_size, found.st_mtime_ns, found.st_ino)
    return None


def explicit_mtime_ns(path: str, since_ns: int) -> int:
    """When a file was changed last, if that was set, as `shutil.copy2` does; 0: it was written, and
    that is when.

    `since_ns`: the file was made later than this (see `now_ns`).
    """
    found = os.lstat(path)
    return (
        found.st_mtime_ns
        if found.st_mtime_ns < since_ns or found.st_mtime_ns > found.st_ctime_ns
        else 0
    )


def now_ns() -> int:
    """Return the time that a file written now gets: the clock for files is a bit behind."""
    return time.clock_gettime_ns(getattr(time, "CLOCK_REALTIME_COARSE", time.CLOCK_REALTIME))


def scan(
    root: str, below: str = "", entering: Callable[[str], None] | None = None
) -> dict[str, State]:
    """Return everything in the folder `below`, by its name relative to `root`.

    A folder comes before its contents. `entering` is called with the name of each folder just
    before that folder is listed.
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
    """Return a symbolic link's target, as a relative path if it is below `root`. folder: its own,
    open.
    """
    target = os.readlink(path if folder is None else os.path.basename(path), dir_fd=folder)
    return (
        os.path.relpath(target, os.path.dirname(path))
        if target.startswith(root + os.sep)
        else target
    )


def _opened(path: str) -> BufferedReader:
    """Open a file of the job's for reading, whatever mode the job has given it."""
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
    """A file's contents from `start` on. They stay what they are when the file is removed."""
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
    """Names what a file holds; b"": there is none."""
    try:
        with _opened(path) as file:
            return hashlib.file_digest(file, "blake2b").digest()[:32]
    except FileNotFoundError:
        return b""


# ---- copying -------------------------------------------------------------------------------------


def copy_all(base_snapshot: str, root: str) -> None:
    """Copy a job's folders, and small input files that they link to. Raises OSError."""
    # with all its compressors: where tasks work in the user's own folder nothing is copied
    import shutil

    shutil.copytree(base_snapshot, root, symlinks=True, dirs_exist_ok=True)
    room = INPUT_BYTES_COPIED
    for name, state in sorted(scan(root).items()):
        path = os.path.join(root, name)
        # a helper fetches inputs later
        if state.is_link and os.path.isabs(os.readlink(path)) and os.path.exists(path):
            room -= os.stat(path).st_size
            if room < 0:
                break
            copy(os.path.join(base_snapshot, name), path, linked=False)


def copy(source: str, path: str, linked: bool) -> None:
    """Copy a file with mode and time. `linked`: a link stays one; else the copy is writable."""
    import shutil

    remove(path)
    shutil.copy2(source, path, follow_symlinks=not linked)
    if not linked and os.path.islink(source):
        os.chmod(path, os.stat(path).st_mode | stat.S_IWUSR)


# ---- making --------------------------------------------------------------------------------------


def path_of(root: str, name: str) -> str:
    """The path of a name from elsewhere. Raises GridError: it leads out of the folder."""
    path = os.path.join(root, name)
    if (
        not name
        or name.startswith("/")
        or ".." in name.split("/")
        or "\0" in name
        or _links_out(root, name)
    ):
        raise GridError(f"a task left a file whose name leads out of the job's folder: {name!r}")
    return path


def _links_out(root: str, name: str) -> bool:
    # Resolving a whole path costs more than writing a small file.
    if not is_behind_link(root, name):
        return False
    parent, home = (
        os.path.realpath(os.path.dirname(os.path.join(root, name))),
        os.path.realpath(root),
    )
    return parent != home and not parent.startswith(home + os.sep)


def is_behind_link(root: str, name: str) -> bool:
    """Return whether one of the folders on the way from `root` to a name is a symbolic link."""
    while name := name.rpartition("/")[0]:
        if os.path.islink(f"{root}/{name}"):
            return True
    return False


def make(root: str, change: Change) -> None:
    """Change this folder alike. Raises GridError, OSError."""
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
        # A chmod has the folder scanned again.
        if stat.S_IMODE(os.stat(path).st_mode) != stat.S_IMODE(change.mode):
            os.chmod(path, stat.S_IMODE(change.mode))
    elif change.kind in (LINK, DEFERRED):
        remove(path)
        os.symlink(change.data if change.kind == LINK else f"/not here yet/{change.data[0]}", path)
    else:
        if os.path.islink(path) or (os.path.exists(path) and not os.access(path, os.W_OK)):
            remove(path)
        with open(
            os.open(path, _FLAGS[change.kind] | os.O_CREAT | os.O_CLOEXEC, 0o666), "wb"
        ) as file:
            file.write(change.data)
            if change.kind == EDIT:
                file.truncate()
            if stat.S_IMODE(os.fstat(file.fileno()).st_mode) != stat.S_IMODE(change.mode):
                os.fchmod(file.fileno(), stat.S_IMODE(change.mode))
        _keep_order(path, change.time_ns)
        sqlite_wal.arrived(path)


_made_ns = 0


def _keep_order(path: str, time_ns: int) -> None:
    """Set a file's time of change. Without one, it is later than the file made before."""
    global _made_ns
    if not time_ns:
        noted = os.stat(path).st_mtime_ns
        _made_ns = max(noted, _made_ns + STEP_NS)
        if noted == _made_ns:
            return
        time_ns = _made_ns
    os.utime(path, ns=(time_ns, time_ns))


def remove(path: str) -> None:
    """Remove a file, a link or a folder with all in it, if it is there."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        if os.path.isdir(path) and not os.path.islink(path):
            import shutil

            shutil.rmtree(path, ignore_errors=True)
        else:
            os.unlink(path)


class Arrivals:
    """Makes a folder what the tasks' changes of it together leave, whatever order they come in."""

    def __init__(self, root: str, below: str = "") -> None:
        """`below`: this folder's name in the tasks' folder, if that is one above it."""
        self._root = root
        self._warned = False
        self.made: dict[str, State | None] = {}
        """What arrived, as it was then."""
        self.lock = threading.Lock()
        """Held while files are being made."""
        self._below = below and f"{below}/"
        self._pieces: dict[str, list[tuple[Key, int, int]]] = {}
        """Of each file: what it is made of: whose piece, of what kind, how long."""

    def make(self, changes: Sequence[Change], key: Key, keep_links: bool = False) -> None:
        """Take in what one task left. Raises GridError.

        With `keep_links`, a link to a folder stands for a folder that the task has made. This is
        for the user's own folder, whose links the task has never seen.
        """
        try:
            with self.lock:  # results are read by several threads
                for change in changes:
                    if not change.name.startswith(self._below):
                        raise GridError(
                            f"a task left a file outside the folder where this process works: {change.name!r}"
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
        """No call is under way: all that arrives from now on comes after what is here."""
        with self.lock:
            self._pieces.clear()
            self.made.clear()

    def _make(self, change: Change, key: Key) -> None:
        pieces = self._pieces.setdefault(change.name, [])
        at = bisect(pieces, key, key=lambda piece: piece[0])
        later = pieces[at:]
        if change.kind == WHOLE and any(
            of[0] == key[0] and of != key and kind == WHOLE for of, kind, _ in pieces
        ):
            self._warn_overwritten(change.name)
        if change.kind == EDIT and all(kind != WHOLE for _, kind, _ in later):
            self._check(change)
        if any(kind != APPENDED for _, kind, _ in later):
            return  # a later call wrote it anew
        length = memoryview(change.data).nbytes if change.kind <= EDIT else 0
        tail = sum(piece[2] for piece in later)
        path = os.path.join(self._root, change.name)
        if tail and change.kind <= EDIT and os.path.isfile(path):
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
            # nothing can come between the two
            pieces[at - 1] = key, APPENDED, pieces[at - 1][2] + length
            return
        pieces.insert(at, (key, change.kind, length))

    def _warn_overwritten(self, name: str) -> None:
        """Two tasks of one call wrote the same file, and neither saw the other's."""
        if not self._warned:
            name = os.path.relpath(os.path.join(self._root, name))
            print(
                f"grid: several tasks wrote {name!r}, none saw another's; the last one's stays",
                file=sys.stderr,
            )
        self._warned = True

    def _check(self, change: Change) -> None:
        """Raises GridError if the file isn't what the task found: another one has changed it.

        Where there was none, both may have made the same: a cache, say. To a file that was there,
        both have added something.
        """
        path = path_of(self._root, change.name)
        now = digest(path) if state_of(path) else b""
        if now == change.before:
            return
        if not change.before and now == hashlib.blake2b(change.data).digest()[:32]:
            self._warn_overwritten(change.name)
        else:
            name = os.path.relpath(os.path.join(self._root, change.name))
            raise GridError(
                f"tasks that ran side by side changed {name!r} in place, and only one of them would count: "
                "return what each has to add, and write the file in the script"
            )
