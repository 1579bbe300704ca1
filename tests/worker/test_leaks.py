"""A task that runs out of memory after other tasks runs again in a fresh worker (fake workers)."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from grid.ipc import wire
from grid.worker.processes import watch
from grid.worker.sandbox import kernel
from tests.doubles.fakes import FakeChild, FakeScheduler, settle
from tests.worker.test_runner import Make, held, make, scheduler, started  # noqa: F401

# ruff: noqa: F811

MIB = 1 << 20


def run_out(child: FakeChild, how: str) -> None:
    run = next(run for run in child.runs if run.lo == 1)
    child.cell = (1, 1)
    if how == "watcher":
        child.kill("memory")
    elif how == "refused":
        child.say(wire.Failed(run.bundle, 1, "raised", "MemoryError", "", "", 1, final=True))
    else:
        child.die(-9 if how == "kernel" else -11)


@pytest.mark.parametrize(
    ("how", "limit", "kind"),
    [
        ("watcher", 0, wire.MEMORY),
        ("kernel", 0, wire.DIED),
        ("refused", MIB, "raised"),
        ("crash", MIB, wire.DIED),
    ],
)
async def test_only_the_failure_in_a_fresh_worker_counts(
    make: Make, scheduler: FakeScheduler, how, limit, kind
) -> None:
    place = make(memory_bytes=limit)
    used = await started(place, 2)
    used.finish(used.runs[0])
    await settle()
    run_out(used, how)
    await settle()
    assert scheduler.failures == []
    assert used.exited.is_set()
    fresh = place.children[1]
    assert [(run.lo, run.hi, run.attempt) for run in fresh.runs] == [(1, 2, 0)]
    run_out(fresh, how)
    await settle()
    assert [(failure.index, failure.kind) for _, failure in scheduler.failures] == [(1, kind)]
    assert held(place.runner) == []


@pytest.mark.parametrize("dropped", [False, True])
async def test_task_keeps_its_slot_until_the_fresh_worker_is_ready(
    make: Make, dropped: bool
) -> None:
    place = make()
    used = await started(place, 2)
    used.finish(used.runs[0])
    await settle()
    place.processes.gate = trio.Event()
    run_out(used, "watcher")
    await settle()
    assert (held(place.runner), place.slots.free) == ([(1, 2)], 0)
    if dropped:
        place.runner.drop(0, 1, 2)
    place.processes.gate.set()
    await settle()
    assert len(place.children[1].runs) == place.runner.busy == (0 if dropped else 1)


def test_kill_by_the_cgroup_ends_the_job_unless_a_worker_answers_for_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "RELIEF_S", 0)
    monkeypatch.setattr(kernel.Cgroup, "memory_bytes", lambda _: MIB)
    watching = watch.Watch(watch.Limits("desk", cgroup=tmp_path), Mock(), tmp_path)
    (folder,) = tmp_path.glob("job-*")
    assert not watching.take_oom_kill()
    (folder / "memory.events").write_text("oom 1\n")
    assert watching.take_oom_kill()
    assert watching._memory(0).size == MIB
    (folder / "memory.events").write_text("oom 2\n")
    with pytest.raises(watch.LimitError, match="of memory"):
        watching._memory(0)
