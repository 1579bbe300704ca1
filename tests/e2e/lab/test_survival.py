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


SWEEP = """
import os, sys, time
import grid

way, folder = sys.argv[1], os.environ["FOLDER"]
is_replay = os.path.exists(f"{folder}/killed")

def work(number, ballast=b""):
    with open(f"{folder}/starts", "a") as starts:
        print(number, file=starts)
    while not any(os.path.exists(f"{folder}/{gate}") for gate in ("gate", f"gate{number}")):
        time.sleep(0.2)
    if way == "failing":
        raise ValueError(number)
    return number

def numbers():
    for number in range(12):
        # The pauses only make the two runs group their calls differently.
        time.sleep(0.2 if number in ((2, 5, 9) if is_replay else (7,)) else 0)
        yield number

if way == "map":
    results = grid.map(work, numbers())
elif way == "joblib":
    import joblib
    parallel = joblib.Parallel(12, backend="grid", return_as="generator")
    results = parallel(joblib.delayed(work)(n) for n in numbers())
elif way == "pool":
    pool = grid.Pool(12)
    results = (each.get() for each in [pool.apply_async(work, (n,)) for n in numbers()])
else:
    submit = grid.Executor(12).submit if way == "executor" else grid.submit
    futures = [submit(work, n, bytes(30_000 if way == "large" else 0)) for n in numbers()]
    results = (each.exception().args[0] if way == "failing" else each.result() for each in futures)
while not os.path.exists(f"{folder}/busy"):
    time.sleep(0.2)
print("logged", flush=True)
if is_replay:
    open(f"{folder}/replayed", "w").close()
print(list(results))
"""


@pytest.mark.parametrize(
    ("way", "slots"),
    [
        *(
            (way, 2)
            for way in ("submit", "failing", "large", "gpu", "executor", "pool", "joblib", "map")
        ),
        ("attached", 8),
    ],
)
def test_regrouped_calls_start_once_when_the_laptop_is_killed(grid, tmp_path, way, slots):
    def started():
        return [int(line) for line in (tmp_path / "starts").read_text().split()]

    grid.stopped_clocks |= {"claims"}
    (tmp_path / "starts").touch()
    offer, need = (("--gpus", "0"), ("--gpus", "1")) if way == "gpu" else ((), ())
    desk = grid.home().start(*offer, slots=slots)
    grid.join(desk, *offer, slots=slots)
    laptop = grid.join(desk, "--no-work")
    until(lambda: len(laptop.status()["peers"]) == 3, "the peers see each other")
    words = *need, "--env", f"FOLDER={tmp_path}", laptop.script(SWEEP), way
    if way == "attached":
        laptop.begin("submit", *words)
    else:
        queue(laptop, "--script-on", "here", *words)
    width = 2 if way == "gpu" else min(12, 2 * slots)
    until(lambda: len(started()) >= width, "the desks are busy")
    job = next(laptop.home.glob("jobs/*")).name
    (tmp_path / "busy").touch()
    until(lambda: "logged" in desk("logs", job).out, "the running calls are in the log")
    until(lambda: not laptop.show(job).get("uncopied_bytes"), "their arguments are copied")
    (tmp_path / "killed").touch()
    laptop.kill()
    until((tmp_path / "replayed").exists, "a desk has taken over")
    # Some calls keep running while their machines are granted all the others.
    for number in set(range(12)) - set(sorted(started())[::2]):
        (tmp_path / f"gate{number}").touch()
    until(lambda: len(set(started())) == 12, "all calls have begun")
    (tmp_path / "gate").touch()
    done = desk("result", job)
    assert (done.status, done.out) == (0, f"logged\n{list(range(12))}\n"), done.err
    assert sorted(started()) == list(range(12))
