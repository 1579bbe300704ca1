"""Tests that dependent calls survive the loss of machines, and run where their inputs are."""

from __future__ import annotations

import contextlib
import math
import sys

import pytest

from tests.e2e.grids import Grid, Peer, runs, until
from tests.e2e.survival.jobs import NOTE, grow, see_each_other, submit
from tests.program import PROGRAM, STOP_CLOCKS

pytestmark = pytest.mark.slow

CHAINS = (
    NOTE
    + """
import concurrent.futures, random

def step(chain, link, before):
    if link == 4:
        gate()
    note("+", f"{chain}.{link}")
    # A result that is too large for the log is kept only if it took longer to compute than to copy.
    # Those before the gate are so small that the grid assumes that speed, and doesn't measure it.
    time.sleep(0.05)
    if link == 1:
        with open(f"chain-{chain}", "w") as file:
            file.write(str(chain))
    total = before[0] + link + (int(open(f"chain-{chain}").read()) if link > 0 else 0)
    note("-", f"{chain}.{link}")
    return total, random.randbytes({1: 5_000, 3: 5_000, 5: 200_000}.get(link, 8))

calls = {}
for chain in range(3):
    last = (0, b"")
    for link in range(7):
        last = grid.submit(step, chain, link, last)
        calls[last] = f"{chain}.{link}"
for call in concurrent.futures.as_completed(calls):
    print(calls[call], call.result()[0], flush=True)
"""
)


@pytest.mark.clocks("failures")
def test_no_finished_call_runs_again_after_the_leader_is_killed(grid: Grid) -> None:
    peers = grow(grid, 3, slots=3)
    job = submit(peers[0], peers, CHAINS)
    until(lambda: job.stdout().count("\n") == 12, "the first four links of each chain are shown")
    shown, leader = job.stdout(), job.leader()
    assert "6 tasks are waiting for the results of other tasks" in leader("explain", job.id).out
    until(lambda: not leader.show(job.id).get("uncopied_bytes"), "the results are copied")
    job.kill(leader)
    job.gate.open()
    done = job.witnesses[0]("result", job.id)
    assert done.status == 0, (done, job.logs())
    assert done.out.startswith(shown)
    assert sorted(done.out.splitlines()) == [
        f"{chain}.{link} {sum(range(link + 1)) + chain * link}"
        for chain in range(3)
        for link in range(7)
    ]
    assert job.wasted() == set()


NEAR = (
    NOTE
    + """
def make(i, wrap):
    data = bytes([i]) * 5_000_000
    return wrap((grid.context().peer, data))

def use(made):
    return made[0] == grid.context().peer, len(made[1])

def inner(i):
    return grid.submit(use, grid.submit(make, i, tuple)).result()[1]

list(grid.map(lambda i: gate(), range(2)))
once = grid.options(pure=False)  # The twin of a late call would run on the other machine.
for wrap in (tuple, grid.put):
    print({once.submit(use, grid.submit(make, i, wrap)).result() for i in range(4)})
print(grid.submit(inner, grid.submit(abs, 9)).result())
"""
)


def test_a_call_runs_on_the_machine_that_made_its_large_argument(grid: Grid) -> None:
    # An idle helper gets a call once it has waited as long as moving the argument would take. On
    # loopback that is about 50 ms, so this leader is made to believe that the network is slow.
    lines = (
        STOP_CLOCKS,
        "import cli.main, grid.storage.job_blobs as blobs",
        "blobs.JobData.bytes_per_s = 100_000",
        f"sys.exit(cli.main.main(sys.argv[{1 + len(PROGRAM)}:]))",
    )
    leader = grid.home()
    leader.wrapper = [sys.executable, "-P", "-c", "\n".join(lines)]
    leader.start()
    helpers = [grid.join(leader), grid.join(leader)]
    see_each_other([leader, *helpers])
    assert leader("set", "--slots", "0").status == 0
    # With more replicas, the other helper could have the argument too before the call is placed.
    job = submit(leader, [leader, *helpers], NEAR, "--replicas", "1")
    until(lambda: job.gate.seen(*(peer.id for peer in helpers)), "both helpers take part")
    job.gate.open()
    runs(leader("result", job.id), "{(True, 5000000)}\n" * 2 + "5000000\n")


LARGE = (
    NOTE
    + """
from grid.api.stages import stored_results
stored_results.SPENT_BYTES_MAX = 0

def step(link, before):
    if link == 6:
        gate()
    note("+", link)
    print(link)
    time.sleep(0.06)
    note("-", link)
    return (before or bytes(5_000_000))[1:] + bytes([link])

last = None
for link in range(8):
    last = grid.submit(step, link, last)
    if link == 1:
        read = last
print(list(read.result()[-2:]), flush=True)
del read
print(grid.submit(lambda data: data[-1], last).result(), flush=True)
print(list(last.result()[-8:]))
"""
)


def large_blobs(peers: list[Peer]) -> set[str]:
    """Return the names of the values of `LARGE` that any of the peers stores."""
    found = set()
    for peer in peers:
        for path in (peer.home / "blobs").rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                if 5_000_000 < path.stat().st_size < 5_001_000:
                    found.add(path.name)
    return found


@pytest.mark.clocks("failures")
def test_a_chain_frees_its_large_values_and_survives_its_leader(grid: Grid) -> None:
    peers = grow(grid, 3)
    job = submit(peers[0], peers, LARGE)
    until(lambda: "5" in job.diary.finished(math.inf), "six links have ended")
    # Besides the last value and its predecessor, the first two may stay: link 0 began before any
    # future was an argument, and the script has read link 1.
    until(lambda: 0 < len(large_blobs(peers)) <= 4, "the spent values are deleted")
    leader = job.leader()
    until(lambda: not leader.show(job.id).get("uncopied_bytes"), "the others are copied")
    job.kill(leader)
    job.gate.open()
    shown = f"0\n1\n[0, 1]\n2\n3\n4\n5\n6\n7\n7\n{list(range(8))}\n"
    runs(job.witnesses[0]("result", job.id), shown)
    job.spares_finished_work()
