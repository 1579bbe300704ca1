"""Takes counts of running processes between two moments. This needs Linux.

A meter is a context manager. It takes the pids of each role, such as "script" or "workers", and
yields a table that holds each role's counts once the block has ended.
"""

from __future__ import annotations

import contextlib
import functools
import marshal
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from benchmarks.counts import probe

Roles = Mapping[str, Sequence[int]]
Key = str | tuple[str, str]
"""The name of a count, or the file and name of a Python function whose calls were counted."""
Counts = dict[str, Counter[Key]]
PERF_EVENTS = {"raw_syscalls:sys_enter": "system_calls", "instructions:u": "instructions"}
REPORT_S = 60.0
"""The time limit for a probe's report. It only ends hangs."""
REPEAT_S = 0.05


@contextlib.contextmanager
def kernel(roles: Roles) -> Iterator[Counts]:
    """Count processor time, wake-ups and system calls, and instructions if the processor can."""
    found: Counts = defaultdict(Counter)
    with contextlib.ExitStack() as stack:
        for role, pids in roles.items():
            if perf_events():
                stack.enter_context(_perf(pids, found[role]))
            if "raw_syscalls:sys_enter" not in perf_events() and shutil.which("strace"):
                stack.enter_context(_strace(pids, found[role]))
        before = {role: (_processor_us(pids), _wake_ups(pids)) for role, pids in roles.items()}
        yield found
        for role, (used_us, woken) in before.items():
            found[role]["processor_us"] = _processor_us(roles[role]) - used_us
            found[role]["wake_ups"] = (_wake_ups(roles[role]) - woken).total()


def _processor_us(pids: Sequence[int]) -> int:
    # This is how clock_getcpuclockid(3) names the clock of another process.
    return sum(time.clock_gettime_ns(~pid << 3 | 2) for pid in pids) // 1000


def _wake_ups(pids: Sequence[int]) -> Counter[str]:
    """Return the voluntary context switches of each living thread."""
    found: Counter[str] = Counter()
    for pid in pids:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                status = (thread / "status").read_text()
                found[thread.name] = int(status.split("\nvoluntary_ctxt_switches:")[1].split()[0])
    return found


@functools.cache
def perf_events() -> tuple[str, ...]:
    """Return those of `PERF_EVENTS` that this user can count on this machine."""

    def works(event: str) -> bool:
        done = subprocess.run(["perf", "stat", "-x,", "-e", event, "true"], capture_output=True)
        return done.returncode == 0 and done.stderr[:1].isdigit()

    return tuple(filter(works, PERF_EVENTS)) if shutil.which("perf") else ()


@contextlib.contextmanager
def _perf(pids: Sequence[int], into: Counter[Key]) -> Iterator[None]:
    # perf counts for as long as its command runs, and `cat` shows by its echo that it has begun.
    events, processes = ",".join(perf_events()), ",".join(map(str, pids))
    command = ["perf", "stat", "-x,", "-e", events, "-p", processes, "cat"]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, bufsize=0) as perf:
        perf.stdin.write(b"\n")
        perf.stdout.readline()
        yield
        said = perf.communicate()[1].decode()
    if perf.returncode:
        raise RuntimeError(f"{' '.join(command)}: {said}")
    for line in said.splitlines():
        number, _, event, *_ = line.split(",")
        # perf prints "<not counted>" for processes that never ran.
        into[PERF_EVENTS[event]] += int(number) if number.isdigit() else 0


@contextlib.contextmanager
def _strace(pids: Sequence[int], into: Counter[Key]) -> Iterator[None]:
    """Count system calls without perf. This inflates the processor time and the wake-ups."""
    with tempfile.NamedTemporaryFile("r") as summary:
        command = ["strace", "-f", "-c", "-U", "calls", "-o", summary.name]
        command += [f"-p{pid}" for pid in pids]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as strace:
            try:
                for _ in pids:
                    if "attached" not in (said := strace.stderr.readline()):
                        raise RuntimeError(f"{' '.join(command)}: {said}")
                yield
            finally:
                strace.send_signal(signal.SIGINT)
                strace.communicate()
        into["system_calls"] += sum(map(int, re.findall(r"(\d+) total", summary.read())))


def reports(folder: Path, pids: Sequence[int]) -> dict[int, dict[Key, int]]:
    """Ask the probes in those of the processes that have one, and return their counts by pid."""
    paths = {pid: folder / f"{pid}.calls" for pid in pids if (folder / str(pid)).exists()}
    for path in paths.values():
        path.unlink(missing_ok=True)
    deadline = time.monotonic() + REPORT_S
    while missing := [pid for pid, path in paths.items() if not path.exists()]:
        if time.monotonic() > deadline:
            raise TimeoutError(f"the processes {missing} have not reported their counts")
        # Python misses a signal that arrives just before it blocks, so the request is repeated.
        for pid in missing:
            os.kill(pid, probe.REPORT)
        time.sleep(REPEAT_S)
    return {pid: marshal.loads(path.read_bytes()) for pid, path in paths.items()}


@contextlib.contextmanager
def python_calls(folder: Path, roles: Roles) -> Iterator[Counts]:
    """Count the calls of Python functions, in total and for each function."""
    found: Counts = defaultdict(Counter)
    everyone = [pid for pids in roles.values() for pid in pids]
    reports(folder, everyone)
    yield found
    counted = reports(folder, everyone)
    for role, pids in roles.items():
        for pid in pids:
            found[role].update(counted.get(pid, {}))
        found[role]["python_calls"] = found[role].total()


@contextlib.contextmanager
def callgrind(folder: Path, roles: Roles) -> Iterator[Counts]:
    """Count the instructions outside the kernel, in processes that run under valgrind."""
    found: Counts = defaultdict(Counter)
    probed = [pid for pids in roles.values() for pid in pids if (folder / str(pid)).exists()]
    reports(folder, probed)
    yield found
    reports(folder, probed)
    for role, pids in roles.items():
        for pid in set(pids).intersection(probed):
            last = max(folder.glob(f"{pid}.callgrind.*"), key=lambda path: int(path.suffix[1:]))
            found[role]["instructions"] += int(re.findall(r"\ntotals: (\d+)", last.read_text())[0])
        if not found[role]["instructions"]:
            raise RuntimeError(f"valgrind has counted nothing in the {role}, with the pids {pids}")
