"""Runs a workload of `benchmarks rivals` in steps, on the grid or on the standard library's pool.

The script pauses before and after each step (`work.steps`). At each pause, the engine calls
`on_pause` with the pids of each role, and then lets the script continue.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable
from concurrent.futures import Executor
from pathlib import Path
from typing import Any

from benchmarks.counts import probe
from benchmarks.counts.meters import Roles
from benchmarks.rivals import processes, work
from benchmarks.rivals.engines.base import environment
from benchmarks.rivals.engines.grid import Durable
from benchmarks.rivals.engines.process_pool import CHUNKS, ProcessPool
from tests import clocks

OnPause = Callable[[Roles], None]
WORKERS = 2


class CountedGrid(Durable):
    """The grid of `benchmarks rivals`: a peer with two workers, and two more that keep the log."""

    def __init__(self, mode: str, folder: Path) -> None:
        """`mode` is a mode of `probe.py`, or "" to run the processes as they are."""
        super().__init__(WORKERS)
        if mode:
            # The probe slows all processes down. That must not cause elections or second copies,
            # nor let the peers starve their workers.
            stopped = f"{clocks.VARIABLE}=failures,speculation,priority"
            launcher = probe.launcher(mode, str(folder), [sys.executable, "-P"])
            self.wrapper = ("env", "GRID_SANDBOX=off", stopped, *launcher)

    def options(self, measure: str, params: dict[str, Any]) -> list[str]:
        return super().options(params["measure"], params)

    def run(self, measure: str, steps: list[dict[str, Any]], on_pause: OnPause) -> None:
        """Run the workload once with each of the parameters in `steps`."""
        self.ensure()
        self.lay_out(self.layout)
        leader, *replicas = (peer.process.pid for peer in self.grid.peers)

        def paused(event: dict[str, Any]) -> None:
            script = processes.outer_pid(leader, event["pid"])
            # The fork server counts as a worker, because it watches the files that workers open.
            workers = [pid for pid in processes.tree(processes.parent(script)) if pid != script]
            on_pause(
                {"script": [script], "leader": [leader], "replicas": replicas, "workers": workers}
            )
            os.kill(script, signal.SIGUSR1)

        self.script("steps", {"measure": measure, "params": steps}, paused)


class CountedPool:
    """The pool of `benchmarks rivals`, in a new process for each workload."""

    def __init__(self, mode: str, folder: Path) -> None:
        python = [sys.executable, "-P"]
        self._python = probe.launcher(mode, str(folder), python) if mode else python

    def run(self, measure: str, steps: list[dict[str, Any]], on_pause: OnPause) -> None:
        """Run the workload once with each of the parameters in `steps`."""
        code = f"import {__name__}; {__name__}.run_pool({measure!r}, {steps!r})"
        command = [*self._python, "-c", code]
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment()) as script:
            try:
                for line in script.stdout:
                    pid = json.loads(line)["pid"]
                    on_pause({"script": [pid], "workers": processes.tree(pid)[1:]})
                    script.send_signal(signal.SIGUSR1)
            except BaseException:
                for pid in processes.tree(script.pid):
                    os.kill(pid, signal.SIGKILL)
                raise
        if script.returncode:
            raise RuntimeError(f"the pool's script ended with status {script.returncode}")

    def close(self) -> None:
        """Do nothing, because the pool ends with its workload."""


class LastingPool(ProcessPool):
    """A pool whose workers outlive each step, so that their counts can be read after it."""

    def start(self) -> None:
        super().start()
        self._executor: Executor | None = None

    def standard_executor(self, max_workers: int | None) -> Any:
        self._executor = self._executor or super().standard_executor(max_workers)
        return contextlib.nullcontext(self._executor)

    def map_integers(self, count: int) -> dict[str, tuple[int, Callable[[], Iterable[int]]]]:
        """Return only the way with the largest chunks, so that `count` items are mapped once."""
        name = f"chunksize {CHUNKS[0][0]}"
        return {name: super().map_integers(count)[name]}


def run_pool(measure: str, steps: list[dict[str, Any]]) -> None:
    """Run the workload as the pool's script."""
    pool = LastingPool(WORKERS)
    pool.ensure()
    work.steps(pool, measure=measure, params=steps)
    pool.close()


ENGINES = {"grid": CountedGrid, "pool": CountedPool}
