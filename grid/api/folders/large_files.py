"""Puts large files into a process's copy of the job's folder without copying them.

The problem. Every process of a job has its own copy of the job's folder, and a machine may run
dozens of them. Each copy is made from the *base snapshot*, the machine's one folder of the
submitted files. The processes can't each have a copy of a large input, or of a large file that the
script has made. Such a file must still look like any other, so it is never a symbolic link.

The approach. A process gets such a file in one of three ways, depending on what its machine can do:

- A worker's folder may be an overlay mount on the base snapshot (see `grid.platform.overlays`). The
  kernel then copies a file only when the worker changes it.
- The file may be a *stub*, a sparse placeholder of the right size. A seccomp filter pauses each
  `open` of it until the peer has filled in the contents (see `grid.platform.stubs`).
- Otherwise the machine fetches the file first. Each process copies as many files as it has room
  for, and gets hard links to the rest. Those are called *shared* files.

For example, 32 workers on a machine without stubs read the 10 GB input data.bin. The machine stores
it once, and each worker's folder has a hard link to it. If a task opens it with mode "r+", that
worker's link is first replaced with a real copy (`make_private`), so the other 31 see no change.
The opens of C code and other programs can't be intercepted here. Their writes to a shared file are
noticed afterwards (`is_damaged`), and fail each task that has used the file.

One kind of worker needs care: an *unpaused* one, which has no seccomp filter although its machine
uses stubs. A job's new workers are like that once a signal has interrupted a paused call (see
`grid.api.session.interruptions`). They would read zeros from a stub, so they use the third way.

The module's variables describe this process. `opens.py`, `local_copy.py` and `folder.py` set them.
A parameter named `root` is the path of this process's copy of the job's folder.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import stat
from collections.abc import Callable, Iterator
from io import FileIO
from typing import Final, NamedTuple, TypeAlias

from grid.api.channel import requests
from grid.api.folders import digests
from grid.api.patches import exists
from grid.platform import open_filter
from grid.platform.files import copy_range, open_files
from grid.platform.overlays import Overlays
from grid.platform.signals import open_raw
from grid.platform.stubs import Content, Table

COPY_BYTES_MAX: Final = 128 << 20
"""A worker has its own copies of at most this much input, if the disk has room."""
share_bytes = COPY_BYTES_MAX
"""This worker's portion of `COPY_BYTES_MAX`, which a machine with stubs divides among its workers.
A task that has read more than this may get shared files instead of copies.
"""
SCRIPT_COPY_BYTES_MAX: Final = 512 << 20
"""The script's process copies at most this much before the script starts, if the disk has room."""
SHARED: Final = ".shared"
"""The folder, beside the processes' copies, with the shared files that are not inputs."""

Blob: TypeAlias = tuple[str, int]
"""The hex hash and the size of a blob."""


class _Shared(NamedTuple):
    """A shared file. If its mode or mtime differs from the one here, something has changed it."""

    path: str
    """The path of the machine's single copy, which lies outside any process's folder."""
    placed: str
    """The path of the hard link in this process's folder."""
    mode: int
    time_ns: int


table: Table | None = None
"""The record of which files are stubs, and for which content. None if the machine has no stubs."""
overlays: Overlays | None = None
"""This is set only in a worker whose folder is an overlay mount."""
is_unpaused = False
"""True in a worker without a seccomp filter, on a machine that uses stubs.

Nothing would fill a stub that this worker opens, so it would read zeros.
"""
can_fetch = False
"""True once an unpaused worker can ask the peer for blobs. Until then it puts stubs into its folder
like any other process. `fetch_first` in `folder.py` then sets this, and replaces those stubs.
"""
on_private: Callable[[str, int], None] = lambda path, inode: None  # noqa: E731
"""A callback that gets each path that `make_private` has replaced, and the path's former inode."""
fail_later: Callable[[str], None] = lambda text: None  # noqa: E731
"""A function that makes the job fail at its end."""
unwatched_root = ""
"""`root` if inotify doesn't watch this process's folder, and otherwise "". Without inotify, an edit
of a shared file that restores the mtime must be found by a digest (see `reveal_edits`).
"""
_shared: dict[int, _Shared] = {}
"""The shared files that this process has linked, by inode."""


# ---- stubs ----


def may_defer() -> bool:
    """Return True if this process can use stubs, and so put off fetching a file until it is opened.

    `widen` installs the seccomp filter that pauses reads, and returns False if that is impossible.
    """
    return table is not None and open_filter.widen()


def content_of(path: str) -> Content | None:
    """Return the blob and the offset of a stub's real bytes, or None if `path` is no stub."""
    # The lookup is slow, and a process that reads unwatched gets no stubs, unless it is unpaused.
    if table is None or not (is_unpaused or open_filter.pauses(os.O_RDONLY)):
        return None
    return table.content_of(path)


def is_unguarded_stub(path: str) -> bool:
    """Return True if this process would read zeros from the file at `path`."""
    return is_unpaused and content_of(path) is not None


def readable(path: str) -> str:
    """Return a path at which this process can read the machine's input file `path`.

    The peer may turn an input back into a stub at any time, so an unpaused worker gets a copy.
    Raises GridError or OSError.
    """
    if not is_unpaused:
        return path
    # The copy goes into the spool, the folder through which the process and the peer pass files.
    spool = os.path.dirname(requests.current().spool_path())
    key = hashlib.sha256(os.fsencode(path)).hexdigest()
    folder = f"{spool}/input-{key}"
    copy_path = f"{folder}/{os.path.basename(path)}"
    with locked(folder):
        if not exists(copy_path):
            os.makedirs(folder, exist_ok=True)
            _copy(path, partial := f"{folder}.partial")
            os.rename(partial, copy_path)
    return copy_path


def stored_as(path: str) -> Blob | None:
    """Return a blob's hex hash and size if the file at `path` is a stub for all of it."""
    content = content_of(path)
    if content is None or content.blob_size != os.stat(path).st_size:
        return None
    return content.blob.hex(), content.blob_size


def forget(path: str) -> None:
    """Drop the table's entry for a stub whose last name is about to be removed."""
    if table is not None and content_of(path) is not None and os.lstat(path).st_nlink == 1:
        table.unmark(path)


def has_content(path: str, root: str, content: Content) -> bool:
    """Return True if the file at `path`, a former stub, still holds the bytes of `content`.

    To get those bytes, we create a temporary stub for `content` beside `root`. Opening it makes the
    peer fill it.
    """
    assert table is not None
    table.create(copy_path := f"{root}.compared", content, os.stat(path).st_size, 0o600)
    try:
        return are_equal(path, copy_path)
    finally:
        os.unlink(copy_path)


def are_equal(path: str, other: str) -> bool:
    """Compare two files' contents, unseen by the patches that record a task's reads."""
    with open_raw(path) as first, open_raw(other) as second:
        return (
            hashlib.file_digest(first, "sha256").digest()
            == hashlib.file_digest(second, "sha256").digest()
        )


# ---- the files of the base snapshot ----


def upper_names(folder: str) -> set[str]:
    """Return the names in a folder of this worker's overlay that may differ from the snapshot.

    Those are the names in the overlay's *upper* layer, where the kernel keeps the worker's changes.
    """
    assert overlays is not None
    upper = overlays.upper(os.path.realpath(folder))
    return {*os.listdir(upper)} if exists(upper) else set()


def copy_submitted(source: str, root: str, name: str, shares: bool) -> None:
    """Create the file `name` below `root` from the file `source` of the base snapshot.

    `name` must not exist yet. In the snapshot, a large input is a stub or a symbolic link. With
    `shares`, the process gets a hard link instead of a copy. Raises GridError or OSError.
    """
    path = os.path.join(root, name)
    if table is not None and content_of(source) is not None and not can_fetch:
        # A stub stays a stub. An unpaused worker replaces it later, once it `can_fetch`.
        table.copy(source, path)
    elif shares and os.path.islink(source):
        # The symbolic link points to the machine's single copy of the input.
        _link(os.readlink(source), path, os.lstat(source).st_mtime_ns)
    elif shares:
        # There is no single copy to link to, as when an unpaused worker meets a stub. Make one.
        share_blob(source, root, name, os.stat(source).st_mode, 0)
    else:
        _copy(source, path)
        if os.path.islink(source):
            # The machine's single copy of an input may be read-only.
            os.chmod(path, os.stat(path).st_mode | stat.S_IWUSR)


def _copy(source: str, path: str) -> None:
    """Copy a file with its mode and times."""
    with FileIO(source) as file, FileIO(path, "w") as target, contextlib.ExitStack() as stack:
        offset, status, origin = 0, os.fstat(file.fileno()), file
        # An unpaused worker would read zeros from a stub, so it copies a stub's bytes from the
        # blob. It tests the descriptor, since the peer may replace the file with a stub meanwhile.
        if table is not None and is_unpaused and (content := table.content_of(file.fileno())):
            blob_path = requests.current().fetch(content.blob.hex(), content.blob_size)
            offset, origin = content.offset, stack.enter_context(FileIO(blob_path))
        copy_range(origin.fileno(), target.fileno(), offset, status.st_size)
        os.fchmod(target.fileno(), stat.S_IMODE(status.st_mode))
        os.utime(target.fileno(), ns=(status.st_atime_ns, status.st_mtime_ns))


# ---- shared files ----


def share_blob(source: str, root: str, name: str, mode: int, time_ns: int) -> None:
    """Create `name` below `root` as a shared file with the content of the file at `source`.

    The first process to ask copies `source` into the folder `SHARED`, and all link to that copy.
    `time_ns` is the file's mtime, or 0 for that of `source`. Raises OSError.
    """
    time_ns = time_ns or os.stat(source).st_mtime_ns
    # Hard links have one mode and one mtime, so files that differ in those can't share a copy.
    key = hashlib.sha256(repr((source, name, mode, time_ns)).encode()).hexdigest()
    with locked(root) as folder:
        if not exists(shared := f"{folder}/{key}"):
            _copy(source, partial := f"{folder}/partial")
            os.chmod(partial, stat.S_IMODE(mode))
            os.utime(partial, ns=(time_ns, time_ns))
            os.rename(partial, shared)
        _link(shared, os.path.join(root, name), time_ns)


def drop_unused(root: str) -> None:
    """Delete the files of `share_blob` that no process has in its folder any longer."""
    if _shared:
        with locked(root) as folder, os.scandir(folder) as entries:
            for entry in entries:
                # The only name that is left is the one in `SHARED`.
                if entry.stat().st_nlink == 1:
                    _shared.pop(entry.inode(), None)
                    os.unlink(entry.path)


@contextlib.contextmanager
def locked(sibling: str) -> Iterator[str]:
    """Lock the folder `SHARED` beside `sibling` against other processes, and yield its path."""
    os.makedirs(folder := os.path.join(os.path.dirname(sibling), SHARED), exist_ok=True)
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield folder
    finally:
        os.close(descriptor)


def _link(shared: str, path: str, time_ns: int) -> None:
    """Hard-link `path` to the machine's copy `shared`, whose unedited mtime is `time_ns`."""
    try:
        os.link(shared, path)
    except OSError:
        # Some file systems have no hard links.
        _copy(shared, path)
    else:
        status = os.stat(path)
        _shared[status.st_ino] = _Shared(shared, path, stat.S_IMODE(status.st_mode), time_ns)
        _reveal_edit(_shared[status.st_ino])


def reveal_edits() -> None:
    """Without inotify, update the mtime of each shared file that was edited but kept its mtime.

    `is_damaged` then notices the edit in every process. See `digests.py`.
    """
    if unwatched_root:
        for inode in filter(is_shared, list(_shared)):
            _reveal_edit(_shared[inode])


def _reveal_edit(file: _Shared) -> None:
    """Without inotify, set a file's mtime to now if its content has changed but its mtime not."""
    looks_unchanged = bool(unwatched_root) and os.stat(file.path).st_mtime_ns == file.time_ns
    if looks_unchanged and not digests.is_intact(unwatched_root, file.path):
        os.utime(file.path)


def has_shared() -> bool:
    """Return True if this process has linked any shared file."""
    return bool(_shared)


def is_shared(inode: int) -> bool:
    """Return True if the file with this inode is shared with other processes."""
    with contextlib.suppress(KeyError, OSError):
        # Another process may have dropped the file, and an ordinary one may have got its number.
        return os.stat(_shared[inode].path).st_ino == inode
    return False


def make_private(path: str, root: str, keeps_content: bool) -> None:
    """If `path` leads to a shared file below `root`, replace that with a file of this process.

    The new file is empty unless `keeps_content` is set. Raises OSError if it can't be written.
    """
    if not _shared or not exists(path):
        return
    path, status = os.path.realpath(path), os.stat(path)
    if not path.startswith(f"{root}/") or not is_shared(status.st_ino):
        return
    # The copy is made outside the folder, so that it is not taken for a change by the task.
    copy_path = f"{os.path.dirname(root)}/.copy-{os.path.basename(root)}"
    _copy(_shared[status.st_ino].path if keeps_content else os.devnull, copy_path)
    os.chmod(copy_path, stat.S_IMODE(status.st_mode))
    # A descriptor that is already open stays with the shared file, and will miss the write.
    if any(inode == status.st_ino for _, inode, _ in open_files(path)):
        report_stale_reader(path)
    os.rename(copy_path, path)
    on_private(path, status.st_ino)


def placed_at(inode: int) -> str:
    """Return the path at which this process has got a shared file."""
    return _shared[inode].placed


def report_stale_reader(path: str) -> None:
    fail_later(
        f"the large file {os.path.relpath(path)!r} was changed while it was open for reading, and "
        "that reader still sees the old contents: close it first, or open it for writing first"
    )


def is_damaged(inode: int, is_written: bool) -> bool:
    """Return True if this is a shared file that has been changed in place, by whichever process.

    The evidence is an mtime other than the recorded one, because every process can see that.
    `is_written` means that this process's inotify has seen a write to the file. The writer may have
    restored the mtime, so the mtime is then set to now. A changed mode is no damage, and is undone.
    """
    if not is_shared(inode):
        return False
    path, _, mode, time_ns = _shared[inode]
    if is_written:
        os.utime(path)
    status = os.stat(path)
    if stat.S_IMODE(status.st_mode) != mode:
        os.chmod(path, mode)
    return status.st_mtime_ns != time_ns
