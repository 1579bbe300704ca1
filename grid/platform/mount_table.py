"""Reads the list of this process's mounts. Without /proc, the list is empty.

None of this touches a file system, so a dead file server can't block it.
"""

from __future__ import annotations

import os
import re
from typing import Final, NamedTuple

from grid.platform.features import read_kernel_file

NFS: Final = "nfs", "nfs4"
REMOTE: Final = (
    *NFS,
    "cifs",
    "smb3",
    "ceph",
    "lustre",
    "gpfs",
    "beegfs",
    "afs",
    "9p",
    "fuse.sshfs",
)
"""The types of the file systems that lie on other machines."""


class Mounted(NamedTuple):
    """One mount. `kind` is the type of its file system."""

    path: str
    kind: str
    device: str
    options: list[str]
    """The mount's own options, of which "ro" or "rw" is the first, and then its file system's."""


def read(process: int | str = "self") -> list[Mounted]:
    """Return all mounts that a process sees. One that covers another comes after it."""
    found = []
    for line in read_kernel_file(f"/proc/{process}/mountinfo").splitlines():
        row = [*map(_unescape, line.split(b" "))]
        found.append(Mounted(row[4], row[-3], row[2], f"{row[5]},{row[-1]}".split(",")))
    return found


def _unescape(word: bytes) -> str:
    # The kernel writes a space as \040. A codec could read that, but Python imports it at its first
    # use, from a file system that may be dead by then.
    return os.fsdecode(re.sub(rb"\\([0-3][0-7]{2})", lambda code: bytes([int(code[1], 8)]), word))


def holding(path: str, mounts: list[Mounted]) -> Mounted:
    """Return the mount on which an absolute path without symbolic links lies."""
    above = [each for each in mounts if f"{path}/".startswith(each.path.rstrip("/") + "/")]
    unknown = Mounted("/", "", "", ["rw"])
    return max(reversed(above), key=lambda each: len(each.path), default=unknown)
