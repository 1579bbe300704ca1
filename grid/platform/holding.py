"""Finds the files that this process's programs are writing, and holds those programs still.

Both need /proc. Without it, no programs are found.

A program can notice a hold only as it would notice Ctrl-Z and `fg`: a handler for SIGCONT runs, a
parent gets SIGCHLD, and a few waits such as epoll_wait return early. Callers should therefore hold
programs only if nothing else will do.
"""

from __future__ import annotations

import math
import os
import re
import signal
import threading
import time
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager, suppress
from os import listdir
from typing import Final

from grid.platform import open_filter
from grid.platform.features import HAS_PROC, O_PATH, read_kernel_file
from grid.platform.paused_call import ABI

STOP_S: Final = 2.0
"""The longest wait for one process to stop. It may be stuck in the kernel, as on a file server."""
POLL_S: Final = 0.001
OPEN_S: Final = 2.0
"""The longest wait for the calls of `open` that may be under way."""
USER_TICKS: Final = 2
"""A thread has run its own code once its user time has grown by this much. One may be rounding."""
_AT_REST: Final = re.compile(rb"\nState:\s*[TtZX]|\A\Z")
"""Matches the status of a thread that is stopped or gone."""
_FILE_CALLS: Final = tuple(b"%d " % number for number in (ABI.calls if ABI else ()))
"""A thread's file `syscall` begins like this during `open` and the other calls that are paused."""
_lock: Final = threading.Lock()
"""One thread holds the programs for a snapshot, and another in order to signal them."""


def _entries(folder: str) -> list[str]:
    with suppress(OSError):
        return listdir(folder) if HAS_PROC else []
    return []


def _of_threads(pid: int, name: str) -> list[bytes]:
    """Return the content of one of the kernel's files for each thread of a process."""
    threads = f"/proc/{pid}/task"
    return [read_kernel_file(f"{threads}/{thread}/{name}") for thread in _entries(threads)]


def children(pid: int) -> list[int]:
    """Return the children of all of a process's threads."""
    return [*map(int, b" ".join(_of_threads(pid, "children")).split())]


def _descendants(pid: int) -> Iterator[int]:
    """Yield each descendant before its children, which are looked up only afterwards."""
    for child in children(pid):
        yield child
        yield from _descendants(child)


def _open_files(pids: Iterable[int], root: str) -> Iterator[tuple[str, int]]:
    """Yield the name and the flags of each descriptor that these processes have below `root`."""
    for pid in pids:
        for fd in _entries(f"/proc/{pid}/fd"):
            with suppress(OSError):
                if (path := os.readlink(f"/proc/{pid}/fd/{fd}")).startswith(f"{root}/"):
                    facts = read_kernel_file(f"/proc/{pid}/fdinfo/{fd}")
                    if found := re.search(rb"flags:\s*(\d+)", facts):
                        yield path.removeprefix(f"{root}/"), int(found[1], 8)


def writers(root: str) -> dict[str, int]:
    """Return the flags of each file below `root` that a program has open for writing, by name."""
    found = _open_files(_descendants(os.getpid()), root)
    return {name: flags for name, flags in found if flags & os.O_ACCMODE}


def accesses(pid: int, root: str) -> Iterator[tuple[str, int]]:
    """Yield the name and the flags of each file below `root` that a process or its programs hold.

    A memory map counts as a descriptor for reading.
    """
    pids = [pid, *_descendants(pid)]
    yield from ((name, flags) for name, flags in _open_files(pids, root) if not flags & O_PATH)
    maps = os.fsdecode(b"".join(read_kernel_file(f"/proc/{each}/maps") for each in pids))
    yield from ((name, os.O_RDONLY) for name in re.findall(rf" {re.escape(root)}/(.*)", maps))


def mapped(root: str) -> list[str]:
    """Return the names of the files below `root` that a program can write through memory."""
    maps = b"".join(read_kernel_file(f"/proc/{pid}/maps") for pid in _descendants(os.getpid()))
    return re.findall(rf" rw.s .* {re.escape(root)}/(.*)", os.fsdecode(maps))


def await_opens() -> bool:
    """Wait until each `open` that a program has begun is over. Return False if that is in doubt.

    The programs notice nothing of this. A thread is past such a call once it has been seen waiting
    for something else, or has run its own code.
    """
    deadline_s = time.monotonic() + OPEN_S
    ticks_by_thread = {
        f"/proc/{pid}/task/{thread}": _ticks_if_busy(f"/proc/{pid}/task/{thread}")
        for pid in _descendants(os.getpid())
        for thread in _entries(f"/proc/{pid}/task")
    }
    for thread, ticks in ticks_by_thread.items():
        while ticks < math.inf and _ticks_if_busy(thread) < ticks + USER_TICKS:
            if time.monotonic() > deadline_s:
                return False
            time.sleep(POLL_S)
    return True


def _ticks_if_busy(thread: str) -> float:
    """Return the user time of a thread that may be inside `open`, and infinity for any other."""
    # The fields begin with the state. R is running, and D is waiting for a disk or a lock.
    fields = read_kernel_file(f"{thread}/stat").rpartition(b")")[2].split()
    call = read_kernel_file(f"{thread}/syscall")
    is_other_call = call[:1].isdigit() and not call.startswith(_FILE_CALLS)
    return int(fields[11]) if fields[:1] in ([b"R"], [b"D"]) and not is_other_call else math.inf


@contextmanager
def held(to_signal: Container[int] | None = None) -> Iterator[None]:
    """Stop all programs of this process for the `with` block, or only the processes `to_signal`.

    A parent stops before its children and continues after them, so it never finds one stopped. A
    process that was stopped already stays so.

    The stop withdraws a call that waits for the seccomp filter, which would count as an
    interruption (see `open_filter.py`). The kernel repeats that call, though, unless the process
    first runs a signal handler. The interruption is therefore excused if none is due. The processes
    `to_signal` are held between two such calls, so that a signal from the block can't fail one.
    """
    with _lock:
        may_excuse = not open_filter.has_interruptions()
        stopped: list[int] = []
        open_filter.is_holding = True
        try:
            # The second pass finds the orphans that this process has adopted during the first.
            for _ in range(2):
                for pid in _descendants(os.getpid()):
                    if (to_signal is None or pid in to_signal) and not _is_at_rest(pid):
                        stopped.append(pid)
                        _stop(pid)
                        if to_signal and may_excuse:
                            may_excuse = _complete_call(pid)
            yield
        finally:
            if may_excuse and not any(map(_would_fail_call, stopped)):
                open_filter.excuse_interruptions()
            open_filter.is_holding = False
            for pid in reversed(stopped):
                with suppress(OSError):
                    os.kill(pid, signal.SIGCONT)


def _complete_call(pid: int) -> bool:
    """Continue and stop a stopped process until its stop withdraws no call. Return False if that
    can't be reached.
    """
    deadline_s = time.monotonic() + STOP_S
    while open_filter.has_interruptions():
        if _would_fail_call(pid) or time.monotonic() > deadline_s:
            return False
        open_filter.excuse_interruptions()
        # On a busy machine, the next stop could come before the process has repeated its call, and
        # would then withdraw nothing. The process shows the repetition by waiting for the answer.
        waits = _count_waits(pid)
        with suppress(OSError):
            os.kill(pid, signal.SIGCONT)
        while _count_waits(pid) == waits and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
        _stop(pid)
    return True


def _count_waits(pid: int) -> list[bytes]:
    """Return a value that changes at each wait of the main thread, which gets the signals."""
    return re.findall(rb"\nvoluntary_ctxt_switches:.*", read_kernel_file(f"/proc/{pid}/status"))


def _is_at_rest(pid: int) -> bool:
    return all(map(_AT_REST.search, _of_threads(pid, "status")))


def _stop(pid: int) -> None:
    deadline_s = time.monotonic() + STOP_S
    with suppress(OSError):
        os.kill(pid, signal.SIGSTOP)
        while not _is_at_rest(pid) and time.monotonic() < deadline_s:
            time.sleep(POLL_S)


def _would_fail_call(pid: int) -> bool:
    """Return True if a stopped process is in a call that the filter pauses, and will run a signal
    handler when it continues.
    """
    status = read_kernel_file(f"/proc/{pid}/status")
    masks = {name: int(mask, 16) for name, mask in re.findall(rb"(ShdPnd|SigCgt):\s*(\w+)", status)}
    due = masks.get(b"ShdPnd", 0) | 1 << signal.SIGCONT - 1
    if not due & masks.get(b"SigCgt", 0):
        return False
    return any(call.startswith(_FILE_CALLS) for call in _of_threads(pid, "syscall"))
