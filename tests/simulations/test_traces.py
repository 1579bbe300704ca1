"""Tests that a job's trace is whole on every machine, whichever machines have died."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio

from cli.trace.reading import TraceReader
from grid.ipc.control_client import ControlError
from grid.protocol.reports import trace
from grid.scheduler.tasks import speculation
from tests.simulations.test_takeover import JOB, play

pytestmark = pytest.mark.slow


class Events(list):
    result = None


async def read(story, host):
    events = Events()
    events.result = await host.ask("trace", {"job": story.job.id}, lambda *e: events.append(e))
    return TraceReader(story.job.id).read(SimpleNamespace(stream=lambda *_, **__: events))


def spans(found, kind):
    return [(lane, span) for lane in found.lanes for span in lane.spans(kind)]


def tasks_by_machine(found):
    counts = {}
    for lane, span in spans(found, trace.TASKS):
        counts[lane.lane.name] = counts.get(lane.lane.name, 0) + span.count
    return counts


def leaders(found):
    return [lane.lane.name for lane, _ in sorted(spans(found, trace.LEAD), key=start)]


def start(pair):
    lane, span = pair
    return lane.offset_s + span.start_us / 1e6


def file_of(story, host):
    return host.home / "jobs" / story.job.id / "trace"


def test_the_trace_outlives_the_leader_and_then_every_process():
    async def plot(story, laptop, desk, spot):
        await story.detach()
        await trio.sleep(4)
        # Nobody has asked for the trace so far.
        await laptop.kill()
        successor = await story.finishes(desk)
        await trio.sleep(30)
        for host in (desk, spot):
            await host.kill()
        desk.start(story.nursery)
        await desk.ready.wait()
        found = await read(story, desk)
        assert leaders(found) == [laptop.name, successor]
        assert set(tasks_by_machine(found)) == {laptop.name, desk.name, spot.name}
        assert any(spans(found, trace.STEAL))
        assert found.missing() == []
        assert "running" not in {task.state for task in found.tasks()}

    play(plot, 3)


def test_any_machine_shows_running_tasks_and_then_all_tasks_in_spite_of_wrong_clocks(monkeypatch):
    # A late task's twin may finish too. The trace would rightly show both, but only one counts.
    monkeypatch.setattr(speculation, "SLOWNESS", 1e6)

    async def plot(story, laptop, desk, spot):
        desk.wall_offset_s, spot.wall_offset_s = 200.0, -100.0
        await story.detach(replicas=1)
        await trio.sleep(2)
        running = [row for row in (await read(story, spot)).tasks() if row.state == "running"]
        assert {row.machine for row in running} == {laptop.name, desk.name, spot.name}
        await story.finishes(laptop)
        for host in (spot, desk, laptop):
            found = await read(story, host)
            done = {found.names[peer]: tally.done for peer, tally in found.job.peers.items()}
            assert tasks_by_machine(found) == done
            assert sum(done.values()) == JOB.tasks
            took_s = found.job.ended_s - found.job.submitted_s
            assert found.seconds == pytest.approx(took_s, abs=0.5)

    play(plot, 3)


def test_a_damaged_trace_is_fetched_again_and_a_forgotten_one_is_gone():
    async def plot(story, laptop, desk, spot):
        await story.detach()
        await story.finishes(laptop)
        await trio.sleep(30)
        before = tasks_by_machine(await read(story, desk))
        await desk.kill()
        file_of(story, desk).write_bytes(b"\xc1 damaged")
        desk.start(story.nursery)
        await trio.sleep(10)
        assert tasks_by_machine(await read(story, desk)) == before
        await story.ask(laptop, "forget")
        for host in (laptop, desk, spot):
            assert not file_of(story, host).exists()
            with pytest.raises(ControlError, match="removed"):
                await read(story, host)

    play(plot, 3)
