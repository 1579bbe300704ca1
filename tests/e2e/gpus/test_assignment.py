"""Tests GPUs on real peers. The devices are made up, and tasks only look at their variables."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from grid.ipc.control_client import Client, ControlError
from grid.worker.sandbox.probe import probe
from tests.e2e.grids import NO_PACKAGES, Command, Grid, Peer, runs
from tests.program import ROOT, until

pytestmark = pytest.mark.slow

SEES = """
import grid, os
def sees():
    return os.environ.get("CUDA_VISIBLE_DEVICES")
def asks(**options):
    return grid.options(**options).submit(sees).result()
"""


def with_devices(grid: Grid, visible: str | None, *variables: str, python: str = "") -> None:
    """Make later peers run with this CUDA_VISIBLE_DEVICES and no NVML, after the code `python`."""
    (site := grid.root / "site").mkdir()
    (site / "pynvml.py").write_text("raise ImportError")
    (site / "sitecustomize.py").write_text(python)
    own = ["-u", "CUDA_VISIBLE_DEVICES"] if visible is None else [f"CUDA_VISIBLE_DEVICES={visible}"]
    grid.wrapper = ["env", *own, f"PYTHONPATH={ROOT}:{site}", *variables]


def python(peer: Peer, text: str, **variables: str) -> Command:
    script = peer.script(text, "plain.py")
    return Command([sys.executable, script], peer.environment(**variables), peer.folder)


@pytest.mark.parametrize("sandbox", ["GRID_SANDBOX=on", "GRID_SANDBOX=off"])
def test_task_sees_only_its_devices(grid: Grid, sandbox: str) -> None:
    with_devices(grid, "2,3,4", sandbox)
    peer = grid.home().start("--gpus", "2,3")
    peer.script(
        "import os\nos.environ['CUDA_VISIBLE_DEVICES'] = '8'\n"
        "def sees():\n    return os.environ['CUDA_VISIBLE_DEVICES']\n",
        "chooses.py",
    )
    script = """
print([sees(), asks(), asks(gpus=0), asks(gpus=0, tags=["gpu"])])
print(repr(grid.submit(asks).result()))
import chooses
print(grid.submit(chooses.sees).result(), asks(gpus=2))
"""
    done = peer.job(SEES + script, "--gpus", "1", "--env", "CUDA_VISIBLE_DEVICES=9")
    runs(done, "['', '2', '', '2,3']\n''\n2 2,3\n")
    runs(peer.job(SEES + "print(sees(), asks())", "--tag", "gpu"), "2,3 2,3\n")
    session = NO_PACKAGES + SEES + "grid.connect()\nprint(asks(), asks(gpus=0.5))"
    runs(python(peer, session).finish(), "2,3 2\n")
    assert "these GPUs may be missing" in peer("doctor").out


HOLDS = """
import fcntl, grid, os, subprocess, sys, time
from pathlib import Path

amount, ledger = float(sys.argv[1]), Path(sys.argv[2])

def lock_halves(devices):
    "Lock this worker's halves of its devices, until it and all its descendants have exited."
    held = []
    for device in devices.split(","):
        wanted = len(held) + (1 if amount < 1 else 2)
        for half in "ab":
            fd = os.open(ledger / f"half-{device}{half}", os.O_RDWR | os.O_CREAT)
            try:
                if len(held) < wanted:
                    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    held.append(fd)
            except BlockingIOError:
                pass
        if len(held) < wanted:
            (ledger / f"wrong-overbooked-{device}").touch()
    return held

def task(number):
    devices = os.environ["CUDA_VISIBLE_DEVICES"]
    own = ledger / f"worker-{amount}-{os.getpid()}"
    if not own.exists():
        own.write_text(devices)
        sleep = ["sh", "-c", "sleep 1000 & wait"]
        subprocess.Popen(sleep, pass_fds=lock_halves(devices), start_new_session=True)
    if own.read_text() != devices:
        (ledger / "wrong-moved").touch()
    if number < 0:
        (ledger / "stuck").touch()
        time.sleep(1000)
    if not (tried := ledger / f"tried-{amount}-{number}").exists():
        tried.touch()
        if number == 1:
            os._exit(1)
        if number == 2:
            raise ValueError
    return len(devices.split(","))

results = grid.options(gpus=amount, retries=2).map(task, map(int, sys.argv[3:]))
(ledger / f"began-{amount}").touch()
print(set(results))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux finds a worker's daemons")
def test_no_device_is_overbooked_across_jobs_deaths_retries_and_cancellation(
    grid: Grid, tmp_path: Path
) -> None:
    with_devices(grid, None)
    (ledger := tmp_path / "ledger").mkdir()
    peer = grid.home().start("--gpus", "0,1", "--share", f"{ledger}:rw", slots=4)
    script = peer.script(HOLDS)
    stuck = peer.begin("submit", "--name", "stuck", script, "1", str(ledger), "-1")
    until((ledger / "stuck").exists, "a task holds one GPU")
    halves = peer.begin("submit", script, "0.5", str(ledger), *"01234")
    until(lambda: any(ledger.glob("tried-0.5-*")), "another job has the other GPU")
    both = peer.begin("submit", script, "2", str(ledger), *"01234")
    until((ledger / "began-2.0").exists, "a job asks for both GPUs")
    assert peer("cancel", "stuck").status == 0
    runs(halves.finish(), "{1}\n")
    runs(both.finish(), "{2}\n")
    assert stuck.finish().status == 130
    assert not list(ledger.glob("wrong-*"))


@pytest.mark.clocks("failures")
def test_task_goes_to_the_machine_with_gpus_which_remembers_them(grid: Grid) -> None:
    first = grid.found()
    with_devices(grid, None)
    second = grid.join(first, "--gpus", "5")
    second.stop()
    second.start()
    runs(first.job(SEES + "print(asks(gpus=1))", "--priority", "-5"), "5\n")
    second.stop()
    second.start("--gpus", "none")
    runs(second.job(SEES + "print(asks())"), "None\n")


def test_device_that_appears_at_first_use_is_in_the_sandbox(grid: Grid, tmp_path: Path) -> None:
    if probe().why or not os.path.exists("/dev/fuse"):
        pytest.skip("this needs a sandbox, and a device that can stand in for a GPU")
    made = str(tmp_path / "made")
    driver = f"""
import os
from grid.platform import nvidia
from grid.worker.sandbox import visible
class Devices:
    def __iter__(self):
        return iter(["/dev/fuse"] * os.path.exists({made!r}))
nvidia.DEVICE_FILES, nvidia.CREATORS = [{made!r}], [["touch", {made!r}]]
visible.GPU_DEVICES = Devices()
"""
    with_devices(grid, None, python=driver)
    peer = grid.home().start("--gpus", "0")
    script = """
import grid, os
for gpus in (0, 1):
    print(grid.options(gpus=gpus).submit(os.path.exists, "/dev/fuse").result())
"""
    runs(peer.job(script), "False\nTrue\n")


def test_wrong_numbers_of_gpus_are_refused_before_anything_starts(grid: Grid) -> None:
    peer = grid.home()
    done = peer("join", "--listen", "127.0.0.1:0", "--gpus", "7", CUDA_VISIBLE_DEVICES="0,1")
    assert (done.status, "can't offer GPU 7" in done.error) == (2, True)
    assert not peer.home.exists()
    done = peer.job("", "--gpus", "1.5")
    assert (done.status, "--gpus '1.5'" in done.error) == (2, True)
    done = peer("submit", "--gpus", "1", peer.script(""), CUDA_VISIBLE_DEVICES="")
    assert (done.status, "finds 0" in done.error) == (2, True)


@pytest.mark.parametrize("options", [{"gpus": 1.5}, {"gpus": "x"}, {"priority": 10**7}])
def test_peer_checks_the_submitted_values(one: Peer, options: dict[str, object]) -> None:
    with Client.open(one.home) as client, pytest.raises(ControlError, match="gpus, priority"):
        list(client.stream("submit", submission={"options": options}, detach=True))


@pytest.mark.parametrize(
    ("options", "visible", "seen"),
    [
        (["--local", "2"], "MIG-1,MIG-2", "MIG-1 MIG-1,MIG-2"),
        pytest.param(["--gpus", "0"], "", " ", marks=pytest.mark.full),
        pytest.param(["--gpus", "1"], "MIG-1", "MIG-1 MIG-1", marks=pytest.mark.full),
    ],
)
def test_local_grid_shares_the_local_gpus_or_does_without(
    grid: Grid, options: list[str], visible: str, seen: str
) -> None:
    peer = grid.home()
    first = "asks()" if "1" in options else "asks(gpus=1)"
    script = peer.script(SEES + f"print({first}, asks(gpus=4))")
    done = peer("submit", *options, script, CUDA_VISIBLE_DEVICES=visible)
    runs(done, f"{seen}\n")
    assert done.err.count("no GPU was found") == (not visible)


def test_plain_python_shares_the_local_gpus_or_does_without(grid: Grid) -> None:
    peer = grid.home()
    script = SEES + "print([asks(), asks(gpus=1), asks(gpus=4)])"
    found = python(peer, script, CUDA_VISIBLE_DEVICES="MIG-1,MIG-2").finish()
    runs(found, "['MIG-1,MIG-2', 'MIG-1', 'MIG-1,MIG-2']\n")
    without = python(peer, script, CUDA_VISIBLE_DEVICES="").finish()
    runs(without, "['', '', '']\n")
    assert without.err.count("no GPU was found") == 1
    runs(
        python(peer, script, CUDA_VISIBLE_DEVICES="1", GRID_IN_PROCESS="1").finish(),
        "['1', '1', '1']\n",
    )
