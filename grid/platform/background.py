"""Finds the programs that a shell leaves in the background. Without /proc, it finds none."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterable, Iterator
from contextlib import suppress

from grid.platform import holding
from grid.platform.features import read_kernel_file


def name_of(pid: int) -> str:
    """Return a name such as "python train.py", or "" if the process has ended.

    Other arguments are left out, because they may hold a password.
    """
    program, *arguments = os.fsdecode(read_kernel_file(f"/proc/{pid}/cmdline")).split("\0")
    scripts = [word for word in arguments if re.fullmatch(r"[\w./-]+\.(py|sh|R|jl)", word)]
    return " ".join(map(os.path.basename, [program, *scripts[:1]]))


def under_nohup(roots: Iterable[int]) -> Iterator[str]:
    """Yield the names of the topmost programs in these trees that mean to outlive a terminal."""
    for pid in roots:
        # A program such as torchrun replaces the setting of nohup with a handler. It is then known
        # by its stdin, which nohup has taken off the terminal.
        is_immune = _has_sighup(pid, b"SigIgn") or (_has_sighup(pid, b"SigCgt") and _is_deaf(pid))
        if is_immune and (name := name_of(pid)):
            yield name
        else:
            yield from under_nohup(holding.children(pid))


def _has_sighup(pid: int, mask: bytes) -> bool:
    found = re.search(mask + rb":\s*(\w+)", read_kernel_file(f"/proc/{pid}/status"))
    return bool(found and int(found[1], 16) & 1 << signal.SIGHUP - 1)


def _is_deaf(pid: int) -> bool:
    with suppress(OSError):
        return os.readlink(f"/proc/{pid}/fd/0") == os.devnull
    return False
