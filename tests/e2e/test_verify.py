"""`--verify` on real peers."""

from __future__ import annotations

import pytest

from grid.worker.sandbox.probe import probe
from tests.e2e.grids import Grid, Peer, runs, until

pytestmark = pytest.mark.slow

LIES = """
import time, grid

def square(n):
    return n * n + (grid.context().peer_name == "peer2")  # as a machine with a hostile owner would

while True:
    assert list(grid.map(square, range(40))) == [n * n for n in range(40)]
    time.sleep(0.3)  # The job must go on, but need not keep the machine busy.
"""

KINDS = """
# /// script
# [tool.grid]
# verify = "spot:100%"
# ///
import dataclasses, pathlib, random, grid
from grid.api.folders import outside_writes

@dataclasses.dataclass
class Point:
    x: int

def make(n):
    if outside_writes.current.hold("/tmp/stray.log"):  # only in a sandbox
        with open("/tmp/stray.log", "a") as log:
            print(n, file=log)
    if n == 7:
        print("seven")
    if n == 11:
        pathlib.Path("eleven.txt").write_text("11")
    return [n, str(n), {"a", "b", n}, Point(n), bytes(300_000), random.random(), grid.put(n), lambda: n][n % 8]

def fail(n):
    raise KeyError(n)

found = list(grid.map(make, range(40)))
print(found[32], found[35], len(found[36]), found[39](), open("eleven.txt").read(), repr(grid.submit(fail, 1).exception()))
"""

STRAY = """
import pathlib, grid

def leave(leader):
    if grid.context().peer != leader:
        pathlib.Path("/", "tmp", "stray").touch()

grid.submit(leave, grid.context().peer).result()
"""

VARIES = """
import os, time, grid

def stamp(n):
    return n, time.time_ns(), os.getpid()

def rounded(n):
    return n, 0.3 + 1e-16 * int(grid.context().peer_name[-1])

def nest(n):
    return n, sum(grid.map(abs, [n, -n]))

for function in (stamp, rounded, nest):
    print(sum(n for n, *_ in grid.map(function, range(6))))
"""

LOCAL = """
import os, grid

def has_it():
    return os.path.exists(os.sep + ("usr" if grid.context().peer_name == "peer2" else "usr/nothing"))

print(grid.submit(has_it).result())
"""


@pytest.mark.clocks("failures")
def test_liar_is_quarantined_and_the_script_sees_none_of_its_results(grid: Grid) -> None:
    first = grid.found()
    assert "too few owners" in first.job(LIES, "--verify", "quorum:2").error
    second, liar = grid.join(first), grid.join(first)
    job = first.detached(LIES, "--verify", "quorum:2")

    def quarantined(seen_by: Peer) -> list[str]:
        return [peer["id"] for peer in seen_by.status()["peers"] if peer.get("quarantined")]

    until(lambda: quarantined(second) == [liar.id], "another peer has checked the evidence")
    until(lambda: "peer2 returned a wrong result" in first("logs", job).err, "the user is told")
    assert first.show(job)["state"] == "running"
    assert "peer2 quarantined" in second("show", job).out
    until(lambda: "quarantined" in second("status").out, "status marks the liar")
    # Other jobs of the same owner also avoid the quarantined peer.
    runs(first.job(LIES.replace("while True", "for _ in range(5)")), "")

    def checked() -> int:
        shown = second.show(job)
        return int(shown["verify"].get("checked", 0)) if shown["leader"] != first.id else 0

    grid.join(first)
    first.kill()
    until(lambda: checked() > 0, "another peer leads")
    before = checked()
    until(lambda: checked() > before, "results are checked under the new leader")
    assert second.show(job)["verify"]["quarantined"] == [liar.id]


def test_honest_machines_agree_on_results_of_every_kind(three: list[Peer]) -> None:
    done = three[0].job(KINDS)
    runs(done, "seven\n32 Point(x=35) 300000 39 11 KeyError(1)\n")
    assert "40 checked (spot:100%)\n" in done.err


STILL_WRITING = """
import logging, pathlib, grid
logging.basicConfig(filename="run.log", format="%(message)s")

def read(number):
    logging.error(f"task {number}")
    return pathlib.Path("rows.txt").read_text().split()

with open("rows.txt", "w") as rows:
    for number in range(3):
        print(number, file=rows, flush=True)
        logging.error(f"script {number}")
        print(*grid.submit(read, number).result())
"""


def test_task_reads_what_the_script_has_written_to_an_open_file(three: list[Peer]) -> None:
    done = three[0].job(STILL_WRITING, "--verify", "spot:100%")
    assert (done.status, done.out) == (0, "0\n0 1\n0 1 2\n"), done.err
    assert (three[0].folder / "rows.txt").read_text() == "0\n1\n2\n"
    assert len((three[0].folder / "run.log").read_text().splitlines()) == 6


def test_task_that_reads_the_open_log_fails_the_job(three: list[Peer]) -> None:
    script = STILL_WRITING.replace('Path("rows.txt")', 'Path("run.log")')
    done = three[0].job(script, "--verify", "spot:100%")
    assert (done.status, done.out) == (1, "")
    assert "a task used 'run.log' while the script had it open" in done.said


def test_files_that_stay_in_a_sandbox_are_told_in_the_log(three: list[Peer]) -> None:
    if probe().why:
        pytest.skip(f"no sandbox here: {probe().why}")
    job = three[0].detached(STRAY, "--verify", "quorum:2")
    runs(three[0]("result", job), "")
    assert three[0]("logs", job).err.count("on other machines doesn't come home") == 1


def test_warning_of_a_sandbox_is_no_part_of_a_result(three: list[Peer]) -> None:
    if probe().why:
        pytest.skip(f"no sandbox here: {probe().why}")
    script = "import configparser, grid; print(grid.submit(lambda: configparser.ConfigParser().read('/lab/c.ini')).result())"
    done = three[0].job(script, "--verify", "quorum:2")
    runs(done, "[]\n")
    assert "hides /lab:" in done.err
    assert "1 checked (quorum:2)\n" in done.err


def test_honest_differences_are_told_and_not_punished(three: list[Peer]) -> None:
    done = three[0].job(VARIES, "--verify", "quorum:2")
    runs(done, "15\n15\n15\n")
    for words in (
        "it reads the clock",
        "rounded differently",
        "nest make calls of their own",
        "not verified because their results vary",
    ):
        assert words in done.err
    assert "quarantined" not in done.err


def test_file_of_one_machine_convicts_nobody_and_owners_that_refuse_do_not_count(
    grid: Grid,
) -> None:
    first = grid.home().start("--allow-network")
    grid.join(first, "--allow-network")
    grid.join(first)
    until(lambda: len(first.status()["peers"]) == 3, "all have joined")
    done = first.job(LOCAL, "--verify", "quorum:3", "--replicas", "1")
    runs(done, "False\n")
    assert "its machine's own files" in done.err
    assert "quarantined" not in done.err
    refused = first.job(LOCAL, "--verify", "quorum:3", "--network")
    assert "has 2 for this job" in refused.error
    assert "peer2 won't run the job" in refused.err


@pytest.mark.clocks("failures")
def test_user_is_warned_if_the_only_other_owner_gets_a_detached_job(grid: Grid) -> None:
    first = grid.found()
    grid.join(first)
    first.script("print(1)", "job.py")
    warning = "peer1 leads this job, so no check can stop its owner"
    assert warning in first("submit", "-d", "--verify", "quorum:2", "job.py").err
    assert warning in first("submit", "-d", "--verify", "quorum:2", "--", "true").err
    anywhere = first("submit", "-d", "--verify", "quorum:2", "--script-on", "any", "job.py")
    assert "another owner's machine may lead this job" in anywhere.err
    for flags in (["--verify", "quorum:2", "--replicas", "1"], []):
        done = first("submit", "-d", *flags, "job.py")
        assert done.status == 0
        assert "leads this job" not in done.err
