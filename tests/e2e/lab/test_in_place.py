"""Jobs that work in the submitter's own folder."""

import os
import shutil
import signal
from pathlib import Path

import pytest

from tests.e2e.cables import Cables
from tests.e2e.grids import Grid, Peer, runs, until
from tests.e2e.lab.labs import lab, queue, with_own_folder
from tests.e2e.survival.jobs import see_each_other

pytestmark = pytest.mark.slow


@pytest.fixture
def peer(three: list[Peer], tmp_path: Path) -> Peer:
    three[0].folder = tmp_path / "my project"
    three[0].folder.mkdir()
    return three[0]


COUNTER = """
import fcntl, os, sys, grid
from lib.helper import ONE

def add(file):
    with open("count.txt", "r+") as count:
        fcntl.flock(count, fcntl.LOCK_EX)
        number = int(count.read()) + ONE * int(file.read_text())
        count.seek(0)
        count.write(str(number))
    return os.getcwd()

print(*set(grid.map(add, grid.files("data/*"))), sys.argv[0], open("count.txt").read())
"""


def test_script_and_tasks_use_the_folder_and_its_locks(peer: Peer) -> None:
    for name in ("data", "lib"):
        (peer.folder / name).mkdir()
    peer.script("ONE = 1\n", "lib/helper.py")
    peer.script("0", "count.txt")
    for number in range(60):
        peer.script(str(number), f"data/{number}")
    done = peer.job(COUNTER, "--in-place")
    runs(done, f"{peer.folder} job.py 1770\n")
    assert "sent with the job" not in done.err
    assert "grid:" not in done.err
    assert peer.show("last")["files"] == 0
    until(lambda: not list(peer.folder.glob(".*")), "the marker is removed")


def test_slurm_script_runs_as_submitted_and_writes_to_its_own_paths(
    peer: Peer, tmp_path: Path
) -> None:
    gate, logs = tmp_path / "gate", tmp_path / "logs"
    first = queue(peer, "--in-place", "--", "sh", "-c", f"until [ -e {gate} ]; do sleep 0.05; done")
    text = f"#SBATCH --array=1-2 -o {logs}/%a.out\nrm -f old; echo as submitted in $PWD\n"
    peer.script("", "old")
    second = queue(peer, "--in-place", "--after", first, peer.script(text, "job.sh"))
    peer.script("echo rewritten\n", "job.sh")
    gate.touch()
    assert peer("wait", second).status == 0
    assert (logs / "2.out").read_text() == f"as submitted in {peer.folder}\n"
    assert not (peer.folder / "old").exists()


def test_job_whose_marker_is_removed_fails_with_the_reason(peer: Peer) -> None:
    done = peer("submit", "--in-place", "--", "sh", "-c", "rm -r .grid-*; sleep 1000")
    assert done.status == 125
    assert "was removed before the job had ended" in done.error


def test_options_that_would_run_tasks_twice_or_move_files_are_refused(peer: Peer) -> None:
    for option in (["--verify", "quorum:2"], ["--reuse", "last"], ["--output", "out"]):
        done = peer("submit", "--in-place", *option, "--", "true")
        assert done.status == 2
        assert option[0] in done.error


def test_owner_must_share_the_folder(grid: Grid, tmp_path: Path, monkeypatch) -> None:
    (other := tmp_path / "other").mkdir()
    monkeypatch.delenv("GRID_SHARE")
    peer = grid.home().start("--share", str(other))
    done = peer("submit", "-d", "--in-place", "--", "touch", "made")
    assert done.status == 125
    assert f"grid set --share {other} --share {peer.folder}:rw@" in done.err
    until(lambda: not os.listdir(peer.folder), "the marker is removed")

    runs(peer("submit", "--local", "1", "--in-place", "--", "touch", "made"), "")
    assert os.listdir(peer.folder) == ["made"]


def test_machine_with_another_folder_of_that_name_is_left_out(grid: Grid, tmp_path: Path) -> None:
    laptop, gate = grid.found(), tmp_path / "gate"
    stranger = with_own_folder(grid, laptop)
    until(lambda: len(laptop.status()["peers"]) == 2, "the peers see each other")
    script = f'until [ -e {gate} ]; do sleep 0.05; done; touch "$1"'
    done = laptop("submit", "-d", "--in-place", "--array", "1-4", "--", "sh", "-c", script, "_")
    assert "eave this machine on" in done.err
    job, why = done.out.strip(), "is not the submitter's folder"
    # A program that synchronizes the two folders would copy the marker.
    shutil.copytree(laptop.folder, tmp_path / "same-name", dirs_exist_ok=True)
    until(lambda: why in laptop("status", job).out, "the status names the machine")
    gate.touch()
    assert laptop("wait", job).status == 0
    assert f"stranger was left out: its {laptop.folder} {why}" in laptop("status", job).out
    assert stranger.id not in laptop.show(job)["peers"]
    assert sorted(path.name for path in laptop.folder.glob("[0-9]")) == ["1", "2", "3", "4"]


ALONE = """
import fcntl, os, sys, time

with open(f"{sys.argv[1]}.runs", "a") as file:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        open("twice at once", "w").close()
    print("began", file=file, flush=True)
    while not os.path.exists("gate"):
        time.sleep(0.05)
"""


def runs_in(folder: Path) -> int:
    return sum(path.read_text().count("began") for path in folder.glob("*.runs"))


@pytest.mark.clocks("failures", "speculation")
def test_frozen_peer_stops_its_task_before_another_machine_repeats_it(grid: Grid) -> None:
    first, frozen, _ = lab(grid, 3)
    folder = first.folder
    job = queue(first, "--in-place", "--array", "1-3", first.script(ALONE))
    until(lambda: runs_in(folder) == 3, "each machine runs one command")
    frozen.process.send_signal(signal.SIGSTOP)
    spare = grid.join(first)
    until(lambda: runs_in(folder) > 3, "the lost command begins again")
    frozen.process.send_signal(signal.SIGCONT)
    (folder / "gate").touch()
    assert spare("wait", job).status == 0
    assert not (folder / "twice at once").exists()


CLEARING = """
import os, random, shutil, time, grid

def write(number):
    with open(f"out/{number}", "x") as file:
        file.write(str(number))
    return random.random()

shutil.rmtree("out", ignore_errors=True)
os.mkdir("out")
print(sum(grid.map(write, range(20))), flush=True)
while not os.path.exists("gate"):
    time.sleep(0.05)
print(len(os.listdir("out")))
"""


@pytest.mark.clocks("failures")
def test_takeover_runs_all_tasks_again_after_the_script_has_cleared_its_folder(grid: Grid) -> None:
    laptop, desk, _ = lab(grid, 3)
    job = laptop.detached(CLEARING, "--in-place")
    total = until(lambda: desk("logs", job).out, "the results are in the log")
    laptop.stop()
    (laptop.folder / "gate").touch()
    done = desk("logs", "-f", job)
    runs(done, f"{total}20\n")
    assert "all its tasks run again" in done.err
    assert len(os.listdir(laptop.folder / "out")) == 20


@pytest.mark.clocks("failures")
def test_takeover_keeps_the_finished_commands(grid: Grid) -> None:
    laptop, desk, _ = lab(grid, 3)
    script = 'echo >> "$1.runs"; [ "$1" -le 3 ] || until [ -e gate ]; do sleep 0.05; done; echo $1'
    job = queue(laptop, "--in-place", "--array", "1-6", "--", "sh", "-c", script, "_")
    # The commands that wait may hold all slots before the others have run.
    until(lambda: desk("logs", job).out, "a command has finished")
    finished = desk("logs", job).out.split()
    laptop.stop()
    (laptop.folder / "gate").touch()
    runs(desk("logs", "-f", job), "1\n2\n3\n4\n5\n6\n")
    assert {(laptop.folder / f"{number}.runs").read_text() for number in finished} == {"\n"}


@pytest.mark.clocks("failures", "speculation")
@pytest.mark.parametrize("victim", [0, 2], ids=["leader", "helper"])
def test_machine_that_is_cut_off_from_the_grid_but_not_from_the_folder_stops(
    grid: Grid, cables: Cables, victim: int
) -> None:
    peers = [cables.plug(grid.home(), 0)]
    peers += [cables.plug(grid.home(), number, peers[0].invite) for number in (1, 2)]
    see_each_other(peers)
    folder = peers[0].folder
    options = "--in-place", "--alone-after", "1s", "--array", "1-3"
    job = queue(peers[0], *options, peers[0].script(ALONE))
    until(lambda: runs_in(folder) == 3, "each machine runs one command")
    for other in {0, 1, 2} - {victim}:
        cables.cut(victim, other)
        cables.cut(other, victim)
    assert peers[1]("set", "--slots", "3").status == 0
    until(lambda: runs_in(folder) > 3, "the lost command begins again")
    (folder / "gate").touch()
    assert peers[1]("wait", job).status == 0
    assert not (folder / "twice at once").exists()
