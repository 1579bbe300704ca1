"""Detects edits that preserve a file's modification time, on a machine without inotify.

Workers may share a large file through hard links, so no edit of it may go unnoticed (see
`large_files.py`). An edit that restores the mtime changes only the content and the inode's ctime.
That time is no evidence by itself, because it also changes whenever any process links, renames or
removes the file. A new ctime therefore leads to a comparison of the content with its digest. The
job's processes on a machine share their findings, so only one of them reads the file after each
change.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import time
from typing import Final

FOLDER: Final = ".digests"
"""The folder, beside the processes' copies, that has one record for each shared file.

A record is "DIGEST CTIME": the file's first digest, and the ctime at which it last matched. That is
0 if the ctime was too recent to rule out a further edit (see `TICK_NS`).
"""
TICK_NS: Final = 100_000_000
"""File systems have coarse clocks, so a further edit may get the same change time for this long."""


def is_intact(root: str, path: str) -> bool:
    """Return True if the file at `path` has the content that it had at the machine's first call.

    `root` is this process's copy of the job's folder. Raises OSError.
    """
    os.makedirs(folder := os.path.join(os.path.dirname(root), FOLDER), exist_ok=True)
    name = hashlib.sha256(os.fsencode(path)).hexdigest()
    with open(os.open(f"{folder}/{name}", os.O_RDWR | os.O_CREAT, 0o600), "r+b") as record:
        fcntl.flock(record, fcntl.LOCK_EX)
        first_digest, _, checked_ns = record.read().partition(b" ")
        changed_ns = os.stat(path).st_ctime_ns
        if checked_ns == b"%d" % changed_ns:
            return True
        is_settled = time.time_ns() - changed_ns > TICK_NS
        with open(path, "rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest().encode()
        if first_digest not in (b"", digest):
            return False
        record.seek(0)
        record.write(b"%s %d" % (digest, changed_ns if is_settled else 0))
        record.truncate()
    return True
