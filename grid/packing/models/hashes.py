"""Hashes the files in the user's Hugging Face cache, and remembers the hashes of the large ones.

The hub's own hashes are of no use here, because the grid names its blobs by BLAKE3. A remembered
hash is valid for as long as the file's inode, size and times are unchanged.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from pathlib import Path
from typing import Final

import platformdirs
from blake3 import blake3

READ_BYTES: Final = 1 << 20
"""The size of one read. A file up to this size is hashed each time, which takes a millisecond."""
REMEMBERED_MAX: Final = 2000
"""The number of hashes that are kept. Even the largest models have only a few hundred files."""


def hash_of(path: Path) -> str:
    """Return the name of the blob with the file's content, in hex. Raises OSError."""
    status = path.stat()
    if status.st_size <= READ_BYTES:
        return _compute(path)
    folder = platformdirs.user_cache_path("peergrid") / "hashes"
    identity = status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
    # A record is a symbolic link whose target is the hash, because a link appears atomically.
    record = folder / "-".join(map(str, identity))
    with contextlib.suppress(OSError):
        return os.readlink(record)
    found = _compute(path)
    # A cache that can't be written only makes the next submission slower.
    with contextlib.suppress(OSError):
        folder.mkdir(parents=True, exist_ok=True)
        record.symlink_to(found)
        records = sorted(folder.iterdir(), key=lambda each: each.lstat().st_mtime)
        for old in records[:-REMEMBERED_MAX]:
            old.unlink()
    return found


def _compute(path: Path) -> str:
    with path.open("rb", buffering=0) as file:
        return hashlib.file_digest(file, blake3).hexdigest()  # type: ignore[arg-type]
