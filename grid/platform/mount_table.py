"""Reads the list of this process's mounts. Without /proc, it asks the program `mount`.

None of this touches the listed file systems, so a dead file server can't block it.
"""

from __future__ import annotations

import functools
import os
import re
from typing import Final, NamedTuple

from grid.platform.features import HAS_PROC, read_kernel_file

NFS: Final = "nfs", "nfs4"
REMOTE: Final = (
    *NFS,
    "cifs",
    "smb3",
    "smbfs",
    "ceph",
    "lustre",
    "gpfs",
    "beegfs",
    "afs",
    "9p",
    "fuse.sshfs",
)
"""The types of the file systems that lie on other machines."""
MOUNT: Final = "/sbin/mount"
"""On macOS and the BSDs, this prints lines such as `nas:/lab on /Volumes/lab (nfs, nodev)`."""
DATA_VOLUME: Final = "/System/Volumes/Data"
"""On macOS, a user's folder has two paths without links, of which one has this prefix."""


class Mounted(NamedTuple):
    """One mount. `kind` is the type of its file system."""

    path: str
    kind: str
    device: str
    options: list[str]
    """The mount's own options, of which "ro" or "rw" is the first, and then its file system's."""


def read(process: int | str = "self") -> list[Mounted]:
    """Return all mounts that a process sees. One that covers another comes after it."""
    if not HAS_PROC:
        return _ask_mount()
    mounts = []
    for line in read_kernel_file(f"/proc/{process}/mountinfo").splitlines():
        row = [*map(_unescape, line.split(b" "))]
        # The columns are in proc(5): 2 is the device, 4 the mount point and 5 the mount's options.
        # The last three are the file system's type, source and options.
        mounts.append(Mounted(row[4], row[-3], row[2], f"{row[5]},{row[-1]}".split(",")))
    return mounts


@functools.cache
def _ask_mount() -> list[Mounted]:
    """Return the mounts, without devices and options, or [] if there is no such program.

    The answer is kept, so that a job's process starts no child once the user's code runs.
    """
    import subprocess

    try:
        text = os.fsdecode(subprocess.run(MOUNT, capture_output=True, check=False).stdout)
    except OSError:
        return []
    rows = re.findall(rf" on (?:{DATA_VOLUME})?(/.*) \((\w+)", text)
    return [Mounted(path, kind, "", ["rw"]) for path, kind in rows]


def _unescape(word: bytes) -> str:
    # The kernel writes a space as \040. A codec could read that, but Python imports it at its first
    # use, from a file system that may be dead by then.
    return os.fsdecode(re.sub(rb"\\([0-3][0-7]{2})", lambda code: bytes([int(code[1], 8)]), word))


def holding(path: str, mounts: list[Mounted]) -> Mounted:
    """Return the mount on which an absolute path without symbolic links lies."""
    path = path.removeprefix(DATA_VOLUME)
    above = [each for each in mounts if f"{path}/".startswith(each.path.rstrip("/") + "/")]
    unknown = Mounted("/", "", "", ["rw"])
    return max(reversed(above), key=lambda each: len(each.path), default=unknown)


def is_remote(path: str) -> bool:
    """Return True if an absolute path without symbolic links lies on another machine."""
    return holding(path, read()).kind in REMOTE
