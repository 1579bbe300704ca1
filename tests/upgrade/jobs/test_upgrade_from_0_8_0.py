"""A long job of 0.8.0 outlasts an upgrade, although that release can't read volumes."""

import pytest

from tests.e2e.gates import Gate
from tests.e2e.grids import Grid, runs
from tests.e2e.survival.jobs import Diary, Watched, can_come_back, see_each_other
from tests.program import until
from tests.upgrade.jobs.long_job import LONG_SCRIPT, LONG_TYPO, check_typo_is_reused, long_output
from tests.upgrade.jobs.machines import peers_of, replicas, sealed_tasks, start, upgrade
from tests.upgrade.releases import V0_8_0, Machine

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]


def test_long_job_survives_a_rolling_upgrade_and_leaves_the_old_peer_out(tmp_path, release):
    with Grid(tmp_path) as grid:
        first, second, old = machines = start(grid, *[release(V0_8_0)] * 3)
        can_come_back(machines)
        gate, diary = Gate(tmp_path / "gate"), Diary(tmp_path / "diary")
        job = first.detached(LONG_SCRIPT, *gate.options, *diary.options)
        watched = Watched(job, machines, diary, gate)

        def run_part(part):
            gate.open(part)
            until(lambda: f"part {part}" in watched.stdout() or watched.over, f"part {part} ends")
            assert not watched.over, watched.output()

        run_part(0)
        upgrade(second)
        see_each_other(machines)
        until(lambda: all(replicas(each, job) == 3 for each in machines), "all keep the log")
        run_part(1)
        upgrade(first)
        see_each_other(machines)
        old.stop()
        assert watched.leader() in (first, second)
        old.start()
        see_each_other(machines)
        run_part(2)
        run_part(3)
        for machine in (first, second):
            until(lambda machine=machine: sealed_tasks(machine.home), "the history moves")
        leader = watched.leader()
        assert set(leader.show(job)["replicas"]) == {first.id, second.id}

        leader.kill()
        leader.start()
        gate.open(4)
        until(
            lambda: {first.id, second.id} <= set(peers_of(diary, "4")),
            "both upgraded peers run tasks",
        )
        gate.open()
        for machine in machines:
            runs(machine("result", job), long_output())
            assert machine("tasks", job, "--json").status == 0
            assert "Traceback" not in machine.log.read_text()
        assert old.id not in peers_of(diary, "4")
        parts = [int(note.task) for note in diary.notes()]
        assert parts == sorted(parts), "a task of a finished part ran again"


def test_old_peer_reads_the_trace_and_reuses_the_results_of_a_job_with_volumes(tmp_path, release):
    with Grid(tmp_path) as grid:
        new, old = Machine(grid, "new", None), Machine(grid, "old", release(V0_8_0))
        gate = Gate(tmp_path / "gate")
        job = new.start().detached(LONG_TYPO, *gate.options)
        until(lambda: sealed_tasks(new.home), "the history moves to disk")
        old.start(new("invite", "--json", "--same-owner").json["invite"])
        see_each_other([new, old])
        gate.open()
        check_typo_is_reused(old, job, gate)
