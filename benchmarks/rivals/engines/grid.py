"""Measures peergrid with `grid submit` to a running peer, with the job's log replicated.

All peers run on this machine. Each layout is a fresh grid with its own data folders:

- durable: One peer has the workers. Two more peers run no tasks and store the job's log.
- three: Three peers share the tasks, with one worker each.
- alone: There is one peer, so it shares no memory with other peers.
- laptop: The submitter has no workers, and a second peer of the same owner has them all.
- many: There are N peers with M workers each.
"""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any, ClassVar

from benchmarks.rivals import processes, work
from benchmarks.rivals.engines.base import ALL, BYTES, CALLS, GRAPHS, IDLE_S, SHAPES, timed_line
from benchmarks.rivals.engines.scripted import Scripted, wait_until
from tests.e2e.grids import PROGRAM, Grid, Peer

JOINED_S = 120.0
TIMED_OUTSIDE = ("cold", "memory", "many_workers")
"""The measurements that stay valid even if the job's leader changes while they are taken."""


class Durable(Scripted):
    """peergrid with the settings that let a job survive failures. The targets apply to it."""

    name = "grid"
    rows: ClassVar[frozenset[str]] = ALL | SHAPES | GRAPHS | {"blob", "many_workers", "tasks"}
    layout: ClassVar[str] = "durable"
    wrapper: tuple[str, ...] = ("env",)
    """The prefix of each peer's command. With one, a peer starts as a new process, as it does for
    users. Peers that were forked from the tests' template process would share its memory.
    """

    def start(self) -> None:
        super().start()
        self.grid: Grid | None = None
        self.now: tuple[Any, ...] = ()
        self.submitter: Peer

    def stop(self) -> None:
        self.take_down()
        super().stop()

    def take_down(self) -> None:
        """End all peers."""
        if self.grid is not None:
            self.grid.__exit__(None, None, None)
            self.grid = None

    def lay_out(self, layout: str, *size: int) -> None:
        """Make sure that a grid with this layout is running, replacing any other grid."""
        if self.now == (layout, *size) and self.grid is not None:
            return
        self.take_down()
        root = Path(self.folder.name) / f"grid{time.monotonic_ns()}"
        root.mkdir()
        grid = self.grid = Grid(root)
        grid.wrapper = list(self.wrapper)
        self.now = (layout, *size)
        if layout == "many":
            nodes, slots = size
            self.submitter = grid.found(slots=slots)
            for _ in range(nodes - 1):
                grid.join(self.submitter, slots=slots)
        elif layout == "laptop":
            self.submitter = grid.home().start("--no-work")
            invite = self.submitter("invite", "--same-owner", "--json").json["invite"]
            grid.home().start(invite, slots=self.workers)
        elif layout == "three":
            self.submitter = grid.found(slots=1)
            grid.join(self.submitter)
            grid.join(self.submitter)
        else:
            self.submitter = grid.found(slots=self.workers)
            for _ in range(2 if layout == "durable" else 0):
                grid.join(self.submitter, "--no-work")
        wait_until(
            lambda: len(self.submitter.status()["peers"]) == len(grid.peers),
            JOINED_S,
            "all peers know each other",
        )

    def command(self, options: list[str]) -> tuple[list[str], dict[str, str]]:
        return [*PROGRAM, "submit", *options], self.submitter.environment()

    def options(self, measure: str, params: dict[str, Any]) -> list[str]:
        stays = ["--script-on", "here"] if measure == "sent" else []
        return [*super().options(measure, params), *stays]

    def kill_worker(self, pid: int) -> None:
        assert self.submitter.process is not None
        outer = processes.outer_pid(self.submitter.process.pid, pid)
        if outer is not None:
            os.kill(outer, signal.SIGKILL)

    def values(self, row: str, measure: str, params: dict[str, Any]) -> work.Values:
        self.ensure()
        if (
            "corpus" in params
            and not params.get("files")
            and os.environ.get("GRID_SHARE") != params["corpus"]
        ):
            # Tasks read the corpus in place, as the tasks of the other engines do.
            os.environ["GRID_SHARE"] = params["corpus"]
            self.take_down()
        if getattr(self, f"grid_{measure}", None) is None:
            self.lay_out(self.layout)
        found = super().values(row, measure, params)
        shown = self.submitter.show("last")
        # A script that moves to its work starts in the second epoch.
        first_epoch = 1 if shown["leader"] == self.submitter.id or self.layout != "laptop" else 2
        if shown["epoch"] > first_epoch and measure not in TIMED_OUTSIDE:
            raise RuntimeError(
                f"another peer took the job over (epoch {shown['epoch']}): what its script timed is a replay"
            )
        return {"replicas": len(shown["replicas"]), "epoch": shown["epoch"], **found}

    # ---- rows of their own kind ----

    def grid_cold(self) -> work.Values:
        """Time `grid submit` up to the first result on its stdout, with the peer already
        running.
        """
        self.lay_out(self.layout)
        command, env = self.cold()
        return {"s": timed_line(command, "first", env, self.folder.name)}

    def grid_memory(self) -> work.Values:
        """Measure the memory of an idle peer, of each idle worker of a job, and their total."""
        self.lay_out("alone")
        assert self.submitter.process is not None
        root = self.submitter.process.pid
        time.sleep(IDLE_S)
        found: work.Values = {
            "peer_mb": processes.pss_mb(root),
            "peer_and_spares_mb": processes.pss_mb(*processes.tree(root)),
        }

        def look(event: dict[str, Any]) -> None:
            time.sleep(IDLE_S)
            pids = [processes.outer_pid(root, pid) or pid for pid in event["pids"]]
            sizes = [processes.pss_mb(pid) for pid in pids]
            found.update(
                worker_mb=max(sizes), workers=len(sizes), engine_mb=processes.pss_mb(*processes.tree(root)),
                peer_with_job_mb=processes.pss_mb(root), processes=len(processes.tree(root)),
            )  # fmt: skip
            cancelled = self.submitter("cancel", "last")
            if cancelled.status:
                raise RuntimeError(f"cancel: {cancelled.err}")

        try:
            self.script("idle", {}, look)
        except RuntimeError:
            if "worker_mb" not in found:
                raise
        return found

    def grid_tasks(self, **params: Any) -> work.Values:
        """Time the tasks, and also measure the leader's peak memory while they run."""
        self.lay_out(self.layout)
        assert self.submitter.process is not None
        leader = self.submitter.process.pid
        peaks: dict[str, float] = {}

        def note(event: dict[str, Any]) -> None:
            what, _, n = event["name"].partition(" ")
            if what == "begin":
                processes.forget_peak(leader)
            else:
                peaks[n] = processes.peak_mb(leader)

        found = self.script("tasks", params, note)
        first, last = peaks[str(params["counts"][0])], peaks[str(params["counts"][-1])]
        return {
            **found,
            "leader_peak_mb": peaks,
            "leader_growth": last / first,
            "leader_grows_mb": last - first,
        }

    def grid_many_workers(self, *, nodes: int, slots: int, **params: Any) -> work.Values:
        """Submit one job to `nodes` idle peers, which have not started any worker for it yet."""
        self.lay_out("many", nodes, slots)
        workers, self.workers = self.workers, nodes * slots
        try:
            return self.script("many_workers", {**params, "began_s": time.monotonic()})
        finally:
            self.workers = workers

    def grid_blob(self, *, megabytes: int, count: int) -> work.Values:
        """Measure transfers between two peers.

        First compare the bare transport with plain TCP, as `python -m benchmarks.transport` does.
        Then transfer a job's blob (a stored object).
        """
        from benchmarks.rivals import blob

        found = blob.measure(megabytes)
        self.lay_out("laptop")
        whole = self.script("sent", {"megabytes": min(megabytes, 256), "count": count})
        return {**found, "job_mb_s": whole["mb_s"], "job_first_mb_s": whole["first_mb_s"]}


class Laptop(Durable):
    """Submits from a machine without workers, as the README's user does. The script moves."""

    name = "grid-laptop"
    layout = "laptop"
    rows: ClassVar[frozenset[str]] = CALLS | SHAPES | GRAPHS | BYTES | {"cold"}


class Apart(Laptop):
    """Keeps the script on the laptop, so that each call crosses the transport."""

    name = "grid-apart"

    def options(self, measure: str, params: dict[str, Any]) -> list[str]:
        return [*super().options(measure, params), "--script-on", "here"]


class Three(Durable):
    """Three peers that all work: three workers on this machine's cores."""

    name = "grid-3"
    layout = "three"
    rows: ClassVar[frozenset[str]] = SHAPES | {
        "submits",
        "map_integers",
        "results",
        "words",
        "tasks",
    }


class Files(Durable):
    """Counts words in files that are sent with the job (`--file`).

    The files are hashed and stored by the grid, and tasks read the stored copies.
    """

    name = "grid-files"
    rows: ClassVar[frozenset[str]] = frozenset({"words"})

    def options(self, measure: str, params: dict[str, Any]) -> list[str]:
        return [*super().options(measure, params), "--file", params["corpus"]]

    def values(self, row: str, measure: str, params: dict[str, Any]) -> work.Values:
        """Time the whole command, including the hashing and storing of the files."""
        self.ensure()
        self.lay_out(self.layout)
        began = time.perf_counter()
        found = super().values(row, measure, {**params, "files": True})
        return {**found, "s": time.perf_counter() - began, "count_alone_s": found["s"]}
