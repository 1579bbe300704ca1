"""Tests discovery, warnings and `grid doctor --gpu` against the stand-in for NVIDIA's driver."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys

import pytest

from grid.worker.sandbox.probe import probe
from tests.doubles.nvidia import EXCLUSIVE, PROHIBITED, Card, Driver
from tests.e2e.gpus.stations import COMPUTES, ON_LINUX, Station
from tests.e2e.grids import Grid, runs
from tests.e2e.lab.labs import queue
from tests.program import ROOT, until

pytestmark = [pytest.mark.slow, ON_LINUX]

LOST = Card(is_lost=True)
MIG = [f"MIG-{device:08x}-0000-0000-0000-000000000000" for device in (2, 3)]
DEVICE = """
import os
from grid.worker.sandbox import visible
visible.GPU_DEVICES = ["/dev/fuse"]
"""


def with_device(grid: Grid, station: Station) -> None:
    """Let a harmless device stand for the GPU's, so that the peer builds a sandbox with GPUs."""
    if probe().why or subprocess.run(["test", "-e", "/dev/fuse"], check=False).returncode:
        pytest.skip("this needs a sandbox, and a device that can stand in for a GPU")
    (site := grid.root / "site").mkdir()
    (site / "sitecustomize.py").write_text(DEVICE)
    station.peer.wrapper.append(f"PYTHONPATH={ROOT}:{site}")


@pytest.mark.parametrize(
    ("cards", "saved", "offered"),
    [
        ([Card(), LOST, Card()], "all", ["0", "2"]),
        ([Card(), LOST, Card()], "1,2", ["2"]),
        ([Card(), LOST, Card()], "GPU-00000009,GPU-00000011", ["2"]),
        ([Card(mode=PROHIBITED), Card(name=b"\xf8\x95\xa0")], "all", ["1"]),
        ([Card(partitions=2), Card()], "all", [*MIG, "1"]),
        ([Card(partitions=2), Card()], "0,1", ["0", "1"]),
    ],
)
def test_discovery_survives_real_machines(tmp_path, cards, saved, offered):
    code = f"from grid.worker.gpu_devices import *; print(*still_offered({saved!r}))"
    command = [*Driver(tmp_path, *cards).wrapper, sys.executable, "-c", code]
    assert subprocess.check_output(command, text=True).split() == offered


@pytest.mark.parametrize("variables", [[], ["CUDA_VISIBLE_DEVICES=0,1"]])
def test_saved_number_keeps_its_card_when_an_earlier_one_is_lost(grid: Grid, variables):
    desk = Station(grid, "desk", Card(), Card(), Card())
    desk.peer.wrapper += variables
    peer = desk.start(gpus="0,1")
    desk.driver.install(LOST, Card(), Card())
    desk.until_withheld(0)
    runs(peer.job(COMPUTES, "--gpus", "1"), "1\n")
    assert "GPU 0 is lost" in peer("doctor").out


def test_peer_starts_although_a_saved_gpu_is_gone(grid: Grid):
    desk = Station(grid, "desk", Card(), Card())
    desk.start(gpus="0,1").stop()
    desk.driver.install(Card())
    desk.peer.start()
    assert desk.gpus() == []
    assert "this machine offers no GPUs" in desk.peer.log.read_text()


def test_driver_that_hangs_never_stops_the_peer(grid: Grid):
    desk = Station(grid, "desk", Card())
    peer = desk.start()
    desk.driver.switch("hangs")
    script = "import grid\nprint(grid.submit(abs, -1).result())"
    done = peer.job(script, "--gpus", "1")
    runs(done, "1\n")
    assert "warning" not in done.err
    assert "driver doesn't answer" in peer("doctor").out
    peer.stop()
    peer.start()
    runs(peer.job(script), "1\n")


def test_machine_without_gpus_never_loads_the_driver(grid: Grid):
    peer = Station(grid, "desk", Card()).start(gpus="none")
    runs(peer.job("import grid\nprint(grid.submit(abs, -1).result())"), "1\n")
    assert peer("doctor").status == 0
    with open(f"/proc/{peer.process.pid}/maps") as maps:
        assert "libnvidia-ml" not in maps.read()


CHOOSES = """
import cuda, grid
DEVICE = "cuda" if cuda.is_available() else "cpu"
def train(_):
    return cuda.compute() if DEVICE == "cuda" else DEVICE
print(set(grid.map(train, range(6))))
"""


@pytest.mark.parametrize("sandbox", ["GRID_SANDBOX=on", "GRID_SANDBOX=off"])
def test_job_is_told_once_if_it_holds_a_card_in_vain(grid: Grid, sandbox):
    desk = Station(grid, "desk", Card(), Card())
    desk.peer.wrapper.append(sandbox)
    desk.owner_runs(card=1)
    peer = desk.start()
    done = peer.job(CHOOSES, "--gpus", "1")
    runs(done, "{'cpu'}\n")
    assert done.err.count("warning: a task held a GPU without using it") == 1
    assert "warning" not in peer.job(COMPUTES, "--gpus", "1").err
    idle = peer.script("import time\ntime.sleep(1.5)", "idle.py")
    for words in ([idle], ["--", "sleep", "1.5"]):
        job = queue(peer, "--gpus", "1", *words)
        assert peer("wait", job).status == 0
        assert peer("logs", job).err.count("warning: the program held a GPU without") == 1
    assert "the program held a GPU without" in peer("submit", "--gpus", "1", idle).err
    assert "held a GPU" in peer("submit", "--gpus", "1", "--script-on", "here", idle).err
    failing = peer("submit", "--gpus", "1", "--", "sh", "-c", "sleep 1.5; exit 3")
    assert (failing.status, "held a GPU" in failing.err) == (3, False)


BREAKS = """
import builtins, grid
def look_up(index):
    if index > 3 or hasattr(builtins, "is_broken"):
        builtins.is_broken = True
        raise RuntimeError("CUDA error: device-side assert triggered")
    return index
results = grid.map(look_up, [1, 9, 2, 3] * 3, return_exceptions=True)
print(*(each if type(each) is int else "-" for each in results))
"""


def test_a_task_that_breaks_cuda_spoils_no_other(grid: Grid):
    peer = Station(grid, "desk", Card()).start()
    runs(peer.job(BREAKS, "--gpus", "1"), "1 - 2 3 1 - 2 3 1 - 2 3\n")


STAYS_LOCAL = """
import importlib, multiprocessing, os, sys, time
sys.path.append(os.environ["LIBRARY"])
library = importlib.import_module("li" + "brary")
def has_started(_):
    time.sleep(0.5)
    return library.has_started()
if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(2) as pool:
        print(all(pool.map(has_started, range(4))))
"""


def test_the_check_of_a_pool_that_stays_local_holds_no_card_in_vain(grid: Grid, tmp_path):
    site = tmp_path / "site-packages"
    site.mkdir()
    (site / "library.py").write_text(
        "import os\nTOKEN = os.urandom(8)\ndef has_started():\n    return bool(TOKEN)\n"
    )
    peer = Station(grid, "desk", Card()).start()
    done = peer.job(STAYS_LOCAL, "--as-is", "--gpus", "1", "--env", f"LIBRARY={site}")
    runs(done, "True\n")
    assert "library.TOKEN, which differs on other machines" in done.err
    assert "a task held a GPU" not in done.err


@pytest.mark.parametrize("offer", ["all", "0,1"])
def test_job_is_told_that_it_sees_only_one_partition(grid: Grid, offer):
    peer = Station(grid, "desk", Card(partitions=1), Card(partitions=1)).start(gpus=offer)
    assert "MIG" not in peer.job(COMPUTES, "--gpus", "1").err
    failing = "import grid\ngrid.submit(int, 'x').result()"
    assert peer.job(failing, "--gpus", "2").err.count("sees only one of them") == 1
    job = queue(peer, "--gpus", "2", peer.script("exit(3)"))
    peer("wait", job)
    assert peer("logs", job).err.count("sees only one of them") == 1


def test_assignment_holds_from_the_first_import(grid: Grid):
    peer = Station(grid, "desk", Card(), Card(), Card()).start(gpus="1,2")
    model = """
import cuda, os
os.environ["CUDA_VISIBLE_DEVICES"] = "0"
assert os.environ["CUDA_VISIBLE_DEVICES"] != "0"
HAS_GPU = cuda.is_available()
def train():
    return cuda.compute()
"""
    peer.script(model, "model.py")
    done = peer.job("import grid, model\nprint(grid.submit(model.train).result())", "--gpus", "1")
    runs(done, "1\n")
    assert done.err.count("sets CUDA_VISIBLE_DEVICES") == 1
    job = queue(peer, "--gpus", "1", peer.script("import model\nprint(model.train())"))
    assert peer("wait", job).status == 0
    assert peer("logs", job).out == "1\n"
    narrows = """
import cuda, grid, os
def train():
    os.environ["CUDA_VISIBLE_DEVICES"] = os.environ["CUDA_VISIBLE_DEVICES"].split(",")[1]
    return cuda.compute()
print(grid.submit(train).result())
"""
    done = peer.job(narrows, "--gpus", "2")
    assert (done.out, "warning" in done.err) == ("2\n", False)


def test_command_that_takes_another_card_is_told(grid: Grid, tmp_path):
    (gate := tmp_path / "gate").mkdir()
    peer = Station(grid, "desk", Card(), Card()).start("--share", str(gate), gpus="1")
    program = f"""
import cuda, os, time
os.environ["CUDA_VISIBLE_DEVICES"] = "0"
cuda.compute()
while not os.listdir({str(gate)!r}):
    time.sleep(0.05)
"""
    job = queue(peer, "--gpus", "1", "--resumable", peer.script(program))
    until(lambda: "not assigned to it" in peer("logs", job).err, "the job is told")
    (gate / "open").touch()
    assert peer("wait", job).status == 0


def test_gpu_libraries_work_in_the_sandbox(grid: Grid):
    desk = Station(grid, "desk", Card())
    with_device(grid, desk)
    script = """
import ctypes, grid, mmap, tempfile
def allocates(size, mode=0):
    with tempfile.TemporaryFile(dir="/dev/shm") as file:
        length = ctypes.c_long(size)
        return not ctypes.CDLL(None).fallocate(file.fileno(), mode, ctypes.c_long(0), length)
def reserves():
    return len(mmap.mmap(-1, 1 << 30, flags=mmap.MAP_PRIVATE))
gpu = grid.options(gpus=1, memory="256M")
print(*gpu.map(allocates, [1 << 20, 257 << 20, (1 << 32) + 1]))
print(gpu.submit(allocates, 1 << 20, 1).result(), grid.submit(allocates, 1 << 20).result())
print(gpu.submit(reserves).result() >> 30)
print(type(gpu.submit(lambda: (b"x" * (1 << 30), __import__("signal").pause())).exception()))
"""
    out = "True False False\nFalse False\n1\n<class 'grid.api.errors.MemoryExceeded'>\n"
    runs(desk.start().job(script), out)


def test_doctor_tries_each_card_with_and_without_a_peer(grid: Grid):
    desk = Station(grid, "desk", Card(), Card(mode=EXCLUSIVE))
    with_device(grid, desk)
    peer = desk.start()
    done = peer("doctor", "--gpu")
    assert (done.status, done.out.count("a job in the sandbox can load")) == (0, 2), done.out
    desk.owner_runs(card=1)
    peer.stop()
    done = peer._command([*peer.wrapper, sys.executable, "-m", "cli", "doctor", "--gpu"]).finish()
    first, second = re.split(r"\n(?=FAIL)", done.out)
    assert (done.status, "run a kernel" in " ".join(first.split())) == (1, True)
    assert "CUDA_ERROR_DEVICE_UNAVAILABLE" in second


def test_every_example_of_the_manual_runs(grid: Grid):
    desk = Station(grid, "desk", Card(), Card())
    with_device(grid, desk)
    peer = desk.start(gpus="none")
    peer.script("import cuda\nprint('trained on', cuda.compute(1))", "train.py")
    prelude = """
import cuda, grid
configurations = range(3)
train = evaluate = lambda _: cuda.compute(1)
"""
    page = (ROOT / "docs/use/gpus.md").read_text()
    examples = re.findall(r"^```(sh|python)[^\n]*\n(.*?)^```", page, re.DOTALL | re.MULTILINE)
    assert len(examples) >= 3
    for language, text in examples:
        if language == "python":
            outcomes = [peer.job(prelude + text)]
        else:
            outcomes = [peer(*shlex.split(line, comments=True)[1:]) for line in text.splitlines()]
            outcomes += [peer("wait", "train.py")] if " -d " in text else []
        for done in outcomes:
            assert (done.status, "warning" in done.err) == (0, False), text + done.out + done.err
