"""Fixtures: a running pool, and a worker to give tasks to."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import trio

from grid.api.pickling import paths, serialize
from grid.api.pickling.functions import dump_function
from grid.ipc import segment_format, wire
from grid.worker.processes.pool import Child, JobProcesses, WorkerPool
from tests import PATIENCE_S


async def poll(condition: Callable[[], object]) -> None:
    """Wait until `condition`, which depends on a real process, is true."""
    with trio.fail_after(PATIENCE_S):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.01)


class Tasks:
    """Sends bundles (batches of tasks) to a worker in `Run` messages, and collects its answers."""

    def __init__(self, child: Child) -> None:
        self.child = child
        self.results: dict[int, Any] = {}
        self.failures: dict[int, tuple[wire.Failed, BaseException | None]] = {}
        self.prints: list[tuple[int, int, int, bytes]] = []
        self.frames: list[Any] = []
        self._bundles = 0
        # For each bundle, the end of the tasks that the worker has reported.
        self._reported: dict[int, int] = {}
        # For each bundle, the start of the tasks that the worker has given back without running
        # them.
        self._returned: dict[int, int] = {}

    async def define(self, function: Callable[..., Any], fn: int = 0) -> None:
        """Send a function."""
        self.child.post(wire.Function(fn), dump_function(function))

    async def start(
        self,
        items: Sequence[Any],
        *,
        fn: int = 0,
        first: int = 0,
        lo: int | None = None,
        hi: int | None = None,
        stage: int = 0,
        kind: int = segment_format.ONE,
        attempt: int = 0,
        timed: bool = False,
    ) -> int:
        """Send a `Run` message, and return the number of its bundle."""
        self._bundles += 1
        parts, _ = serialize.dump_segment(items, kind)
        lo = first if lo is None else lo
        hi = first + len(items) if hi is None else hi
        self.child.post(
            wire.Run(self._bundles, stage, fn, first, lo, hi, attempt, "", timed), *parts
        )
        return self._bundles

    async def until(self, done: Callable[[Any, Any], bool]) -> Any:
        """Take frames up to the first that satisfies `done`, and return it."""
        with trio.fail_after(PATIENCE_S):
            async for message, body in self.child.frames:
                self._take(message, body)
                if done(message, body):
                    return message
        raise AssertionError(f"the worker ended: status {self.child.status}, {self.prints}")

    async def finish(self, bundle: int) -> None:
        """Read frames until the worker sends the bundle's final frame or gives back all the
        rest.
        """

        def ends(message: Any, _: Any) -> bool:
            if getattr(message, "bundle", None) != bundle:
                return False
            if isinstance(message, wire.Returned):
                return message.lo == self._reported.get(bundle)
            return bool(getattr(message, "final", False))

        await self.until(ends)

    async def complete(self, bundle: int, items: Sequence[Any], **options: Any) -> None:
        """Like `finish`, but resend any tasks that the worker gives back, as a real peer does."""
        while True:
            await self.finish(bundle)
            if bundle not in self._returned:
                return
            bundle = await self.start(items, **{**options, "lo": self._returned[bundle]})

    async def reach(self, index: int, bundle: int, items: Sequence[Any], **options: Any) -> int:
        """Read frames until task `index` is running, and return the bundle that contains it.

        That task must wait for the test. Any tasks that the worker gives back before then are
        resent.
        """
        while self.child.progress()[0] != index:
            with trio.move_on_after(0.05):
                await self.until(lambda *_: False)
            if (
                bundle in self._returned
                and self._reported.get(bundle, -1) >= self._returned[bundle]
            ):
                bundle = await self.start(items, **{**options, "lo": self._returned[bundle]})
        return bundle

    async def run(
        self, function: Callable[..., Any], items: Sequence[Any], **options: Any
    ) -> dict[int, Any]:
        """Run a function on the items, and return the results by index."""
        await self.define(function)
        await self.complete(await self.start(items, **options), items, **options)
        return self.results

    async def call(self, function: Callable[[], Any]) -> Any:
        """The result of one call."""
        self.results.clear()
        await self.run(function, [((), None)], kind=segment_format.CALL)
        assert not self.failures, self.failures[0][0].traceback
        return self.results[0]

    def _take(self, message: Any, body: bytes) -> None:
        self.frames.append(message)
        if isinstance(message, wire.Done | wire.Failed):
            self._reported[message.bundle] = (
                message.hi if isinstance(message, wire.Done) else message.index + 1
            )
        if isinstance(message, wire.Returned):
            self._returned[message.bundle] = max(message.lo, self._reported.get(message.bundle, 0))
        if isinstance(message, wire.Done):
            data = Path(message.path).read_bytes() if message.path else body
            values = serialize.load_results(data)
            assert len(values) == message.hi - message.lo
            for index, value in enumerate(values, message.lo):
                assert index not in self.results
                self.results[index] = value
        elif isinstance(message, wire.Failed):
            self.failures[message.index] = message, serialize.load_exception(body)
        elif isinstance(message, wire.Print):
            self.prints += message.earlier
            self.prints.append((message.stage, message.index, message.fd, body))


@pytest.fixture
def setup(tmp_path: Path) -> wire.Setup:
    """A worker's Setup: its script lies in tmp_path/code."""
    # Reset the folders, because an earlier test may have set them, and they affect the file names
    # in pickles.
    paths.set_folders("", "")
    for name in ("code", "work", "spool"):
        (tmp_path / name).mkdir()
    return wire.Setup(
        role="worker",
        job="ab" * 16,
        job_name="job",
        peer="cd" * 20,
        seed=7,
        script=str(tmp_path / "code" / "job.py"),
        argv=("a", "-b"),
        workdir=str(tmp_path / "work"),
        spool=str(tmp_path / "spool"),
        env={"GREETING": "hello"},
    )


@pytest.fixture
async def pool(nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch) -> WorkerPool:
    """A pool that runs for the test."""
    monkeypatch.setattr("grid.worker.processes.watch.POLL_S", 0.05)
    monkeypatch.setattr("grid.worker.processes.pool.POLL_S", 0.05)
    pool = WorkerPool()
    await nursery.start(pool.run)
    return pool


@pytest.fixture
async def job(pool: WorkerPool, setup: wire.Setup) -> AsyncIterator[JobProcesses]:
    """Provide a job that has no extra packages."""
    with trio.fail_after(PATIENCE_S):
        job = await pool.open_job(setup=setup)
    yield job
    with trio.fail_after(PATIENCE_S):
        await job.aclose()


@pytest.fixture
async def tasks(job: JobProcesses) -> Tasks:
    """Provide a worker of the `job` fixture."""
    with trio.fail_after(PATIENCE_S):
        return Tasks(await job.start_worker())
