"""Runs jobs with conda packages on real peers."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.doubles import channels
from tests.e2e.grids import Grid, Peer, runs, until
from tests.e2e.survival.jobs import ask, grow, see_each_other

pytestmark = pytest.mark.slow


def test_machine_without_the_packages_is_skipped(grid: Grid, tmp_path: Path) -> None:
    with channels.serve(tmp_path / "channels") as server:
        wait = f"#!/bin/sh\nuntil [ -e {tmp_path}/go ]; do sleep 0.2; done; echo $A $1\n"
        file = server.add("rare", {"bin/rare": wait})
        grid.wrapper = ["env", f"CONDA_CHANNEL_ALIAS={server.url}"]
        having = grid.home("having").start()
        grid.wrapper = ["env", f"CONDA_CHANNEL_ALIAS={server.url}/empty"]
        lacking = grid.home("lacking").start(having.invite)
        see_each_other([having, lacking])
        settings = {"CONDA_CHANNEL_ALIAS": server.url, "XDG_CACHE_HOME": str(tmp_path / "cache")}
        having.script("dependencies: [rare]\nvariables: {A: set}", "environment.yml")
        words = "submit", "-r", "environment.yml", "--array", "1-3"

        job = having(*words, "-d", "rare", **settings).out.strip()
        until(lambda: "404" in str(ask(having, "explain", job=job)), "the leader knows")
        explained = " ".join(having("explain", job).out.split())
        assert "lacking can't run the job" in explained
        assert f"{file.name} can't be downloaded" in explained
        (tmp_path / "go").touch()
        runs(having("result", job), "set 1\nset 2\nset 3\n")

        done = having("submit", having.script("conda activate lab", "lab.sh"))
        assert "warning: `conda activate lab` needs conda on each machine" in done.err

        server.add("gone").unlink()
        having.script("dependencies: [gone]", "environment.yml")
        done = having(*words, "gone", **settings)
        assert done.status
        assert "gone-1.0-0.tar.bz2 can't be downloaded" in done.error


@pytest.mark.full
@pytest.mark.clocks("failures")
def test_program_from_conda_forge_runs_on_three_machines_and_is_downloaded_once(
    grid: Grid, tmp_path: Path
) -> None:
    assert not shutil.which("hyperfine")
    grid.wrapper = ["env"]
    peers = grow(grid, 3)
    peers[0].script(
        "channels: [conda-forge, nodefaults]\ndependencies: [hyperfine]", "environment.yml"
    )
    cache = {"XDG_CACHE_HOME": str(tmp_path / "cache")}

    def machines(meeting: Path, **variables: str) -> set[str]:
        """Run an array whose commands end only when all three run, and return their peers."""
        meeting.mkdir()
        script = f"""touch {meeting}/$1; until [ $(ls {meeting} | wc -l) = 3 ]; do sleep 0.2; done
            hyperfine -r 1 true >&2; echo $(($1 * 2)); command -v hyperfine"""
        words = "--array", "1-3", "--", "bash", "-ec", script, "_", "{}"
        done = peers[0]("submit", "-r", "environment.yml", *words, **cache, **variables)
        assert (done.status, done.out.split()[::2]) == (0, ["2", "4", "6"]), done.err
        return {Path(path).relative_to(tmp_path).parts[0] for path in done.out.split()[1::2]}

    assert machines(tmp_path / "first") == {peer.home.name for peer in peers}
    with channels.serve(tmp_path / "proxy") as proxy:
        # From now on, any request of a peer or of the command goes to a proxy that refuses it.
        variables = dict.fromkeys(("HTTPS_PROXY", "HTTP_PROXY", "https_proxy"), proxy.url)
        for peer in peers:
            restart(peer, variables)
        see_each_other(peers)
        assert len(machines(tmp_path / "second", **variables)) == 3
        assert not proxy.requests
        peers[0].script("dependencies: [jq]", "other.yml")
        done = peers[0]("submit", "-r", "other.yml", "--", "jq", **cache, **variables)
        assert "can't be resolved" in done.error
        assert proxy.requests, "the proxy would not have noticed a download"


def restart(peer: Peer, variables: dict[str, str]) -> None:
    peer.stop()
    peer.wrapper += map("=".join, variables.items())
    peer.start()


@pytest.mark.full
def test_script_runs_on_condas_python_with_its_numpy(grid: Grid, tmp_path: Path) -> None:
    peer = grid.found()
    text = "channels: [conda-forge, nodefaults]\ndependencies: [python=3.12, numpy, pip: [cowsay]]"
    peer.script(text, "environment.yml")
    script = peer.script(
        "# /// script\n# [tool.grid]\n# requirements = 'environment.yml'\n# ///\n"
        "import importlib.metadata, sys, cowsay, grid, numpy\n"
        "def look(x):\n"
        "    installer = importlib.metadata.distribution('numpy').read_text('INSTALLER').strip()\n"
        "    return sys.version_info.minor, installer, int(numpy.square(x))\n"
        "print(*grid.map(look, [3]))\n"
    )
    for command in ("submit", "run"):
        runs(peer(command, script, XDG_CACHE_HOME=str(tmp_path / "cache")), "(12, 'conda', 9)\n")
