"""A change of leader restarts neither a running call nor a queued script without calls."""

import pytest

from tests.e2e.grids import until
from tests.e2e.lab.labs import queue

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

COMMAND = """
echo before; echo >>"$STARTS"
until [ -e "$GATE" ]; do sleep 0.2; done
echo after; head -c 3000000 /dev/zero >model; exit 3
"""
WORK = """
import os, sys, time

def work(weights=b""):
    with open(os.environ["STARTS"], "a") as starts:
        print(file=starts)
    while not os.path.exists(os.environ["GATE"]):
        time.sleep(0.2)
    with open("model", "wb") as model:
        model.write(bytes(3_000_000))
    return "after"

print("before")
"""
SCRIPTS = {
    "script": f"{WORK}print(work()); sys.exit(3)",
    "call": f"{WORK}import grid; print(grid.submit(work, bytes(5 << 20)).result()); sys.exit(3)",
}


def submit(peer, folder, kind, *options):
    """Submit a job whose work waits at a gate, and return its id once that work has begun."""
    words = [peer.script(SCRIPTS[kind])] if kind in SCRIPTS else ["--", "sh", "-c", COMMAND]
    variables = "--env", f"STARTS={folder / 'starts'}", "--env", f"GATE={folder / 'gate'}"
    job = queue(peer, "--alone-after", "1s", *variables, *options, *words)
    until((folder / "starts").exists, "the work has begun")
    return job


def check_ran_once(peer, folder, job):
    (folder / "gate").touch()
    done = peer("result", job, "-o", ".")
    assert (done.status, done.out) == (3, "before\nafter\n"), done.err
    assert (folder / "starts").read_text() == "\n"
    assert [path.stat().st_size for path in peer.folder.rglob("model")] == [3_000_000]


def desk_and_laptops(grid, slots):
    desk = grid.found(slots=slots)
    laptops = [grid.join(desk, "--no-work") for _ in range(2)]
    laptops[0].folder = desk.folder
    until(lambda: len(laptops[0].status()["peers"]) == 3, "the peers see each other")
    return desk, laptops


@pytest.mark.parametrize(
    ("kind", "slots", "options"),
    [
        ("command", 1, "--script-on any"),
        ("command", 1, "--script-on any --in-place"),
        ("command", 64, "--script-on here --in-place"),
        ("call", 1, "--script-on any"),
        ("script", 1, "--script-on any"),
        ("script", 64, "--script-on any --in-place"),
    ],
)
def test_work_goes_on_when_all_other_machines_are_lost(grid, tmp_path, kind, slots, options):
    desk, laptops = desk_and_laptops(grid, slots)
    job = submit(laptops[0], tmp_path, kind, *options.split())
    for laptop in laptops:
        laptop.kill()
    until(lambda: desk.show(job).get("replicas") == [desk.id], "the desk goes on alone")
    check_ran_once(desk, tmp_path, job)
