"""Tests that the grid respects the programs outside it that use a GPU."""

from __future__ import annotations

import subprocess

import pytest

from tests.doubles.nvidia import EXCLUSIVE, Card
from tests.e2e.gpus.stations import COMPUTES, GIB, ON_LINUX, Station, colleague, until_explained
from tests.e2e.grids import Grid, runs
from tests.e2e.lab.labs import queue
from tests.program import until

pytestmark = [pytest.mark.slow, ON_LINUX]

IN_USE = "GPU 0 on desk is in use by a program outside the grid"
TRAINS = """
import cuda, os, signal, sys, time

def save(*_):
    open("checkpoint", "w").write("step 7")
    sys.exit()

signal.signal(signal.SIGTERM, save)
cuda.compute(4)
if os.path.exists("checkpoint"):
    print("goes on from", open("checkpoint").read())
while not os.path.exists(sys.argv[1]):
    time.sleep(0.05)
print("released")
"""


@pytest.fixture
def gate(grid: Grid):
    """A file whose creation ends the training."""
    (folder := grid.root / "gate").mkdir()
    grid.options += ["--share", str(folder)]
    return folder / "open"


@pytest.mark.parametrize("holder", ["helps", "leads"])
def test_resumable_training_gives_the_card_back_and_goes_on_elsewhere(grid: Grid, gate, holder):
    desk, spare = Station(grid, "desk", Card()), Station(grid, "spare", Card())
    submitter = desk.start("--when-idle") if holder == "leads" else colleague(grid, desk.start())
    script = submitter.script(TRAINS)
    job = queue(submitter, "--resumable", "--gpus", "1", script, str(gate))
    desk.until_grid_uses()
    spare.start(desk.peer.invite)
    desk.owner_runs(gib=2)
    until(lambda: desk.gpus()[0]["grid_bytes"] == 0, "the card is free")
    spare.until_grid_uses()
    gate.touch()
    assert submitter("wait", job).status == 0
    logs = submitter("logs", job)
    assert logs.out == "goes on from step 7\nreleased\n"
    assert "desk stops a command, because GPU 0 is in use" in logs.err
    assert "starts again on spare" in logs.err
    assert "warning" not in logs.err


def test_busy_card_goes_only_to_its_owner_and_a_free_one_is_preferred(grid: Grid):
    desk = Station(grid, "desk", Card(desktop_mib=900), Card(desktop_mib=900))
    first = desk.owner_runs(card=0)
    laptop = colleague(grid, desk.start())
    runs(desk.peer.job(COMPUTES, "--gpus", "1"), "1\n")
    desk.owner_runs(card=1, gib=3)
    desk.until_withheld(1)
    queued = queue(laptop, "--gpus", "1", laptop.script("import cuda; print(cuda.compute())"))
    until_explained(laptop, queued, IN_USE)
    calls = laptop.begin(
        "submit", "--gpus", "1", "--name", "calls", laptop.script(COMPUTES, "c.py")
    )
    until_explained(laptop, "calls", IN_USE)
    # The waiting jobs hold nothing back.
    runs(desk.peer.job(COMPUTES, "--gpus", "1"), "0\n")
    assert laptop("wait", queue(laptop, laptop.script("", "plain.py"))).status == 0
    gpu = desk.gpus()[1]
    assert (gpu["owner_bytes"], gpu["grid_bytes"]) == (3 * GIB + (1200 << 20), 0)
    assert (gpu["owner_utilization"], gpu["grid_utilization"]) == (0.95, 0)
    assert "0/2 (2 withheld)" in laptop("status").out
    assert "95% 4.2 GiB" in laptop("top").out
    assert "owner 95% 4.2 GiB" in laptop("status", "desk").out
    first.kill()
    runs(calls.finish(), "0\n")
    assert laptop("wait", queued).status == 0


def test_python_worker_finishes_its_task_and_other_programs_keep_the_card(grid: Grid, gate):
    desk = Station(grid, "desk", Card())
    laptop = colleague(grid, desk.start())
    tasks = """
import cuda, grid, os, sys, time
def task(gate):
    cuda.compute()
    while not os.path.exists(gate):
        time.sleep(0.05)
for _ in range(2):
    grid.submit(task, sys.argv[1]).result()
    print("done", flush=True)
"""
    program = queue(laptop, "--gpus", "0.5", laptop.script(TRAINS, "train.py"), str(gate))
    desk.until_grid_uses()
    calls = laptop.begin("submit", "--gpus", "0.5", laptop.script(tasks), str(gate))
    until(lambda: desk.gpus()[0]["grid_bytes"] > 4.5 * GIB, "both jobs use the card")
    owner = desk.owner_runs()
    desk.until_withheld()
    gate.touch()
    assert laptop("wait", program).status == 0
    assert laptop("logs", program).out == "released\n"
    calls.lines_until("stdout", "done")
    until(lambda: desk.gpus()[0]["grid_bytes"] == 0, "the worker has left the card")
    until_explained(laptop, "job.py", IN_USE)
    owner.kill()
    assert calls.finish().status == 0


@pytest.mark.clocks("failures")
def test_with_when_idle_even_the_owners_script_gives_the_card_back(grid: Grid, gate):
    desk = Station(grid, "desk", Card())
    peer = desk.start("--when-idle")
    job = queue(peer, "--gpus", "1", peer.script(TRAINS), str(gate))
    desk.until_grid_uses()
    owner = desk.owner_runs()
    until(lambda: desk.gpus()[0]["grid_bytes"] == 0, "the script has left the card")
    until_explained(peer, job, IN_USE)
    gate.touch()
    owner.kill()
    assert peer("wait", job).status == 0
    assert "desk took its GPU back" in peer("logs", job).err


def test_setting_turns_the_respect_off(grid: Grid):
    desk = Station(grid, "desk", Card())
    desk.owner_runs()
    laptop = colleague(grid, desk.start("--no-yield-gpus"))
    runs(laptop.job(COMPUTES, "--gpus", "1"), "0\n")
    assert desk.peer("set", "--json").json["settings"]["yield-gpus"] is False


def test_in_a_container_a_card_is_judged_only_while_the_grid_does_not_hold_it(grid: Grid, gate):
    container = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
    if subprocess.run([*container, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this needs a PID namespace")
    desk = Station(grid, "desk", Card())
    desk.driver.switch("host-ids")
    desk.peer.wrapper += container
    laptop = colleague(grid, desk.start())
    script = laptop.script(TRAINS, "train.py")
    first, second = (queue(laptop, "--resumable", "--gpus", "1", script, str(gate)) for _ in "12")
    desk.until_grid_uses()
    owner = desk.owner_runs(gib=8)
    until(lambda: desk.gpus()[0]["grid_bytes"] > 12 * GIB, "the peer sees both processes")
    assert not desk.gpus()[0]["withheld_because"]
    gate.touch()
    assert laptop("wait", first).status == 0
    assert (logs := laptop("logs", first)).out == "released\n"
    assert "warning" not in logs.err
    until_explained(laptop, second, IN_USE)
    owner.kill()
    assert laptop("wait", second).status == 0


def test_script_that_has_used_its_card_passes_it_to_its_task_although_ids_are_foreign(
    grid: Grid, gate
):
    desk = Station(grid, "desk", Card())
    desk.driver.switch("host-ids")
    peer = desk.start()
    script = peer.script(TRAINS + COMPUTES)
    job = queue(peer, "--gpus", "1", script, str(gate))
    desk.until_grid_uses()
    gate.touch()
    assert peer("wait", job).status == 0
    assert peer("logs", job).out == "released\n0\n"


def test_gpu_memory_chooses_a_card_with_that_much_free(grid: Grid):
    desk = Station(grid, "desk", Card(8), Card(24), Card(24))
    idle = desk.owner_runs(card=1, gib=10, how="allocate")
    peer = desk.start()
    runs(peer.job(COMPUTES, "--gpu-memory", "16G"), "2\n")
    asks = "import cuda, grid\nprint(grid.options(gpu_memory='4G').submit(cuda.compute).result())"
    runs(peer.job(asks, "--gpu-memory", "16G"), "0\n")
    both = queue(peer, "--gpus", "2", "--gpu-memory", "16G", peer.script("", "both.py"))
    until_explained(peer, both, "GPU 1 on desk is in use")
    huge = queue(peer, "--gpu-memory", "40G", "--", "true")
    until_explained(peer, huge, "has 1 GPU of at least 40 GiB")
    idle.kill()
    assert peer("wait", both).status == 0
    assert peer.status()["peers"][0]["tags"] == ["gpu"]
    assert peer.job("", "--gpu-memory", "16").status == 2
    assert peer.job("", "--gpu-memory", "16G", "--gpus", "0").status == 2
    assert "write a size" in peer.job("# /// script\n# [tool.grid]\n# gpu-memory = 16\n# ///").error


def test_exclusive_card_gets_one_process_at_a_time(grid: Grid):
    peer = Station(grid, "desk", Card(mode=EXCLUSIVE)).start()
    script = "import cuda, grid\nprint(set(grid.options(gpus=0.25).map(cuda.compute, [0] * 8)))"
    runs(peer.job(script), "{0}\n")
    assert "exclusive mode" in peer("doctor").out


def test_owners_queue_waits_beside_a_full_card_until_it_is_told_to_start(grid: Grid, gate):
    desk = Station(grid, "desk", Card(), Card())
    peer = desk.start()
    desk.owner_runs(gib=desk.gpus()[0]["memory_bytes"] / GIB * 0.6)
    desk.until_withheld()
    until(lambda: desk.gpus()[0]["owner_bytes"] > desk.gpus()[0]["memory_bytes"] / 2, "it is full")
    words = "--resumable", "--gpus", "1", peer.script(TRAINS), str(gate)
    first = queue(peer, *words)
    desk.until_grid_uses(1)
    ahead, second = queue(peer, *words), queue(peer, *words)
    until_explained(peer, second, "GPU 0 on desk is over half full")
    assert peer.show(second)["state"] == "pending"
    runs(peer("submit", "--resumable", "--gpu-memory", "1G", "--", "echo", "fits"), "fits\n")
    assert "may now take a GPU" in peer("start", second).err
    desk.until_grid_uses(0)
    assert (peer.show(ahead)["state"], peer.show(second)["state"]) == ("pending", "running")
    gate.touch()
    assert peer("wait", first, ahead, second).status == 0
    assert "the driver supports CUDA up to 12.4" in peer("doctor", "--gpu").out
