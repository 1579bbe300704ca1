"""Facts about this process, and control over its children."""

from __future__ import annotations

import os
import re
import resource
import signal
from collections.abc import Callable
from contextlib import suppress

from grid.platform import ENVIRONMENT_AT_IMPORT
from grid.platform.features import c_function, libc, optional, read_kernel_file

_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36
_IONBF = 2


def die_with_parent() -> None:
    """Have this process killed when its parent ends. POSIX can't, so a grandparent must do it."""
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def adopt_orphans() -> None:
    """Become the parent of descendants whose own parent ends. POSIX leaves them to process 1."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def _prctl(option: int, value: int) -> None:
    if prctl := c_function("prctl"):
        import ctypes

        prctl(option, ctypes.c_ulong(value), 0, 0, 0)


def children(pid: int) -> list[int]:
    """Return the children of a process's first thread, oldest first, or [] if /proc doesn't
    tell.
    """
    return [int(word) for word in read_kernel_file(f"/proc/{pid}/task/{pid}/children").split()]


def inner_pid(pid: int) -> int:
    """Return the number that a process has in its own PID namespace, or 0 if that is not known."""
    found = re.search(rb"(?m)^NSpid:.*\b(\d+)$", read_kernel_file(f"/proc/{pid}/status"))
    return int(found[1]) if found else 0


def may_have_children() -> bool:
    """Return False if this process certainly has no children. No child's exit status is
    consumed.
    """
    try:
        if wait := optional(os, "waitid"):
            wait(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def reap(clean_up: Callable[[int], None]) -> tuple[int, int] | None:
    """Collect one child that has ended. Return its pid and exit code, or None if there is none.

    `clean_up` is called with the pid. Where possible that happens before the child is collected,
    while no other process or process group can get its number.
    """
    try:
        if wait := optional(os, "waitid"):
            if (ended := wait(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is None:
                return None
            clean_up(ended.si_pid)
            pid, status = os.waitpid(ended.si_pid, 0)
        else:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return None
            clean_up(pid)
    except ChildProcessError:
        return None
    return pid, os.waitstatus_to_exitcode(status)


def limit_allocations(
    size: int, set_limit: Callable[[int, tuple[int, int]], None] = resource.setrlimit
) -> None:
    """Have the kernel refuse this process more than `size` bytes of data; 0 lifts the limit.

    Not every kernel enforces this for mapped memory, so the peer also watches what a worker uses.
    The default argument keeps the real `setrlimit`, which a job's processes later wrap.
    """
    with suppress(OSError, ValueError):
        set_limit(resource.RLIMIT_DATA, (size or resource.RLIM_INFINITY, resource.RLIM_INFINITY))


def initial_environment() -> dict[bytes, bytes]:
    """Return the variables that this process was started with, or else had when it imported
    grid.
    """
    entries = [
        entry.partition(b"=")
        for entry in read_kernel_file("/proc/self/environ").split(b"\0")
        if entry
    ]
    return {name: value for name, _, value in entries} or dict(ENVIRONMENT_AT_IMPORT)


def umask(set_umask: Callable[[int], int] = os.umask) -> int:
    """Return the umask. POSIX tells it only by setting it, which other threads could notice.

    The default argument keeps the real `os.umask`, which a job's processes later wrap.
    """
    if found := re.search(rb"\nUmask:\s*([0-7]+)", read_kernel_file("/proc/self/status")):
        return int(found[1], 8)
    mask = set_umask(0o022)
    set_umask(mask)
    return mask


def loaded_libraries() -> list[str]:
    """Return the paths of the files that this process has mapped, or [] if /proc doesn't tell."""
    lines = read_kernel_file("/proc/self/maps").splitlines()
    return list({os.fsdecode(line.split(maxsplit=5)[5]): None for line in lines if b"/" in line})


def unbuffer_c_stdout() -> None:
    """Make what C code prints reach descriptor 1 at once."""
    import ctypes

    for name in ("stdout", "__stdoutp"):  # the second is its name on macOS and the BSDs
        with suppress(ValueError):
            libc().setvbuf(ctypes.c_void_p.in_dll(libc(), name), None, _IONBF, ctypes.c_size_t(0))
            return
