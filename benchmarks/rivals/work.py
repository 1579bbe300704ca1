"""The workloads that are measured on every engine (peergrid and the libraries compared with it).

Each workload is a row of the results table. This file has two roles:

- As a module, it is imported by an engine's process, which calls `MEASURES[row](engine, ...)`.
- As a script, it runs a workload on peergrid: `grid submit work.py ROW JSON` or `python work.py ROW
  JSON`. It prints one JSON object per line, such as {"event": "values", ...}.

The workloads need only the standard library, except that `array` imports numpy, which must be
declared with `--with`. A wrong result fails the measurement. Timing starts at the caller's call and
ends with the last result.
"""

from __future__ import annotations

import importlib
import json
import os
import re
import signal
import statistics
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Executor
from itertools import islice
from pathlib import Path
from typing import Any

WORD = re.compile(rb"[A-Za-z0-9_]+")
Values = dict[str, Any]
PROBE = 100
"""The number of tasks used to estimate an engine's speed, and so how many fit the time budget."""
ROUND_TRIPS_MIN = 20
SLOW_MAX = 10
"""The longest that `efficiency` may run, as a multiple of the ideal time. A slower engine gets
fewer tasks.
"""

# ---- tasks ----


def increment(x: int) -> int:
    """The trivial task."""
    return x + 1


def add(a: int, b: int) -> int:
    """The trivial task with two inputs."""
    return a + b


class Total:
    """The trivial actor."""

    def __init__(self) -> None:
        self.value = 0

    def add(self, x: int) -> int:
        self.value += x
        return self.value


def increment_all(numbers: Sequence[int]) -> list[int]:
    """Run a chunk of trivial tasks, for engines whose users must batch tasks themselves."""
    return [increment(x) for x in numbers]


def apply_all(function: Callable[[Any], Any], items: Sequence[Any]) -> list[Any]:
    """Apply `function` to a chunk of items, for engines whose users must batch tasks themselves."""
    return [function(item) for item in items]


def spin(seconds: float) -> float:
    """Keep a core busy for `seconds` of wall-clock time."""
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        pass
    return seconds


def spin_cpu(seconds: float) -> float:
    """Use `seconds` of CPU time. This takes longer if the core is shared."""
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass
    return seconds


def nap(seconds: float) -> tuple[int, float]:
    """Sleep, and return this process's id and the start time.

    The time is from the monotonic clock, which all processes of a machine share.
    """
    began_s = time.monotonic()
    time.sleep(seconds)
    return os.getpid(), began_s


def nap_on_peer(seconds: float) -> tuple[str, float]:
    """Like `nap`, but add the peer's name, because workers on different peers may share a pid."""
    from grid import context

    pid, began_s = nap(seconds)
    return f"{context().peer}:{pid}", began_s


def block(number: int, size: int = 1_000_000) -> bytes:
    """Return a result of `size` bytes."""
    return number.to_bytes(4, "big") * (size // 4)


def echo(data: bytes) -> bytes:
    """Return the argument, so that the data is sent in both directions."""
    return data


def checksum(array: Any) -> int:
    """Sum the array, which forces all of it to be read."""
    return int(array.sum())


def count_words(files: Iterable[Any]) -> Counter[bytes]:
    """Count the words in `files`, which are paths or objects from `grid.files`."""
    words: Counter[bytes] = Counter()
    for file in files:
        data = Path(file).read_bytes() if isinstance(file, str) else file.read_bytes()
        words.update(WORD.findall(data))
    return words


# ---- engines ----


class Calls:
    """The interface to an engine. Each engine's subclass uses the calls that its users would use.

    `submit` and `map` raise NotImplementedError if the engine has no such call. The results table
    then shows a dash.
    """

    workers = 2
    nap: Callable[[float], tuple[Any, float]] = staticmethod(nap)

    def submit(self, function: Callable[..., Any], *args: Any) -> Any:
        """Start one call, and return a handle to pass to `result`."""
        raise NotImplementedError

    def result(self, handle: Any) -> Any:
        """Wait for one call, and return its result."""
        return handle.result()

    def gather(self, handles: Sequence[Any]) -> list[Any]:
        """Wait for several calls, and return their results."""
        return [self.result(handle) for handle in handles]

    def map(self, function: Callable[[Any], Any], items: Sequence[Any]) -> Iterable[Any]:
        """Run one task per item, and return the results in order. This suits longer tasks."""
        raise NotImplementedError

    def map_quick(self, function: Callable[[Any], Any], items: Sequence[Any]) -> Iterable[Any]:
        """Like `map`, but for short tasks. It batches them if the engine can."""
        return self.map(function, items)

    def map_words(self, function: Callable[[Any], Any], items: Sequence[Any]) -> Iterable[Any]:
        """Like `map`, but the results may come in any order."""
        return self.map(function, items)

    def map_integers(self, count: int) -> dict[str, tuple[int, Callable[[], Iterable[int]]]]:
        """Return the engine's ways to map `increment` over range(n), as {name: (n, function)}.

        n is `count`, except that a slow way may use a smaller number.
        """
        return {"map": (count, lambda: self.map(increment, range(count)))}

    def new_total(self) -> Callable[[int], Any]:
        """Start a `Total` as an actor. Return a function that calls `add` and returns a handle."""
        raise NotImplementedError

    def standard_executor(self, max_workers: int | None) -> Executor:
        """Return a new standard executor. None means as many workers as the engine has."""
        raise NotImplementedError

    def checksum(self, array: Any) -> int:
        """Send an array to a task in the engine's recommended way, and return the checksum."""
        return int(self.result(self.submit(checksum, array)))

    def kill(self, pid: int, after_s: float) -> None:
        """Schedule a worker to be killed in `after_s` seconds, and return at once."""
        timer = threading.Timer(after_s, os.kill, (pid, 9))
        timer.daemon = True
        timer.start()

    def mark(self, name: str) -> None:
        """Report the current phase of the workload to the process that monitors it."""


class GridCalls(Calls):
    """The interface to peergrid, used when this file runs as a script."""

    nap = staticmethod(nap_on_peer)

    def __init__(self, workers: int) -> None:
        import grid

        self.grid = grid
        self.workers = workers

    def submit(self, function: Callable[..., Any], *args: Any) -> Any:
        return self.grid.submit(function, *args)

    def map(self, function: Callable[[Any], Any], items: Sequence[Any]) -> Iterable[Any]:
        return self.grid.map(function, items)

    def map_words(self, function: Callable[[Any], Any], items: Sequence[Any]) -> Iterable[Any]:
        return self.grid.map_unordered(function, items)

    def new_total(self) -> Callable[[int], Any]:
        return self.grid.actor(Total).add

    def standard_executor(self, max_workers: int | None) -> Executor:
        return self.grid.Executor(max_workers)

    def kill(self, pid: int, after_s: float) -> None:
        say(event="kill", pid=pid, after_s=after_s)

    def mark(self, name: str) -> None:
        say(event="mark", name=name)


def say(**fields: Any) -> None:
    """Print one line of JSON for the process that started this script."""
    print(json.dumps(fields), flush=True)


# ---- measures ----


class WrongResult(Exception):
    """An engine's result differs from the serial program's."""


def check(got: Any, wanted: Any, what: str) -> None:
    """Raise WrongResult unless `got` equals `wanted`."""
    if got != wanted:
        raise WrongResult(f"{what}: {got!r} instead of {wanted!r}")


def warm(calls: Calls) -> None:
    """Run a few tasks before measuring, so that all workers have started."""
    try:
        for _ in calls.map(calls.nap, [0.02] * (8 * calls.workers)):
            pass
    except NotImplementedError:
        calls.gather([calls.submit(calls.nap, 0.02) for _ in range(8 * calls.workers)])


def percentile(times: Sequence[float], percent: int) -> float:
    """Return a percentile by the inclusive method. A single sample is returned as it is."""
    return (
        statistics.quantiles(times, n=100, method="inclusive")[percent - 1]
        if len(times) > 1
        else times[0]
    )


def round_trip(calls: Calls, *, count: int, budget_s: float) -> Values:
    """Repeatedly submit one trivial task and wait for its result."""
    warm(calls)
    times: list[float] = []

    def some(n: int, within_s: float) -> None:
        end = time.perf_counter() + within_s
        times.clear()
        for i in range(n):
            began = time.perf_counter()
            got = calls.result(calls.submit(increment, i))
            now = time.perf_counter()
            check(got, i + 1, "increment")
            times.append(now - began)
            if now > end and len(times) >= ROUND_TRIPS_MIN:
                break

    some(count // 10, budget_s / 10)
    some(count, budget_s)
    return {
        "p50_ms": 1e3 * statistics.median(times),
        "p99_ms": 1e3 * percentile(times, 99),
        "count": len(times),
    }


def submits(calls: Calls, *, count: int, budget_s: float) -> Values:
    """Submit trivial tasks one by one, then wait for all. Slow engines get as many as fit in the
    budget.
    """
    warm(calls)

    def some(n: int) -> float:
        began = time.perf_counter()
        handles = [calls.submit(increment, i) for i in range(n)]
        got = sum(calls.gather(handles))
        elapsed_s = time.perf_counter() - began
        check(got, n * (n + 1) // 2, "sum")
        return n / elapsed_s

    probe = min(count, PROBE)
    rate = some(probe)
    n = max(probe, min(count, int(rate * budget_s)))
    return {"per_s": some(n), "count": n}


def chain(calls: Calls, *, count: int) -> Values:
    """Submit trivial tasks, each with the previous task's handle as its argument."""
    warm(calls)

    def some(n: int) -> float:
        began, last = time.perf_counter(), 0
        for _ in range(n):
            last = calls.submit(increment, last)
        check(calls.result(last), n, "the chain's end")
        return time.perf_counter() - began

    some(min(count, PROBE))
    return {"s": some(count)}


def tree(calls: Calls, *, leaves: int) -> Values:
    """Add up the results of trivial tasks in pairs, by passing handles as arguments."""
    warm(calls)

    def some(n: int) -> float:
        began = time.perf_counter()
        level = [calls.submit(increment, i) for i in range(n)]
        while len(level) > 1:
            odd = [level.pop()] if len(level) % 2 else []
            level = [calls.submit(add, *level[i : i + 2]) for i in range(0, len(level), 2)] + odd
        check(calls.result(level[0]), n * (n + 1) // 2, "the tree's root")
        return time.perf_counter() - began

    some(min(leaves, PROBE))
    return {"s": some(leaves)}


def actor(calls: Calls, *, round_trips: int, count: int) -> Values:
    """Call an actor and wait for each answer, then make `count` calls before waiting for any."""
    warm(calls)
    call, times = calls.new_total(), []
    check(calls.gather([call(0) for _ in range(PROBE)]), [0] * PROBE, "the first answers")
    for i in range(round_trips):
        began = time.perf_counter()
        got = calls.result(call(1))
        times.append(time.perf_counter() - began)
        check(got, i + 1, "the total")
    began = time.perf_counter()
    totals = calls.gather([call(1) for _ in range(count)])
    elapsed_s = time.perf_counter() - began
    check(totals, list(range(round_trips + 1, round_trips + count + 1)), "the totals")
    return {"p50_ms": 1e3 * statistics.median(times), "per_s": count / elapsed_s}


def executor_submits(calls: Calls, *, count: int, max_workers: int | None) -> Values:
    """Submit trivial tasks to a standard executor whose workers are warm, then wait for all."""
    with calls.standard_executor(max_workers) as executor:
        list(executor.map(time.sleep, [0.02] * (8 * calls.workers)))
        began = time.perf_counter()
        futures = [executor.submit(increment, i) for i in range(count)]
        got = sum(future.result() for future in futures)
        elapsed_s = time.perf_counter() - began
    check(got, count * (count + 1) // 2, "sum")
    return {"s": elapsed_s, "per_s": count / elapsed_s}


def small_maps(calls: Calls, *, count: int, items: int) -> Values:
    """Run an iterative method: each map is small, and needs the results of the one before."""
    warm(calls)
    values = list(range(items))
    began = time.perf_counter()
    for _ in range(count):
        values = list(calls.map(increment, values))
    elapsed_s = time.perf_counter() - began
    check(values, [count + i for i in range(items)], "values")
    return {"s": elapsed_s}


def map_integers(calls: Calls, *, count: int) -> Values:
    """Map over small integers in each way that the engine offers, and report the fastest."""
    warm(calls)
    rates: dict[str, float] = {}
    for name, (n, mapped) in calls.map_integers(count).items():
        began = time.perf_counter()
        got = sum(mapped())
        elapsed_s = time.perf_counter() - began
        check(got, n * (n + 1) // 2, f"sum of {name}")
        rates[name] = n / elapsed_s
    best = max(rates, key=lambda name: rates[name])
    return {"per_s": rates[best], "best": best, "ways": rates}


def efficiency(
    calls: Calls, *, task_s: float, total_s: float, cpu: bool = False, slow_max: float = SLOW_MAX
) -> Values:
    """Run equally long tasks that keep a core busy.

    The efficiency is their total duration, divided by (workers * elapsed time).
    """
    warm(calls)
    function = spin_cpu if cpu else spin
    count = max(2 * calls.workers, round(total_s * calls.workers / task_s))
    found: Values = {"count": count}

    def rate(run: Callable[[int], float], n: int) -> float:
        began = time.perf_counter()
        got = run(n)
        elapsed_s = time.perf_counter() - began
        check(round(got / task_s), n, "tasks")
        return n * task_s / (calls.workers * elapsed_s)

    ways: dict[str, Callable[[int], float]] = {
        "map": lambda n: sum(calls.map_quick(function, [task_s] * n)),
        "submit": lambda n: sum(calls.gather([calls.submit(function, task_s) for _ in range(n)])),
    }
    for name, way in ways.items():
        try:
            probed = rate(way, max(2 * calls.workers, count // 50))
        except NotImplementedError:
            continue
        found[name] = rate(
            way, min(count, max(2 * calls.workers, round(count * probed * slow_max)))
        )
    return found


def array(calls: Calls, *, megabytes: int, count: int) -> Values:
    """Send a large array to a task, and get its checksum back.

    Each round uses new contents. The first round is reported separately.
    """
    numpy = importlib.import_module("numpy")
    warm(calls)
    size = megabytes << 20
    rates: list[float] = []
    local_s = 0.0
    for i in range(1 + count):
        data = numpy.arange(size // 8, dtype=numpy.uint64) * numpy.uint64(2 * i + 3)
        began = time.perf_counter()
        wanted = checksum(data)
        local_s = time.perf_counter() - began
        began = time.perf_counter()
        got = calls.checksum(data)
        rates.append(size / 1e6 / (time.perf_counter() - began))
        check(got, wanted, "checksum")
    return {
        "first_mb_s": rates[0],
        "mb_s": statistics.median(rates[1:]),
        "checksum_alone_mb_s": size / 1e6 / local_s,
    }


def results(calls: Calls, *, count: int) -> Values:
    """Measure the rate at which results of 1 MB reach the caller."""
    warm(calls)
    began = time.perf_counter()
    total = 0
    for i, data in enumerate(calls.map(block, range(count))):
        total += len(data)
        if data[:4] != i.to_bytes(4, "big"):
            raise WrongResult(f"result {i}")
    elapsed_s = time.perf_counter() - began
    check(total, count * 1_000_000, "bytes")
    return {"mb_s": total / 1e6 / elapsed_s}


def batches(files: Iterable[Any], sizes: Iterable[int], batch_bytes: int) -> Iterator[list[Any]]:
    """Group consecutive files into batches of about `batch_bytes`."""
    batch: list[Any] = []
    total = 0
    for file, size in zip(files, sizes, strict=True):
        batch.append(file)
        total += size
        if total >= batch_bytes:
            yield batch
            batch, total = [], 0
    if batch:
        yield batch


def corpus_files(folder: str) -> tuple[list[str], list[int]]:
    """Return the sorted paths of the files below `folder`, and their sizes."""
    found = sorted((entry.path, entry.stat().st_size) for entry in walk(folder))
    return [path for path, _ in found], [size for _, size in found]


def walk(folder: str) -> Iterator[os.DirEntry[str]]:
    """Yield the regular files below `folder`, at any depth."""
    with os.scandir(folder) as entries:
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                yield from walk(entry.path)
            elif entry.is_file(follow_symlinks=False):
                yield entry


def told(words: Counter[bytes]) -> str:
    """Return a summary of the word counts, which must be the same for all engines."""
    top = sorted(words.items(), key=lambda item: (-item[1], item[0]))[:10]
    return f"{words.total()} {len(words)} " + " ".join(
        f"{word.decode()}={times}" for word, times in top
    )


def words(calls: Calls, *, corpus: str, batch_bytes: int, files: bool = False) -> Values:
    """Count the words in a corpus. All engines get the same batches of files.

    If `files` is true, read the job's input files (`--file`) instead of local paths.
    """
    warm(calls)
    began = time.perf_counter()
    paths: Sequence[Any]
    if files:
        given = importlib.import_module("grid").files(corpus)
        paths, sizes = given, [file.size for file in given]
    else:
        paths, sizes = corpus_files(corpus)
    total: Counter[bytes] = Counter()
    for counted in calls.map_words(count_words, list(batches(paths, sizes, batch_bytes))):
        total.update(counted)
    return {
        "s": time.perf_counter() - began,
        "check": told(total),
        "megabytes": sum(sizes) / 1e6,
        "files": len(sizes),
    }


def killed(calls: Calls, *, seconds: float, task_s: float) -> Values:
    """Measure the seconds that the loss of a worker costs.

    The same job runs twice, and a worker is killed halfway through the second run.
    """
    warm(calls)
    count = round(seconds * calls.workers / task_s)

    def run() -> tuple[float, list[Any]]:
        began = time.perf_counter()
        done = list(calls.map(calls.nap, [task_s] * count))
        elapsed_s = time.perf_counter() - began
        check(len(done), count, "results")
        return elapsed_s, done

    unharmed_s, done = run()
    victim = done[-1][0]
    at_s = time.monotonic() + seconds / 2
    calls.kill(int(str(victim).rpartition(":")[2]), seconds / 2)
    harmed_s, done = run()
    if any(who == victim and began_s > at_s + seconds / 5 for who, began_s in done):
        raise WrongResult("nobody was killed")
    return {"extra_s": harmed_s - unharmed_s, "unharmed_s": unharmed_s, "harmed_s": harmed_s}


def many_workers(
    calls: Calls, *, seconds: float, task_s: float, began_s: float | None = None
) -> Values:
    """Run one map of sleeping tasks on many workers, without a warm-up.

    Report how busy the workers were, and when the last worker began its first task. `began_s` is
    the monotonic time at which the user submitted the job.
    """
    count = round(seconds * calls.workers / task_s)
    mapped_s = time.monotonic()
    firsts: dict[Any, float] = {}
    done = 0
    for who, at_s in calls.map(calls.nap, [task_s] * count):
        firsts[who] = min(at_s, firsts.get(who, at_s))
        done += 1
    starts = sorted(firsts.values())
    # If the script was restarted after a failure, some tasks began before this run of it did.
    mapped_s = min(mapped_s, starts[0])
    elapsed_s = time.monotonic() - mapped_s
    check(done, count, "results")
    found: Values = {
        "efficiency": count * task_s / (calls.workers * elapsed_s),
        "workers": len(starts),
        "count": count,
    }
    if len(starts) >= calls.workers:
        found["busy_s"] = starts[calls.workers - 1] - mapped_s
        if began_s is not None:
            found["busy_since_submit_s"] = starts[calls.workers - 1] - began_s
    return found


def tasks(calls: Calls, *, counts: Sequence[int], repeats: int = 3) -> Values:
    """Map trivial tasks, and report the rate for each number of tasks in `counts`.

    Below a million tasks, the rate is the median of `repeats` runs.
    """
    warm(calls)
    rates: dict[str, float] = {}
    for n in counts:
        calls.mark(f"begin {n}")
        times = []
        for _ in range(repeats if n < 1_000_000 else 1):
            began = time.perf_counter()
            got = sum(calls.map(increment, range(n)))
            times.append(time.perf_counter() - began)
            check(got, n * (n + 1) // 2, "sum")
        calls.mark(f"end {n}")
        rates[str(n)] = n / statistics.median(times)
    return {"rates": rates, "flatness": min(rates.values()) / max(rates.values())}


def submit_counts(calls: Calls, *, counts: Sequence[int]) -> Values:
    """Like `tasks`, but submit the tasks one by one."""
    return {"rates": {str(n): submits(calls, count=n, budget_s=60.0)["per_s"] for n in counts}}


def payloads(calls: Calls, *, sizes: Sequence[int], total_bytes: int, count_max: int) -> Values:
    """Send data of each size to tasks and back. Report seconds per task and MB/s each way."""
    warm(calls)
    found: Values = {}
    for size in sizes:
        count = max(4, min(count_max, total_bytes // max(size, 1)))
        began = time.perf_counter()
        data: Any = (i.to_bytes(4, "big") * (size // 4 or 1) for i in range(count))
        total = sum(len(back) for back in calls.map(echo, data))
        elapsed_s = time.perf_counter() - began
        check(total, count * 4 * (size // 4 or 1), "bytes")
        found[str(size)] = {
            "count": count,
            "s_per_task": elapsed_s / count,
            "mb_s": total / 1e6 / elapsed_s,
        }
    return {"sizes": found}


def sent(calls: Calls, *, megabytes: int, count: int) -> Values:
    """Measure how fast data from `grid.put` reaches a task on another peer."""
    grid = importlib.import_module("grid")
    warm(calls)
    rates = []
    for i in range(1 + count):
        data = os.urandom(1 << 20) * megabytes
        began = time.perf_counter()
        got = calls.result(calls.submit(len, grid.put(data)))
        rates.append(len(data) / 1e6 / (time.perf_counter() - began))
        check(got, len(data), f"length {i}")
    return {"first_mb_s": rates[0], "mb_s": statistics.median(rates[1:])}


def idle(calls: Calls) -> Values:
    """Start all workers, print their process ids, and sleep until this process is stopped."""
    warm(calls)
    pids = sorted(
        {
            int(str(who).rpartition(":")[2])
            for who, _ in calls.map(calls.nap, [0.05] * (8 * calls.workers))
        }
    )
    say(event="idle", pids=pids)
    time.sleep(3600)
    return {}


def first(calls: Calls) -> Values:
    """Run a single task, so that the caller can time a cold start."""
    check(calls.result(calls.submit(increment, 1)), 2, "increment")
    return {}


def steps(calls: Calls, *, measure: str, params: Sequence[dict[str, Any]]) -> Values:
    """Run a workload with each of `params`, and wait for SIGUSR1 after each run.

    `benchmarks counts` reads the counters of all processes during these pauses.
    """
    signals: list[int] = []
    for each in params:
        MEASURES[measure](calls, **each)
        usual = signal.signal(signal.SIGUSR1, lambda number, _: signals.append(number))
        say(event="pause", pid=os.getpid())
        # Another thread may get the signal, and an endless wait would then never run its handler.
        while not signals:
            time.sleep(0.2)
        signals.clear()
        signal.signal(signal.SIGUSR1, usual)
    return {}


MEASURES: dict[str, Callable[..., Values]] = {
    each.__name__: each
    for each in (
        round_trip, submits, map_integers, efficiency, array, results, words, killed, many_workers, tasks,
        executor_submits, small_maps, submit_counts, payloads, sent, idle, first, chain, tree,
        actor, steps,
    )
}  # fmt: skip


def chunks(items: Iterable[Any], size: int) -> Iterator[list[Any]]:
    """Split `items` into lists of `size`, for engines whose users must batch tasks themselves."""
    iterator = iter(items)
    while chunk := list(islice(iterator, size)):
        yield chunk


def main() -> None:
    """Run the workload that the arguments ROW and JSON (its parameters) describe."""
    row, params = sys.argv[1], json.loads(sys.argv[2])
    workers = params.pop("workers")
    try:
        values = MEASURES[row](GridCalls(workers), **params)
    except Exception as error:
        say(event="error", message=f"{type(error).__name__}: {error}")
        raise
    say(event="values", values=values)


if __name__ == "__main__":
    main()
