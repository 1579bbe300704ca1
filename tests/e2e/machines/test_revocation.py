"""Tests revoking real machines while jobs run, rejoining afterwards, and that secrets don't
leak.
"""

from __future__ import annotations

import random
import subprocess
from pathlib import Path

import pytest
from blake3 import blake3

from dht.core.invite import Invite
from tests import PATIENCE_S
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import PROGRAM, Grid, runs, tree, until
from tests.e2e.survival.jobs import ask

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]
JOB = (
    GATE
    + "import grid\nprint(sum(grid.map(abs, range(50))), flush=True)\ngate()\nprint(sum(grid.map(abs, range(10))))"
)


def test_revoked_leader_loses_its_own_job_and_others_finish(grid: Grid, tmp_path: Path) -> None:
    founder = grid.found()
    admins = [grid.home().start(founder("invite", "--role", "admin").out.strip()) for _ in range(2)]
    until(lambda: all(len(peer.status()["peers"]) == 3 for peer in grid.peers), "all see all")
    gate = Gate(tmp_path / "gate")
    job = founder.detached(JOB, *gate.options)
    until(lambda: gate.seen(founder.id), "the job runs")
    until(lambda: len(ask(founder, "show", job=job)["replicas"]) == 3, "all three keep the job")
    founder.end(lambda process: founder("leave"))
    until(lambda: any(gate.seen(peer.id) for peer in admins), "another one leads")
    good, bad = sorted(admins, key=lambda peer: gate.seen(peer.id))
    founder.start()
    until(
        lambda: [row["state"] for row in bad.status()["peers"]] == ["alive"] * 3,
        "the founder is back",
    )
    own = bad.detached(JOB, *Gate(tmp_path / "never").options)
    until(lambda: len(ask(bad, "show", job=own)["replicas"]) == 3, "all three keep its job")

    bad.end(lambda process: good("revoke", "--json", bad.home.name).json)
    for done in (bad("status"), bad("join", "--listen", "127.0.0.1:0")):
        assert done.status == 3
        assert "an admin has revoked it" in done.error
    gate.open()
    assert good("wait", job).status == 0
    runs(good("result", job), "1225\n45\n")
    cancelled = good("wait", own)
    assert cancelled.status == 130
    assert "revoked" in cancelled.err

    revoked_id = bad.id
    assert bad.start(good.invite).id != revoked_id


def test_job_does_not_wait_for_a_revoked_replica(grid: Grid, tmp_path: Path) -> None:
    founder = grid.found()
    other = grid.home().start(founder.invite)
    until(lambda: len(founder.status()["peers"]) == 2, "both are there")
    gate = Gate(tmp_path / "gate")
    job = founder.detached(JOB, "--alone-after", "1h", *gate.options)
    until(lambda: len(ask(founder, "show", job=job)["replicas"]) == 2, "both keep the job")
    other.end(lambda process: founder("revoke", "--json", other.home.name).json)
    gate.open()
    assert founder("wait", job).status == 0


def test_running_commands_on_a_revoked_machine_say_what_happened(
    grid: Grid, tmp_path: Path
) -> None:
    founder = grid.found()
    other = grid.home().start(founder.invite)
    until(lambda: len(founder.status()["peers"]) == 2, "both are there")
    submit = other.begin("submit", *Gate(tmp_path / "never").options, other.script(JOB))
    submit.lines_until("stdout", "1225")
    wait, logs = other.begin("wait"), other.begin("logs", "-f")
    logs.lines_until("stdout", "1225")
    other.end(lambda process: founder("revoke", "--json", other.home.name).json)
    for command, status in ((submit, 125), (wait, 125), (logs, 3)):
        done = command.finish()
        assert "an admin has revoked it, so the jobs that it submitted are cancelled" in done.err
        assert "ask for a new invite" in done.err
        assert "continues" not in done.err
        assert "grid join -d" not in done.err
        assert done.status == status


def test_secrets_are_in_no_arguments_log_or_readable_file(grid: Grid) -> None:
    founder, other = grid.home(), grid.home()
    line = (
        founder.begin("join", "--listen", "127.0.0.1:0").lines_until("stdout", "grid join").strip()
    )
    word = line.partition("<<<")[2]
    typed = f'program=("$@"); grid() {{ "${{program[@]}}" "$@"; }}; {line} --listen 127.0.0.1:0'
    shell = ["bash", "-s", "--", *PROGRAM]
    pasted = subprocess.run(
        shell,
        input=typed,
        env=other.environment(),
        text=True,
        capture_output=True,
        timeout=PATIENCE_S,
    )
    assert pasted.returncode == 0, pasted.stderr
    grid.orphans += (processes := tree(int((other.home / "lock").read_text())))
    for name in ("cmdline", "environ"):
        assert word.encode() not in Path(f"/proc/{processes[0].number}/{name}").read_bytes()

    assert "only an admin" in other("keys", "export", "key").error
    assert not (other.folder / "key").exists()
    assert founder("keys", "export", "key").status == 0
    key = founder.folder / "key"
    assert other("leave").status == 0
    assert other("keys", "import", str(key)).status == 0
    assert other.start("--debug")("invite", "--role", "admin").status == 0

    words = [word, other.ready["invite"]]
    seeds = [
        *(Invite.decode(each).seed[:16] for each in words),
        *((peer.home / "identity").read_bytes() for peer in grid.peers),
    ]
    secrets = [
        *seeds,
        *(text.encode() for text in (*words, *map(bytes.hex, seeds), *map(repr, seeds))),
    ]
    files = [
        path
        for peer in grid.peers
        for path in peer.home.glob("[!.]*")
        if path.is_file() and "contacts" not in path.name
    ]
    assert [path for path in (key, *files) if path.stat().st_mode & 0o077] == []
    leaks = [
        path.name
        for path in (*files, other.log)
        if any(secret in path.read_bytes() for secret in secrets)
    ]
    assert leaks == ["identity"] * 2


def test_member_that_pastes_another_invite_is_told_how_to_take_its_role(grid: Grid) -> None:
    first = grid.found()
    old, new = first("invite", "--role", "worker", "--json").json["invite"], first.invite
    second = grid.home().start(old)
    for invite in (old, new):
        second.stop()
        assert ("keeps its role (worker)" in second.start(invite).log.read_text()) == (
            invite == new
        )
    second.stop()
    assert second.start("--new-identity", new).job("print(1)").out == "1\n"


@pytest.mark.clocks("failures")
@pytest.mark.parametrize("has_copy", [True, False])
def test_a_result_outlives_a_revoked_colleague_or_is_listed(grid: Grid, has_copy: bool) -> None:
    desk = grid.home("desk").start("--no-work")
    first = grid.home("ws1").start(desk.invite)
    grid.home("ws2").start(first("invite", "--json", "--same-owner").json["invite"])
    script = "import random\nopen('model.pt', 'wb').write(random.Random(1).randbytes(70_000_000))"
    name = blake3(random.Random(1).randbytes(70_000_000)).hexdigest()
    job = desk("submit", "-d", desk.script(script)).out.strip()
    assert desk("wait", job).status == 0

    def copies() -> list:
        paths = (desk.home / "blobs").rglob(f"*{name[4:]}")
        return [path for path in paths if path.parent.name != "partial"]

    until(lambda: copies() and desk.id in desk.show(job)["kept_on"], "the owner has a copy")
    if not has_copy:
        for path in copies():
            path.unlink()
    done = desk("revoke", "ws1", "--with-invited")
    assert (done.status, f"some files of job.py ({job[:8]})" in done.err) == (0, not has_copy)
    done = desk("result", job, "-o", "got")
    assert (desk.folder / "got/model.pt").exists() == has_copy, done.err
