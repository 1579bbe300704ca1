"""The watch over one sandbox: memory, processes, cores and disk of all that runs in it.

Rules:
- it looks from outside, in threads, and needs no help from the sandbox, not even to end it;
- a job is over its limit for as long as one look takes, except where the kernel holds it;
- what costs much to measure is measured only when the machine's own totals say that it may matter;
- no count finds everything, so sandboxes end when the machine runs out. No job is blamed for that.
"""

from __future__ import annotations

import gc
import math
import os
import signal
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, Protocol, TypeVar

import trio

from grid.platform import capacity, memory, resources
from grid.protocol.errors import PeerError
from grid.storage import trees
from grid.worker.processes.process import Child
from grid.worker.sandbox import kernel, usage

T = TypeVar("T")

LOOK_S: Final = 0.25
LOOK_S_MAX: Final = 1.0
"""Between two looks; in that range a hundredth of a core is spent on them."""
RECOUNT_S: Final = 10.0
"""Between two costly counts of a job's memory at most, while the machine has lost too little for it
to be over.
"""
WALK_S: Final = 30.0
"""Between two counts of a job's files at most: others may free as much as it takes."""
DENIALS_MAX: Final = 8
"""Counts in a row that fail because a job locks a folder again just after it was unlocked."""
RELIEF_S: Final = 2.0
"""For a process that was ended to give its memory back."""
END_S_MAX: Final = 60.0
"""For killed processes to leave their cgroup: the kernel takes seconds to free a large one."""
MEMORY_SHARE: Final = 0.9
DISK_SHARE: Final = 0.9
"""Of the machine's memory, and of the disk's free space as the job begins, unless the user says."""
AVAILABLE_SHARE_LOW: Final = 0.06
"""Of the machine's memory. Below it, a job that may hide much is ended, before the pool ends
others' large workers.
"""
AVAILABLE_SHARE_MIN: Final = 0.03
"""If it stays below this, the pool has ended workers in vain, and every sandbox goes."""
OVERHEAD_BYTES: Final = 256 << 20
"""Beyond what tasks may use: the fork server and a small script."""
PEER_BYTES: Final = 512 << 20
"""By so much, and half of the job's limit, a job may make the peer itself grow."""
GROWTH_PER_BYTE_MAX: Final = 500
"""Two bytes of a frame can declare a segment, which takes the peer about a thousand."""
FREE_BYTES_MIN: Final = 1 << 30
WRITTEN_BYTES_MAX: Final = 64 << 20
"""What a job may write while the disk is nearly full."""
RUNNING_PER_CORE_MAX: Final = 16
"""A job with more busy threads gets the lowest priority, or the peer would miss its heartbeats."""


class LimitError(PeerError):
    """A job took more of this machine than it may."""

    code = "limit"


@dataclass(frozen=True)
class Limits:
    """What each job may take of the machine of this name. None: the default."""

    name: str
    memory_bytes: int | None = None
    scratch_bytes: int | None = None
    processes: int | None = None
    """Threads count, too."""
    cores: int | None = None
    cgroup: Path | None = None

    @property
    def threads_max(self) -> int:
        """`processes`, or its default."""
        return self.processes or 4096 + 128 * capacity.cpus()

    @property
    def pid_max(self) -> int:
        """How many process ids a sandbox gets: ample, so that they seldom repeat. 0: all, as that
        is needless or impossible.
        """
        return (
            0
            if os.getuid() or self.cgroup or kernel.LINUX < (6, 14)
            else min(1024 + 3 * self.threads_max, 1 << 22)
        )


def take_limits(limits: Limits) -> Limits:
    """Keep this process, and all that it starts, to its cores. Return the limits with its cgroup,
    if it has one.
    """
    if limits.cores:
        capacity.pin_to_cores(limits.cores)
    return replace(limits, cgroup=kernel.take_cgroup(kernel.own_cgroup()))


class Watched(Protocol):
    """The processes of one job, which are in one sandbox or two."""

    @property
    def pids(self) -> Sequence[int]:
        """The outermost process of each sandbox that is running."""

    @property
    def children(self) -> Sequence[Child]:
        """Those that talk to the peer."""


class Watch:
    """folder: holds all that the processes can write to."""

    def __init__(self, limits: Limits, watched: Watched, folder: Path) -> None:
        self._limits = limits
        self._watched = watched
        self._folder = folder
        self._free = usage.free_bytes(folder)
        self._free_min = min(FREE_BYTES_MIN, self._free[0] // 20)
        self._disk_max = limits.scratch_bytes or max(
            WRITTEN_BYTES_MAX, int(DISK_SHARE * self._free[0])
        )
        given = limits.memory_bytes
        self._memory_max = (
            given + OVERHEAD_BYTES if given else int(MEMORY_SHARE * resources.machine_bytes()[0])
        )
        self._threads_max = limits.threads_max
        # The kernel's limits are a little higher, so that the watch can tell the user what
        # happened.
        higher = self._memory_max * 17 // 16, self._threads_max + 16
        self._cgroup = kernel.Cgroup(limits.cgroup, *higher) if limits.cgroup else None
        self._threads: usage.Threads = {}
        self._counts = usage.Memory()
        self._limiter = trio.CapacityLimiter(4)
        self._written: int | None = None
        self._denials = 0
        self._oom_since_s = math.inf

    async def run(self, exceeded: Callable[[LimitError], None]) -> None:
        """Watch until a limit is exceeded; then kill all of the processes and say so."""
        try:
            await self._run(exceeded)
        finally:
            if self._cgroup is not None and not self._cgroup.remove():
                self._kill()
                with trio.CancelScope(deadline=trio.current_time() + END_S_MAX, shield=True):
                    while not self._cgroup.remove():  # noqa: ASYNC110
                        await trio.sleep(LOOK_S / 10)

    async def confine(self) -> None:
        """Put the kernel's limits on a sandbox that has just started, before the job's code runs in
        it.
        """
        roots = self._watched.pids
        await self._in_thread(lambda: self._restrict(roots, list(self._threads_below(roots))))

    def take_oom_kill(self) -> bool:
        """Return True if the cgroup's limit explains why a worker was killed just now.

        That worker's task then answers for the event, and the job goes on.
        """
        return self._cgroup is not None and self._cgroup.acknowledge_oom()

    def _threads_below(self, roots: Sequence[int]) -> usage.Threads:
        return {
            pid: own
            for root in roots
            for pid, own in usage.threads_below(root, self._threads_max).items()
        }

    async def _run(self, exceeded: Callable[[LimitError], None]) -> None:
        async with trio.open_nursery() as nursery:

            async def until(loop: Callable[[], Awaitable[None]]) -> None:
                try:
                    await loop()
                except (LimitError, OSError) as error:
                    if not nursery.cancel_scope.cancel_called:
                        nursery.cancel_scope.cancel()
                        self._kill()
                        exceeded(
                            error
                            if isinstance(error, LimitError)
                            else LimitError(f"the job can't be watched: {error}")
                        )

            for loop in (
                self._watch_processes,
                self._watch_memory,
                self._watch_machine,
                self._watch_disk,
                self._watch_peer,
            ):
                nursery.start_soon(until, loop)

    def _kill(self) -> None:
        for root in self._watched.pids:
            # with the sandbox's first process, the kernel ends all
            for pid in usage.threads_below(root, 1):
                with suppress(OSError):
                    os.kill(pid, signal.SIGKILL)

    def _error(self, what: str, option: str) -> LimitError:
        return LimitError(
            f"the job {what} on {self._limits.name}: to allow more there, use grid leave; grid join -d {option}"
        )

    async def _in_thread(
        self, look: Callable[..., T], *arguments: object, pause_s_max: float = LOOK_S_MAX
    ) -> tuple[T, float]:
        """Return what a look finds, and the pause that it has earned."""

        def timed() -> tuple[T, float]:
            began_s = time.thread_time()
            return look(*arguments), min(
                max(LOOK_S, 200 * (time.thread_time() - began_s)), pause_s_max
            )

        return await trio.to_thread.run_sync(timed, limiter=self._limiter, abandon_on_cancel=True)

    async def _watch_processes(self) -> None:
        await trio.lowlevel.checkpoint()  # the sandbox starts
        while True:
            _, pause_s = await self._in_thread(self._look, self._watched.pids)
            await trio.sleep(pause_s)

    async def _watch_memory(self) -> None:
        """Apart from the other looks, since a job can make this one slow."""
        relieved_s, pause_s, due_s, at_most, available = math.inf, LOOK_S, -math.inf, 0, 0
        while True:
            await trio.sleep(min(pause_s, LOOK_S_MAX))
            short = _is_short(AVAILABLE_SHARE_LOW)
            before, available = available, resources.machine_bytes()[1]
            at_most += max(0, before - available)
            if at_most <= self._memory_max and not short and trio.current_time() < due_s:
                continue
            used, pause_s = await self._in_thread(
                self._memory, 0 if short else self._memory_max, pause_s_max=RECOUNT_S
            )
            at_most, due_s = used.size, trio.current_time() + pause_s - LOOK_S_MAX
            if used.size <= self._memory_max:
                relieved_s = math.inf
                if (
                    short
                    and not used.exact
                    and sum(usage.ownerless_bytes()) > resources.machine_bytes()[0] // 4
                ):
                    self._make_room()
            elif relieved_s == math.inf and self._relieve(used.size - self._memory_max):
                relieved_s = trio.current_time()
            elif not 0 <= trio.current_time() - relieved_s < RELIEF_S:
                raise self._memory_error()

    def _memory(self, exact_above: int) -> usage.Used:
        if self._cgroup is not None:
            # If the kernel has killed a worker, the report of its end acknowledges the event soon.
            self._oom_since_s = (
                min(self._oom_since_s, time.monotonic())
                if self._cgroup.ran_out_of_memory()
                else math.inf
            )
            if time.monotonic() - self._oom_since_s >= RELIEF_S:
                raise self._memory_error()
            if size := self._cgroup.memory_bytes():
                return usage.Used(size)
        began_s = time.thread_time()
        used = self._counts.count(self._threads, exact_above)
        if used.size > self._memory_max and time.thread_time() - began_s < usage.HANDLES_S_MAX:
            # For a moment, a program that is being started has all of its parent's pages.
            return self._counts.count(self._threads, exact_above)
        return used

    def _memory_error(self) -> LimitError:
        given = self._limits.memory_bytes
        parts = (
            f" (the limit of {_size(given)}, and {_size(OVERHEAD_BYTES)} for Python itself)"
            if given
            else ""
        )
        return self._error(
            f"used more than {_size(self._memory_max)} of memory{parts}", "--memory SIZE"
        )

    async def _watch_machine(self) -> None:
        enough_s = trio.current_time()
        while True:
            await trio.sleep(LOOK_S)
            if not _is_short(AVAILABLE_SHARE_MIN):
                enough_s = trio.current_time()
            elif trio.current_time() - enough_s > RELIEF_S:
                enough_s = trio.current_time()
                self._make_room()

    def _make_room(self) -> None:
        """End the sandbox, which frees whatever it has hidden. The job may start another."""
        for child in self._watched.children:
            child.kill(
                "memory" if child.role == "driver" else f"{self._limits.name} ran out of memory"
            )
        self._kill()

    def _relieve(self, excess_bytes: int) -> bool:
        """End workers if that frees enough for the job to go on, and return True if it does.

        One large worker is preferred. Without one, many workers may each have leaked a little.
        Those that have run earlier tasks go, largest first, and their tasks run again in fresh
        workers.
        """
        least = max(excess_bytes, self._memory_max // 4)
        workers = [child for child in self._watched.children if child.role == "worker"]
        chosen: list[Child] = []
        for child in sorted(workers, key=lambda child: -child.used_bytes):
            if child.reused or child.used_bytes >= least:
                chosen.append(child)
            if sum(each.used_bytes for each in chosen) >= least:
                for each in chosen:
                    each.kill("memory")
                return True
        return False

    def _look(self, roots: Sequence[int]) -> None:
        threads = self._threads_below(roots)
        if sum(map(len, threads.values())) > self._threads_max:
            raise self._error(
                f"had more than {self._threads_max} processes and threads", "--processes N"
            )
        self._restrict(roots, [pid for pid in threads if pid not in self._threads])
        self._threads = threads
        self._check_cores(threads)
        self._check_free_disk(threads)

    def _restrict(self, roots: Sequence[int], pids: list[int]) -> None:
        for pid in pids:
            if pid not in roots:  # it is outside, where all of the user's processes would count
                # a memfd is a file, too
                kernel.restrict(pid, max(self._disk_max, self._memory_max), self._threads_max + 16)
        if self._cgroup is not None:
            self._cgroup.add(pids)

    def _check_cores(self, threads: usage.Threads) -> None:
        every, cores = (
            [thread for own in threads.values() for thread in own],
            capacity.allowed_cores(),
        )
        running_max = RUNNING_PER_CORE_MAX * len(cores)
        crowds = len(every) > running_max and usage.running(threads) > running_max
        for thread in every:
            with suppress(OSError):
                if crowds:
                    os.setpriority(os.PRIO_PROCESS, thread, 19)
                if self._limits.cores and not capacity.allowed_cores(thread) <= cores:
                    raise self._error(
                        f"took other cores than the {len(cores)} that it may use", "--cores N"
                    )

    def _check_free_disk(self, threads: usage.Threads) -> None:
        if usage.free_bytes(self._folder)[0] >= self._free_min:
            self._written = None
        elif self._written is None:
            self._written = usage.written_bytes(threads)
        elif usage.written_bytes(threads) - self._written > WRITTEN_BYTES_MAX:
            raise self._full_error("went on writing")

    def _full_error(self, what: str) -> LimitError:
        return LimitError(
            f"the job {what} when the disk of {self._limits.name} was nearly full: free some space"
        )

    async def _watch_disk(self) -> None:
        at_most, due_s = 0, trio.current_time() + LOOK_S_MAX
        while True:
            await trio.sleep(LOOK_S)
            before, self._free = self._free, usage.free_bytes(self._folder)
            at_most += sum(max(0, old - new) for old, new in zip(before, self._free, strict=True))
            if at_most > self._disk_max or trio.current_time() > due_s:
                at_most, pause_s = await self._in_thread(self._count_files, pause_s_max=WALK_S)
                due_s = trio.current_time() + max(LOOK_S_MAX, pause_s)

    def _count_files(self) -> int:
        # The default is a share of what was free with the inputs in place.
        skipped = ("lent/",) if self._limits.scratch_bytes else ("lent/", "inputs/")
        try:
            used, exact = usage.disk(self._folder, self._threads, self._disk_max, skipped)
        except trees.TooDeepError as error:
            raise LimitError(f"the job's {error} on {self._limits.name}") from None
        except OSError as error:
            self._denials += isinstance(error, PermissionError)
            if self._denials >= DENIALS_MAX:
                raise LimitError(
                    f"the job kept its files on {self._limits.name} from being counted by locking folders"
                ) from None
            return self._disk_max + 1  # count again at once
        self._denials = 0
        if used > self._disk_max:
            raise self._error(f"had more than {_size(self._disk_max)} of files", "--scratch SIZE")
        if not exact and self._free[0] < self._free_min:
            raise self._full_error("held removed files of unknown size")
        return used

    async def _watch_peer(self) -> None:
        """Charge the job with the peer's own growth, as far as what it has sent lately can explain
        that.

        This bounds every table that its frames can fill: functions, stages, pages, answers that it
        doesn't read.
        """
        charged, credit, size = 0, 0, resources.own_bytes(os.getpid())
        allowed = PEER_BYTES + self._memory_max // 2
        while charged <= allowed:
            before = {child: child.received_bytes for child in self._watched.children}
            await trio.sleep(LOOK_S)
            before = dict.fromkeys(self._watched.children, 0) | before
            sent = sum(child.received_bytes - count for child, count in before.items())
            grown = resources.own_bytes(os.getpid()) - size
            size, credit = size + grown, credit // 2 + GROWTH_PER_BYTE_MAX * sent
            charged = max(0, charged + min(grown, credit))
        raise self._error(
            f"sent calls and requests that took more than {_size(allowed)} of memory",
            "--memory SIZE",
        )


async def shrink() -> None:
    """Give back the memory that a job made this process take, as its tables go. The next job could
    add to it.
    """
    for pause_s in (1, 4, 16):
        await trio.sleep(pause_s)
        gc.collect()
        memory.release_freed_memory()


def _is_short(share: float) -> bool:
    total, available = resources.machine_bytes()
    return available < share * total


def _size(count: int) -> str:
    return f"{count / (1 << 30):.1f} GiB" if count >= 1 << 30 else f"{count >> 20} MiB"
