"""Revalidates the caches of an NFS client, so that it sees what other machines have written.

As nfs(5) explains, a client remembers the attributes of files and folders for up to `acregmax` and
`acdirmax` seconds. It trusts a folder's listing, its names and its missing names for as long as it
believes that the folder is unchanged. Only opening a file is sure to ask the server. Without
privileges, these caches can't be emptied, and nothing tells which files another machine has
changed. There are thus two ways to be up to date, and `refresh` takes the one that ends sooner:
asking the server about every file, and waiting until all that is cached has expired. Only
Linux can ask, so other systems always wait.
"""

from __future__ import annotations

import os
import stat
import time
from contextlib import suppress
from os import listdir, readlink  # A script may replace these, and the grid observes them.
from typing import Final

from grid.platform import mount_table
from grid.platform.features import c_function

CACHE_S: Final = 60
"""The default of `acregmax` and `acdirmax`. The list of mounts leaves it out."""
_AT_FDCWD, _STATX_BASIC_STATS, _STATX_BYTES, _MODE_INDEX = -100, 0x7FF, 256, 14
"""`_MODE_INDEX` is the position of `stx_mode` in a `struct statx` that is read as 16-bit words."""
_ASK_SERVER: Final = 0x2000 | 0x800 | 0x100
"""AT_STATX_FORCE_SYNC, AT_NO_AUTOMOUNT and AT_SYMLINK_NOFOLLOW."""


def is_mounted_at(folder: str) -> bool:
    """Return True if a folder lies on NFS. Its path must be absolute, and without links."""
    return mount_table.holding(folder, mount_table.read()).kind in mount_table.NFS


def refresh(folder: str, skipped: str) -> None:
    """Return once nothing that is cached about the tree in `folder` is older than this call.

    The tree includes the writable NFS folders to which its links lead, but no folder whose name
    begins with `skipped`. A folder that is not on NFS is left alone.
    """
    mounts = mount_table.read()
    if (mount := mount_table.holding(folder, mounts)).kind not in mount_table.NFS:
        return
    options = dict(option.partition("=")[::2] for option in mount.options)
    cache_s = max(int(options.get(name, CACHE_S)) for name in ("acregmax", "acdirmax"))
    expiry_s = time.monotonic() + cache_s
    # Opening a file would do too, but closing it would release the process's locks on it.
    if (statx := c_function("statx")) is None:
        time.sleep(cache_s)
        return
    import ctypes

    statx_result = (ctypes.c_uint16 * (_STATX_BYTES // 2))()
    pending = [folder]
    roots = {folder}
    while pending and time.monotonic() < expiry_s:
        path = pending.pop()
        if statx(_AT_FDCWD, os.fsencode(path), _ASK_SERVER, _STATX_BASIC_STATS, statx_result):
            continue
        with suppress(OSError):
            if stat.S_ISDIR(statx_result[_MODE_INDEX]):
                pending += [
                    f"{path}/{name}" for name in listdir(path) if not name.startswith(skipped)
                ]
            elif stat.S_ISLNK(statx_result[_MODE_INDEX]):
                target = os.path.normpath(os.path.join(os.path.dirname(path), readlink(path)))
                target_mount = mount_table.holding(target, mounts)
                is_new = target not in roots and not target.startswith(f"{folder}/")
                if (
                    is_new
                    and target_mount.kind in mount_table.NFS
                    and target_mount.options[0] == "rw"
                ):
                    roots.add(target)
                    pending.append(target)
