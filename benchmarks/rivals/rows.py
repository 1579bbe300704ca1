"""Defines the benchmarks (the rows of the report), their sizes, and our targets for them.

A target is called a bar. Its value is computed from the measurements of a single round, and the
median over the rounds is reported. Most bars are ratios between engines, because ratios depend less
on the machine than absolute figures do.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from benchmarks.rivals.engines import RIVALS

Round = Mapping[str, Mapping[str, Any]]
"""The measurements of one round, by engine. Engines that failed are left out."""
SENSES: dict[str, Callable[[float, float], bool]] = {"<=": operator.le, ">=": operator.ge}


@dataclass(frozen=True)
class Metric:
    """One column of a row's results.

    `better` is "low" or "high", or "" for a figure that is shown but not compared.
    """

    key: str
    label: str
    better: str
    digits: int = 2
    scale: float = 1.0


@dataclass(frozen=True)
class Bar:
    """A performance target.

    `value` computes the figure to compare with `limit` from one round. It returns None if a
    measurement that it needs is missing.
    """

    label: str
    sense: str
    limit: float
    value: Callable[[Round], float | None]

    def reached(self, value: float) -> bool:
        """Return whether `value` meets the target."""
        return SENSES[self.sense](value, self.limit)


@dataclass(frozen=True)
class Row:
    """One benchmark. `params` holds its full sizes, and `small` overrides them in a smoke test."""

    key: str
    title: str
    measure: str
    params: Mapping[str, Any]
    small: Mapping[str, Any]
    metrics: tuple[Metric, ...]
    bars: tuple[Bar, ...] = ()
    group: str = ""
    within_s: float = 300.0
    rounds_max: int = 100
    notes: tuple[str, ...] = field(default=())


def of(engine: str, metric: str) -> Callable[[Round], float | None]:
    """Return a function that reads an engine's metric from a round."""

    def value(given: Round) -> float | None:
        found = given.get(engine, {}).get(metric)
        return None if found is None else float(found)

    return value


def ratio(
    engine: str, metric: str, rival: str, rival_metric: str = ""
) -> Callable[[Round], float | None]:
    """Return a function that divides an engine's metric by a rival's."""

    def value(given: Round) -> float | None:
        ours, theirs = of(engine, metric)(given), of(rival, rival_metric or metric)(given)
        return None if ours is None or not theirs else ours / theirs

    return value


def against_best(engine: str, metric: str, better: str) -> Callable[[Round], float | None]:
    """Return a function that divides an engine's metric by that of the best rival."""

    def value(given: Round) -> float | None:
        ours = of(engine, metric)(given)
        theirs = [found for rival in RIVALS if (found := of(rival, metric)(given))]
        if ours is None or not theirs:
            return None
        return ours / (max(theirs) if better == "high" else min(theirs))

    return value


def against_serial(engine: str) -> Callable[[Round], float | None]:
    """Return a function that computes the efficiency of two workers relative to a serial run."""

    def value(given: Round) -> float | None:
        ours, alone = of(engine, "s")(given), of("serial", "s")(given)
        workers = given.get(engine, {}).get("asked_workers", 2)
        return None if not ours or alone is None else alone / (workers * ours)

    return value


COUNTS = (10_000, 100_000, 1_000_000, 10_000_000)
FLAT = 1.2
"""The leader's memory use counts as flat if running a thousand times as many tasks raises its peak
by at most this factor.
"""
EFFICIENCY = (Metric("map", "map", "high", 3), Metric("submit", "submit", "high", 3))


def as_quick_as_the_pool(limit: float) -> tuple[Bar, ...]:
    """Return the targets for a row's seconds. `limit` applies to `grid submit` with two workers."""
    return tuple(
        Bar(f"seconds: {engine} / pool", "<=", most, ratio(engine, "s", "pool"))
        for engine, most in (("grid", limit), ("grid-3", 1.5), ("embedded", 1.5))
    )


QUICKER_THAN_RAY_AND_DASK = tuple(
    Bar(f"seconds: grid / {rival}", "<=", 1.0, ratio("grid", "s", rival))
    for rival in ("ray", "dask")
)

ROWS = (
    Row(
        "round_trip", "round trip of one trivial task, warm", "round_trip",
        {"count": 1000, "budget_s": 3.0}, {"count": 50, "budget_s": 0.3},
        (Metric("p50_ms", "p50 ms", "low", 3), Metric("p99_ms", "p99 ms", "low", 3)),
        (
            Bar("p50: grid / pool", "<=", 1.3, ratio("grid", "p50_ms", "pool")),
            Bar("p50: grid / ray", "<=", 0.25, ratio("grid", "p50_ms", "ray")),
            Bar("grid: p99 / p50", "<=", 4.0, ratio("grid", "p99_ms", "grid", "p50_ms")),
        ), "calls",
    ),
    Row(
        "submits", "100,000 trivial tasks submitted one by one", "submits",
        {"count": 100_000, "budget_s": 10.0}, {"count": 1000, "budget_s": 0.5},
        (Metric("per_s", "tasks/s", "high", 0), Metric("count", "tasks", "", 0)),
        (
            Bar("grid / pool", ">=", 5.0, ratio("grid", "per_s", "pool")),
            Bar("grid / ray", ">=", 30.0, ratio("grid", "per_s", "ray")),
        ), "calls", notes=("slow engines get as many tasks as fit in 10 s",),
    ),
    Row(
        "executor", "50,000 trivial tasks through Executor.submit", "executor_submits",
        {"count": 50_000, "max_workers": None}, {"count": 500, "max_workers": None},
        (Metric("s", "seconds", "low", 2), Metric("per_s", "tasks/s", "high", 0)), as_quick_as_the_pool(1.5), "calls",
    ),
    Row(
        "max_workers", "30,000 trivial tasks through Executor(max_workers=4)", "executor_submits",
        {"count": 30_000, "max_workers": 4}, {"count": 300, "max_workers": 4},
        (Metric("s", "seconds", "low", 2), Metric("per_s", "tasks/s", "high", 0)), as_quick_as_the_pool(1.2), "calls",
    ),
    Row(
        "small_maps", "5,000 maps of four items, one after the other", "small_maps",
        {"count": 5000, "items": 4}, {"count": 50, "items": 4},
        (Metric("s", "seconds", "low", 2),), as_quick_as_the_pool(1.2), "calls",
    ),
    Row(
        "chain", "a chain of 1,000 dependent calls", "chain", {"count": 1000}, {"count": 20},
        (Metric("s", "seconds", "low", 3),), QUICKER_THAN_RAY_AND_DASK, "calls",
    ),
    Row(
        "tree", "a tree of 10,000 dependent calls", "tree", {"leaves": 5000}, {"leaves": 20},
        (Metric("s", "seconds", "low", 3),), QUICKER_THAN_RAY_AND_DASK, "calls",
        notes=("5,000 leaves are added up in pairs",),
    ),
    Row(
        "actor", "calls to an actor, one at a time and pipelined", "actor",
        {"round_trips": 1000, "count": 20_000}, {"round_trips": 20, "count": 200},
        (Metric("p50_ms", "p50 ms", "low", 3), Metric("per_s", "calls/s", "high", 0)),
        (
            Bar("p50: grid / ray", "<=", 1.0, ratio("grid", "p50_ms", "ray")),
            Bar("calls/s: grid / ray", ">=", 1.0, ratio("grid", "per_s", "ray")),
        ), "calls",
    ),
    Row(
        "map", "map over 1,000,000 small integers", "map_integers",
        {"count": 1_000_000}, {"count": 20_000},
        (Metric("per_s", "items/s", "high", 0), Metric("best", "best way", "")),
        (Bar("grid / best of all", ">=", 1.5, against_best("grid", "per_s", "high")),), "calls",
        notes=("rivals: the best of several chunk sizes chosen by hand; ours: no chunk size given",),
    ),
    Row(
        "eff_1ms", "efficiency, tasks of 1 ms", "efficiency",
        {"task_s": 0.001, "total_s": 4.0}, {"task_s": 0.001, "total_s": 0.2}, EFFICIENCY,
        (Bar("grid, map", ">=", 0.97, of("grid", "map")), Bar("grid, submit", ">=", 0.97, of("grid", "submit"))), "calls",
        notes=("bare: forked processes that each spin through their half, no engine at all",),
    ),
    Row(
        "eff_10ms", "efficiency, tasks of 10 ms", "efficiency",
        {"task_s": 0.01, "total_s": 4.0}, {"task_s": 0.01, "total_s": 0.2}, EFFICIENCY,
        (Bar("grid, map", ">=", 0.985, of("grid", "map")), Bar("grid, submit", ">=", 0.97, of("grid", "submit"))), "calls",
    ),
    Row(
        "array", "256 MB array to a task, checksum back", "array",
        {"megabytes": 256, "count": 3}, {"megabytes": 4, "count": 1},
        (
            Metric("first_mb_s", "first MB/s", "high", 0), Metric("mb_s", "then MB/s", "high", 0),
            Metric("checksum_alone_mb_s", "the sum alone, MB/s", "", 0),
        ),
        (
            Bar("first: grid / best of all", ">=", 1.0, against_best("grid", "first_mb_s", "high")),
            Bar("then: grid / ray", ">=", 1.0, ratio("grid", "mb_s", "ray")),
        ), "bytes", 600.0,
        notes=("contents are new each time; `then` is the median of the following ones",),
    ),
    Row(
        "results", "1,000 results of 1 MB to the caller", "results",
        {"count": 1000}, {"count": 20},
        (Metric("mb_s", "MB/s", "high", 0),),
        (Bar("grid / best of all", ">=", 1.5, against_best("grid", "mb_s", "high")),), "bytes",
    ),
    Row(
        "blob", "blob between two peers over the encrypted transport", "blob",
        {"megabytes": 512, "count": 3}, {"megabytes": 8, "count": 1},
        (
            Metric("mb_s", "MB/s", "high", 0), Metric("plain_tcp_mb_s", "plain TCP MB/s", "", 0),
            Metric("job_mb_s", "in a job MB/s", "high", 0), Metric("round_trip_us", "256 B round trip µs", "low", 0),
            Metric("plain_round_trip_us", "plain TCP µs", "", 0),
        ),
        (Bar("grid, MB/s", ">=", 500.0, of("grid", "mb_s")),),
        notes=("`in a job`: put on one peer, read by a task on another: hashed, fetched, verified, mapped",),
    ),
    Row(
        "words", "word count of a corpus", "words",
        {"batch_bytes": 2 << 20}, {"batch_bytes": 32 << 10},
        (Metric("s", "seconds", "low", 2), Metric("megabytes", "MB", "", 0), Metric("files", "files", "", 0)),
        (
            Bar("seconds: grid / best Python engine", "<=", 1.0, against_best("grid", "s", "low")),
            Bar("efficiency against serial Python", ">=", 0.9, against_serial("grid")),
        ), within_s=900.0,
        notes=("grid-files: the corpus is sent as job input; duckdb, polars: one process, no Python per word",),
    ),
    Row(
        "cold", "first result of a cold start", "cold", {}, {},
        (Metric("s", "seconds", "low", 3),),
        (Bar("python job.py, s", "<=", 0.8, of("embedded", "s")), Bar("grid submit, s", "<=", 0.5, of("grid", "s"))),
        notes=("grid: `grid submit` to a running peer",),
    ),
    Row(
        "memory", "memory when idle (proportional set size)", "memory", {}, {},
        (
            Metric("engine_mb", "all MB", "low", 1), Metric("peer_mb", "peer MB", "low", 1),
            Metric("worker_mb", "a worker MB", "low", 1), Metric("processes", "processes", "", 0),
        ),
        (Bar("peer, MB", "<=", 70.0, of("grid", "peer_mb")), Bar("idle worker, MB", "<=", 25.0, of("grid", "worker_mb"))),
        rounds_max=3,
    ),
    Row(
        "killed", "a worker killed in a 20 s job", "killed",
        {"seconds": 20.0, "task_s": 0.1}, {"seconds": 1.5, "task_s": 0.05},
        (
            Metric("extra_s", "extra s", "", 2), Metric("unharmed_s", "unharmed s", "", 2),
            Metric("by_default", "by default", ""),
        ),
        (Bar("extra, s", "<=", 0.5, of("grid", "extra_s")),), rounds_max=3,
    ),
    Row(
        "peers", "16 peers of 4 workers, sleeps of 100 ms, one submit", "many_workers",
        {"nodes": 16, "slots": 4, "seconds": 60.0, "task_s": 0.1}, {"nodes": 3, "slots": 2, "seconds": 1.5, "task_s": 0.05},
        (
            Metric("efficiency", "efficiency", "high", 3), Metric("busy_s", "all busy after s", "low", 2),
            Metric("busy_since_submit_s", "since `grid submit` s", "low", 2), Metric("workers", "workers seen", "", 0),
        ),
        (
            Bar("efficiency", ">=", 0.95, of("grid", "efficiency")),
            Bar("all busy since submit, s", "<=", 1.0, of("grid", "busy_since_submit_s")),
        ), within_s=900.0, rounds_max=2,
        notes=("rivals' workers are warm before the clock starts, ours don't exist yet",),
    ),
    Row(
        "tasks", "tasks from 1e4 to 1e7 through map", "tasks",
        {"counts": COUNTS}, {"counts": (1000, 10_000)},
        (
            Metric("flatness", "slowest / fastest", "high", 2), Metric("leader_growth", "leader's peak, last / first", "low", 2),
            *(Metric(f"rates.{n}", f"{n:.0e} tasks/s".replace("e+0", "e"), "high", 0) for n in COUNTS),
        ),
        (
            Bar("slowest / fastest", ">=", 0.8, of("grid", "flatness")),
            Bar("leader's peak memory, last / first", "<=", FLAT, of("grid", "leader_growth")),
        ), rounds_max=3,
    ),
)  # fmt: skip
