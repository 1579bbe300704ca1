"""Replaces the process's sources of time, randomness and threads while a simulation runs.

The product's code gets the time, entropy and helper threads from the standard library. The
replacements use the values of a simulated host instead. The context variable `here` names that
host, and trio passes it from each task to the tasks that it starts.

Every peer thus has its own wall clock, boot clock and entropy, and the same seed always gives the
same run. No real source is used while `installed` is active, and all are restored afterwards.
"""

from __future__ import annotations

import contextlib
import os
import random
import secrets
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any, Protocol
from unittest.mock import patch

import trio
import trio._core._run as trio_run
import trio._path as trio_path

from grid.api.folders import changes
from grid.platform.host import BOOT_CLOCK
from grid.scheduler.output import output_files, output_search
from simulations.doubles import home_files, signatures, timers
from simulations.doubles.clock import WorldClock

EPOCH_S = 1_700_000_000.0
"""The Unix time at which every simulation begins."""


class Sources(Protocol):
    """The clocks and the random number generator of one simulated host."""

    rng: random.Random
    write_errno: int
    """The error with which writes to this host's files fail, or 0 if they succeed."""

    def wall_s(self) -> float:
        """Return the Unix time on this host's clock."""

    def boot_s(self) -> float:
        """Return a monotonic time that keeps running while the host is suspended."""

    def fsynced(self, fd: int) -> None:
        """Record that one of this host's files was synced."""


here: ContextVar[Sources | None] = ContextVar("here", default=None)
"""The host to which the running task belongs."""
thread_waits: ContextVar[list[float] | None] = ContextVar("thread_waits", default=None)
"""The durations for which the running helper thread has blocked, or None outside of a thread."""


def _now_s() -> float:
    try:
        return trio.current_time()
    except RuntimeError:
        return 0.0


def wall_s() -> float:
    """Return the Unix time on the running task's host."""
    host = here.get()
    return EPOCH_S + _now_s() if host is None else host.wall_s()


def boot_s() -> float:
    """Return CLOCK_BOOTTIME on the running task's host."""
    host = here.get()
    return _now_s() if host is None else host.boot_s()


async def inline(function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Stand in for `trio.to_thread.run_sync`, because virtual time waits for no thread.

    The caller waits afterwards for as long as the thread would have blocked.
    """
    await trio.lowlevel.checkpoint()
    waits: list[float] = []
    token = thread_waits.set(waits)
    try:
        result = function(*arguments)
    finally:
        thread_waits.reset(token)
    if waits:
        with trio.CancelScope(shield=not options.get("abandon_on_cancel")):
            await trio.sleep(sum(waits))
    return result


def _write_errno() -> int:
    host = here.get()
    return 0 if host is None else host.write_errno


def _fsync(fd: int) -> None:
    host = here.get()
    if host is not None:
        host.fsynced(fd)


def _left_in(
    *where: Any, find: Callable[..., Any] = output_search.left_in
) -> list[tuple[str, int, int, int]]:
    return [(name, mode, size, 0) for name, mode, size, _ in find(*where)]


@contextlib.contextmanager
def installed(seed: int, freezes: bool = True) -> Iterator[None]:
    """Replace all sources for the duration of the block.

    `seed` also decides trio's scheduling. `freezes` must be true for `Freezer` to work.
    """
    world = random.Random(f"world {seed}")
    real_gettime = time.clock_gettime

    def rng() -> random.Random:
        host = here.get()
        return world if host is None else host.rng

    def clock_gettime(clock: int) -> float:
        return boot_s() if clock == BOOT_CLOCK else real_gettime(clock)

    def randbytes(count: int | None = None) -> bytes:
        return rng().randbytes(32 if count is None else count)

    replaced: list[tuple[Any, str, Any]] = [
        (time, "time", wall_s),
        (time, "time_ns", lambda: int(wall_s() * 1e9)),
        (time, "monotonic", lambda: _now_s()),
        (time, "monotonic_ns", lambda: int(_now_s() * 1e9)),
        (time, "clock_gettime", clock_gettime),
        (time, "clock_gettime_ns", lambda clock: int(clock_gettime(clock) * 1e9)),
        (secrets, "token_bytes", randbytes),
        (secrets, "token_hex", lambda count=None: randbytes(count).hex()),
        (secrets, "randbits", lambda bits: rng().getrandbits(bits)),
        (os, "urandom", randbytes),
        (random, "_urandom", randbytes),
        (os, "fsync", _fsync),
        # The files are real, so their modification times would differ between runs. Use 0 instead.
        (output_files, "left_in", _left_in),
        (changes, "explicit_mtime_ns", lambda *_: 0),
        (trio.to_thread, "run_sync", inline),
        (trio_path, "run_sync", inline),
        (trio_run, "_ALLOW_DETERMINISTIC_SCHEDULING", True),
        (trio_run, "_r", random.Random(f"scheduler {seed}")),
        # trio advances a clock automatically only if it is an instance of `MockClock`.
        (trio._core, "MockClock", WorldClock),
        *home_files.replacements(_write_errno),
        *timers.SHORTCUTS,
        *signatures.SHORTCUTS,
        *([(trio_run.Runner, "reschedule", _reschedule)] if freezes else []),
    ]
    before = [(owner, name, getattr(owner, name)) for owner, name, _ in replaced]
    state = random.getstate()
    random.seed(f"global {seed}")
    for owner, name, value in replaced:
        setattr(owner, name, value)
    try:
        # A shared folder's path would enter the ids of detached jobs, and so change the run.
        with patch.dict(os.environ, GRID_SHARE=""):
            yield
    finally:
        for owner, name, value in before:
            setattr(owner, name, value)
        random.setstate(state)


# ---- a host whose tasks stand still ----


class Freezer:
    """Holds back every task of a host, as SIGSTOP or a closed lid does, until `thaw`."""

    def __init__(self) -> None:
        self.frozen = False
        self._held: list[tuple[Any, Any]] = []

    def freeze(self) -> None:
        """Stop running the host's tasks."""
        self.frozen = True

    def hold(self, task: Any, next_send: Any) -> None:
        """Remember a task that became runnable while the host was frozen."""
        self._held.append((task, next_send))

    def thaw(self) -> None:
        """Let the host's tasks run again."""
        self.frozen = False
        held, self._held = self._held, []
        for task, next_send in held:
            trio.lowlevel.reschedule(task, next_send)


_real_reschedule = trio_run.Runner.reschedule


def _reschedule(runner: Any, task: Any, next_send: Any = trio_run._NO_SEND) -> None:
    host = task.context.get(here)
    freezer = None if host is None else host.freezer
    if freezer is not None and freezer.frozen:
        task._abort_func = None
        freezer.hold(task, next_send)
    else:
        _real_reschedule(runner, task, next_send)
