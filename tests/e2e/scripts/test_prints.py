"""Text that tasks print appears in the script's stdout just where local calls would print it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.cases import case
from tests.e2e.grids import Done, Grid, Peer, runs
from tests.e2e.survival.jobs import grow

pytestmark = pytest.mark.slow

SUBMITS = """
import sys
import grid

def work(x):
    print("task", x)
    if x == 3:
        raise ValueError(x)

calls = [grid.submit(work, x) for x in range(5)]
unread = grid.map(work, [10, 11])
print("error", repr(calls[3].exception()))
calls[1].result()
calls[1].result()
with grid.Executor() as pool:
    pool.submit(work, 20)
    pool.submit(work, 21)
print("last line")
"""


@case(SUBMITS)
def test_prints_of_calls_come_when_they_are_asked_for_or_at_the_end(done: Done) -> None:
    asked = ["task 3", "error ValueError(3)", "task 1", "task 20", "task 21", "last line"]
    runs(
        done,
        "".join(f"{line}\n" for line in (*asked, *(f"task {x}" for x in (0, 2, 4, 10, 11)))),
    )


WAYS = """
import contextlib, ctypes, io, logging, os, subprocess, sys

def work(x):
    print("start", x)
    if x % 3 == 1:
        os.write(1, b"raw \\xff\\n")
        subprocess.run(["echo", "a process"])
    if x % 3 == 2:
        ctypes.CDLL(None).printf(b"C %d", x)
        os.system("echo a shell > /dev/stdout")
    sys.__stdout__.write("no newline; ")
    print("end", x, flush=True)
    return str(x)

def fails(x):
    print("before it fails", x)
    if x == 2:
        raise ValueError(x)
    return x

def outer(x):
    print("outer", x)
    found = list(grid.map(fails, [x, x + 10]))
    print("inner done")
    return found

def log(x):
    logging.info("logged %d", x)

for result in grid.map(work, range(10)):
    print("got", result, flush=True)
try:
    for result in grid.map(fails, range(5)):
        print("got", result)
except ValueError as error:
    print("error", error)
print(*grid.map(outer, [5, 6]))
with contextlib.redirect_stdout(io.StringIO()) as text:
    list(grid.map(fails, [0, 1]))
print(repr(text.getvalue()))
logging.basicConfig(stream=sys.stdout, level="INFO", format="%(message)s")
list(grid.map(log, range(3)))
print(len(list(grid.map(lambda n: print("x" * n), [300_000]))), flush=True)
"""


@case("import grid\n" + WAYS)
def test_stdout_is_that_of_plain_calls(done: Done, tmp_path: Path) -> None:
    (tmp_path / "plain.py").write_text(WAYS.replace("grid.map", "map"))
    plain = subprocess.run(
        [sys.executable, "-u", tmp_path / "plain.py"], stdout=subprocess.PIPE, check=True
    ).stdout
    assert done.status == 0, done.err
    assert os.fsencode(done.out) == plain


def test_detached_job_has_the_prints_of_its_tasks(three: list[Peer]) -> None:
    # A second copy of a late task would add its prints to the task's log.
    job = three[0].detached(SUBMITS.replace("grid.submit", "grid.options(pure=False).submit"))
    assert three[1]("wait", job).status == 0
    assert three[2]("result", job).out.endswith(
        "last line\ntask 0\ntask 2\ntask 4\ntask 10\ntask 11\n"
    )
    assert three[1]("logs", job, "--task", "0:2").out == "task 2\n"


QUICK = """
import os, sys
import grid

def work(x):
    print("task", x)
    if x % 7 == 0:
        os.write(1, b"descriptor\\n")
        print("after the descriptor")
    if x % 100 == 1:
        print("error", x, file=sys.stderr)
    if x == 500:
        with open("/dev/stdout", "a") as again:
            print("opened again", file=again)
        print("long" * 20_000)
    if x == 600:
        if (child := os.fork()) == 0:
            print("fork")
            os._exit(0)
        os.waitpid(child, 0)
        print("after the fork")
    if x == 700:
        saved = os.dup(1)
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        print("hidden")
        os.dup2(saved, 1)
    return x

for x in grid.options(pure=False).map(work, range(1000)):
    print("result", x)
"""


def test_quick_tasks_keep_their_own_prints(three: list[Peer]) -> None:
    plain = QUICK.replace("grid.options(pure=False).map", "map")
    serial = subprocess.run(
        [sys.executable, "-u", "-c", plain], capture_output=True, text=True, check=True
    )
    peer = three[0]
    job = peer.detached(QUICK, "--script-on", "here")
    assert peer("wait", job).status == 0
    assert peer("logs", job).out == serial.stdout
    assert peer("logs", job, "--task", "0:2").out == "task 2\n"
    assert peer("logs", job, "--task", "0:101").out == "task 101\nerror 101\n"


RARELY = """
import ctypes, os, time
import grid

def work(x):
    if x % 1000 == 777:
        os.write(1, b"descriptor\\n")
    if x == 2500:
        ctypes.CDLL(None).puts(b"C")
        # Earlier results are sent meanwhile, and must not take this text along.
        time.sleep(0.6)
    return x if x < 4000 else str(x)

class Loud:
    def __neg__(self):
        return os.write(1, b"argument\\n")

def negate(x):
    return -x

for x in grid.map(work, range(6000)):
    print(x)
for x in grid.map(negate, [Loud() if x % 1000 == 777 else x for x in range(6000)]):
    print(x)
"""


def test_rare_writes_to_the_descriptor_keep_their_places(three: list[Peer]) -> None:
    plain = RARELY.replace("grid.map", "map")
    serial = subprocess.run(
        [sys.executable, "-u", "-c", plain], capture_output=True, text=True, check=True
    )
    assert three[0].job(RARELY).out.splitlines() == serial.stdout.splitlines()


FAILS = """
import grid

def work(x):
    if x == 2:
        print("before it fails")
    if x > 1:
        raise ValueError(x)

# A second copy of a late task would add its prints to the task's log.
print(list(grid.options(pure=False).map(work, range(4), return_exceptions=True)))
"""


@pytest.mark.clocks("failures")
def test_what_is_told_of_tasks_that_failed_or_printed_nothing(grid: Grid) -> None:
    first, second = grow(grid, 2)
    job = first.detached(FAILS, "--script-on", "here")
    assert second("wait", job).status == 0
    failed = second("logs", job, "--task", "0:2")
    assert (failed.out, failed.said.splitlines()[-2]) == ("before it fails\n", "ValueError: 2")
    assert second("logs", job, "--task", "0:3").err.endswith(
        "ValueError: 3\ngrid: in task 0:3, work(3)\n"
    )
    assert second("logs", job, "--task", "0:1").err == "task 0:1 has printed nothing\n"
    first.kill()
    gone = second("logs", job, "--task", "0:3")
    assert "stored only on the machine that ran the script" in gone.error
    assert "Task 0:3 failed: ValueError: 3" in gone.error
