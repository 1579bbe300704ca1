"""Inspects the current process and controls its child processes.

Most functions use /proc or `prctl` on Linux. Each docstring says what happens on a system that
lacks them.
"""

from __future__ import annotations

import os
import posix
import re
import resource
import select
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from os import close  # The grid patches `os.close`, to check a worker's streams after each call.

from grid.platform import ENVIRONMENT_AT_IMPORT
from grid.platform.features import c_function, libc, optional, read_kernel_file

NOT_FOUND = 127
NOT_RUNNABLE = 126
TIMED_OUT = 124
"""These exit statuses have the same meanings as in a shell and in timeout(1)."""
_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36
_IONBF = 2
_waitid = optional(os, "waitid")
_RLIMIT_LOCKS = 10
"""A resource limit that Linux stores and passes on to children, but hasn't enforced since 2.4."""


def die_with_parent() -> None:
    """Ask the kernel to kill this process when its parent ends.

    On systems other than Linux this does nothing, so the caller must arrange for another process to
    kill this one.
    """
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def adopt_orphans() -> None:
    """Make this process the new parent of any descendant whose own parent ends.

    On systems other than Linux this does nothing, and process 1 adopts such descendants.
    """
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def _prctl(option: int, value: int) -> None:
    if prctl := c_function("prctl"):
        import ctypes

        prctl(option, ctypes.c_ulong(value), 0, 0, 0)


def children(pid: int) -> list[int]:
    """Return the children of a process's main thread, oldest first. Return [] if /proc doesn't list
    them.
    """
    return [int(word) for word in read_kernel_file(f"/proc/{pid}/task/{pid}/children").split()]


def _is_only_child(pid: int) -> bool:
    """Return True if /proc shows that no thread of this process has any other child."""
    with suppress(OSError):
        threads = posix.listdir("/proc/self/task")  # The grid watches `os.listdir`.
        lists = (read_kernel_file(f"/proc/self/task/{each}/children") for each in threads)
        return [int(word) for text in lists for word in text.split()] == [pid]
    return False


def groups_of(pids: list[int]) -> list[int]:
    """Return the process groups of these processes and of their descendants.

    Programs such as timeout(1) start groups of their own. Without /proc, those are not found.
    """
    groups = []
    pending_pids = [*pids]
    while pending_pids:
        pid = pending_pids.pop()
        pending_pids += children(pid)
        with suppress(OSError):
            groups.append(os.getpgid(pid))
    return [*dict.fromkeys(groups)]


def set_mark(mark: int) -> None:
    """Mark this process and all its future descendants with a positive number, for `mark_of`.

    The mark survives `exec`, a new session and a new environment. On systems other than Linux this
    does nothing.
    """
    if optional(resource, "prlimit"):
        with suppress(OSError, ValueError):
            resource.setrlimit(_RLIMIT_LOCKS, (mark, mark))


def mark_of(pid: int) -> int | None:
    """Return the number that a process has from `set_mark`, or None if it has none."""
    with suppress(OSError):
        if (prlimit := optional(resource, "prlimit")) and (
            mark := prlimit(pid, _RLIMIT_LOCKS)[1]
        ) > 0:
            return int(mark)
    return None


def inner_pid(pid: int) -> int:
    """Return the id that a process has in its own PID namespace, or 0 if that id is unknown."""
    found = re.search(rb"(?m)^NSpid:.*\b(\d+)$", read_kernel_file(f"/proc/{pid}/status"))
    return int(found[1]) if found else 0


def wait_for_exit(pid: int, timeout_s: float) -> bool:
    """Wait until a child has ended or the time is up, without reaping the child.

    Return False at once if the system can't do that. The caller must then poll.
    """
    if (open_process := optional(os, "pidfd_open")) is None:
        return False
    try:
        descriptor = open_process(pid)
    except OSError:
        return False
    try:
        poll = select.poll()
        poll.register(descriptor, select.POLLIN)
        poll.poll(1000 * timeout_s)
    finally:
        close(descriptor)
    return True


def may_have_children() -> bool:
    """Return False if this process certainly has no children, and True otherwise.

    The check does not consume any child's exit status.
    """
    try:
        if _waitid:
            _waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def children_state(ignored_pid: int | None = None) -> tuple[int, bool]:
    """Return a number that grows whenever a child is reaped, and True if a child still exists.

    The second value is False on a system that can't tell. Where /proc lists the children, the one
    with `ignored_pid` doesn't count.
    """
    has_children = _waitid is not None and may_have_children()
    if has_children and ignored_pid:
        has_children = not _is_only_child(ignored_pid)
    # The page faults of a child are added here when it is reaped, and every process has some. They
    # are read last, so that a child which another thread reaps meanwhile shows in one of the two.
    return resource.getrusage(resource.RUSAGE_CHILDREN).ru_minflt, has_children


def reap(clean_up: Callable[[int], None]) -> tuple[int, int] | None:
    """Reap one child that has ended. Return its pid and exit code, or None if no child has ended.

    `clean_up` is called with the pid. Where `os.waitid` exists, the call happens before the child
    is reaped, so the pid can't yet have been reused for another process or process group.
    """
    try:
        ended = _waitid and _waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        if _waitid and not ended:
            return None
        # macOS also reports a child that is only stopped, and keeps doing so in place of others.
        if ended and ended.si_code in (os.CLD_EXITED, os.CLD_KILLED, os.CLD_DUMPED):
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
    """Ask the kernel to limit this process's data memory to `size` bytes. A size of 0 removes the
    limit.

    Not every kernel enforces the limit for mapped memory, so the peer also monitors the memory of
    its workers.

    The grid patches `setrlimit` in a job's processes. The parameter `set_limit` exists so that its
    default value holds on to the unpatched function.
    """
    with suppress(OSError, ValueError):
        set_limit(resource.RLIMIT_DATA, (size or resource.RLIM_INFINITY, resource.RLIM_INFINITY))


def initial_environment() -> dict[bytes, bytes]:
    """Return the environment with which this process was started.

    Without /proc, return the environment at the time when grid was imported.
    """
    entries = [
        entry.partition(b"=")
        for entry in read_kernel_file("/proc/self/environ").split(b"\0")
        if entry
    ]
    return {name: value for name, _, value in entries} or dict(ENVIRONMENT_AT_IMPORT)


def umask(set_umask: Callable[[int], int] = os.umask) -> int:
    """Return this process's umask.

    POSIX can read the umask only by changing it briefly, which could affect other threads, so /proc
    is tried first.

    The grid patches `os.umask` in a job's processes. The parameter `set_umask` exists so that its
    default value holds on to the unpatched function.
    """
    if found := re.search(rb"\nUmask:\s*([0-7]+)", read_kernel_file("/proc/self/status")):
        return int(found[1], 8)
    mask = set_umask(0o022)
    set_umask(mask)
    return mask


def loaded_libraries() -> list[str]:
    """Return the paths of the files that this process has mapped, or [] if /proc is unavailable."""
    lines = read_kernel_file("/proc/self/maps").splitlines()
    return list({os.fsdecode(line.split(maxsplit=5)[5]): None for line in lines if b"/" in line})


def unbuffer_c_stdout() -> None:
    """Turn off the buffering of the C library's stdout, so that C code's output appears at once."""
    import ctypes

    # macOS and the BSDs call the variable `__stdoutp`.
    for name in ("stdout", "__stdoutp"):
        with suppress(ValueError):
            libc().setvbuf(ctypes.c_void_p.in_dll(libc(), name), None, _IONBF, ctypes.c_size_t(0))
            return


def own_cpu_us() -> int:
    """Return the CPU time that this process and its ended subprocesses have used."""
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    return int((time.process_time() + ended.ru_utime + ended.ru_stime) * 1e6)


class OwnUsage:
    """Measures the resources that this process and its ended subprocesses use."""

    def __init__(self) -> None:
        self._cpu_us = self._peak_bytes = 0
        self.take()

    def take(self) -> tuple[int, int]:
        """Return the microseconds of CPU time since the last call, and the peak memory.

        The system keeps only the peak of a process's whole life. The second value is therefore 0
        unless that peak was reached since the last call.
        """
        self_usage = resource.getrusage(resource.RUSAGE_SELF)
        children_usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        cpu_us = int(
            (
                self_usage.ru_utime
                + self_usage.ru_stime
                + children_usage.ru_utime
                + children_usage.ru_stime
            )
            * 1e6
        )
        # macOS counts bytes, and other systems count KiB.
        peak_bytes = max(self_usage.ru_maxrss, children_usage.ru_maxrss) << (
            0 if sys.platform == "darwin" else 10
        )
        used = cpu_us - self._cpu_us, peak_bytes if peak_bytes > self._peak_bytes else 0
        self._cpu_us = cpu_us
        self._peak_bytes = peak_bytes
        return used
