"""Drawn queues run clean, and their checks find the faults that are planted in the product."""

import pytest

from grid.peer.queue.dormancy import Dormancy
from grid.worker.sharing.reservations import Reservations
from grid.worker.slots import Slots
from simulations.queues import queue_world, workloads
from tests.simulations.test_planted import UntilViolation

QUICK = 15
SLOW = (3, 14, 17, 21, 29, 42, 46, 198, 375)
"""In 42, the only other replica dies while a script without calls runs. In 46, a reservation is
granted while the job's replica still believes in a dead leader. In 198, the submitter dies before
a job's files are copied. In 375, `grid leave` is interrupted on the only machine with a GPU.
"""


@pytest.mark.parametrize("seed", [QUICK, *(pytest.param(n, marks=pytest.mark.slow) for n in SLOW)])
def test_queue_runs_clean(seed):
    report = queue_world.run(workloads.draw(seed), seed)
    assert report.violations == []
    assert seed != QUICK or report.counters["most dormant"]


@pytest.mark.slow
def test_shared_folder_of_the_real_machine_changes_no_run(monkeypatch, tmp_path):
    first = queue_world.run(workloads.draw(QUICK), QUICK)
    monkeypatch.setenv("GRID_SHARE", str(tmp_path))
    assert queue_world.run(workloads.draw(QUICK), QUICK).trace_hash == first.trace_hash


class ShortQueue(UntilViolation, queue_world.QueueWorld):
    """A queue that ends at its first violation."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "fault", "finding"),
    [
        (Slots, "_held", 0, "overfills"),
        (Reservations, "demands", lambda *_: [], "has room for"),
        (Dormancy, "put_to_sleep", lambda *_: None, "waiting jobs"),
    ],
    ids=["counts no busy slot", "grants nothing", "keeps all jobs awake"],
)
def test_planted_fault_is_found(monkeypatch, owner, name, fault, finding):
    monkeypatch.setattr(owner, name, fault)
    assert finding in queue_world.run(workloads.draw(4), 4, make=ShortQueue).violations[0]
