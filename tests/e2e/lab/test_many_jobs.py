"""A user lists, waits for, retries, fetches, cancels and forgets the jobs of a sweep."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.grids import Done, Grid, Peer, until
from tests.e2e.lab.test_retry import queue

pytestmark = pytest.mark.slow


def records(done: Done) -> list[Any]:
    return [json.loads(line) for line in done.out.splitlines()]


def listed(peer: Peer, *words: str) -> list[str]:
    return [row["id"] for row in peer("jobs", "--json", *words).json["jobs"]][::-1]


def shell(peer: Peer, name: str, line: str, *options: str) -> str:
    return queue(peer, "--name", name, *options, "--", "sh", "-c", line)


def test_sweep_with_one_failure_is_repaired_and_fetched(one: Peer, tmp_path: Path) -> None:
    fault = tmp_path / "fault1"
    fault.touch()
    line = "echo {0} > n.txt; [ ! -e {1}/fault{0} ] || exit 7"
    first, bad, last = (shell(one, "fit", line.format(n, tmp_path)) for n in range(3))
    done = one("result", "--all", "fit", "-o", "before", "--json")
    assert done.status == one("wait", bad).status != 0
    assert [each["state"] for each in records(done)] == ["finished", "failed", "finished"]
    assert (one.folder / records(done)[2]["folder"] / "n.txt").read_text() == "2\n"

    summary = one("wait", "--all", "fit").err.splitlines()[-1]
    assert summary.startswith(f"1 of 3 jobs did not succeed: job {bad[:8]}")

    assert one("retry", "--state", "failed", "fit").status != 0
    fault.unlink()
    (good,) = one("retry", "-d", "--state", "failed", "fit").out.split()
    again = one("retry", "-d", "--state", "failed", "fit")
    assert (again.status, again.out) == (0, "")
    done = one("wait", "fi?")
    assert done.status == 0
    assert "left out: 2 retried" in done.err
    assert f"{bad[:8]} was already retried as fit ({good[:8]})" in one("retry", bad).error

    assert one("result", "fit*", "-o", "out").status == 0
    assert {path.parent.name: path.read_text() for path in one.folder.glob("out/*/*")} == {
        f"fit-{job[:8]}": f"{n}\n" for n, job in enumerate([first, good, last])
    }
    assert len(one("forget", "--json", "--state", "failed", "fit").json["jobs"]) == 2
    done = one("result", "--json", bad, good)
    assert [(each["job"], "state" in each) for each in records(done)] == [
        (bad, False),
        (good, True),
    ]
    assert done.status == 125


def test_step_after_two_failed_jobs_is_repeated_once(one: Peer, tmp_path: Path) -> None:
    parts = [shell(one, f"p-{n}", f"test -e {tmp_path}/fixed") for n in range(2)]
    shell(one, "p-merge", "true", "--after", parts[0], "--after", parts[1])
    assert one("wait", "p-*").status != 0
    (tmp_path / "fixed").touch()
    done = one("retry", "-d", "p-*")
    assert (done.status, len(done.out.split())) == (0, 3), done.err
    assert "not repeated" not in done.err
    assert one("wait", "p-*").status == 0
    (only,) = records(one("result", "p-m*", "--json", "-o", "out"))
    assert only["folder"] == f"out/p-merge-{only['job'][:8]}"


def test_timeout_and_cancelling_of_a_queue(grid: Grid) -> None:
    peer = grid.found(slots=1)
    ended = shell(peer, "ended", "true")
    assert peer("wait").status == 0
    jobs = [shell(peer, "held", "sleep 100000") for _ in range(4)]
    until(lambda: listed(peer, "--state", "running") == jobs[:1], "the first job runs")
    assert listed(peer, "--state", "queued") == jobs[1:]
    done = peer("wait", "--json", "--timeout", "0.1s", jobs[0], ended)
    assert (done.status, records(done)[1]["state"]) == (124, "finished")
    assert "3 other jobs named held" in peer("cancel", "held").err
    done = peer("cancel", "--json", jobs[2], jobs[1], jobs[0])
    assert records(done)[-1]["job"] == jobs[0]
    assert listed(peer, "--state", "cancelled") == jobs


@pytest.mark.clocks("failures")
def test_colleague_is_left_out_and_a_silent_machine_is_mentioned(grid: Grid) -> None:
    mine = grid.found()
    theirs = grid.join(mine)
    own, other = shell(mine, "same", "true"), shell(theirs, "same", "true")
    assert mine("wait", own, other).status == 0
    assert listed(mine, "*") == listed(mine, "--all") == [own]
    assert listed(mine, "s*", other) == [own, other]
    until(lambda: "incomplete" not in mine("jobs", "--all").err, "both machines answer")
    theirs.kill()
    assert "only 1 of 2 machines" in mine("jobs", "--all").err
    assert mine("jobs", own, own[:8]).err == ""
