"""Tests that no task runs twice at once, and that finished commands stay finished."""

import pytest

from grid.worker.sandbox import probe
from tests.e2e.cables import Cables
from tests.e2e.grids import Grid, runs, until
from tests.e2e.lab.labs import lab, queue
from tests.e2e.survival.jobs import can_come_back, see_each_other

pytestmark = pytest.mark.slow


PROGRAM = """
exec 9>>lock
flock -n 9 || echo overlap >> journal
echo start >> journal
until [ -e gate ]; do sleep 0.05; done
"""
STOPPED_TWICE = """
import os, subprocess, time, grid

def work(how):
    starts = len(open("journal").readlines())
    subprocess.Popen(["setsid", *how, "sh", "program.sh"])
    while len(open("journal").readlines()) == starts:
        time.sleep(0.05)
    if starts == 0:
        raise ValueError("the first run fails")
    if starts == 1:
        os._exit(1)

grid.options(retries=2).submit(work, {how}).result()
print(*open("journal").read().split())
"""


@pytest.fixture(params=["", "off"], ids=["sandbox", "no-sandbox"])
def either(request, monkeypatch):
    monkeypatch.setenv("GRID_SANDBOX", request.param)


@pytest.mark.parametrize("how", [["--wait"], ["--fork"]], ids=["child", "orphan"])
def test_programs_in_their_own_sessions_end_before_their_task_is_retried(either, grid: Grid, how):
    peer = grid.found()
    peer.script(PROGRAM, "program.sh")
    peer.script("", "journal")
    runs(peer.job(STOPPED_TWICE.format(how=how), "--in-place"), "start start start\n")


def test_a_paused_machine_ends_all_programs_of_its_task(either, grid: Grid) -> None:
    peer = grid.found()
    journal = peer.folder / peer.script("", "journal")
    command = "setsid", "--wait", "sh", peer.script(PROGRAM, "program.sh")
    job = queue(peer, "--in-place", "--", *command)
    until(journal.read_text, "the command starts")
    assert (peer("pause").status, peer("resume").status) == (0, 0)
    until(lambda: journal.read_text().count("start") == 2, "the command starts again")
    (peer.folder / "gate").touch()
    done = peer("result", job)
    assert (done.status, journal.read_text()) == (0, "start\nstart\n")
    assert "the command was run again" in peer("logs", job).err
    assert "run(setsid --wait sh program.sh)" in peer("tasks", job, COLUMNS="200").out


@pytest.mark.clocks("failures")
def test_a_machine_with_an_old_log_repeats_only_the_command_that_is_in_doubt(grid: Grid) -> None:
    first, second, early = peers = lab(grid, 3)
    can_come_back(peers)
    journal = first.folder / first.script("", "journal")
    script = 'echo "$1" >> journal; until [ -e "gate$1" ]; do sleep 0.05; done; echo "item $1"'
    script += '; [ "$1" != 2 ] || [ "$TMPDIR" != /grid-tmp ] || echo kept > /tmp/scratch'
    options = "--in-place", "--alone-after", "1s", "-j", "1", "--array", "1-4"
    # The first command must not be on the machine that goes early, or it would be in doubt too.
    job = queue(first, *options, *first.known_leader, "--", "sh", "-c", script, "_")
    until(lambda: len(first.show(job)["replicas"]) == 3 and journal.read_text(), "the job runs")
    early.kill()
    for item in (1, 2):
        (first.folder / f"gate{item}").touch()
    until(lambda: "3" in journal.read_text(), "the third command begins")
    before = journal.read_text()
    second.kill()
    first.kill()
    for item in (3, 4):
        (first.folder / f"gate{item}").touch()
    done = early.start()("logs", "-f", job)
    runs(done, "item 1\nitem 2\nitem 3\nitem 4\n")
    assert journal.read_text() == f"{before}3\n4\n"
    assert done.err.count("was run again") == done.err.count("the item '3' was run again") == 1
    if not probe.probe().why:
        assert "the item '2' had finished before, but any files that it left in /tmp" in done.err


@pytest.mark.clocks("failures")
def test_a_machine_that_was_cut_off_waits_for_the_outcome(grid: Grid, cables: Cables) -> None:
    peers = [cables.plug(grid.home(), 0)]
    peers += [cables.plug(grid.home(), number, peers[0].invite) for number in (1, 2)]
    see_each_other(peers)
    first, _, lone = peers
    options = "--in-place", "--alone-after", "1s"
    job = queue(first, *options, "--", "sh", first.script(PROGRAM, "program.sh"))
    until((first.folder / "journal").exists, "the command starts")
    until(lambda: len(first.show(job)["replicas"]) == 3, "all keep the job")
    for other in (0, 1):
        cables.cut(2, other)
        cables.cut(other, 2)
    (first.folder / "gate").touch()
    assert first("wait", job).status == 0
    until(lambda: "has probably ended" in lone("status", job).out, "the lone machine says why")
    assert lone.show(job)["state"] == "running"
