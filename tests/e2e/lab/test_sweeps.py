"""Tests a sweep from its queue to the job that merges its results."""

from pathlib import Path

import pytest

from tests.e2e.grids import Grid, runs, until
from tests.e2e.lab.labs import lab, queue

pytestmark = pytest.mark.slow

RUN = '[ "$1" != 2 ] || [ -e "$GATE" ] || exit 3; echo $1 > result; echo $1 > ../above'
MERGE = "cat fit-*/result | sort; cat fit-*/above | sort; ls -d fit-* >&2"


def test_pattern_merges_a_sweep_with_a_retried_run(grid: Grid, tmp_path: Path) -> None:
    (peer,) = lab(grid, 1)
    gate = tmp_path / "gate"
    variable = "--env", f"GATE={gate}"
    fits = [queue(peer, "--name", "fit", *variable, "--", "sh", "-c", RUN, "_", n) for n in "123"]
    assert "2 other jobs of its sweep" in peer("wait", "fit").err
    assert peer("wait", "fit*").status == 3
    early = peer("submit", "-d", "--name", "merge", "--after", "fit*", "--", "sh", "-c", MERGE)
    assert all(f"fit-{job[:8]}/" in early.err for job in fits)
    assert peer("wait", "merge").status == 125
    assert "see its errors" not in peer("status", "merge").out
    assert "see its errors" in peer("status", fits[1]).out

    gate.touch()
    retry = peer("retry", "-d", *variable, fits[1])
    new = retry.out.split()[0][:8]
    assert f"grid result {new} -o fit-{new}" in retry.err
    assert peer("result", "merge").out == "1\n2\n3\n" * 2
    for command in "wait", "result", "logs":
        assert f"It was retried as {new}" in peer(command, fits[1]).err
    assert f"fit-{new}" in peer("logs", "merge").err

    # A download of the failed run would be merged as a fourth result.
    (stale := peer.folder / f"fit-{fits[1][:8]}").mkdir()
    (stale / "result").write_text("0\n")
    done = peer("submit", "--file", stale.name, "--after", "fit*", "--", "sh", "-c", MERGE)
    assert f"matches 3 jobs (left out: 1 retried, namely {fits[1][:8]})" in done.err
    assert f"the job gets {stale.name}/result from your folder" in done.err

    # A merge has used the other runs, so the name only gets a warning.
    done = peer("submit", "--after", "fit", "--", "sh", "-c", "cat res''ult")
    runs(done, "2\n")
    assert "write 'fit*' in place of the name" in done.err
    runs(peer("submit", "--after", new, "--", "sh", "-c", "cat res''ult"), "2\n")


def test_name_warns_of_the_jobs_of_its_sweep_that_have_failed(grid: Grid) -> None:
    (peer,) = lab(grid, 1)
    assert peer("pause").status == 0
    first, _ = (queue(peer, "--name", "fit", "--", "echo", word) for word in "ab")
    assert peer("cancel", first).status == 0
    done = peer("submit", "-d", "--after", "fit", "--", "true")
    assert (done.status, "write 'fit*' in place of the name" in done.err) == (0, True)


def test_job_that_waits_for_a_sweep_counts_all_its_jobs_in_one_line(grid: Grid) -> None:
    (peer,) = lab(grid, 1)
    assert peer("pause").status == 0
    for number in range(10):
        queue(peer, "--name", "fit", "--", "echo", str(number))
    assert "9 other jobs of its sweep" in peer("wait", "--timeout", "1s").err
    merge = peer("submit", "-d", "--name", "merge", "--after", "fit*", "--", "true")
    assert "waits for 10 jobs named fit" in merge.err
    status = peer("status", "merge").out
    assert status.count("the job waits for") == 1
    assert "and 7 more to end" in status


@pytest.mark.clocks("failures")
def test_machine_that_leaves_takes_neither_a_start_time_nor_a_job_along(grid: Grid) -> None:
    first, second = lab(grid, 2)
    job = queue(first, "--name", "long", "--", "sleep", "1000")
    waiting = queue(first, "--after", job, "--", "true")
    until(lambda: all("started_s" in each.show(job) for each in (first, second)), "it starts")
    started_s = first.show(job)["started_s"]
    assert "started_s" not in first.show(waiting)
    assert second("leave").status == 0
    until(lambda: "incomplete" not in first("jobs", "long*").err, "its departure is known")
    assert first("cancel", job).status == 0
    assert first.show(job)["started_s"] == started_s
