"""Tests scripts that resume from a checkpoint.

Their output and files must match an uninterrupted run, and the job's stored data must stay small.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import PATIENCE_S
from tests.e2e.gates import GATE
from tests.e2e.grids import Grid, Peer, until
from tests.e2e.survival.jobs import NOTE, Watched, become_idle, can_come_back, grow, revive, submit

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

EVERYTHING = """
import dataclasses, os, pathlib, random, sys
import grid

@dataclasses.dataclass
class State:
    step: int = 0
    total: float = 0.0
    nested: object = None
    file: object = None
    ballast: bytes = b""

def draw(step, i, shared):
    note("+", f"{step}.{i}")
    with open(f"task{i}.txt", "a") as file:
        print(step, file=file)
    return random.random() + len(shared)

def store(step):
    path = pathlib.Path(grid.scratch("part"))
    path.write_text(str(step) * 70_000)
    return grid.put([grid.put(bytes([step]) * 70_000)]), grid.store(path)

shared = grid.submit(lambda: grid.put("x" * 70_000)).result()
print("before", *grid.map(abs, [-1, -2]), random.random())
pathlib.Path("doomed").write_text("")
with open("log.txt", "w") as log:
    state = grid.resume(State())
    assert type(state) is State
    unsaved = grid.put(b"u" * 70_000)
    while state.step < 6:
        note("+", f"step{state.step}")
        if state.step:
            print(state.nested.get()[0].get()[0], state.file.read_text()[0], grid.submit(len, unsaved).result())
        else:
            os.remove("doomed")
        state.total += sum(grid.map(draw, [state.step] * 3, range(3), [shared] * 3)) + random.random()
        print("step", state.step, state.total)
        gate(state.step)
        state.nested, state.file = grid.submit(store, state.step).result()
        grid.submit(print, "nobody waits for", state.step)
        print(state.step, "l" * 5000, file=log)
        print("stderr", state.step, file=sys.stderr)
        state.ballast = random.randbytes(state.step * 20_000)
        state.step += 1
        grid.checkpoint(state)
for again in range(grid.resume(6), 9):
    print("step", again, *grid.map(abs, [again]))
    gate(again)
    grid.checkpoint(again + 1)
print(state.total, state.ballast[-4:], os.path.exists("doomed"))
print([line[:3] for line in open("log.txt")], open("task1.txt").read().split())
"""
MANY_CALLS = """
import grid

def small(i):
    return i

first, total = grid.resume((0, 0))
for lo in range(first, {calls}, {batch}):
    total += sum(future.result() for future in [grid.submit(small, i) for i in range(lo, lo + {batch})])
    total += sum(len(ref.get()) for ref in grid.map(lambda i: grid.put(i.to_bytes(4) * 100_000), [lo, lo + 1]))
    grid.checkpoint((lo + {batch}, total))
print(total)
gate()
"""
BY_THE_CLOCK = """
first, noise = grid.resume((0, []))
hurried = os.path.exists(os.environ["DIARY"])  # only the runs after the first make checkpoints
note("+", "run")
for step in range(first, 4):
    noise += grid.map(lambda _: os.urandom(4).hex(), [step])
    print("step", step, noise[-1])
    gate(step - 1)
    if hurried:
        grid.checkpoint((step + 1, noise))
print(*noise)
"""
CARELESS = """
import grid
from grid.api.remote_files import fs

before = fs.glob("**")
fs.write_bytes("lock", grid.context().peer.encode(), overwrite=False)
fs.write_bytes("log", b"")
if fs.glob("out"):
    fs.remove("out", recursive=True)
total = 0
for step in range(grid.resume(0), 3):
    # A twin of this task could write the draft again after it has been renamed.
    grid.options(pure=False).submit(fs.write_bytes, "draft", b"x").result()
    fs.rename("draft", f"out/{step}")
    fs.write_bytes("log", fs.read_bytes("log") + b"%d" % step)
    total += step
    grid.checkpoint(step + 1)
print("published")
gate()
print(total, before, [info.path for info in fs.glob("**")], fs.read_bytes("log"))
"""
MISUSE = """
import gzip, warnings
import grid

warnings.showwarning = lambda message, *_: print(message)

def refused(call):
    try:
        call()
    except (RuntimeError, TypeError) as error:
        print(error)

grid.checkpoint(0)
grid.resume(0)
refused(lambda: grid.checkpoint(line for line in ()))
unread = grid.map(abs, [1, 2])
grid.checkpoint(0)
print(*unread)
with gzip.open("packed.gz", "wt"):
    grid.checkpoint(0)
with open("later.txt", "w"):
    grid.checkpoint(0)
grid.resume("inner")
grid.checkpoint("inner")
refused(lambda: grid.checkpoint("outer"))
"""


@pytest.fixture(scope="module")
def mortal(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Peer]]:
    with Grid(tmp_path_factory.mktemp("mortal")) as grid:
        peers = grow(grid, 3)
        can_come_back(peers)
        yield peers
        assert not any("Traceback" in peer.log.read_text() for peer in peers), [
            peer.log.read_text() for peer in peers
        ]


def reaches(job: Watched, line: str) -> None:
    until(lambda: line in job.stdout() or job.over, f"the job prints {line}")
    assert not job.over, job.output()


def test_script_resumes_after_deaths_and_a_power_cut(mortal: list[Peer]) -> None:
    calm = submit(mortal[0], mortal, NOTE + EVERYTHING, "--seed", "7")
    calm.gate.open()
    wanted = mortal[0]("result", calm.id)
    assert wanted.status == 0, calm.output()
    job = submit(mortal[0], mortal, NOTE + EVERYTHING, "--seed", "7")
    for step in (1, 4, 7):
        job.gate.open(step - 1)
        reaches(job, f"step {step}")
        become_idle(mortal)
        job.kill(*(mortal if step == 4 else [job.leader()]))
        revive(mortal)
    job.ends(wanted.out, sum(stage["done"] for stage in mortal[0].show(calm.id)["stages"]))
    assert job.output()[1] == "".join(f"stderr {step}\n" for step in range(6))
    before = (
        {"step0", "0.0", "1.0", "1.1", "1.2"},
        {"step2", "step3", "4.0", "4.1", "4.2"},
        {"step5"},
    )
    for loss, done in zip(job.losses, before, strict=True):
        assert not done & {note.task for note in job.diary.notes() if note.at_s > loss.at_s}


def test_earlier_checkpoint_of_a_replay_drops_no_result_that_was_shown(mortal: list[Peer]) -> None:
    job = submit(mortal[0], mortal, NOTE + BY_THE_CLOCK)
    reaches(job, "step 2")
    job.kill(job.leader())
    job.gate.open()
    *steps, noise = job.witnesses[0]("result", job.id).out.splitlines()
    assert steps == [f"step {step} {word}" for step, word in enumerate(noise.split())]
    assert (len(steps), job.output()[1]) == (4, "")


def test_replay_loses_no_forgotten_variable_and_changes_no_file_twice(mortal: list[Peer]) -> None:
    revive(mortal)
    job = submit(mortal[0], mortal, GATE + CARELESS)
    reaches(job, "published")
    job.kill(job.leader())
    job.gate.open()
    done = job.witnesses[0]("result", job.id)
    assert (done.status, done.out) == (
        0,
        "published\n3 [] ['lock', 'log', 'out/0', 'out/1', 'out/2'] b'012'\n",
    ), job.output()
    assert "`total`" in job.output()[1]
    assert "grid: " not in job.output()[1]


def record_bytes(peer: Peer) -> int:
    """Return the size of a peer's data folder, including logs, blobs and workspaces."""
    total = 0
    with contextlib.suppress(FileNotFoundError):
        for path in peer.home.rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                total += path.lstat().st_size if path.is_file() else 0
    return total


@pytest.mark.parametrize(
    ("calls", "batch"), [(600, 20), pytest.param(1_000_000, 5_000, marks=pytest.mark.full)]
)
def test_record_of_many_calls_stays_small(mortal: list[Peer], calls: int, batch: int) -> None:
    revive(mortal)
    before, most = [record_bytes(peer) for peer in mortal], 0
    job = submit(mortal[0], mortal, GATE + MANY_CALLS.format(calls=calls, batch=batch))

    def through() -> bool:
        nonlocal most
        most = max(
            most, *(record_bytes(peer) - size for peer, size in zip(mortal, before, strict=True))
        )
        return any(job.gate.seen(peer.id) for peer in mortal) or job.over

    while not through():
        time.sleep(0.5)
    print(f"at most {most / 1e6:.1f} MB on a peer")
    assert most < 8e6
    until(lambda: len(job.shown()["stages"]) == 1, "the leader has forgotten its stages")
    job.kill(job.leader())
    job.ends(f"{sum(range(calls)) + calls // batch * 800_000}\n", calls + 2 * (calls // batch))


@pytest.mark.parametrize("mode", ["embedded", "in process", "connected"])
def test_script_with_checkpoints_runs_without_a_log(one: Peer, tmp_path: Path, mode: str) -> None:
    start = "import grid\ngrid.connect()\n" if mode == "connected" else ""
    (tmp_path / "job.py").write_text(f"{start}def note(*_): pass\ngate = note\n{EVERYTHING}")
    environment = one.environment(GRID_SLOTS="1", GRID_IN_PROCESS=str(int(mode == "in process")))
    done = subprocess.run(
        [sys.executable, "job.py"],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    assert done.returncode == 0, done.stderr
    assert "4 4 70000\n" in done.stdout
    assert done.stdout.endswith(f"{[str(step) for step in range(6)]}\n")
    assert "saves nothing" not in done.stderr


def test_checkpoint_that_could_change_the_result_is_not_made(one: Peer) -> None:
    done = one.job(MISUSE)
    wanted = [
        "range(first, n)",
        "generator",
        "unread results",
        "1 2",
        "packed.gz",
        "later.txt",
        "nested",
    ]
    assert done.status == 0, done.err
    for line, words in zip(done.out.splitlines(), wanted, strict=True):
        assert words in line
