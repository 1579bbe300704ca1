"""Jobs far back in a queue are only records, and still survive the loss of any machine."""

from pathlib import Path

import pytest

from grid.peer.queue.job_queue import AWAKE_JOBS
from tests.e2e.grids import Grid, Peer, runs, until
from tests.e2e.lab.labs import dormant, lab, queue

HELD = 'until [ -e "$GATE" ]; do sleep 1; done'
pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]


def fill_queue(peers: list[Peer], gate: Path, behind: int) -> tuple[list[str], list[str]]:
    """Occupy all slots, and return the jobs at the front of the line and those that sleep."""
    first = peers[0]
    queue(first, "--env", f"GATE={gate}", "--array", "1-8", "--", "sh", "-c", HELD)
    until(lambda: all(p["slots"]["busy"] for p in first.status()["peers"]), "all slots are busy")
    jobs = [queue(first, "--", "echo", str(number)) for number in range(AWAKE_JOBS + behind)]
    back = jobs[AWAKE_JOBS + len(peers) :]
    until(lambda: all(dormant(peer) >= set(back) for peer in peers), "the last jobs sleep")
    return jobs, back


def test_dormant_jobs_answer_and_outlive_all_their_first_machines(
    grid: Grid, tmp_path: Path
) -> None:
    first, second = lab(grid, 2)
    jobs, back = fill_queue([first, second], tmp_path / "gate", 12)
    listed = {row["id"]: row for row in second("jobs", "--json").json["jobs"]}
    assert {(listed[job]["state"], listed[job]["reachable"]) for job in back} == {("pending", True)}
    assert "waits for a free slot" in second("explain", back[0]).out
    assert back[0] in dormant(first), "looking at a job doesn't wake it"
    assert first("cancel", back.pop()).status == 0
    assert second("wait", jobs.pop()).status == 130

    heirs = [grid.join(first, "--no-work") for _ in range(3)]
    until(lambda: len(set.intersection(*map(dormant, heirs))) >= 3, "new machines get copies")
    until(lambda: all(len(heirs[0].show(job)["replicas"]) == 5 for job in jobs), "all have five")
    first.kill()
    second.kill()
    (tmp_path / "gate").touch()
    assert heirs[0]("set", "--slots", "1").status == 0
    for number, job in enumerate(jobs):
        runs(heirs[0]("result", job), f"{number}\n")
    assert not dormant(heirs[0])


def test_dormant_jobs_are_copied_to_a_machine_that_begins_to_trust_them(
    grid: Grid, tmp_path: Path
) -> None:
    (laptop,) = lab(grid, 1)
    _, back = fill_queue([laptop], tmp_path / "gate", 6)
    bare = grid.home("bare")
    bare.wrapper, bare.trusts_all = ["env", "GRID_SANDBOX=off"], False
    bare.start(laptop.invite, "--no-work")
    until(lambda: len(bare.status()["peers"]) == 2, "the peers see each other")
    assert bare("trust", laptop.id[:16]).status == 0
    until(lambda: dormant(bare) >= set(back[-3:]), "the last jobs have a second copy")


def test_dormant_jobs_survive_a_restart(grid: Grid, tmp_path: Path) -> None:
    (peer,) = lab(grid, 1)
    jobs, back = fill_queue([peer], tmp_path / "gate", 4)
    assert "no other machine keeps a copy" in peer("leave", "--forget").error
    peer.kill()
    (peer.home / "jobs" / back[0] / "dormant").write_bytes(b"torn")
    peer.start()
    # Some jobs may run before the one that held the slots has started again.
    rows = peer("jobs", "--json").json["jobs"]
    assert set(back) <= {row["id"] for row in rows if row["reachable"]}
    (tmp_path / "gate").touch()
    for number, job in enumerate(jobs):
        runs(peer("result", job), f"{number}\n")
    assert "in a row" not in peer("explain", back[-1]).out


def test_machine_that_was_off_learns_how_its_dormant_jobs_ended(grid: Grid, tmp_path: Path) -> None:
    peers = lab(grid, 3)
    jobs, back = fill_queue(peers, tmp_path / "gate", 6)
    peers[0].kill()
    (tmp_path / "gate").touch()
    for job in jobs:
        assert peers[1]("wait", job).status == 0
    peers[0].start()
    runs(peers[0]("result", jobs[-1]), f"{len(jobs) - 1}\n")
    until(lambda: not dormant(peers[0]), "no job is left dormant")
    until(lambda: peers[0].show(back[0])["state"] == "finished", "the outcome is known")
