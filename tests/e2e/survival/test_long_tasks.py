"""Tests tasks that resume from a checkpoint.

Their results, output and files must match those of a task that was never interrupted.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from grid.scheduler.task_checkpoints import NOTE as CHECKPOINT_NOTE
from grid.worker.sandbox.probe import probe
from tests import PATIENCE_S
from tests.e2e.grids import Grid, Peer, until
from tests.e2e.survival.jobs import NOTE, can_come_back, grow, revive, submit

EVERYTHING = """
import dataclasses, os, pathlib, random, sys, time
import grid

@dataclasses.dataclass
class State:
    step: int = 0
    total: float = 0.0
    weights: object = None
    stored: object = None

def train(name):
    print("begins", random.random())
    pathlib.Path(f"doomed-{name}").write_text("")
    with open(f"log-{name}.txt", "w") as log:
        state = grid.resume(State(weights=bytearray(1_500_000)))
        assert type(state) is State
        began = state.step
        while state.step < 4:
            state.total += random.random() + draw()
            state.total += grid.submit(abs, -state.step).result() if name == "nests" else 0
            state.weights[-1] += state.step
            print("step", state.step, state.total, state.stored and state.stored.get())
            print(state.step, state.total, file=log)
            if state.step == 0:
                os.remove(f"doomed-{name}")
            if SHARES:
                with open("shared.txt", "a") as shared:
                    print(name, state.step, file=shared)
            stumble(name, state.step, began)
            state.stored = grid.put([state.step])
            state.step += 1
            grid.checkpoint(state)
    print("between", random.random())
    began = grid.resume(4)
    for step in range(began, 7):
        print("step", step, random.random())
        stumble(name, step, began)
        grid.checkpoint(step + 1)
    return state.total, state.weights[-1]

for name, value in zip(NAMES, grid.options(**OPTIONS).map(train, NAMES)):
    print(name, value, open(f"log-{name}.txt").read(), os.path.exists(f"doomed-{name}") and SHARES)
if SHARES:
    print(open("shared.txt").read())
"""
CALM = "def stumble(name, step, began): pass\n"
STUMBLES = """
def stumble(name, step, began):
    attempt = grid.context().attempt
    assert began == [(0, 4), (2, 4), (4, 5)][attempt][step >= 4]
    if (attempt, step) in ((0, 2), (1, 5)):
        sys.stdout.flush()
        os._exit(3) if name == "dies" else 1 / 0
"""
WAITS = """
def stumble(name, step, began):
    note("+", f"{name}.{grid.context().attempt}.{step}")
    gate(step - 1)
"""
MISUSE = """
import gzip, warnings
import grid

def refused(call):
    try:
        call()
    except (RuntimeError, TypeError) as error:
        print(error)

def task():
    warnings.showwarning = lambda message, *_: print(message)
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

def forgets():
    warnings.showwarning = lambda message, *_: print(message)
    total = 0
    for step in range(grid.resume(0), 2):
        total += 1
        grid.checkpoint(step + 1)

grid.submit(task).result()
grid.submit(forgets).result()
"""
SAME_ARGUMENTS = """
import time
import grid

def count(_):
    first, seeds = grid.resume((0, ()))
    for step in range(first, 3):
        if step == 2 and grid.context().attempt == 0:
            HOW
        seeds += (grid.context().seed,)
        grid.checkpoint((step + 1, seeds))
    return first, seeds == (grid.context().seed,) * 3

print(*grid.options(retries=1, **OPTIONS).map(count, [0, 0]))
"""


def script(stumble: str, names: list[str], shares: bool = True, **options: int) -> str:
    settings = f"NAMES, SHARES, OPTIONS = {names}, {shares}, {options}"
    # Only plain Python gets numpy, because a grid would have to install it.
    draw = (
        f"import {'random' if shares else 'numpy.random'} as source\ndraw = lambda: source.random()"
    )
    return f"{settings}\n{draw}\n{stumble}{EVERYTHING}"


def run(peer: Peer, folder: Path, text: str, mode: str = "embedded") -> str:
    folder.mkdir(exist_ok=True)
    (folder / "job.py").write_text(f"# /// script\n# [tool.grid]\n# seed = 7\n# ///\n{text}")
    done = subprocess.run(
        [sys.executable, "job.py"],
        cwd=folder,
        env=peer.environment(GRID_SLOTS="3", GRID_IN_PROCESS=str(int(mode == "in process"))),
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    assert done.returncode == 0, done.stderr
    assert "saves nothing" not in done.stderr
    return done.stdout


@pytest.mark.slow
def test_retry_has_the_result_files_and_output_of_one_run(one: Peer) -> None:
    names = ["raises", "dies", "nests"]
    calm = one.job(script(CALM, names), "--seed", "7")
    for path in one.folder.glob("*.txt"):
        path.unlink()
    done = one.job(script(STUMBLES, names, retries=2), "--seed", "7")
    assert (calm.status, done.status) == (0, 0), (calm.err, done.err)
    assert done.out == calm.out
    assert "saves nothing" not in done.err


@pytest.mark.slow
def test_retry_resumes_under_plain_python(one: Peer, tmp_path: Path) -> None:
    names = ["raises", "dies"]
    calm = run(one, tmp_path / "calm", script(CALM, names, shares=False))
    assert run(one, tmp_path / "rough", script(STUMBLES, names, shares=False, retries=2)) == calm


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["in process", "connected"])
def test_tasks_with_equal_arguments_have_their_own_checkpoints(
    one: Peer, tmp_path: Path, mode: str
) -> None:
    start = "import grid\ngrid.connect()\n" if mode == "connected" else ""
    text = f"{start}OPTIONS = {{}}\n{SAME_ARGUMENTS.replace('HOW', '1 / 0')}"
    assert run(one, tmp_path, text, mode) == "(2, True) (2, True)\n"


@pytest.mark.slow
def test_retry_after_a_timeout_resumes(one: Peer, tmp_path: Path) -> None:
    # The healthy steps must beat the timeout, even on a machine that stalls for ten seconds.
    text = f"OPTIONS = dict(task_timeout=12)\n{SAME_ARGUMENTS.replace('HOW', 'time.sleep(1e6)')}"
    assert run(one, tmp_path, text) == "(2, True) (2, True)\n"


NESTED = """
import os, time
import grid

def child(argument, flag):
    first = grid.resume(0)
    for step in range(first, 2):
        grid.checkpoint(step + 1)
    # The parent dies only after this retry has shown that the leader has the checkpoint.
    if not first and not grid.context().attempt and not os.path.exists(flag):
        raise OSError
    if not os.path.exists(flag):
        open(f"{flag}.{argument}", "w").close()
        time.sleep(1e6)
    return first

def parent(flag):
    attempt = grid.context().attempt
    futures = [grid.options(retries=1).submit(child, name, flag) for name in ("a", attempt)]
    while not attempt:
        if os.path.exists(f"{flag}.a") and os.path.exists(f"{flag}.0"):
            open(flag, "w").close()
            os._exit(1)
        time.sleep(0.01)
    return [future.result() for future in futures]

print(grid.submit(parent, os.path.abspath("flag")).result())
"""


@pytest.mark.slow
def test_calls_of_a_task_that_runs_again_resume_if_they_are_the_same(
    one: Peer, tmp_path: Path
) -> None:
    assert run(one, tmp_path, NESTED) == "[2, 0]\n"


TORCH = """
import sys, types
import grid

def task():
    torch = sys.modules["torch"] = types.ModuleType("torch")
    drawn = []
    torch.get_rng_state, torch.set_rng_state = drawn.copy, drawn.extend
    for step in range(grid.resume(0), 2):
        assert step == 0 or grid.context().attempt
        torch.set_rng_state([step])
        grid.checkpoint(step + 1)
    return drawn

print(grid.options(retries=1).submit(task).result())
"""


@pytest.mark.slow
def test_checkpoint_holds_the_global_generator_of_pytorch(one: Peer) -> None:
    done = one.job(TORCH)
    assert done.out == "[0, 1]\n", done.err


@pytest.mark.slow
def test_checkpoint_that_could_change_the_result_is_not_made(one: Peer) -> None:
    done = one.job(MISUSE)
    assert done.status == 0, done.err
    wanted = ["range(first", "generator", "unread", "1 2", "packed", "later", "nested", "`total`"]
    for line, words in zip(done.out.splitlines(), wanted, strict=True):
        assert words in line


def has_logged(peer: Peer, job: str, count: int) -> bool:
    """Return True if a peer's journal has the checkpoint with this count of the job's only task."""
    note = re.escape(CHECKPOINT_NOTE.encode()) + b".{1,64}\xc4\x00" + bytes([count]) + b"\xc4\x20"
    paths = (peer.home / "jobs" / job).glob("raft-*/log")
    return any(re.search(note, path.read_bytes(), re.DOTALL) for path in paths if path.is_file())


@pytest.mark.slow
@pytest.mark.clocks("failures")
def test_task_resumes_after_a_kill_a_pause_and_a_power_cut(tmp_path: Path) -> None:
    with Grid(tmp_path) as grid:
        # A paused leader hands the job over unless the job is its owner's. A handover restarts the
        # task, so the number of attempts would depend on timing. So all peers have one owner.
        peers = grow(grid, 3, same_owner=True)
        text = NOTE + script(WAITS, ["nests"])
        calm = submit(peers[0], peers, text, "--seed", "7")
        calm.gate.open()
        wanted = peers[0]("result", calm.id)
        assert wanted.status == 0, calm.output()
        can_come_back(peers)
        job = submit(peers[0], peers, text, "--seed", "7")

        def waits_in(attempt: int, step: int) -> Peer:
            """Let the task go on to this step. Return its machine once its checkpoint is logged."""
            job.gate.open(step - 2)
            task = f"nests.{attempt}.{step}"
            ids = until(lambda: [n.peer for n in job.diary.notes() if n.task == task], task)
            until(lambda: all(has_logged(peer, job.id, step) for peer in peers), "it is logged")
            return next(peer for peer in peers if peer.id in ids)

        job.kill(waits_in(0, 2))
        revive(peers)
        paused = waits_in(1, 3)
        assert paused("pause").status == 0
        waits_in(2, 5)
        assert paused("resume").status == 0
        job.kill(*peers)
        revive(peers)
        job.gate.open()
        done = peers[0]("result", job.id)
        assert (done.status, done.out) == (0, wanted.out), job.output()
        steps = {0: "012", 1: "23", 2: "345", 3: "56"}
        assert [note.task for note in job.diary.notes()] == [
            f"nests.{attempt}.{step}" for attempt in steps for step in steps[attempt]
        ]
        assert not any("Traceback" in peer.log.read_text() for peer in peers), job.logs()


FILES = """
import logging, os, pathlib, sqlite3
import grid

pathlib.Path("counter").write_text("0")

def task(name):
    logger = logging.getLogger(name)
    logger.addHandler(handler := logging.FileHandler("events.log"))
    logger.warning("begins")
    first = grid.resume(0)
    for step in range(first, 3):
        logger.warning(f"step {step}")
        os.makedirs(f"out/{step}")
        os.symlink(".", f"out/{step}/here")
        counter = pathlib.Path("counter")
        counter.write_text(str(int(counter.read_text()) + 1))
        database = sqlite3.connect("data.db")
        with database:
            database.execute("create table if not exists steps (n)")
            database.execute("insert into steps values (?)", [step])
        database.close()
        if step == 2 and grid.context().attempt == 0:
            os.remove("/tmp/notes")
            os._exit(1)
        with open("/tmp/notes", "a") as notes:
            notes.write(str(step))
        grid.checkpoint(step + 1)
    handler.close()
    return first, open("/tmp/notes").read()

print(grid.submit(task, "one").result(), open("counter").read(), open("events.log").read().split())
print(sorted(os.listdir("out")), os.readlink("out/0/here"))
print(sqlite3.connect("data.db").execute("select * from steps").fetchall())
"""


@pytest.mark.smoke
def test_resumed_task_has_its_log_database_folders_and_temporary_files(one: Peer) -> None:
    if probe().why:
        pytest.skip("the task needs a /tmp of its own")
    done = one.job(FILES)
    assert (done.status, done.out.splitlines()) == (
        0,
        [
            "(2, '012') 3 ['begins', 'step', '0', 'step', '1', 'step', '2']",
            "['0', '1', '2'] .",
            "[(0,), (1,), (2,)]",
        ],
    ), done.err
