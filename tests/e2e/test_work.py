"""Tests jobs on several peers: work stealing, peers that join or die, inputs and environments."""

from __future__ import annotations

import contextlib
import hashlib
import random
import re
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests import PATIENCE_S
from tests.e2e import grids
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, Peer, until
from tests.examples.harness import INSTALL_S, share_environments

COUNT = 300
SQUARES = (
    GATE
    + f"""
import grid

def work(i):
    gate()
    return i * i

print(sum(grid.map(work, range({COUNT}))))
"""
)
"""A script whose tasks wait until the test opens a gate, so that other peers have time to take
some.
"""
SUM = f"{sum(i * i for i in range(COUNT))}\n"


def done_by(shown: object) -> dict[str, int]:
    """Return the number of tasks that each peer has finished."""
    assert isinstance(shown, dict)
    return {peer: counts["done"] for peer, counts in shown["peers"].items()}


@pytest.fixture
def gate(tmp_path: Path) -> Gate:
    """Return a closed gate for one job."""
    return Gate(tmp_path / "gate")


def work(gate: Gate, *peers: Peer) -> None:
    """Wait until each of these peers has a task that is waiting at the gate."""
    for peer in peers:
        until(lambda peer=peer: gate.seen(peer.id), f"{peer.home.name} works")  # type: ignore[misc]


@pytest.mark.smoke
def test_every_peer_takes_part(three: list[Peer], gate: Gate) -> None:
    job = three[1].detached(SQUARES, *gate.options)
    work(gate, *three)
    gate.open()
    done = three[1]("result", job)
    assert (done.status, done.out) == (0, SUM)
    shown = three[1].show(job)
    assert shown["state"] == "finished"
    assert shown["exit_code"] == 0
    assert shown["leader"] == three[1].id
    assert [(stage["total"], stage["done"], stage["failed"]) for stage in shown["stages"]] == [
        (COUNT, COUNT, 0)
    ]
    assert sum(done_by(shown).values()) == COUNT
    for peer in three:
        assert peer is three[1] or shown["peers"][peer.id]["stolen"] > 0

    def facts(peer):
        # Only a slow run gets advice, whose times each peer works out by its own clock.
        return peer.show(job) | {"advice": None}

    # The leader describes the job from its run until it has cleaned up, so it is asked again too.
    with contextlib.suppress(AssertionError):
        until(lambda: facts(three[0]) == facts(three[1]) == facts(three[2]), "all agree")
    assert facts(three[0]) == facts(three[1]) == facts(three[2])
    assert three[0].show(job)["peers"] == shown["peers"]


@pytest.mark.slow
@pytest.mark.clocks("failures")
def test_newcomer_takes_part_and_a_killed_peer_costs_no_result(grid: Grid, gate: Gate) -> None:
    first = grid.found()
    second = grid.join(first)
    job = first.detached(SQUARES, *gate.options, "--alone-after", "1s")
    work(gate, first, second)
    third = grid.join(second)
    work(gate, third)
    second.kill()
    gate.open()
    done = first("result", job)
    assert (done.status, done.out) == (0, SUM)
    shown = first.show(job)
    # We can't predict which peer finishes a task. A task that waits long at the gate is started on
    # a second peer too, and only one of the two runs counts.
    assert sum(done_by(shown).values()) == COUNT
    assert shown["stages"][0]["done"] == COUNT
    assert shown["stages"][0]["failed"] == 0
    until(lambda: third.show(job)["peers"] == shown["peers"], "the newcomer shows the same")


@pytest.mark.slow
@pytest.mark.clocks("failures", "speculation")
def test_stopped_peer_is_worked_around(grid: Grid, gate: Gate) -> None:
    """A peer that gets SIGSTOP stays connected but silent. When it resumes, other peers have
    already finished its tasks.
    """
    first = grid.found()
    second = grid.join(first)
    job = first.detached(SQUARES, *gate.options, "--alone-after", "1s")
    work(gate, second)
    pids = second.processes()
    for pid in pids:
        pid.send(signal.SIGSTOP)
    gate.open()
    try:
        done = first("result", job)
        assert (done.status, done.out) == (0, SUM)
        assert sum(done_by(first.show(job)).values()) == COUNT
    finally:
        for pid in pids:
            pid.send(signal.SIGCONT)
    again = second.job(SQUARES)
    assert (again.status, again.out) == (0, SUM)


@pytest.mark.slow
@pytest.mark.clocks("failures")
def test_peer_that_leaves_hands_its_work_back(grid: Grid, gate: Gate) -> None:
    first = grid.found()
    second = grid.join(first)
    job = first.detached(SQUARES, *gate.options)
    work(gate, second)
    assert second("leave").status == 0
    gate.open()
    done = first("result", job)
    assert (done.status, done.out) == (0, SUM)
    assert sum(done_by(first.show(job)).values()) == COUNT


WORDS = (
    GATE
    + """
import re
from collections import Counter
import grid

def count(file):
    gate()
    with open(file, encoding="utf-8") as text:
        return Counter(re.findall(r"[a-z]+", text.read()))

totals = Counter()
for part in grid.map(count, grid.files("corpus/**/*.txt")):
    totals += part
for word, number in sorted(totals.items(), key=lambda item: (-item[1], item[0]))[:20]:
    print(word, number)
"""
)


def write_corpus(folder: Path, files: int, words: int) -> str:
    """Write text files; returns what the script must print."""
    rng = random.Random(7)
    vocabulary = ["".join(rng.choices("abcdefghij", k=rng.randint(2, 4))) for _ in range(300)]
    totals: Counter[str] = Counter()
    for number in range(files):
        text = " ".join(rng.choices(vocabulary, k=words))
        path = folder / "corpus" / f"{number % 5}" / f"{number}.txt"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        totals.update(re.findall(r"[a-z]+", text))
    best = sorted(totals.items(), key=lambda item: (-item[1], item[0]))[:20]
    return "".join(f"{word} {number}\n" for word, number in best)


@pytest.mark.slow
@pytest.mark.smoke
def test_word_count_over_shipped_files(three: list[Peer], gate: Gate) -> None:
    # The third peer is needed only if the files outnumber the slots.
    expected = write_corpus(three[0].folder, files=36 + 4 * grids.default_slots, words=1_000)
    job = three[0].detached(WORDS, "--file", "corpus", *gate.options)
    work(gate, three[2])
    gate.open()
    done = three[0]("result", job)
    assert (done.status, done.out) == (0, expected)
    again = three[0].job(WORDS, "--file", "corpus/**/*.txt")
    assert again.out == expected


@pytest.mark.slow
@pytest.mark.smoke
def test_plain_python_and_submit_print_the_same(three: list[Peer]) -> None:
    peer = three[2]
    expected = write_corpus(peer.folder, files=10, words=1_000)
    done = peer.job(WORDS, "--file", "corpus")
    environment = peer.environment()
    command = [sys.executable, "job.py"]
    plain = subprocess.run(
        command,
        cwd=peer.folder,
        env=environment,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    assert plain.stderr == ""
    assert (plain.returncode, plain.stdout) == (0, expected) == (done.status, done.out)


BIG_FILE = """
import hashlib
import grid

def digest(file, part):
    with open(file, "rb") as data:
        data.seek(part << 20)
        return hashlib.sha256(data.read(1 << 20)).hexdigest()

file = grid.files("big.bin")[0]
print(hashlib.sha256("".join(grid.map(digest, [file] * 40, range(40))).encode()).hexdigest())
"""


@pytest.mark.slow
def test_large_input_reaches_every_peer_whole(three: list[Peer]) -> None:
    data = random.Random(3).randbytes(40 << 20)
    (three[0].folder / "big.bin").write_bytes(data)
    parts = [hashlib.sha256(data[i << 20 : (i + 1) << 20]).hexdigest() for i in range(40)]
    done = three[0].job(BIG_FILE, "--file", "big.bin")
    assert (done.status, done.out) == (
        0,
        hashlib.sha256("".join(parts).encode()).hexdigest() + "\n",
    )


DEPENDENT = f"""
# /// script
# dependencies = ["six"]
# ///
{GATE}
import six
import grid

def work(i):
    gate()
    return sum(six.moves.range(i))

print(sum(grid.map(work, range({COUNT}))))
"""


@pytest.mark.slow
def test_declared_dependency_runs_on_all_peers(three: list[Peer], gate: Gate) -> None:
    job = three[0].detached(DEPENDENT, *gate.options)
    work(gate, *three)
    gate.open()
    done = three[0]("result", job)
    assert (done.status, done.out) == (0, f"{sum(sum(range(i)) for i in range(COUNT))}\n")


@pytest.mark.slow
def test_dependency_that_does_not_exist(three: list[Peer]) -> None:
    done = three[0].job("print('never')", "--with", "no-such-package-of-ours==1.0")
    assert (done.status, done.out) == (2, "")
    assert "no-such-package-of-ours" in done.error


@pytest.mark.slow
def test_numpy_arrays_arrive_as_they_were(grid: Grid) -> None:
    first = grid.found()
    for peer in first, grid.join(first):
        share_environments(peer)
    script = """
# /// script
# dependencies = ["numpy"]
# ///
import numpy as np
import grid

def add(a, b): return a + b
def total(ref, i): return float(ref[i].sum())

big = np.arange(2_400_000, dtype=np.float64).reshape(8, -1)
ref = grid.put(big)
print(sum(grid.map(total, [ref] * 8, range(8))) == float(big.sum()))
print(bool((grid.submit(add, big, big).result() == big * 2).all()))
"""
    done = first("submit", first.script(script), within_s=INSTALL_S)
    assert (done.status, done.out) == (0, "True\nTrue\n"), done.err
