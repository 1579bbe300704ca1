"""Gives a job that runs without a sandbox a `$TMPDIR` of its own, as a sandbox does.

The files in a job's `$TMPDIR` are returned if it prints their paths. In the machine's own folder,
they could not be told from other programs' files, whose paths appear in the output of `ps` or `ls`.

The folder is named after the job, so a path from the script's `mkstemp` is valid on the other
machines too. It is removed only if it is empty, because it may hold a result that wasn't returned.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from grid.protocol.job import JobId

ID_BYTES: Final = 5
"""This much of the job's id is in the name, which must leave room for the path of a socket."""


@contextmanager
def held(job: JobId, parent: str) -> Iterator[str]:
    """Yield the job's folder in `parent`, or "" if it can't be created or is another user's."""
    path = os.path.join(os.path.abspath(parent), f"grid-{job[:ID_BYTES].hex()}")
    try:
        with suppress(FileExistsError):
            os.mkdir(path, 0o700)
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    except OSError:
        yield ""
        return
    try:
        yield path if _lock_if_ours(fd, path) else ""
    finally:
        # The lock is refused while another workspace of the job, perhaps another peer's, is open.
        with suppress(OSError):
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.rmdir(path)
        os.close(fd)


def _lock_if_ours(fd: int, path: str) -> bool:
    """Protect the open folder from removal. Return False if it is gone or is another user's."""
    with suppress(OSError):
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        status = os.fstat(fd)
        return status.st_uid == os.geteuid() and os.path.samestat(status, os.lstat(path))
    return False
