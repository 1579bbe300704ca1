"""A resumable program outlasts its machines' hours, and other programs are told of the option."""

import pytest
import trio
from msgspec.structs import replace

from grid.ipc import progress, wire
from grid.protocol.job import JobId
from simulations.doubles import children
from simulations.doubles.session import TaskFailedError
from simulations.queues import nights
from simulations.queues.workloads import LAPTOP
from simulations.scenario import Size
from tests.simulations.queues.story import COMMAND, SCRIPT, tell

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_program_of_thirty_hours_ends_on_machines_that_work_at_night(seed):
    report = nights.run(seed)
    assert not report.violations, "\n".join(report.violations)
    assert report.counters["attempts"] > 1


def test_record_that_names_the_jobs_code_is_refused(monkeypatch):
    answers = []

    async def plot(world, laptop, desk):
        async def task(self, function, argument):
            stage, index, _ = self.child.task
            await self.session.ask(lambda at: wire.ResumeTask(at, stage, index))
            code = desk.peer.jobs.hosted_job(JobId(bytes.fromhex(self.setup.job))).spec.code
            for blobs in ({code.id: code.size}, {b"short": 1}, {}):
                snapshot = progress.ProgramSnapshot([], blobs, 1, 1, 1, True, "desk", 0.0, 1.0)  # noqa: FBT003
                data = progress.encode(progress.Progress(b"salt", newest=snapshot))
                try:
                    await nights._Worker._send(self, data, is_piece=False)
                    answers.append("taken")
                except TaskFailedError:
                    answers.append("refused")
            return function.value(argument)

        monkeypatch.setattr(children._Worker, "_task", task)
        world.watch.gate.set()
        await world.submit()
        await world.reach(lambda: len(answers) == 3)

    tell(plot, [LAPTOP, Size(1)], [replace(COMMAND, is_resumable=True)], drains=False)
    assert answers == ["refused", "refused", "taken"]


def told(world, host):
    return world.held(host, 0).replica.job_state.told


@pytest.mark.parametrize("has_files", [False, True])
@pytest.mark.parametrize("job", [COMMAND, SCRIPT], ids=["command", "script"])
def test_long_program_with_files_hears_of_the_option_when_it_is_lost(monkeypatch, job, has_files):
    async def has_written(place, root):
        return has_files

    monkeypatch.setattr(wire, "LONG_RUN_S", 3.0)
    monkeypatch.setattr("grid.scheduler.output.snapshots.has_files", has_written)

    async def plot(world, laptop, *desks):
        await world.submit()
        await world.reach(lambda: not world.watch.waiting)
        await trio.sleep(4)
        runs = world.watch.runs[0, 0 if job.is_command else -1]
        lost = runs[0].host
        for child in lost.children if has_files and job.is_command else ():
            if child.role == "worker":
                child.say(wire.Print(0, 0, wire.WROTE_FILES_FD))
        await trio.sleep(12)
        await lost.kill()
        await world.reach(lambda: len(runs) == 2)
        await trio.sleep(3)
        assert ("resumable" in told(world, runs[1].host)) == has_files

    tell(plot, [LAPTOP, Size(1), Size(1)], [job], drains=False)
