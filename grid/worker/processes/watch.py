"""Enforces a sandboxed job's limits on memory, processes, cores and disk space.

The peer runs a `Watch` for each job, and for each sandboxed installation of packages. The watch
polls the processes' use of resources, and kills them all if they exceed a limit.

- The job is untrusted. The watch measures it from outside, in threads, and can kill it without its
  cooperation.
- A job can exceed a limit until the next measurement, unless the kernel enforces that limit too
  (see `sandbox/kernel.py`).
- Some measurements are expensive. They normally run only occasionally. They also run if the
  machine's free memory or disk space drops so far that the job could be over its limit.
- Measurements are rare while the job is too far from a limit to reach it before the next one.
- A job can hold memory that no measurement finds. If the machine runs out of memory, sandboxes are
  therefore killed even if they seem to be within their limits. Their jobs may start new sandboxes.

Five loops run side by side, so that a slow measurement delays no other check:

    _watch_processes  the job's threads and cores, and its writes to a nearly full disk
    _watch_memory     the job's memory
    _watch_machine    the machine's available memory
    _watch_disk       the size of the job's files
    _watch_peer       the memory that the job's messages take in the peer itself

The loops for the job's memory and files avoid most measurements by keeping an upper estimate. If a
job had 2 GiB when it was measured, and the machine has lost 1 GiB of available memory since, we
assume 3 GiB. Under a limit of 8 GiB, that calls for no early measurement.
"""

from __future__ import annotations

import functools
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

from dht.ticks import next_tick
from grid.ipc.attempts import Cause
from grid.ipc.phrases import format_limit
from grid.platform import capacity, memory, resources
from grid.platform.features import KERNEL_VERSION
from grid.platform.notifications import MEASURING
from grid.protocol.errors import PeerError
from grid.storage import trees
from grid.storage.disk_health import DiskError
from grid.worker.processes import low_priority
from grid.worker.processes.process import Child
from grid.worker.sandbox import kernel, usage

T = TypeVar("T")

POLL_S: Final = 0.25
"""The interval between the cheap measurements of something that is near its limit."""
POLL_S_MAX: Final = 1.0
"""The interval between the cheap measurements of something that is far from its limit."""
NEAR_BYTES_PER_CORE: Final = 1 << 30
"""Memory or disk space is near its limit if less than this is left for each core. A core fills
about that much in `POLL_S_MAX`.
"""
PAUSE_PER_COST: Final = 200
"""The pause after an expensive measurement is at least this many times its processor time."""
RECOUNT_S: Final = 10.0
"""The longest interval between expensive measurements of a job's memory or processes."""
WALK_S: Final = 30.0
"""The longest interval between measurements of a job's files. Watching the disk's free space is not
enough, because other programs may free as much space as the job takes.
"""
DENIALS_MAX: Final = 8
"""The job is killed once this many consecutive measurements of its files have failed for lack of
permission. That happens if the job keeps removing a folder's permissions just after the peer has
restored them.
"""
RELIEF_S: Final = 2.0
"""The time that is allowed for a killed process to release its memory."""
END_S_MAX: Final = 60.0
"""The time limit for killed processes to leave their cgroup. A process with much memory takes
seconds to exit.
"""
MEMORY_SHARE: Final = 0.9
"""A job's default memory limit, as a fraction of the machine's memory."""
DISK_SHARE: Final = 0.9
"""A job's default disk limit, as a fraction of the space that is free when the job starts."""
AVAILABLE_SHARE_LOW: Final = 0.06
"""If less than this fraction of the machine's memory is available, a job that might hold much
unmeasured memory is killed.

The worker pool also reacts to a shortage, by killing single workers of any job. This threshold is
higher than the pool's, so that the suspect job is killed before the workers of other jobs.
"""
AVAILABLE_SHARE_MIN: Final = 0.03
"""If less than this fraction of the machine's memory is available for `RELIEF_S`, every sandbox is
killed. By then, killing single workers has evidently not helped.
"""
OVERHEAD_BYTES: Final = 256 << 20
"""The memory that a job gets on top of the configured limit, for its script and for the process
that forks its workers.
"""
KERNEL_MARGIN: Final = 17 / 16
"""The factor by which the kernel's limit on a job's memory exceeds ours."""
PEER_BYTES: Final = 512 << 20
"""A job may make the peer's own memory grow by this much, plus half of the job's memory limit."""
GROWTH_PER_BYTE_MAX: Final = 500
"""The maximum number of bytes by which the peer's memory can grow for each byte that a job sends.
In the worst case, two bytes of a message declare a block of task arguments, and the peer needs
about a thousand bytes to track that block.
"""
FREE_BYTES_MIN: Final = 1 << 30
"""The free space below which a disk counts as nearly full. The threshold is lowered to a twentieth
of the space that was free at the job's start, if that is less.
"""
WRITTEN_BYTES_MAX: Final = 64 << 20
"""The maximum number of bytes that a job may write while the disk is nearly full."""
RUNNING_PER_CORE_MAX: Final = 16
"""The number of busy threads per core above which a job gets the lowest priority. Otherwise the
peer would get too little processor time to send its heartbeats.
"""


class LimitError(PeerError):
    """A job has exceeded one of this machine's resource limits."""

    code = "limit"


class NoSpaceError(LimitError, DiskError):
    """A job has exceeded a limit that follows from this machine's free disk space."""


@dataclass(frozen=True)
class Limits:
    """The resource limits of each job on the machine called `name`. None selects the default."""

    name: str
    memory_bytes: int | None = None
    scratch_bytes: int | None = None
    processes: int | None = None
    """The maximum number of processes and threads, counted together."""
    cores: int | None = None
    cgroup: Path | None = None

    @property
    def threads_max(self) -> int:
        """The limit on processes and threads, with the default applied."""
        return self.processes or 4096 + 128 * capacity.cpus()

    @property
    def pid_max(self) -> int:
        """The number of process ids for a sandbox, or 0 for no limit.

        The kernel's per-user limit on processes does not apply to root. If the peer runs as root
        without a cgroup, we therefore limit the number of ids instead. That requires Linux 6.14 or
        later. The number is generous, so that ids are seldom reused.
        """
        return (
            0
            if os.getuid() or self.cgroup or KERNEL_VERSION < (6, 14)
            else min(1024 + 3 * self.threads_max, 1 << 22)
        )


def take_limits(limits: Limits) -> Limits:
    """Pin this process and its future children to the allowed cores, and take over its cgroup.

    Workers and installers get a low priority from now on. Return `limits` with `cgroup` filled in,
    if the peer has a cgroup of its own.
    """
    low_priority.WANTED.set(True)
    if limits.cores:
        capacity.pin_to_cores(limits.cores)
    return replace(limits, cgroup=_taken_cgroup())


@functools.cache
def _taken_cgroup() -> Path | None:
    # Taking a cgroup moves this process into a child of it, so a restart must not repeat that.
    return kernel.take_cgroup(kernel.own_cgroup())


class Watched(Protocol):
    """The processes of one job. They share one sandbox, except that GPU workers get a second."""

    @property
    def pids(self) -> Sequence[int]:
        """The outermost process of each sandbox that is running."""

    @property
    def children(self) -> Sequence[Child]:
        """The job's workers and the process that runs its script (the driver)."""


class Watch:
    """The monitor of one job's processes. `folder` contains all files that they can write.

    `free` ends idle workers or stops tasks to free a number of bytes. It returns False if it can't.
    """

    def __init__(
        self,
        limits: Limits,
        watched: Watched,
        folder: Path,
        free: Callable[[int], bool] = lambda size: False,
    ) -> None:
        self._free_memory = free
        self._limits = limits
        self._watched = watched
        self._folder = folder
        self._free = usage.free_bytes(folder)
        """The disk's free space at the last poll, as (free bytes, free inodes). Each inode counts
        as the least number of bytes that we charge for a file.
        """
        free_bytes, _ = self._free
        self._disk_free_min = min(FREE_BYTES_MIN, free_bytes // 20)
        """The disk counts as nearly full if it has less than this free."""
        default_disk_max = max(WRITTEN_BYTES_MAX, int(DISK_SHARE * free_bytes))
        self._disk_max = limits.scratch_bytes or default_disk_max
        self._memory_max = _job_bytes(limits.memory_bytes)
        self._threads_max = limits.threads_max
        # The kernel's limits are set a little higher than ours. The watch then usually notices an
        # excess first, and can tell the user which limit was exceeded.
        kernel_limits = int(self._memory_max * KERNEL_MARGIN), self._threads_max + 16
        self._cgroup = kernel.Cgroup(limits.cgroup, *kernel_limits) if limits.cgroup else None
        self._threads: usage.Threads = {}
        """The job's thread ids by process id. `_watch_processes` updates them for all loops."""
        self._memory_counter = usage.Memory()
        self._limiter = trio.CapacityLimiter(4)
        self._written_when_full: int | None = None
        """The bytes that the job had written when the disk became nearly full, while it is."""
        self._denials = 0
        """The measurements of files that were denied permission since the last successful one."""
        self._oom_since_s = math.inf
        """The time since which the cgroup has had an unacknowledged out-of-memory event."""
        self._began_s = 0.0
        """The time at which `run` began."""

    async def run(self, exceeded: Callable[[LimitError], None]) -> None:
        """Monitor the job until cancelled. If it exceeds a limit, kill it and call `exceeded`."""
        self._began_s = trio.current_time()
        try:
            await self._run(exceeded)
        finally:
            # A cgroup can be removed only once all of its processes have exited.
            if self._cgroup is not None and not self._cgroup.remove():
                self._kill()
                with trio.CancelScope(deadline=trio.current_time() + END_S_MAX, shield=True):
                    while not self._cgroup.remove():  # noqa: ASYNC110
                        await trio.sleep(POLL_S / 10)

    async def confine(self) -> None:
        """Apply the kernel's limits to a new sandbox, before the job's code runs in it."""
        roots = self._watched.pids
        await self._in_thread(lambda: self._restrict(roots, list(self._threads_below(roots))))

    def raise_memory(self, memory_bytes: int) -> None:
        """Follow a new value of `--memory`, or 0 for the default, if it allows the job more."""
        if (size := _job_bytes(memory_bytes)) > self._memory_max:
            self._memory_max = size
            self._limits = replace(self._limits, memory_bytes=memory_bytes or None)
            if self._cgroup is not None:
                self._cgroup.limit_memory(int(size * KERNEL_MARGIN))

    def take_oom_kill(self) -> bool:
        """Return True if the cgroup's memory limit explains why a worker has just been killed.

        The event is then blamed on that worker's task, and the rest of the job continues.
        """
        return self._cgroup is not None and self._cgroup.acknowledge_oom()

    def _threads_below(self, roots: Sequence[int]) -> usage.Threads:
        return {
            pid: thread_ids
            for root in roots
            for pid, thread_ids in usage.threads_below(root, self._threads_max).items()
        }

    async def _run(self, exceeded: Callable[[LimitError], None]) -> None:
        async with trio.open_nursery() as nursery:

            async def until(loop: Callable[[], Awaitable[None]]) -> None:
                """Run one monitoring loop. The first loop to fail ends them all, and the job."""
                try:
                    await loop()
                except (LimitError, OSError) as error:
                    if not nursery.cancel_scope.cancel_called:
                        nursery.cancel_scope.cancel()
                        self._kill()
                        exceeded(
                            error
                            if isinstance(error, LimitError)
                            else LimitError(
                                f"the job can't be monitored: {error}. "
                                "Run grid doctor on that machine, and try again"
                            )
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
            # A limit of one thread yields just `root` and its child, the sandbox's first process.
            # When that dies, the kernel kills all the others.
            for pid in usage.threads_below(root, 1):
                with suppress(OSError):
                    os.kill(pid, signal.SIGKILL)

    def _error(self, what: str, option: str) -> LimitError:
        # `what` is a phrase such as "had more than 2 GiB of files". `option` raises that limit.
        return LimitError(
            f"the job {what} on {self._limits.name}: to allow more there, use grid set {option}",
            cause=Cause.OVER_LIMIT,
        )

    async def _in_thread(self, measure: Callable[..., T], *arguments: object) -> tuple[T, float]:
        """Run `measure` in a thread. Return its result, and a pause in proportion to its cost."""

        def timed() -> tuple[T, float]:
            began_s = time.thread_time()
            return measure(*arguments), PAUSE_PER_COST * (time.thread_time() - began_s)

        return await trio.to_thread.run_sync(timed, limiter=self._limiter, abandon_on_cancel=True)

    def _due_s(self, pause_s: float, room_bytes: int, pause_s_max: float) -> float:
        """Return the time for the next expensive measurement of something with this much room.

        Far from the limit, the pause grows with the job's age.
        """
        now_s = trio.current_time()
        if not is_near(room_bytes):
            pause_s = max(pause_s, now_s - self._began_s)
        return now_s + min(pause_s, pause_s_max)

    async def _watch_processes(self) -> None:
        """Check the processes whenever the machine has started one, and rarely otherwise."""
        # Give the sandbox a chance to start first.
        await trio.lowlevel.checkpoint()
        newest_pid = None
        due_s = -math.inf
        while True:
            previous_newest_pid = newest_pid
            newest_pid = resources.newest_process()
            disk_room = self._free[0] - self._disk_free_min
            # The check also covers cores and a full disk, which can change without a new process.
            is_quiet = (
                newest_pid == previous_newest_pid
                and not self._limits.cores
                and not is_near(disk_room)
            )
            if not is_quiet or trio.current_time() > due_s:
                _, pause_s = await self._in_thread(self._check_processes, self._watched.pids)
                due_s = self._due_s(pause_s, disk_room, RECOUNT_S)
            await next_poll(disk_room)

    async def _watch_memory(self) -> None:
        """Enforce the memory limit. Each round has these steps:

        1. Skip the measurement if none is due, the estimate is within the limit, the machine has
           enough memory, and the job has the same threads as at the last one.
        2. Measure. A job within its limit is killed only if it seems to be hiding memory.
        3. If the job is over its limit, try to end some workers instead of the whole job.
        4. Raise LimitError unless a process has begun to release memory in the last `RELIEF_S`.
        """
        # `used_bound` is an upper estimate of the job's memory. `relieved_s` is the time at which a
        # process began to release memory for a job over its limit, or else infinity.
        relieved_s = math.inf
        due_s = -math.inf
        used_bound = 0
        available = 0
        measured_threads = self._threads
        while True:
            await next_poll(min(available, self._memory_max - used_bound))
            previous_available = available
            (total, available) = resources.machine_bytes()
            is_machine_low = available < AVAILABLE_SHARE_LOW * total
            # The job's memory can have grown by at most the drop in the machine's available memory.
            used_bound += max(0, previous_available - available)
            is_safe = (
                used_bound <= self._memory_max
                and not is_machine_low
                and measured_threads == self._threads
            )
            if is_safe and trio.current_time() < due_s:
                continue
            measured_threads = self._threads
            children = set(self._watched.children)
            # An upper bound below the limit normally suffices. If the machine is low on memory,
            # passing 0 forces the thorough measurement.
            used, pause_s = await self._in_thread(
                self._memory, 0 if is_machine_low else self._memory_max
            )
            used_bound = used.size
            # The next poll may be up to `POLL_S_MAX` after `due_s`, so subtract that much.
            due_s = self._due_s(pause_s, self._memory_max - used_bound, RECOUNT_S) - POLL_S_MAX
            if used.size <= self._memory_max:
                # The job seems to be within its limit. It is still suspect if some of its memory
                # can't be measured (`exact` is False), and much of the machine's memory belongs to
                # no process, as shared memory and the kernel's buffers do.
                relieved_s = math.inf
                if is_machine_low and not used.exact and sum(usage.ownerless_bytes()) > total // 4:
                    self._kill_for_machine_memory()
                continue
            if not children.issubset(self._watched.children):
                # The measurement may include a process that has exited since.
                relieved_s = min(relieved_s, trio.current_time())
            elif self._relieve(used.size - self._memory_max):
                relieved_s = trio.current_time()
            # The job may stay over its limit only while a dying process releases its memory. If
            # none is dying, `relieved_s` is infinite and the difference is negative.
            if not 0 <= trio.current_time() - relieved_s < RELIEF_S:
                raise self._memory_error()

    def _memory(self, exact_above: int) -> usage.Used:
        """Measure the job's memory. A result of at most `exact_above` may be an upper bound."""
        if self._cgroup is not None:
            # If the kernel killed a worker, `take_oom_kill` will soon acknowledge the event. An
            # event that stays unacknowledged is blamed on the whole job.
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
        # `_threads` may be seconds old. A measurement that lacked a new process would attribute
        # that process's shared memory to other programs, and later ones would keep it there.
        threads = self._threads_below(self._watched.pids)
        used = self._memory_counter.count(threads, exact_above)
        if used.size > self._memory_max and time.thread_time() - began_s < usage.HANDLES_S_MAX:
            # Measure again, because a starting subprocess briefly appears to have its parent's
            # pages. We don't if the first measurement has used up its processor time.
            return self._memory_counter.count(threads, exact_above)
        return used

    def _memory_error(self) -> LimitError:
        configured_bytes = self._limits.memory_bytes
        breakdown = (
            f" (the limit of {format_limit(configured_bytes)}, "
            f"and {format_limit(OVERHEAD_BYTES)} for Python itself)"
            if configured_bytes
            else ""
        )
        return self._error(
            f"used more than {format_limit(self._memory_max)} of memory{breakdown}", "--memory SIZE"
        )

    async def _watch_machine(self) -> None:
        """Kill the sandbox if the machine stays almost out of memory for `RELIEF_S`."""
        last_enough_s = trio.current_time()
        while True:
            total, available = resources.machine_bytes()
            if available >= AVAILABLE_SHARE_MIN * total:
                last_enough_s = trio.current_time()
            elif trio.current_time() - last_enough_s > RELIEF_S:
                last_enough_s = trio.current_time()
                self._kill_for_machine_memory()
            await next_poll(available)

    def _kill_for_machine_memory(self) -> None:
        """Kill the sandbox, which also frees its unmeasured memory. The job may start a new one."""
        for child in self._watched.children:
            # The reason "memory" is a code, which reports that this process used too much. No task
            # is known to be at fault here, so a worker gets a text that is only shown to the user.
            child.kill(
                "memory" if child.role == "driver" else f"{self._limits.name} ran out of memory"
            )
        self._kill()

    def _relieve(self, excess_bytes: int) -> bool:
        """Kill some workers if that frees enough memory to save the job, and return True if so.

        Idle workers and tasks that may be stopped go first. Failing that, the largest worker is
        killed and its task fails, provided that it holds the excess and a quarter of the limit.
        """
        workers = [child for child in self._watched.children if child.role != "driver"]
        for child in workers:
            child.measure()
        if self._free_memory(excess_bytes):
            return True
        largest = max(workers, key=lambda child: child.used_bytes, default=None)
        if largest is None or largest.used_bytes < max(excess_bytes, self._memory_max // 4):
            return False
        largest.kill("memory")
        return True

    def _check_processes(self, roots: Sequence[int]) -> None:
        """Check the job's threads, cores and free disk space, and apply limits to new processes."""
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
            # The processes in `roots` are outside the sandbox's user namespace. There, the kernel
            # would count all of the user's processes against the limit, and not only the job's. We
            # therefore set no limits on `roots`.
            if pid not in roots:
                kernel.restrict(pid, self.file_bytes_max, self._threads_max + 16)
        if self._cgroup is not None:
            self._cgroup.add(pids)

    def _check_cores(self, threads: usage.Threads) -> None:
        """Lower the priority of a job with too many busy threads, and enforce `--cores`."""
        all_threads = [thread for thread_ids in threads.values() for thread in thread_ids]
        cores = capacity.allowed_cores()
        running_max = RUNNING_PER_CORE_MAX * len(cores)
        # The whole machine's count is much cheaper to read than the state of each thread.
        running_bound = min(len(all_threads), usage.running_on_machine())
        is_crowding = running_bound > running_max and usage.running(threads) > running_max
        for thread in all_threads:
            with suppress(OSError):
                if is_crowding:
                    os.setpriority(os.PRIO_PROCESS, thread, 19)
                if self._limits.cores and not capacity.allowed_cores(thread) <= cores:
                    raise self._error(
                        f"took other cores than the {len(cores)} that it may use", "--cores N"
                    )

    @property
    def file_bytes_max(self) -> int:
        """The limit on a file's size. It applies to memfds too, which may take all the memory."""
        return max(self._disk_max, self._memory_max)

    def _check_free_disk(self, threads: usage.Threads) -> None:
        """Raise NoSpaceError if the job keeps writing while the disk is nearly full."""
        if usage.free_bytes(self._folder)[0] >= self._disk_free_min:
            self._written_when_full = None
        elif self._written_when_full is None:
            self._written_when_full = usage.written_bytes(threads)
        elif usage.written_bytes(threads) - self._written_when_full > WRITTEN_BYTES_MAX:
            raise self._full_error("went on writing")

    def _full_error(self, what: str) -> LimitError:
        # `what` is a phrase such as "went on writing".
        return NoSpaceError(
            f"the job {what} when the disk of {self._limits.name} was nearly full: free some space"
        )

    async def _watch_disk(self) -> None:
        """Enforce the limit on the job's files, without walking its folder at every poll.

        `used_bound` is the size at the last walk, plus each drop in the disk's free space since.
        The folder is walked when that estimate exceeds the limit, or when the next walk is due.
        """
        used_bound = 0
        due_s = trio.current_time() + POLL_S_MAX
        while True:
            await next_poll(self._disk_max - used_bound)
            previous_free = self._free
            self._free = usage.free_bytes(self._folder)
            # Add the drops in both bytes and inodes, because even an empty file is charged.
            used_bound += sum(
                max(0, old - new) for old, new in zip(previous_free, self._free, strict=True)
            )
            if used_bound > self._disk_max or trio.current_time() > due_s:
                used_bound, pause_s = await self._in_thread(self._count_files)
                due_s = self._due_s(max(POLL_S_MAX, pause_s), self._disk_max - used_bound, WALK_S)

    def _count_files(self) -> int:
        """Return the disk space of the job's files. Raises LimitError if it is too much."""
        # `lent/` holds data that the peer provides to the job, so it never counts. Input files
        # count only against an explicit limit, because the default limit is based on the space that
        # was free after they were written.
        skipped = ("lent/",) if self._limits.scratch_bytes else ("lent/", "inputs/")
        try:
            # The job watches its folders with inotify, and must not take our walk for a task's.
            with trees.announced_walk(self._folder, MEASURING):
                used, exact = usage.disk(self._folder, self._threads, self._disk_max, skipped)
        except trees.TooDeepError as error:
            # This begins "the job's folders are nested more than N deep on MACHINE".
            raise LimitError(
                f"the job's {error} on {self._limits.name}: use fewer levels of folders"
            ) from None
        except OSError as error:
            self._denials += isinstance(error, PermissionError)
            if self._denials >= DENIALS_MAX:
                raise LimitError(
                    f"the job's files on {self._limits.name} can't be counted, "
                    "because the job keeps locking folders: "
                    "leave its folders readable and searchable (chmod u+rx)"
                ) from None
            # Pretend to be over the limit, which makes the caller measure again at its next turn.
            return self._disk_max + 1
        self._denials = 0
        if used > self._disk_max:
            excess = self._error(
                f"had more than {format_limit(self._disk_max)} of files", "--scratch SIZE"
            )
            raise excess if self._limits.scratch_bytes else NoSpaceError(str(excess))
        if not exact and self._free[0] < self._disk_free_min:
            raise self._full_error("kept deleted files of unknown size open")
        return used

    async def _watch_peer(self) -> None:
        """Raise LimitError if the job's messages make the peer's own memory grow too much.

        The job is charged with the peer's growth, up to the amount that its recent messages could
        explain. This one check limits every table that a job can fill in the peer. Those tables
        hold, for example, the job's functions, its arguments and its unread replies.
        """
        charged_bytes = 0
        explainable_bytes = 0
        peer_bytes = resources.own_bytes(os.getpid())
        while charged_bytes <= (allowed := PEER_BYTES + self._memory_max // 2):
            received_before = {child: child.received_bytes for child in self._watched.children}
            await next_poll(allowed - charged_bytes)
            # Children that have started during the wait count from zero.
            received_before = dict.fromkeys(self._watched.children, 0) | received_before
            sent_bytes = sum(
                child.received_bytes - count for child, count in received_before.items()
            )
            growth = resources.own_bytes(os.getpid()) - peer_bytes
            peer_bytes += growth
            # A message may take effect a few polls later, so its allowance halves at each poll
            # instead of ending. If the peer shrinks, `growth` is negative and lowers the charge.
            explainable_bytes = explainable_bytes // 2 + GROWTH_PER_BYTE_MAX * sent_bytes
            charged_bytes = max(0, charged_bytes + min(growth, explainable_bytes))
        raise self._error(
            f"sent calls and requests that took more than {format_limit(allowed)} of memory",
            "--memory SIZE",
        )


def is_near(room_bytes: int) -> bool:
    """Return True if a job could use up this much room between two rare measurements."""
    return room_bytes < NEAR_BYTES_PER_CORE * len(capacity.allowed_cores())


async def next_poll(room_bytes: int) -> None:
    """Sleep until the next measurement of something that is this far below its limit."""
    await next_tick(POLL_S if is_near(room_bytes) else POLL_S_MAX)


async def shrink() -> None:
    """Return the peer's freed memory to the system, after a job has exceeded a limit.

    Otherwise each such job could leave the peer larger. The job's data is freed gradually, so
    this function tries three times.
    """
    for pause_s in (1, 4, 16):
        await trio.sleep(pause_s)
        gc.collect()
        memory.release_freed_memory()


def _job_bytes(given: int | None) -> int:
    """Return a job's memory limit on a machine whose `--memory` is `given`."""
    return given + OVERHEAD_BYTES if given else int(MEMORY_SHARE * resources.machine_bytes()[0])
