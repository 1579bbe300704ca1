"""Ended jobs on real peers: `grid forget`, `grid leave`, `grid join --keep`, and long lists."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from grid.peer.archive.folders import FETCHED
from grid.peer.job_registry import RECENT_JOBS
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, Peer, runs, until
from tests.peer.test_archive import stored_job

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

JOB = "open('made.txt', 'w').write('a file')\nprint('done')\n"


def is_called_removed(peer: Peer, job: str) -> None:
    assert [row["state"] for row in peer("jobs", "--json").json["jobs"] if row["id"] == job] == [
        "removed"
    ]
    for command, status in (("show", 1), ("logs", 1), ("result", 125), ("wait", 125)):
        done = peer(command, job[:8])
        assert (done.status, "was removed" in done.err, "try again" in done.err) == (
            status,
            True,
            False,
        ), done.err


def test_only_a_complete_download_lets_a_job_expire(one: Peer, tmp_path: Path) -> None:
    job = one.detached("open('model.pt', 'w').write('weights')\n")
    assert one("result", job).status == 0
    (tmp_path / "blocked/model.pt/inside").mkdir(parents=True)
    assert one("result", job, "-o", str(tmp_path / "blocked")).status != 0
    assert "its files are downloaded" in one("show", job).out
    assert one("result", job, "-o", str(tmp_path / "free")).status == 0
    until(lambda: not one.show(job)["kept_until_fetched"], "the job counts as fetched")


def test_owner_forgets_a_job_on_every_machine(grid: Grid) -> None:
    laptop = grid.found()
    desk, away = grid.join(laptop), grid.join(laptop)
    until(lambda: len(laptop.status()["peers"]) == 3, "the peers meet")
    running = laptop.detached("import time\ntime.sleep(600)\n")
    assert "still running" in laptop("forget", running).err
    assert laptop("cancel", running).status == 0
    # A job starts without a replica that is slow to join, and must not end without it here.
    gate = Gate(grid.root / "gate")
    submit = laptop.begin("submit", *gate.options, laptop.script(f"{GATE}gate()\n{JOB}"))
    job = submit.lines_until("stderr", "job ").split()[1]
    until(lambda: len(laptop.show(job)["replicas"]) == 3, "each peer is a replica")
    gate.open()
    runs(submit.finish(), "done\n")
    folders = [peer.home / "jobs" / job for peer in (laptop, desk, away)]
    until(
        lambda: all((each / FETCHED).exists() and (each / "kept").exists() for each in folders),
        "each peer keeps the job",
    )
    assert "kept until" in laptop("show").out
    refused = desk("forget", job)
    assert (refused.status, "only its owner" in refused.err) == (1, True)
    assert laptop("forget", job, "no-such-job").status == 1
    assert all(each.exists() for each in folders)

    away.stop()
    told = laptop("forget", job, "--json").json["jobs"][0]
    assert {each["id"] for each in told["removed_from"]} == {laptop.id, desk.id}
    assert [each["id"] for each in told["kept_on"]] == [away.id]
    assert [each.exists() for each in folders] == [False, False, True]
    is_called_removed(desk, job)

    away.start()
    until(lambda: not folders[2].exists(), "the machine that was off removes the job")
    is_called_removed(away, job)
    assert "is removed from" in laptop("forget", job, running).err
    assert "already been removed" in laptop("forget", job).err
    is_called_removed(grid.join(laptop), job)


def test_results_move_on_until_the_last_machine_would_lose_them(grid: Grid) -> None:
    first = grid.found()
    runs(first.job(JOB), "done\n")
    job = first.show("last")["id"]
    second = grid.join(first)
    until(lambda: len(first.status()["peers"]) == 2, "the peers meet")
    assert first("leave", "--forget").status == 0

    shown = second.show(job)
    assert (shown["kept_on"], shown["unreachable_files"]) == ([second.id], 0)
    assert "1, all within reach" in second("show", job).out
    runs(second("result", job, "-o", "out"), "done\n")
    assert (second.folder / "out" / "made.txt").read_text() == "a file"

    refused = second("leave", "--forget")
    assert (refused.status, f"job.py ({job[:8]})" in refused.err) == (1, True)
    assert second("leave", "--forget", "--force").status == 0


def test_keep_is_remembered_and_ends_a_jobs_time(grid: Grid) -> None:
    peer = grid.home().start("--keep", "90d")
    runs(peer.job(JOB), "done\n")
    peer.stop()
    shown = peer.start().show("last")
    assert round((shown["kept_until_s"] - shown["ended_s"]) / 86_400) == 90
    peer.stop()
    assert peer("join", "--keep", "soon", "--listen", "127.0.0.1:0").status == 2
    assert "--keep 30d" in peer("join", "--keep", "30", "--listen", "127.0.0.1:0").error
    peer.start("--keep", "1s")
    until(lambda: not (peer.home / "jobs" / shown["id"]).exists(), "the job is removed")
    is_called_removed(peer, shown["id"])


def test_a_damaged_file_comes_from_another_machine_or_is_named(grid: Grid, tmp_path) -> None:
    desk = grid.found()
    laptop = grid.join(desk)
    runs(desk.job("open('big.txt', 'w').write('result' * 500_000)\nprint('done')"), "done\n")
    runs(laptop("result", "job.py", "-o", str(tmp_path / "copy")), "done\n")

    desk.stop()
    (blob,) = [
        path for path in (desk.home / "blobs").rglob("*") if path.stat().st_size == 3_000_000
    ]
    blob.chmod(0o600)
    blob.write_bytes(b"damage" * 500_000)
    desk.start()
    until(
        lambda: len([peer for peer in desk.status()["peers"] if peer["state"] == "alive"]) == 2,
        "the peers meet again",
    )
    runs(desk("result", "job.py", "-o", str(tmp_path / "mended")), "done\n")
    assert (tmp_path / "mended/big.txt").read_text() == "result" * 500_000
    laptop.stop()
    assert (
        "intact copy of the file 'big.txt'"
        in desk("result", "job.py", "-o", str(tmp_path / "lost")).error
    )


def test_lost_output_is_not_blamed_on_the_network(grid: Grid) -> None:
    peer = grid.found()
    runs(peer.job(JOB), "done\n")
    job = peer.show("last")["id"]
    until(lambda: not any((peer.home / "jobs" / job).glob("raft-*")), "the job's log is deleted")
    peer.stop()
    (peer.home / "jobs" / job / "stdout").unlink()
    assert "the stored output of job.py is incomplete" in peer.start()("result", job).error


def test_old_jobs_of_a_long_list_are_listed_and_found_from_any_machine(grid: Grid) -> None:
    desk = grid.found()
    desk.stop()
    jobs = [stored_job(desk.home / "jobs", number).hex() for number in range(3 * RECENT_JOBS)]
    laptop = grid.join(desk.start())

    def listed(peer: Peer) -> list[str]:
        return [row["id"] for row in json.loads(peer("jobs", "--json").out)["jobs"]]

    assert listed(desk) == jobs[::-1]
    # `grid jobs` waits only two seconds for another machine's list.
    until(lambda: listed(laptop) == jobs[::-1], "the other machine lists all jobs")
    runs(desk("result", "job0.py"), "out")
    assert desk.status()["jobs_known"] == len(jobs)


def test_revoked_machine_is_not_expected_to_remove_a_job(grid: Grid) -> None:
    laptop = grid.found()
    leaver = grid.join(laptop)
    gate = Gate(grid.root / "gate")
    job = laptop.detached(f"{GATE}gate()\n{JOB}", *gate.options)
    until(lambda: len(laptop.show(job)["replicas"]) == 2, "each peer is a replica")
    gate.open()
    assert laptop("wait", job).status == 0
    until(lambda: (laptop.home / "jobs" / job / "kept").exists(), "the laptop keeps the job")
    leaver.stop()
    assert laptop("revoke", leaver.id).status == 0
    said = laptop("forget", job).err
    assert "it is revoked" in said
    assert "when it is back" not in said
