"""Tests the commands that manage a job from several machines.

It covers detaching, listing, following, waiting, fetching results and cancelling, and also ids that
match no job.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, Peer, until
from tests.e2e.survival.jobs import ask

STEPS = """
import sys
import grid

def work(i):
    print("task", i, file=sys.stderr)
    gate()
    return i

print("begun", flush=True)
print("careful", file=sys.stderr, flush=True)
print(sum(grid.map(work, range({count}))))
grid.output("report.txt").write_text("made")
sys.exit({status})
"""


def steps(count: int = 40, status: int = 0) -> str:
    """Return a script that prints, runs a map, writes a file and exits with `status`.

    If the job is submitted with a gate (see the fixture `gate`), its tasks wait until the gate
    opens.
    """
    return GATE + STEPS.format(count=count, status=status)


@pytest.fixture
def gate(tmp_path: Path) -> Gate:
    """A barrier that keeps one job running until the test opens it."""
    return Gate(tmp_path / "gate")


@pytest.fixture
def endless(three: list[Peer], gate: Gate) -> Iterator[str]:
    """A job that runs until the test ends."""
    job = three[0].detached(GATE + "gate()", *gate.options)
    until(lambda: all(state(peer, job) == "running" for peer in three[:2]), "the job runs")
    yield job
    three[0]("cancel", job)


def state(peer: Peer, job: str) -> str:
    """Return the job's state according to `grid show`, or "" if that command fails."""
    job = peer.show("last")["id"] if job == "last" else job
    return str((ask(peer, "show", job=job) or {"state": ""})["state"])


# ---- from submission to result ----


@pytest.mark.smoke
def test_detached_job_is_followed_from_another_machine(three: list[Peer]) -> None:
    first, second, third = three
    job = first.detached(steps(status=3), "--name", "nightly")
    assert len(job) == 64
    assert int(job, 16)
    until(lambda: state(second, job), "others know the job")
    waited = third("wait", job[:12])
    assert waited.status == 3
    assert waited.out == ""
    (row,) = until(
        lambda: [row for row in second.status()["jobs"] if row["id"] == job and row["ended_s"]],
        "the end reaches the second peer's own table",
    )
    assert (row["state"], row["done"], row["total"]) == ("failed", 40, 40)
    row = next(row for row in second("jobs", "--json").json["jobs"] if row["id"] == job)
    assert (row["name"], row["state"], row["leader"]) == ("nightly", "failed", first.id)
    shown = second.show(job)
    assert shown["exit_code"] == 3
    assert shown["owner"] == row["owner"]
    assert [stage["done"] for stage in shown["stages"]] == [40]
    logs = second("logs", job)
    assert logs.out == "begun\n780\n"
    assert logs.err.startswith("careful\nnightly failed with exit status 3")
    # If the task was slow, its twin has printed the line too.
    assert set(third("logs", job, "--task", "0:7").out.splitlines()) == {"task 7"}
    assert "no stage 9" in third("logs", job, "--task", "9:0").error
    lines = [json.loads(line) for line in second("logs", "--json", job).out.splitlines()]
    assert "".join(line["text"] for line in lines if line["stream"] == "stdout") == "begun\n780\n"
    result = second("result", job, "-o", "brought")
    assert (result.status, result.out) == (3, "begun\n780\n")
    assert (second.folder / "brought" / "output" / "report.txt").read_text() == "made"
    told = json.loads(third("result", "--json", job).out)
    assert (told["exit_code"], told["stdout"]) == (3, "begun\n780\n")
    assert [file["name"] for file in told["files"]] == ["output/report.txt"]


@pytest.mark.slow
def test_logs_follow_a_running_job_to_its_end(three: list[Peer], gate: Gate) -> None:
    job = three[0].detached(steps(), *gate.options)
    follower = three[1].begin("logs", "-f", job)
    follower.lines_until("stdout", "begun")
    until(lambda: state(three[1], job) == "running", "the output came before the end")
    gate.open()
    done = follower.finish()
    assert (done.status, done.out) == (0, "780\n")
    until(lambda: state(three[1], job) == "finished", "the follower's peer shows the end")


@pytest.mark.slow
@pytest.mark.clocks("failures")
def test_job_cancelled_from_another_machine(three: list[Peer], gate: Gate) -> None:
    """Machines that joined with --same-owner may cancel each other's jobs."""
    owner = three[0]
    mine = Grid(owner.home.parent / "mine")
    mine.root.mkdir()
    with mine:
        other = mine.home("laptop").start(owner("invite", "--same-owner", "--json").json["invite"])
        job = owner.detached(steps(), *gate.options)
        until(lambda: gate.seen(three[1].id), "others work")
        waiting = three[2].begin("wait", job)
        assert other("cancel", job).status == 0
        assert waiting.finish().status == 130
        assert state(owner, job) == "cancelled"
        for peer in (*three, other):
            until(
                lambda peer=peer: all(r["slots"]["busy"] == 0 for r in peer.status()["peers"]),
                "slots are free",
            )  # type: ignore[misc]
        assert other("leave").status == 0


@pytest.mark.smoke
def test_job_of_another_owner_is_not_cancelled(three: list[Peer], endless: str) -> None:
    refused = three[1]("cancel", endless)
    assert refused.status == 1
    assert "--force" in refused.error
    assert three[1]("cancel", "--force", endless).status == 1  # --force needs the admin role.
    assert state(three[0], endless) == "running"


@pytest.mark.slow
def test_wait_gives_up_and_the_job_goes_on(three: list[Peer], endless: str) -> None:
    done = three[1]("wait", "--timeout", "300ms", endless)
    assert done.status == 124
    assert "still running" in done.error
    assert state(three[0], endless) == "running"


@pytest.mark.slow
@pytest.mark.smoke
def test_interrupted_submit_detaches(one: Peer, gate: Gate) -> None:
    command = one.begin("submit", *gate.options, one.script(steps(), "long.py"))
    job = command.lines_until("stderr", "job ").split()[1]
    command.lines_until("stdout", "begun")
    command.interrupt()
    done = command.finish()
    assert done.status == 130
    assert f"grid cancel {job[:8]}" in done.err
    assert state(one, job) == "running"
    gate.open()
    result = one("result", job)
    assert (result.status, result.out) == (0, "begun\n780\n")


@pytest.mark.slow
def test_two_interrupts_cancel_nothing(one: Peer, gate: Gate) -> None:
    command = one.begin("submit", *gate.options, one.script(steps(), "endless.py"))
    job = command.lines_until("stderr", "job ").split()[1]
    command.lines_until("stdout", "begun")
    command.interrupt()
    command.interrupt()
    assert command.finish().status == 130
    gate.open()
    assert one("wait", job).status == 0


@pytest.mark.slow
def test_killed_submit_command_costs_nothing(three: list[Peer], gate: Gate) -> None:
    peer = three[1]
    command = peer.begin("submit", *gate.options, peer.script(steps(), "long.py"))
    job = command.lines_until("stderr", "job ").split()[1]
    command.kill()
    command.finish()
    gate.open()
    result = three[0]("result", job)
    assert (result.status, result.out) == (0, "begun\n780\n")


@pytest.mark.slow
def test_two_jobs_share_the_grid(three: list[Peer]) -> None:
    first = three[0].detached(steps(count=30))
    second = three[1].detached(steps(count=40))
    assert three[2]("result", first).out == f"begun\n{sum(range(30))}\n"
    assert three[2]("result", second).out == f"begun\n{sum(range(40))}\n"
    ids = [row["id"] for row in three[2]("jobs", "--json").json["jobs"]]
    assert ids.index(second) < ids.index(first)  # newest first


@pytest.mark.slow
@pytest.mark.smoke
def test_explain_says_why_tasks_wait(three: list[Peer]) -> None:
    script = "import grid\nprint(grid.options(tags=('gpu',)).submit(abs, -1).result())\n"
    job = three[0].detached(script)
    try:
        reasons = until(
            lambda: [
                r for r in three[1]("explain", "--json", job).json["reasons"] if "gpu" in r["text"]
            ],
            "the tag is named",
        )
        assert reasons[0]["tasks"] == 1
    finally:
        three[0]("cancel", job)


@pytest.mark.slow
def test_tagged_tasks_run_where_the_tag_is(grid: Grid) -> None:
    first = grid.found()
    tagged = grid.join(first, "--tag", "gpu")
    script = """
import grid
def where(i): return grid.context().peer
print(set(grid.options(tags=("gpu",)).map(where, range(10))))
"""
    done = first.job(script)
    assert (done.status, done.out) == (0, f"{{{tagged.id!r}}}\n"), done.err


@pytest.mark.slow
def test_peer_that_only_submits(grid: Grid) -> None:
    first = grid.found()
    lazy = grid.join(first, "--no-work")
    done = lazy.job(steps())
    assert (done.status, done.out) == (0, "begun\n780\n"), done.err
    assert lazy.show("last")["peers"][first.id]["done"] == 40


# ---- names of jobs ----


@pytest.mark.slow
def test_job_ids_that_name_none_or_several(three: list[Peer]) -> None:
    peer = three[0]
    # An id starts with one of 16 digits, so at the latest the 17th job shares its first digit.
    for _ in range(20):
        ids = [row["id"] for row in peer("jobs", "--json").json["jobs"]]
        shared = next((a[:1] for a in ids if sum(b[0] == a[0] for b in ids) > 1), "")
        if shared:
            break
        peer.detached("pass")
    for command, status in (
        ("show", 1),
        ("logs", 1),
        ("cancel", 1),
        ("explain", 1),
        ("wait", 125),
        ("result", 125),
    ):
        for prefix, words in (("zzzz", "job"), ("0" * 64, "job"), (shared, "more of the id")):
            done = peer(command, prefix)
            assert done.status == status, (command, prefix, done)
            assert words in done.error
            assert done.err.count("\n") == 1
    told = json.loads(peer("show", "--json", "zzzz").out)
    assert told["error"]["code"] == "unknown-job"


@pytest.mark.slow
def test_last_is_the_newest_of_this_home(three: list[Peer]) -> None:
    mine = three[0].detached("print('mine')")
    theirs = three[1].detached("print('theirs')")
    assert three[0]("result", "last").out == "mine\n"
    assert three[1].show("last")["id"] == theirs
    assert three[0].show("last")["id"] == mine


# ---- losses ----


@pytest.mark.clocks("failures")
@pytest.mark.smoke
def test_job_is_followed_past_its_leaders_death(grid: Grid, gate: Gate) -> None:
    """Another machine keeps following a job whose leader dies in mid-run.

    Jobs that ended earlier must also remain available from that machine.
    """
    first = grid.found()
    second = grid.join(first)
    ended = first.detached("print('kept')")
    assert second("result", ended).out == "kept\n"
    job = second.detached(steps(), *gate.options, "--alone-after", "1s")  # It moves to `first`.
    follower = second.begin("logs", "-f", job)
    follower.lines_until("stdout", "begun")
    until(lambda: gate.seen(second.id), "the second peer works")
    until(lambda: (first.home / "contacts").exists(), "the first peer has saved its contacts")
    first.kill()
    gate.open()
    done = follower.finish()
    assert (done.status, done.out) == (0, "780\n")
    assert second("wait", job).status == 0
    assert second("result", ended).out == "kept\n"
    first.start()
    until(lambda: state(first, job) == "finished", "the restarted peer learns the outcome")
    assert first("result", job).out == "begun\n780\n"
    assert first("result", ended).out == "kept\n"


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 48 MiB."""
    folder = tmp_path / "small"
    folder.mkdir()
    mount = shutil.which("mount")
    if os.geteuid() != 0 or mount is None:
        pytest.skip("needs root to mount a small file system")
    command = [mount, "-t", "tmpfs", "-o", "size=48m,mode=700", "tmpfs", str(folder)]
    done = subprocess.run(command, capture_output=True, check=False)
    if done.returncode != 0:
        pytest.skip(f"can't mount: {done.stderr.decode().strip()}")
    try:
        yield folder
    finally:
        subprocess.run(["umount", "-l", str(folder)], check=True)


@pytest.mark.slow
@pytest.mark.clocks("failures")
def test_a_job_that_fills_a_small_disk_moves_to_a_larger_one(grid: Grid, small_disk: Path) -> None:
    peer = Peer(grid, small_disk / "home").start()
    (peer.folder / "big.bin").unlink(missing_ok=True)
    other = grid.join(peer)
    scripts = {  # Each needs more than the disk has, and more than the 64 MiB that stay in memory.
        "object": "import grid\nprint(grid.submit(len, grid.put(bytes(70 << 20))).result())",
        "result": "import grid\nprint(len(grid.submit(bytes, 70 << 20).result()))",
        "output": "import grid\ngrid.output('x').write_bytes(bytes(70 << 20))",
        "stdout": "for _ in range(70): print('x' * (1 << 20))",
    }
    healthy = "import grid\nprint(sum(grid.map(abs, range(100))))"
    size = f"{70 << 20}\n"
    printed = {
        "object": size,
        "result": size,
        "output": "",
        "stdout": ("x" * (1 << 20) + "\n") * 70,
    }
    for name, script in scripts.items():
        done = peer.job(script, "--alone-after", "1h")
        assert peer.running, (name, peer.log.read_text()[-2000:])
        # The status is not checked, because the small disk has no room to download the file.
        is_exact = done.out == printed[name]
        assert (state(peer, "last"), is_exact) == ("finished", True), (name, done.err[-500:])
        again = peer.job(healthy)
        assert again.out == "4950\n", (name, again.err, peer.log.read_text()[-2000:])
    done = peer.job("import grid\nprint(grid.submit(len, bytes(70 << 20)).result())")
    assert (done.status, done.out) == (0, f"{70 << 20}\n"), (
        "an argument of a task at the same peer needs no disk"
    )
    assert other.job(healthy).out == "4950\n"
    (other.folder / "big.bin").write_bytes(os.urandom(50 << 20))
    reads = """
import grid
def size(file):
    with open(file, "rb") as data:
        return len(data.read())
print(grid.submit(size, grid.files("big.bin")[0]).result())
"""
    done = other.job(reads, "--file", "big.bin")  # the peer with the small disk can't take part
    assert (done.status, done.out) == (0, f"{50 << 20}\n"), done.err
    assert peer.running


@pytest.mark.slow
@pytest.mark.clocks("failures")
def test_job_of_a_peer_that_was_stopped_goes_on_when_it_is_started(grid: Grid, gate: Gate) -> None:
    peer = grid.found()
    job = peer.detached(steps(), *gate.options)
    until(lambda: state(peer, job) == "running", "the job runs")
    peer.end(lambda process: process.send_signal(signal.SIGINT))
    gate.open()
    peer.start()
    result = peer("result", job)
    assert (result.status, result.out) == (0, "begun\n780\n")
