"""Tests that jobs run only on machines whose policy allows them, and still survive failures.

A job's `--env` values must be readable only on the machines that run the job.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests import PATIENCE_S
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import NO_PACKAGES, Grid, Peer, runs, until
from tests.e2e.survival import jobs
from tests.homes import files_with

pytestmark = pytest.mark.slow

WHERE = "print(*set(grid.map(lambda _: grid.context().peer, range(20))))\n"
WAITS = GATE + "import grid\nprint(len(list(grid.map(lambda _: gate(), range(20)))))"
TOKEN = "open:sesame"
USES_TOKEN = """
import os, grid
TOKEN = os.environ["TOKEN"]
os.environ["COPY"] = TOKEN

def use(header, number):
    gate(number)
    return header, TOKEN, os.environ["TOKEN"], os.environ["COPY"]

for number in (0, 1):
    print(*(" ".join(each).upper() for each in set(grid.map(use, [f"Bearer {TOKEN}"] * 9, [number] * 9))), flush=True)
"""


def reasons(peer: Peer, job: str) -> set[str]:
    return {
        reason["code"] for reason in (jobs.ask(peer, "explain", job=job) or {}).get("reasons", ())
    }


def shown(peer: Peer, job: str, key: str) -> list[str] | str:
    return (jobs.ask(peer, "show", job=job) or {}).get(key) or ""


@pytest.mark.clocks("failures")
def test_without_a_sandbox_only_trusted_jobs_run_also_after_a_takeover(
    grid: Grid, tmp_path: Path
) -> None:
    desk, bare, gate = grid.home("desk").start(), grid.home("bare"), Gate(tmp_path / "gate")
    bare.wrapper, bare.trusts_all = ["env", "GRID_SANDBOX=off"], False
    assert "only its own jobs" in bare.start(desk.invite).ready["warning"]
    jobs.see_each_other([desk, bare])
    assert "no sandbox" in bare("doctor").out
    until(lambda: "no sandbox: runs only its own jobs" in desk("status").out, "status says so")
    runs(bare.job("print('mine')"), "mine\n")

    done = desk("submit", "-d", *gate.options, desk.script(WAITS))
    job = done.out.strip()
    assert f"grid trust {desk.id[:16]}" in done.err
    assert "Leave this machine on" in done.err
    until(lambda: gate.seen(desk.id), "tasks run")
    until(lambda: "no-trust" in reasons(bare, job), "it says why it does not help")
    assert not gate.seen(bare.id)

    assert bare("trust", "--json", desk.id[:16]).json["trusted"] == [
        {"id": desk.id, "name": "desk"}
    ]
    until(
        lambda: gate.seen(bare.id) and bare.id in shown(desk, job, "replicas"),
        "it helps, and keeps the job",
    )
    until(lambda: not shown(desk, job, "uncopied_bytes"), "it has the job's files")
    assert bare("trust", "--drop", "desk").status == 0
    until(lambda: not bare.status()["peers"][0]["slots"]["busy"], "its tasks are ended")
    (tmp_path / f"gate.{bare.id}").unlink()
    assert desk("leave").status == 0
    gate.open()
    until(
        lambda: reasons(bare, job) == {"no-leader", "no-trust"},
        "it leads the log, but runs nothing",
    )
    assert not gate.seen(bare.id)
    desk.start()
    runs(bare("result", job), "20\n")
    assert not gate.seen(bare.id)


def test_a_job_that_asks_for_the_network_runs_only_where_that_is_allowed(grid: Grid) -> None:
    laptop = grid.found()
    refused = laptop.job("# /// script\n# [tool.grid]\n# network = true\n# ///\n")
    assert refused.status == 125
    assert "--allow-network" in refused.error
    server = grid.join(laptop, "--allow-network")
    jobs.see_each_other([laptop, server])
    runs(
        laptop.job(
            f"import grid\nprint(grid.context().peer)\n{WHERE}", "--network", "--replicas", "1"
        ),
        f"{server.id}\n" * 2,
    )
    command = [
        sys.executable,
        laptop.script(f"import grid\n{NO_PACKAGES}grid.connect(network=True)\n{WHERE}"),
    ]
    out = subprocess.check_output(
        command, env=laptop.environment(), cwd=laptop.folder, timeout=PATIENCE_S, text=True
    )
    assert out == f"{server.id}\n"


@pytest.mark.clocks("failures")
def test_env_values_are_on_no_disk_and_outlive_all_who_first_had_them(
    grid: Grid, tmp_path: Path
) -> None:
    desk, gate = grid.found(), Gate(tmp_path / "gate")
    guest = grid.home().start(desk("invite", "--role", "submitter", "--json").json["invite"])
    job = desk.detached(
        GATE + USES_TOKEN, *gate.options, "--env", f"TOKEN={TOKEN}", "--alone-after", "1s"
    )
    late = grid.join(desk)
    until(
        lambda: gate.seen(late.id) and late.id in shown(desk, job, "replicas"),
        "a newcomer helps, and keeps the job",
    )
    until(
        lambda: not shown(desk, job, "uncopied_bytes") and desk("logs", job).out,
        "results are in the log",
    )
    assert guest.id not in shown(desk, job, "replicas")
    assert "sesame" not in guest("show", "--json", job).out
    for peer in grid.peers:
        assert files_with(b"sesame", peer.log, peer.home) == []
    assert desk("leave").status == 0
    until(lambda: shown(late, job, "replicas") == [late.id], "the newcomer is alone with the job")
    late.kill()
    gate.open()
    runs(late.start()("result", job), f"Bearer {' '.join([TOKEN] * 4)}\n".upper() * 2)
    assert not gate.seen(guest.id)


def test_only_trusted_jobs_see_a_peers_secrets(grid: Grid) -> None:
    laptop = grid.found()
    server = grid.join(laptop, "--allow-network", "--trust", laptop.home.name)
    if server.ready["warning"]:
        pytest.skip(server.ready["warning"])
    jobs.see_each_other([laptop, server])
    runs(server("secret", "shop", stdin="a decoy"), "")
    # The laptop has this path too, so Python's own tests of it would get the answer from there.
    path = bytes(server.home / "secrets/shop").hex()
    read = f"subprocess.run(['cat', bytes.fromhex('{path}')], capture_output=True).stdout"
    script = f"import subprocess\nprint(b'a decoy' in {read})"
    runs(laptop.job(script, "--network"), "True\n")
    assert server("trust", "--drop", "all").status == 0
    runs(laptop("result", laptop.detached(script, "--network")), "False\n")
