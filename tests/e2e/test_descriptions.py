"""Tests what `show`, `explain`, `jobs` and a job's notices say about machines and errors."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Peer, until

pytestmark = pytest.mark.slow

EVERYWHERE = """
import grid
# A twin of a pure task could finish first, and leave a machine without a result.
list(grid.options(pure=False).map(gate, [1, 1, 1]))
"""

RAISES_ON_PEER2 = """
import time, grid

def square(n):
    if grid.context().peer_name == "peer2":
        raise OSError("no libm\\nhere")
    return n * n

while True:
    assert list(grid.map(square, range(20))) == [n * n for n in range(20)]
    time.sleep(0.2)  # The job must go on, but need not keep the machine busy.
"""

FAILS = """
import grid

def parse(text):
    raise ValueError("first line\\nsecond line")

grid.submit(parse, "x").result()
"""


def test_finished_job_names_all_of_its_machines(three: list[Peer], tmp_path: Path) -> None:
    gate, first = Gate(tmp_path / "gate"), three[0]
    job = first.detached(GATE + EVERYWHERE, *gate.options)
    until(lambda: gate.seen(*(peer.id for peer in three)), "each machine runs a task")
    gate.open()
    assert first("wait", job).status == 0
    ran_on = re.search("ran on +(.*)", first("show", job).out)
    assert ran_on
    assert ran_on[1] in (
        "peer0 (the script), peer1 and peer2",
        "peer0 (the script), peer2 and peer1",
    )
    row = next(line for line in first("jobs").out.splitlines() if job[:8] in line)
    assert sorted(row.rpartition("  ")[2].split(", ")) == ["peer0", "peer1", "peer2"]
    assert re.match(r"job.py finished in .*: 3 tasks on ", first("explain", job).out)


def test_explain_gives_the_exception_of_a_failed_job(one: Peer) -> None:
    assert one.job(FAILS).status == 1
    text = one("explain").out
    assert text.startswith("job.py failed with exit status 1 after ")
    assert "\n1 task of parse failed\nits stderr ends with:\n" in text
    assert "\n  ValueError: first line\n  second line\n" in text


def test_machine_whose_failures_are_outvoted_is_named(three: list[Peer]) -> None:
    first = three[0]
    job = first.detached(RAISES_ON_PEER2, "--verify", "quorum:2")
    notice = re.compile(r"of square failed on peer2 but not on .*: OSError: no libm here\. ")
    until(lambda: notice.search(first("logs", job).err), "the user is told")
    assert first("cancel", job).status == 0
    assert first("explain", job).out.startswith("job.py was cancelled after ")
    assert first("explain", "--json", job).json["reasons"] == []
    assert len(notice.findall(first("logs", job).err)) == 1
    named = re.compile(r"peer2 failed \d+ tasks? that succeeded elsewhere \(OSError: no libm")
    until(lambda: named.search(three[1]("show", job).out), "another peer names the machine")
    verify = first.show(job)["verify"]
    assert (verify["outvoted"], verify["quarantined"]) == (0, [])
    assert [each["peer"] for each in verify["failing"]] == [three[2].id]
