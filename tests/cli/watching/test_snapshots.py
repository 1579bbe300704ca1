"""Tests the snapshots from which `grid top` and the page are drawn."""

import os
from unittest.mock import MagicMock

import pytest
from msgspec import UNSET

from cli.commands.watching import machine_status
from cli.ui import readers
from cli.ui.readers import GridReader
from grid.ipc.answers.jobs import Held, JobRow
from grid.ipc.answers.machines import Machine
from grid.ipc.answers.status import Status
from grid.ipc.answers.watching import Pulse
from grid.ipc.control_client import Client, plain
from tests.e2e.grids import Grid
from tests.program import until


def row(number, state="pending", **more):
    return JobRow(id=f"{number:064x}", name="a", state=state, leader="", submitted_s=number, **more)


class FakeClient:
    def __init__(self, *listed):
        self.listed, self.changes, self.asked = listed, [], {}

    def stream(self, method, **params):
        return MagicMock(result=plain(list(self.listed)))

    def ask(self, kind, method, **params):
        self.asked[method] = params
        if method == "status":
            return Status("", "")
        return Pulse({}, {}, self.changes, paused=False)


@pytest.fixture(autouse=True)
def no_periodic_refresh(monkeypatch):
    monkeypatch.setattr(readers, "STATUS_S", 1e6)


def test_a_started_job_loses_its_reason_and_the_queue_moves_up():
    queued = [row(n, place=n, wait_reason="waits for 1 core") for n in (1, 2, 3)]
    client, reader = FakeClient(*queued, row(0, "failed"), row(9, "removed")), GridReader()
    first = reader.snapshot(client).status.jobs
    client.changes = [row(1, "running")]
    second = reader.snapshot(client).status.jobs
    assert [each.place for each in first] == [3, 2, 1, UNSET]
    assert [each.place for each in second] == [UNSET, 2, 1, UNSET]
    assert second[0].wait_reason is UNSET
    reader.snapshot(client)
    assert client.asked["pulse"]["unfinished"] == [row(n).id for n in (2, 3, 1)]
    reader.expire()
    assert [*map(id, reader.snapshot(client).status.jobs)] == [*map(id, second)]


def test_places_stay_if_the_front_of_the_queue_is_not_listed():
    assert GridReader().snapshot(FakeClient(row(1, place=3_000))).status.jobs[0].place == 3_000
    client = FakeClient(row(1, place=1, owner="ann"), row(2, place=2, owner="bob"))
    assert [each.place for each in GridReader().snapshot(client).status.jobs] == [2, 1]


def test_the_page_lists_the_front_of_a_long_queue_and_counts_all_jobs():
    queued = [row(n, phase="queued", place=n) for n in range(1, 151)]
    ended = [row(n, "finished") for n in range(200, 320)]
    page = GridReader().read(FakeClient(*queued, *ended))
    assert page["counts"] == {"running": 0, "queued": 150, "waiting": 0, "stuck": 0}
    for name, first, total in ("unfinished", "queued #1", 150), ("ended", "done", 120):
        jobs = page[name]["jobs"]
        assert (jobs[0]["state"], len(jobs), page[name]["total"]) == (first, 100, total)


def test_a_job_keeps_its_resources_until_a_pulse_covers_it_again():
    client, reader = FakeClient(row(1, "running")), GridReader()
    client.changes = [row(1, "running", held=Held(4))]
    reader.snapshot(client)
    client.changes = []
    reader.expire()
    assert reader.snapshot(client).status.jobs[0].held == Held(4)


def test_a_machine_that_drops_out_of_the_list_is_silent_until_it_is_gone(monkeypatch):
    monkeypatch.setattr(readers, "STATUS_S", -1)
    client, reader = FakeClient(), GridReader()

    def states(peers, gone=()):
        pulse = Pulse({}, {}, [], paused=False, gone=[*gone])
        client.ask = MagicMock(side_effect=[pulse, Status("", "", peers)])
        return [each.state for each in reader.snapshot(client).status.peers]

    assert states([Machine("ab", "attic", state="alive")]) == ["alive"]
    assert states([]) == states([]) == ["silent"]
    assert states([], gone=["ab"]) == []


def test_one_machine_is_described_with_one_request_for_the_status(monkeypatch):
    monkeypatch.setattr(machine_status, "MEASURE_S_MAX", 0)
    desk = Machine(id="ab" * 20, name="desk", state="alive")
    client = FakeClient()
    client.ask = MagicMock(side_effect=[readers.NO_PULSE, Status("", "", [desk]), readers.NO_PULSE])
    client.call = MagicMock(return_value={})
    parts, _ = machine_status.machine_view(client, "desk")(80)
    assert parts == [desk, {"load": None, "disk": None}]
    assert [call.args[1] for call in client.ask.call_args_list] == ["pulse", "status", "pulse"]


@pytest.mark.slow
@pytest.mark.clocks("failures")
def test_another_machine_is_watched_from_its_arrival_until_it_leaves(tmp_path):
    with (
        Grid(tmp_path) as grid,
        Client.open((desk := grid.home().start("--no-work")).home) as client,
    ):
        reader = GridReader(older=True)

        def job(id_):
            rows = reader.snapshot(client).status.jobs
            return next((each for each in rows if each.id.startswith(id_)), row(0))

        def machines():
            return reader.snapshot(client).status.peers

        assert len(machines()) == 1
        server = grid.join(desk, slots=1)
        until(lambda: len(machines()) == 2, "the new machine is listed")

        stuck = server.detached("import grid\nlist(grid.options(tags=['big']).map(abs, [1]))")
        until(lambda: job(stuck).is_stuck, "the job is stuck")
        reason = "no machine that runs tasks has the tag big"
        for rows in (desk.status()["jobs"], server("jobs", "--json").json["jobs"]):
            assert rows[0]["wait_reason"] == job(stuck).wait_reason == reason

        def submit(*words):
            return server("submit", "-d", "--json", "--env", "KEY=secret", *words).json["job"]

        busy = submit(server.script("while True: pass", "busy.py"), "--rate", "a secret")

        def is_loaded():
            loads = reader.snapshot(client).loads
            own, other = loads[desk.id], loads[server.id]
            assert other.disk_free > 0
            return other.runs == {busy: 1} and other.grid_cpu > own.grid_cpu + 0.05 / os.cpu_count()

        until(is_loaded, "the script's processor time counts for its peer")
        slurm = submit(server.script("#!/bin/sh\n#SBATCH -c 1\necho $1", "run.sh"), "7")
        command = submit("--array", "1-2", "--", "echo", "{}")
        until(lambda: job(command).place == 2, "both jobs are queued")
        arguments = [job(each).arguments for each in (busy, slurm, command)]
        assert arguments == ["--rate 'a ***'", "7", "'{}' --array 1-2"]

        for each in (stuck, busy):
            server("cancel", each)
        until(lambda: job(slurm).state == job(command).state == "finished", "the queue drains")
        assert (job(slurm).arguments, job(slurm).place, job(stuck).is_stuck) == ("7", UNSET, UNSET)
        server("pause")
        until(lambda: machines()[1].idle_because == "rests: paused", "the pause is shown")
        server.stop()
        until(lambda: machines()[-1].state == "gone", "the machine is gone")
