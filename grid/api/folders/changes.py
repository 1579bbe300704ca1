"""Describes changes to files, and applies them to another process's copy of the job's folder.

Each process of a job has its own copy of the folder. A task's changes are sent to its caller with
the result, and a caller's changes are sent to workers with its calls (see `folder.py`). A task's
changes are `FileChange` records, and a caller's are plain `Change` records. `merging/` combines the
changes of many tasks.

Changes come from other machines, so their names are checked. A name is relative to the job's folder
and must not lead out of it.

A large file may be created as a *stub*, a sparse placeholder whose contents are downloaded when it
is first opened (see `grid.platform.stubs`).
"""

from __future__ import annotations

import contextlib
import enum
import errno
import hashlib
import mmap
import os
import pickle
import stat
import time
import weakref
from collections.abc import Callable, Container, Iterator
from io import BufferedWriter, FileIO
from os import lstat  # This is the function without the grid's patches.
from typing import Any, Final, NamedTuple, TypeAlias

from grid.api.channel import requests
from grid.api.errors import GridError
from grid.api.folders import large_files, placeholders, sqlite_wal
from grid.platform import stubs
from grid.platform.files import open_files
from grid.platform.signals import open_raw

WHOLE, APPENDED, EDIT, FOLDER, LINK, REMOVED, DEFERRED = range(7)
"""The kinds of change within the job's folder. Their numbers are pickled, so keep the order.

- `WHOLE`: a file was created or overwritten.
- `APPENDED`: bytes were added to the end of a file.
- `EDIT`: a file was changed in place, so its new contents depend on its old ones.
- `FOLDER`: a folder was created, or its mode was changed.
- `LINK`: a symbolic link was created.
- `REMOVED`: a file, link or folder was removed.
- `DEFERRED`: like `WHOLE`, but the contents are in a blob. Where the system allows it, the file
  becomes a stub, and the blob is downloaded only if the file is opened.
"""
MAP_BYTES: Final = 1 << 20
"""Contents of at least this size are memory-mapped instead of read."""
MAPS_MAX: Final = 256
"""The maximum number of files that are mapped at once. Each mapping holds a descriptor, so further
files are read instead.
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
    """The modification time (mtime)."""
    inode: int = 0
    touched_ns: int = 0
    """The ctime if `compares_ctime` is set and the file has a single name, and otherwise 0."""
    content: stubs.Content | None = None
    """If `compares_ctime` is set and the file is a stub, the location of its real contents."""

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


States: TypeAlias = dict[str, State]
"""The state of each file, link and folder, by name."""
Changed: TypeAlias = dict[str, State | None]
"""The state of each file, link and folder by name, with None for one that doesn't exist."""


class Change(NamedTuple):
    """A change to one file, link or folder.

    This class is pickled in layers and checkpoints, and is the wire form of a task's effects (see
    `effects.py`), so its name and fields must not change.
    """

    name: str
    kind: int
    mode: int = 0
    data: Any = b""
    """The file's contents, the appended bytes, or the link's target. A `DEFERRED` change holds the
    hex hash and the size of a blob.
    """
    before: bytes = b""
    """Says how the change relates to the file's previous version. `make` ignores this field.

    In a task's result, it encodes the `digest`, or the `basis` and `header_bytes`, of a
    `FileChange` (see `effects.py`). In a checkpoint, it says whether the script overwrote the file
    or built on it (see `saved.Snapshot`).
    """
    time_ns: int = 0
    """The modification time if it was set explicitly. With 0, the file gets the current time."""


class Basis(enum.Enum):
    """Says whether a task might have written something else if it had seen other tasks' files.

    Parallel tasks don't see each other's files. Suppose that each one runs:

        [ -f all.csv ] || echo "id,value" > all.csv
        echo "7,ok" >> all.csv

    In a plain loop only the first task would write the header, but on the grid all of them do.
    Their changes get the basis `ASSUMED_HEADER`, so the merge keeps the header once. "Assumed"
    means that a subprocess wrote the file. We can't observe whether a subprocess tests for a file,
    so we assume that it does.

    `merging/kinds.py` chooses the basis, and `merging/arrivals.py` acts on it.
    """

    NONE = enum.auto()
    """The kind of the change is enough to merge it."""
    UNSURE = enum.auto()
    """The file was absent or empty, and we can't tell whether the task would have appended to
    existing contents or overwritten them. The merge saves the version that it replaces.
    """
    LOOKED = enum.auto()
    """The task created the file after finding it missing, or a subprocess created it. The merge
    saves the version that it replaces, if the two differ.
    """
    DAMAGED = enum.auto()
    """The task used a file that workers share through hard links, and that was modified in place
    (see `large_files.py`). The merge reports an error. `data` holds the machine's name.
    """
    HEADER = enum.auto()
    """The task found the file missing or empty, wrote a header, and then opened it to append."""
    ASSUMED_HEADER = enum.auto()
    """A subprocess created the file with a header, and then opened it to append."""
    FIRST_LINE = enum.auto()
    """The task found the file missing and only appended to it. Its first line may be a header."""
    ASSUMED_FIRST_LINE = enum.auto()
    """A subprocess created the file and only appended to it. Its first line may be a header."""


class FileChange(NamedTuple):
    """A task's change to the job's folder, with the facts that are needed to merge it.

    `name`, `kind`, `mode`, `data` and `time_ns` mean the same as in `Change`, with one difference.
    A file whose contents are in a blob keeps its real kind instead of `DEFERRED`. Its `data` is the
    blob's hash and size, and `is_stored` is true.
    """

    name: str
    kind: int
    mode: int = 0
    data: Any = b""
    time_ns: int = 0
    basis: Basis = Basis.NONE
    header_bytes: int = 0
    """The length of the possible header at the start of an `APPENDED` change's data, or 0."""
    digest: bytes = b""
    """The digest of the contents that an `EDIT` started from, or b"" if the file didn't exist."""

    @property
    def is_stored(self) -> bool:
        return isinstance(self.data, tuple)


# ---- reading files ----

compares_ctime = False
"""True in a process without inotify, which needs the ctime to notice an edit that preserves a
file's size and mtime. Other processes ignore the ctime, because the grid's own work changes it too.
"""


def state_of(path: str) -> State | None:
    """Return the state of the file, link or folder at `path`, or None if there is none.

    Special files, placeholders, and SQLite's auxiliary files that hold no data count as absent.
    """
    try:
        status = lstat(path)
    except OSError:
        return None
    if stat.S_ISDIR(status.st_mode):
        return State(status.st_mode)
    is_file = stat.S_ISREG(status.st_mode) and not sqlite_wal.holds_no_data(path, status.st_size)
    if (is_file and not placeholders.is_hidden(path, status)) or stat.S_ISLNK(status.st_mode):
        touched_ns = status.st_ctime_ns if compares_ctime and status.st_nlink == 1 else 0
        content = large_files.content_of(path) if compares_ctime else None
        return State(
            status.st_mode, status.st_size, status.st_mtime_ns, status.st_ino, touched_ns, content
        )
    return None


def _mode_of(path: str) -> int:
    """Return the mode of `path` itself, or 0 if there is nothing.

    The tests of `os.path` call patched functions, which take ten times as long.
    """
    try:
        return lstat(path).st_mode
    except OSError:
        return 0


def explicit_mtime_ns(path: str, since_ns: int) -> int:
    """Return a file's modification time if a program has set it explicitly, and 0 otherwise.

    For example, `shutil.copy2` sets the time explicitly. The caller must know that the file was
    written after `since_ns`, a value of `now_ns`. A plain write gives a modification time between
    `since_ns` and the inode's change time, so a time outside that range must have been set
    explicitly.
    """
    status = lstat(path)
    return 0 if since_ns <= status.st_mtime_ns <= status.st_ctime_ns else status.st_mtime_ns


def backdate(path: str) -> None:
    """Set the mtime of a file that was just written to one nanosecond before its ctime.

    A plain write makes the two times equal. The difference therefore distinguishes this file from
    one that a task writes within the same tick of the clock.
    """
    with contextlib.suppress(OSError):
        status = lstat(path)
        if stat.S_ISREG(status.st_mode) and status.st_mtime_ns == status.st_ctime_ns:
            os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns - 1))


def now_ns() -> int:
    """Return the timestamp that a file would get now. It lags slightly behind the precise clock."""
    return time.clock_gettime_ns(getattr(time, "CLOCK_REALTIME_COARSE", time.CLOCK_REALTIME))


def scan(
    root: str,
    below: str = "",
    entering: Callable[[str], None] | None = None,
    lower: States | None = None,
) -> States:
    """Return the `State` of everything in the subfolder `below`. The keys are paths relative to
    `root`.

    Each folder precedes its contents, and `__pycache__` is skipped. `entering` is called with the
    name of each folder just before that folder is listed. If `root` is an overlay mount, `lower`
    may have the states in its lower layer, which then need not be read. Raises OSError if the
    process has run out of descriptors.
    """
    states: States = {}
    pending_folders = [below]
    while pending_folders:
        folder = pending_folders.pop()
        if entering is not None:
            entering(folder)
        with skipping_unreadable(), os.scandir(os.path.join(root, folder)) as entries:
            # An overlay keeps all that was written in its upper layer. Any name that is absent
            # there is unchanged, so `lower` has its state.
            upper_names = large_files.upper_names(os.path.join(root, folder)) if lower else ()
            for entry in entries:
                name = os.path.join(folder, entry.name)
                state = (
                    lower.get(name)
                    if lower and entry.name not in upper_names
                    else state_of(entry.path)
                )
                if state is not None and entry.name != CACHE_FOLDER:
                    states[name] = state
                    if state.is_folder:
                        pending_folders.append(name)
    return states


@contextlib.contextmanager
def skipping_unreadable() -> Iterator[None]:
    """Ignore an OSError, unless a lack of descriptors would make a whole folder seem empty."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE):
            raise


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


def _opened(path: str) -> FileIO:
    """Open a file for reading, even if the job has removed the file's read permission."""
    try:
        return open_raw(path)
    except PermissionError:
        mode = os.stat(path).st_mode
    os.chmod(path, mode | stat.S_IRUSR)
    try:
        return open_raw(path)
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


def read_blob(blob: large_files.Blob) -> Any:
    """Fetch a blob, and return its content as `read` does."""
    return read(requests.current().fetch(*blob))


def open_inodes(root: str, *modes: int, among: Container[int] | None = None) -> dict[int, str]:
    """Find the files below `root` that this process has open. Return a map from inode to name.

    `modes` selects access modes such as `os.O_RDWR`. By default, all files that are open for
    writing are returned. Naming the only inodes of interest (`among`) saves time.
    """
    modes = modes or (os.O_WRONLY, os.O_RDWR)
    return {
        inode: os.path.relpath(path, root)
        for path, inode, mode in open_files(root, among)
        if mode in modes
    }


def digest(path: str) -> bytes:
    """Return a 32-byte hash of a file's contents, or b"" if the file doesn't exist."""
    try:
        with _opened(path) as file:
            return hashlib.file_digest(file, "blake2b").digest()[:32]
    except FileNotFoundError:
        return b""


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
        raise GridError(
            f"a task wrote a file whose name leads out of the job's folder: {name!r}. "
            "The file is refused. If a folder in that name is a symbolic link, write to a real "
            "folder instead; otherwise that task's machine is faulty, or this is a bug to report"
        )
    return path


def _links_out(root: str, name: str) -> bool:
    # Resolving a whole path costs more than writing a small file, so do it only if the path
    # contains a link.
    if not is_behind_link(root, name):
        return False
    parent = os.path.realpath(os.path.dirname(os.path.join(root, name)))
    real_root = os.path.realpath(root)
    return parent != real_root and not parent.startswith(real_root + os.sep)


def is_behind_link(root: str, name: str) -> bool:
    """Return whether one of the folders on the way from `root` to a name is a symbolic link."""
    while name := name.rpartition("/")[0]:
        if stat.S_ISLNK(_mode_of(f"{root}/{name}")):
            return True
    return False


def make(root: str, change: Change | FileChange) -> None:
    """Apply one change to the folder `root`. Raises GridError or OSError."""
    path = path_of(root, change.name)
    placeholders.discard(path)
    if change.kind == REMOVED:
        # A SQLite log that a connection may have open is truncated instead of removed. `empty` does
        # that, and returns False for any other file.
        if not sqlite_wal.empty(path):
            remove(path)
        return
    if not stat.S_ISDIR(_mode_of(parent := os.path.dirname(path))):
        os.makedirs(parent, exist_ok=True)
    permissions = stat.S_IMODE(change.mode)
    if change.kind == FOLDER:
        if not stat.S_ISDIR(_mode_of(path)):
            remove(path)
            os.mkdir(path)
        # Avoid a needless chmod, because the resulting inotify event would cause the folder to be
        # scanned again.
        if stat.S_IMODE(os.stat(path).st_mode) != permissions:
            os.chmod(path, permissions)
    elif change.kind == LINK:
        remove(path)
        os.symlink(change.data, path)
    elif isinstance(change.data, tuple) and can_defer(path):
        # A tuple is a blob's hash and size. The file becomes a stub here, or is downloaded in the
        # next branch. `table` records the stubs, and `can_defer` is False without one.
        assert large_files.table is not None
        remove(path)
        blob, size = change.data
        content = stubs.Content(bytes.fromhex(blob), size)
        large_files.table.create(path, content, size, permissions)
        _keep_order(path, change.time_ns)
    elif isinstance(change.data, tuple):
        make(root, change._replace(kind=WHOLE, data=read_blob(change.data)))
    else:
        # Writing would follow a link, and would fail on a read-only file, so replace those.
        old_mode = _mode_of(path)
        if stat.S_ISLNK(old_mode) or (old_mode and not os.access(path, os.W_OK)):
            remove(path)
        descriptor = os.open(path, _FLAGS[change.kind] | os.O_CREAT | os.O_CLOEXEC, 0o666)
        with BufferedWriter(FileIO(descriptor, "w")) as file:
            # A task that has taken its append back has still changed the file's time.
            if not file.write(change.data):
                os.utime(descriptor)
            if change.kind == EDIT:
                file.truncate()
            if stat.S_IMODE(os.fstat(file.fileno()).st_mode) != permissions:
                os.fchmod(file.fileno(), permissions)
        _keep_order(path, change.time_ns)
        # If this was a SQLite database or its log, the index of that log is out of date.
        sqlite_wal.arrived(path)


def can_defer(path: str) -> bool:
    """Return True if the file at `path` may be replaced by a stub.

    A file that is open or has another name must instead be overwritten, as the task did.
    """
    old = state_of(path)
    # The hard links by which the grid shares a file among processes don't count as other names.
    if old and stat.S_ISREG(old.mode) and not large_files.is_shared(old.inode):
        is_open = any(inode == old.inode for _, inode, _ in open_files(path))
        if is_open or os.stat(path).st_nlink > 1:
            return False
    return large_files.may_defer()


# This is the modification time of the last file that `_keep_order` got without a `time_ns`.
_made_ns = 0


def _keep_order(path: str, time_ns: int) -> None:
    """Set a file's modification time to `time_ns`.

    If `time_ns` is 0, ensure instead that the file is newer than the last file for which `time_ns`
    was also 0. Sorting the files by time then gives the order in which their changes were applied.
    """
    global _made_ns
    if not time_ns:
        mtime_ns = lstat(path).st_mtime_ns
        _made_ns = max(mtime_ns, _made_ns + STEP_NS)
        if mtime_ns == _made_ns:
            return
        time_ns = _made_ns
    os.utime(path, ns=(time_ns, time_ns))


def remove(path: str) -> None:
    """Remove the file, link or whole folder at `path`, if it exists."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        if stat.S_ISDIR(_mode_of(path)):
            import shutil

            shutil.rmtree(path, ignore_errors=True)
        else:
            # If this is a stub's last name, drop its record in the table of stubs.
            large_files.forget(path)
            os.unlink(path)
