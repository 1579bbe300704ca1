"""Nobody gains a right through `grid shell`. The threat model names these tests.

A user's own command line and peer check nothing, so each refusal here comes from the host.
"""

from __future__ import annotations

import pytest

from grid.ipc.control_client import Client, ControlError
from grid.worker.sandbox.probe import probe
from tests.e2e.grids import Grid, Peer, until
from tests.e2e.shells.desks import Desk, Shell, desk_in, piped, release, running

pytestmark = pytest.mark.slow
NEEDS_SANDBOX = pytest.mark.skipif(bool(probe().why), reason="this needs a sandbox")


def joined(grid: Grid, through: Peer, name: str, *options: str) -> Peer:
    invite = through("invite", "--json", *options).json["invite"]
    return grid.home(name).start(
        "--no-work" if "worker" not in options else "--no-discovery", invite
    )


def refusal(peer: Peer, job: str) -> ControlError:
    """Ask to enter as a modified command line could, until the request has reached the host."""

    def ask() -> ControlError | None:
        with Client.open(peer.home) as client, pytest.raises(ControlError) as caught:
            client.call("enter", job=job, stage=None, index=None, force=True)
        return None if caught.value.code in ("not-running", "unknown-job") else caught.value

    return until(ask, "the host answers")


def runs_sleep(peer: Peer) -> bool:
    return any(pid.arguments == ["sleep", "1000"] for pid in peer.processes())


@pytest.mark.clocks("failures")
def test_only_the_owners_machines_that_may_submit_get_in_until_they_are_revoked(grid: Grid):
    founder = grid.home("lap").start("--no-work")
    station = grid.home("ws").start(founder.invite, slots=2)
    job = running(founder)

    admin = joined(grid, founder, "boss", "--role", "admin")
    for stranger in admin, station:
        assert refusal(stranger, job).code == "not-owner"
    assert "only that owner's machines may enter" in admin("forward", job, "0:80").error
    assert (
        refusal(joined(grid, founder, "box", "--same-owner", "--role", "worker"), job).code
        == "role"
    )
    assert "entered" not in founder("logs", job).err

    second = joined(grid, founder, "tablet", "--same-owner")
    with Shell(second, "shell", job, "--", "sleep", "1000") as shell:
        until(lambda: runs_sleep(station), "the command starts")
        second.will_fail()
        assert founder("revoke", "tablet").status == 0
        until(lambda: not runs_sleep(station), "the host closes the stream")
        assert shell.finish() == 125
    assert piped(second, job, "--", "true").returncode == 125
    release(founder, job)


def test_a_host_that_trusts_the_job_must_trust_the_machine_that_enters(grid: Grid) -> None:
    laptop = grid.home("lap").start("--no-work")
    station = grid.home("ws")
    station.wrapper += ["env", "GRID_SANDBOX=off"]
    station.trusts_all = False
    station.start(laptop.invite)
    assert station("trust", "lap").status == 0
    job = running(laptop)
    second = joined(grid, laptop, "tablet", "--same-owner")
    error = refusal(second, job)
    assert error.message == "ws trusts the job, but not this machine"
    assert station(*error.hint.partition("type: grid ")[2].split()).status == 0
    with Shell(second, "shell", job, "--", "sleep", "1000") as shell:
        until(lambda: runs_sleep(station), "the command starts")
        assert station("trust", "--drop", "tablet").status == 0
        assert shell.finish() == 125
    release(laptop, job)


def test_a_job_with_verify_is_refused(desk: Desk) -> None:
    job = running(desk.laptop, "--verify", "spot:10%")
    assert "a job with --verify can't be entered" in refusal(desk.laptop, job).message
    assert desk.laptop("cancel", job).status == 0


@NEEDS_SANDBOX
def test_a_shell_sees_what_its_job_sees_and_its_histories_stay_behind(grid: Grid) -> None:
    _, laptop, station = desk_in(grid)
    looks = "readlink /proc/self/ns/*; grep -E '^(Cap|NoNewPrivs|Seccomp:)' /proc/self/status"
    text = f"import os; os.system({f'({looks}) > ~/seen'!r})\n"
    job = running(
        laptop,
        text=text
        + "import time\nprint('begun', flush=True)\nwhile not os.path.exists('st' + 'op'): time.sleep(0.02)\nprint('released')",
    )
    own = piped(laptop, job, "--", "sh", "-c", "cat ~/seen").stdout
    assert b"net:" in own
    assert piped(laptop, job, "--", "sh", "-c", looks).stdout == own
    assert piped(laptop, job, "--", "ls", str(station.home / "membership")).returncode

    names = ".bash_history .python_history .viminfo .lesshst .Rhistory .python_history-01234.tmp"
    leaves = f"cd; for name in {names} notes.txt; do echo typed > $name; done"
    piped(laptop, job, "--", "sh", "-c", leaves)
    release(laptop, job)
    assert piped(laptop, "--", "sh", "-c", leaves).returncode == 0
    for each in job, "last":
        files = laptop("result", "--json", each).json["files"]
        assert {file["name"].rpartition("/")[2] for file in files} - {"seen", "stop"} == {
            "notes.txt"
        }


def test_a_shell_beyond_its_tasks_memory_is_killed_and_the_task_is_not(desk: Desk) -> None:
    job = running(desk.laptop, "--resumable", "--memory", "200M")
    grows = "import time; data = b'x' * (400 << 20); time.sleep(1000)"
    assert piped(desk.laptop, job, "--", "python", "-c", grows).returncode == 125
    release(desk.laptop, job)
