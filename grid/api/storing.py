"""`grid.store` and `grid.discard`, with which the tasks of a job pass files to each other.

`store` hands a file to the peer. The peer keeps it as a blob, and other machines fetch it on
demand. Blobs are kept until the job ends, unless the script frees them earlier with `discard`.
"""

from __future__ import annotations

import contextlib
import errno
import gc
import io
import os
import shutil
import stat
from typing import Any

from grid.api.files import File, StoredFile
from grid.api.folders import folder, large_files
from grid.api.folders.changes import open_inodes
from grid.api.refs import Ref
from grid.api.session.current import current
from grid.ipc import wire

DISCARDS_MAX = 256
"""The largest number of blobs in one `Discard` message to the peer. The peer forwards the message
to other peers and records it in the job's log. The limit keeps the forwarded message and the log
entry small.
"""


def store(path: str | os.PathLike[str], *, move: bool = False) -> File:
    """Store the file at `path` on the grid, and return a `File` that any task can read.

    The `File` has the same name as the original. It is cheap to return from a task or to pass to
    other tasks, and it stays valid until the job ends or you call `grid.discard`.

        def convert(source):
            path = grid.scratch("converted.txt")
            path.write_text(source.read_text().upper())
            return grid.store(path, move=True)

    Close the file before you store it. By default the original stays, and later changes to it don't
    affect the stored file. With `move=True` the original is removed, unless it is a `File`.

    If a task creates a file in its working folder and stores it, the file is not also returned as
    output of the job, unless it is below `output/`.

    Raises `OSError` if `path` is not a readable regular file, and `GridError` if the grid has no
    room for it.
    """
    source = os.path.abspath(path)
    status = os.stat(path)
    if not stat.S_ISREG(status.st_mode):
        code = errno.EISDIR if stat.S_ISDIR(status.st_mode) else errno.EINVAL
        raise OSError(code, "grid.store accepts only a regular file", os.fspath(path))
    if status.st_ino in open_inodes(os.path.realpath(source)):
        _flush(status)
    session = current()
    # Never remove a `grid.File`, because other tasks may read the same path.
    move = move and not isinstance(path, File)
    spool_path = session.requests.spool_path()
    # A large file that is fetched on first use has no content here to move. A file with other hard
    # links may still change.
    is_movable = status.st_nlink == 1 and large_files.content_of(source) is None
    renamed = move and is_movable and not os.path.islink(source) and _rename(source, spool_path)
    try:
        if not renamed:
            shutil.copyfile(source, spool_path)
        size = os.stat(spool_path).st_size
        blob = session.requests.ask(lambda number: wire.Put(number, spool_path)).text
    except BaseException:
        with contextlib.suppress(OSError):
            if renamed:
                os.rename(spool_path, source)
            else:
                os.unlink(spool_path)
        raise
    if move and not renamed:
        os.unlink(source)
    elif (
        not move
        and session.worker
        and folder.current is not None
        and not source.startswith(os.path.abspath("output") + "/")
    ):
        folder.current.stored(source)
    return File.from_blobs(os.path.basename(source), [(blob, size, ())])


def _flush(status: os.stat_result) -> None:
    """Flush Python's buffers for the file with this `status`.

    Users can easily call `store` inside the `with` block that writes the file. Without a flush, the
    stored file would then be incomplete.
    """
    kinds = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
    for stream in [thing for thing in gc.get_objects() if type(thing) in kinds]:
        # The stream may be closed, or may have no file descriptor.
        with contextlib.suppress(ValueError, AttributeError):
            if _is_open_on(stream.fileno(), status):
                stream.flush()


def _is_open_on(descriptor: int, status: os.stat_result) -> bool:
    return os.path.exists(descriptor) and os.path.samestat(os.fstat(descriptor), status)


def _rename(source: str, target: str) -> bool:
    try:
        os.rename(source, target)
    # The source is probably on another filesystem.
    except OSError:
        return False
    return True


def discard(*stored: File | Ref[Any]) -> None:
    """Free the disk space of stored files and objects on all machines, before the job ends.

    Each argument is a `File` from `grid.store` or a `Ref` from `grid.put`. Discard each of them
    once, after all tasks that read it have returned. Discarding a part of a file discards the whole
    file.

    The job's input files are never discarded. Calling `discard` inside a task does nothing, because
    the task might run again and need the data.

    Raises `TypeError` for any other argument. To discard a list, write `grid.discard(*files)`.
    """
    blobs: list[str] = []
    # Several arguments may be parts of one blob, which must be discarded only once.
    partial_blobs: dict[str, None] = {}
    for item in {id(item): item for item in stored}.values():
        if isinstance(item, StoredFile):
            for source, size, _, length, _ in item.extents:
                if isinstance(source, str) and length == size:
                    blobs.append(source)
                elif isinstance(source, str):
                    partial_blobs[source] = None
        elif isinstance(item, Ref):
            blobs.append(item.name)
        elif not isinstance(item, File):
            raise TypeError(
                f"grid.discard takes Files and Refs, not a {type(item).__name__}: "
                "to discard a list, call discard(*files)"
            )
    blobs += partial_blobs.keys() - blobs
    session = current()
    if not session.worker and session.in_process is None:
        for start in range(0, len(blobs), DISCARDS_MAX):
            session.send(wire.Discard(tuple(blobs[start : start + DISCARDS_MAX])))
