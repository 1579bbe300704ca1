"""`grid.store` and `grid.discard`: files that a job writes and hands on, and their end."""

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
from grid.api.folders import folder
from grid.api.folders.local_copy import open_inodes
from grid.api.refs import Ref
from grid.api.session.current import current
from grid.ipc import wire

DISCARDS_MAX = 256
"""Blobs in one frame, and so in one message to a peer and one event of the log."""


def store(path: str | os.PathLike[str], *, move: bool = False) -> File:
    """Store a closed file on the grid until the job ends; return a File of the same name, which
    costs little to return or pass to tasks, and which they can read anywhere.

    The original stays, and later changes to it don't count. With `move` it is gone afterwards, and
    nothing is copied if it lay at a `grid.scratch` path. A new file that a task stores from its
    working folder doesn't also travel home as output, unless it lies under `output/`.

    Raises OSError if `path` is no readable file, GridError if there is no room for it.
    """
    source = os.path.abspath(path)
    status = os.stat(path)
    if not stat.S_ISREG(status.st_mode):
        code = errno.EISDIR if stat.S_ISDIR(status.st_mode) else errno.EINVAL
        raise OSError(code, "grid.store takes one regular file, which this is not", os.fspath(path))
    if status.st_ino in open_inodes(os.path.realpath(source)):
        _flush(status)
    session = current()
    move = move and not isinstance(path, File)  # other tasks read that path, too
    spooled = session.requests.spool_path()
    renamed = move and not os.path.islink(source) and _rename(source, spooled)
    try:
        if not renamed:
            shutil.copyfile(source, spooled)
        size = os.stat(spooled).st_size
        blob = session.requests.ask(lambda number: wire.Put(number, spooled)).text
    except BaseException:
        with contextlib.suppress(OSError):
            if renamed:
                os.rename(spooled, source)
            else:
                os.unlink(spooled)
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
    """Write out what Python has buffered for a file: `store` is easily called inside its `with`."""
    kinds = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
    for stream in [thing for thing in gc.get_objects() if type(thing) in kinds]:
        with contextlib.suppress(ValueError, AttributeError):  # it is closed, or has no descriptor
            if _is_open_on(stream.fileno(), status):
                stream.flush()


def _is_open_on(descriptor: int, status: os.stat_result) -> bool:
    return os.path.exists(descriptor) and os.path.samestat(os.fstat(descriptor), status)


def _rename(source: str, target: str) -> bool:
    try:
        os.rename(source, target)
    except OSError:  # it lies on another disk
        return False
    return True


def discard(*stored: File | Ref[Any]) -> None:
    """Free the disk space of what `store` and `put` returned, on all peers, before the job ends.

    Call it once for each, when all tasks that read it have returned. Parts stand for their whole
    file. It does nothing for inputs, nor in a task, which might run again. Raises TypeError.
    """
    blobs: list[str] = []
    parted: dict[str, None] = {}
    for each in {id(each): each for each in stored}.values():
        if isinstance(each, StoredFile):
            for source, size, _, length, _ in each.extents:
                if isinstance(source, str) and length == size:
                    blobs.append(source)
                elif isinstance(source, str):
                    parted[source] = None
        elif isinstance(each, Ref):
            blobs.append(each.name)
        elif not isinstance(each, File):
            raise TypeError(
                f"grid.discard takes Files and Refs, not a {type(each).__name__}: for many, call discard(*files)"
            )
    blobs += parted.keys() - blobs
    session = current()
    if not session.worker and session.in_process is None:
        for at in range(0, len(blobs), DISCARDS_MAX):
            session.send(wire.Discard(tuple(blobs[at : at + DISCARDS_MAX])))
