"""The common interface of the engines, which are the parallel frameworks that are compared.

Each engine runs in a process of its own (host.py), under a supervising process (reaper.py). An
engine implements the methods of `work.Calls`, can be started and stopped, and measures a row, which
is one workload in the report's table.

Each engine uses the settings that its own documentation advises for one machine. Where users must
make a choice, such as a chunk size, the adapter makes the best choice we know and documents it.
"""

from __future__ import annotations

import importlib.metadata
import importlib.util
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, ClassVar

from benchmarks.rivals import processes, work

ROOT = Path(__file__).resolve().parents[3]
COLD_S = 120.0
IDLE_S = 3.0
"""The time for which an engine is left idle before its memory is measured."""
CALLS = frozenset({"round_trip", "submits", "map_integers", "efficiency"})
SHAPES = frozenset({"executor_submits", "small_maps"})
"""The workloads that use the interface of the standard library's process pool. Their targets
compare with that pool.
"""
GRAPHS = frozenset({"chain", "tree", "actor"})
"""The workloads in which calls build on earlier calls, through their handles or an actor."""
BYTES = frozenset({"array", "results"})
ALL = CALLS | BYTES | {"words", "cold", "memory", "killed"}


class Unsupported(Exception):
    """The engine lacks the feature that a workload needs, or is excluded from the workload."""


def version(package: str) -> str:
    """Return the installed version of `package`, or "" if it is not installed."""
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return ""


class Engine(work.Calls):
    """A framework that is benchmarked.

    The engine counts as installed if all its `modules` exist. The report lists the versions of its
    `packages`.
    """

    name: ClassVar[str]
    modules: ClassVar[tuple[str, ...]] = ()
    packages: ClassVar[tuple[str, ...]] = ()
    rows: ClassVar[frozenset[str]] = ALL
    can_retry: ClassVar[bool] = False

    def __init__(self, workers: int = 2) -> None:
        self.workers = workers
        self.started = False
        self.retries = 0

    @classmethod
    def installed(cls) -> bool:
        """Return True if all required modules exist, without importing them."""
        return all(importlib.util.find_spec(module) is not None for module in cls.modules)

    @classmethod
    def versions(cls) -> dict[str, str]:
        """Return the version of each of the engine's packages."""
        return {package: version(package) for package in cls.packages}

    # ---- life ----

    def start(self) -> None:
        """Start the engine, and return when it is ready for calls."""

    def stop(self) -> None:
        """End the engine's processes. The supervising process kills any that remain."""

    def start_many(self, nodes: int, slots: int) -> None:
        """Start the engine with `nodes` nodes, each of which has `slots` workers."""
        raise Unsupported("not asked")

    def ensure(self) -> None:
        """Start the engine unless it is already running."""
        if not self.started:
            self.start()
            self.started = True

    def restart(self) -> None:
        """Stop the engine if it is running, and start it again."""
        self.close()
        self.ensure()

    def close(self) -> None:
        """Stop the engine if it is running."""
        if self.started:
            self.started = False
            self.stop()

    # ---- rows ----

    def values(self, row: str, measure: str, params: dict[str, Any]) -> work.Values:
        """Measure one workload.

        Raises Unsupported if the workload doesn't apply. Any other exception counts as a failure of
        the engine.
        """
        special = getattr(self, f"measure_{measure}", None)
        if special is not None:
            found: work.Values = special(**params)
            return found
        self.ensure()
        return work.MEASURES[measure](self, **params)

    def measure_cold(self) -> work.Values:
        """Measure the time from the start of a new Python process to the first result."""
        command = [
            sys.executable,
            "-m",
            "benchmarks.rivals.host",
            "--cold",
            self.name,
            str(self.workers),
        ]
        return {"s": timed_line(command, "first")}

    def measure_memory(self) -> work.Values:
        """Measure the memory of all processes of the idle engine, including the calling process.

        Daemons are counted too, because they become children of the supervising process.
        """
        self.ensure()
        work.warm(self)
        time.sleep(IDLE_S)
        pids = processes.tree(os.getppid())[1:]
        return {"engine_mb": processes.pss_mb(*pids), "processes": len(pids)}

    def measure_killed(self, **params: Any) -> work.Values:
        """Measure the recovery from a killed worker.

        The engine's default settings are tried first. If they fail, its retries are turned on.
        """
        self.ensure()
        try:
            return work.killed(self, **params)
        except Exception as error:
            failed = type(error).__name__
            if not self.can_retry:
                raise
        self.retries = 3
        self.restart()
        return {**work.killed(self, **params), "by_default": f"fails: {failed}"}

    def measure_many_workers(self, *, nodes: int, slots: int, **params: Any) -> work.Values:
        """Measure an engine with many workers. Its processes are started before timing begins."""
        self.close()
        self.start_many(nodes, slots)
        self.started = True
        self.workers = nodes * slots
        work.warm(self)
        return work.many_workers(self, **params)


def environment() -> dict[str, str]:
    """Return environment variables with which a child process can import the same modules as this
    process, and can find the programs that engines install beside Python.
    """
    path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH", "")]))
    programs = os.pathsep.join(
        filter(None, [str(Path(sys.executable).parent), os.environ.get("PATH", "")])
    )
    return {**os.environ, "PYTHONPATH": path, "PATH": programs}


def timed_line(
    command: list[str], wanted: str, env: dict[str, str] | None = None, cwd: str | None = None
) -> float:
    """Run a command to its end, and return the seconds until it printed a line with `wanted`."""
    began = time.perf_counter()
    process = subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
        env=env or environment(),
        cwd=cwd,
    )
    elapsed_s = 0.0
    assert process.stdout is not None
    with process.stdout:
        for line in process.stdout:
            if wanted in line and not elapsed_s:
                elapsed_s = time.perf_counter() - began
    status = process.wait(COLD_S)
    if not elapsed_s or status:
        raise RuntimeError(
            f"{' '.join(command[:4])}: exit status {status}, first result {elapsed_s:.3f} s"
        )
    return elapsed_s
