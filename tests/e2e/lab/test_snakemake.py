"""Real Snakemake runs workflows with the profile in examples/snakemake."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import uv

from tests.e2e.grids import Grid, Peer, until
from tests.program import ROOT

pytestmark = [pytest.mark.full, pytest.mark.clocks("failures")]
SNAKEFILE = """
rule all:
    input: expand("out/{{i}}.txt", i=range({count}))
rule one:
    output: "out/{{i}}.txt"
    shell: "{command}; echo {{wildcards.i}} > {{output}}"
"""
GRID = Path(sys.executable).with_name("grid")
HELD_GRID = f"""#!/bin/sh
if [ "$1" = show ]; then
    touch "$0.asked"
    until [ -e "$0.released" ]; do sleep 0.1; done
fi
exec {GRID} "$@"
"""
"""A `grid` command that tells a job's state only when the test releases it."""


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> Path:
    venv, program = tmp_path_factory.mktemp("snakemake"), uv.find_uv_bin()
    subprocess.run([program, "venv", "-q", "-p", sys.executable, venv], check=True)
    packages = "snakemake", "snakemake-executor-plugin-cluster-generic"
    subprocess.run(
        [program, "pip", "install", "-q", "--compile", "-p", venv, *packages], check=True
    )
    return venv


@pytest.fixture
def peers(grid: Grid) -> list[Peer]:
    first = grid.found()
    found = [first, grid.join(first), grid.join(first)]
    until(lambda: len(first.status()["peers"]) == 3, "the peers see each other")
    return found


def start(peer: Peer, environment: Path, count: int, command: str) -> subprocess.Popen[str]:
    peer.script(SNAKEFILE.format(count=count, command=command), "Snakefile")
    path = os.pathsep.join([str(peer.folder.parent / "bin"), str(GRID.parent), os.environ["PATH"]])
    with (peer.folder.parent / "snakemake.log").open("w") as log:
        return subprocess.Popen(
            [environment / "bin/snakemake", "--profile", ROOT / "examples/snakemake"],
            cwd=peer.folder,
            env=peer.environment(PATH=path),
            stdin=subprocess.DEVNULL,
            stderr=log,
            text=True,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )


def states(peer: Peer) -> list[str]:
    return [job["state"] for job in peer("jobs", "--json").json["jobs"]]


def test_200_rules_finish_although_a_machine_is_killed(
    peers: list[Peer], environment: Path
) -> None:
    with start(peers[0], environment, 200, "true") as snakemake:
        until(lambda: len([*peers[0].folder.glob("out/*")]) >= 10, "some rules have run")
        peers[1].kill()
        assert snakemake.wait() == 0
    for number in range(200):
        assert (peers[0].folder / f"out/{number}.txt").read_text() == f"{number}\n"


def test_failing_rule_is_reported(peers: list[Peer], environment: Path) -> None:
    with start(peers[0], environment, 2, "test {wildcards.i} = 0") as snakemake:
        assert snakemake.wait() == 1
    assert "Error in rule one" in (peers[0].folder.parent / "snakemake.log").read_text()


@pytest.mark.parametrize("is_asking", [False, True])
def test_ctrl_c_cancels_the_jobs(peers: list[Peer], environment: Path, is_asking: bool) -> None:
    """Snakemake itself doesn't cancel the jobs whose state it is asking for at that moment."""
    held = peers[0].folder.parent / "bin/grid"
    held.parent.mkdir()
    if is_asking:
        held.write_text(HELD_GRID)
        held.chmod(0o755)
    with start(peers[0], environment, 6, "sleep 1000") as snakemake:
        log = peers[0].folder.parent / "snakemake.log"
        until(lambda: log.read_text().count("Submitted job") == 6, "all rules are submitted")
        if is_asking:
            until(held.with_suffix(".asked").exists, "Snakemake asks for a job's state")
        snakemake.send_signal(signal.SIGINT)
        until(lambda: "Terminating processes" in log.read_text(), "Snakemake notices the signal")
        held.with_suffix(".released").touch()
        until(lambda: states(peers[0]) == ["cancelled"] * 6, "all jobs are cancelled")
