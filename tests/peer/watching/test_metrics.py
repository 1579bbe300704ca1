"""Tests `grid join --metrics` with real peers on loopback."""

from __future__ import annotations

import json
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from cli.peer_process.join_options import as_arguments, checked_metrics
from grid.peer.home import ConfigError, JoinOptions
from grid.peer.metrics_option import parse_metrics
from grid.worker.sandbox.probe import probe
from tests import PATIENCE_S
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, Peer, runs
from tests.program import until

pytestmark = pytest.mark.slow

JOB = """
import os, time, grid

def work(number):
    if number == 0:
        gate()
        time.sleep(0.05)
    return number

def broken():
    raise ValueError("broken")

assert sum(grid.map(work, range(1000))) == 499500
assert grid.submit(broken, retries=0).exception()
grid.submit(os._exit, 1, retries=0).result()
"""


@pytest.fixture
def grid(tmp_path: Path) -> Iterator[Grid]:
    with Grid(tmp_path) as made:
        yield made


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Peer]:
    with Grid(tmp_path_factory.mktemp("metrics")) as made:
        yield made.home().start("--metrics", "127.0.0.1:0", "--allow-network")


def scrape(peer: Peer) -> str:
    with closing(HTTPConnection(peer.ready["metrics"]["address"], timeout=PATIENCE_S)) as http:
        http.request("GET", "/metrics")
        return http.getresponse().read().decode()


def values(peer: Peer) -> dict[str, float]:
    found = re.findall(r"^peergrid_(\S+) (\S+)$", scrape(peer), re.MULTILINE)
    return {series: float(value) for series, value in found}


def test_metrics_follow_a_job_and_gain_no_series(peer: Peer, tmp_path: Path) -> None:
    before, gate = values(peer), Gate(tmp_path / "gate")
    job = peer.detached(GATE + JOB, *gate.options)
    until(lambda: gate.seen(peer.id), "the first task waits")
    until(lambda: values(peer)["workers_memory_bytes"] > 1 << 20, "the worker is measured")
    during = values(peer)
    assert during["slots"] == during["slots_busy"] == 1
    assert during['jobs_led{state="running"}'] == during['jobs_replicated{state="running"}'] == 1
    assert 0 < during["store_used_bytes"] < during["store_quota_bytes"]

    gate.open()
    assert peer("wait", job).status == 1
    until(lambda: values(peer)["jobs_archived"] > before["jobs_archived"], "the job is archived")
    # The job's replica may archive it while its run is still cleaning up, and not yet counted.
    ended = [series for series in before if series.startswith("jobs_ended_total")]
    until(lambda: any(values(peer)[each] > before[each] for each in ended), "the run has ended")
    after = values(peer)
    assert before.keys() == during.keys() == after.keys()
    more = {series: after[series] - before[series] for series in after}
    assert more['tasks_total{outcome="finished"}'] == 1000
    assert more['tasks_total{outcome="failed"}'] == 2
    assert more["task_seconds_total"] >= 0.05
    assert more['jobs_ended_total{state="failed"}'] == 1
    assert more['jobs_ended_total{state="finished"}'] == after["slots_busy"] == 0


def test_pause_and_a_stranger_show(peer: Peer) -> None:
    for command, expected in (("pause", 1), ("resume", 0)):
        assert peer(command).status == 0
        assert [values(peer)[name] for name in ("paused", "resting")] == [expected] * 2
    with socket.create_connection(peer.address) as stranger:
        stranger.sendall(b"this is not the grid's protocol")
        until(lambda: values(peer)['refused_total{kind="connections"}'] == 1, "it is refused")


@pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not on PATH")
def test_promtool_accepts_the_metrics(peer: Peer) -> None:
    text = scrape(peer)
    assert "peergrid_build_info{version=" in text
    command = ["promtool", "check", "metrics"]
    done = subprocess.run(command, input=text, text=True, capture_output=True, timeout=PATIENCE_S)
    assert (done.returncode, done.stdout + done.stderr) == (0, "")


def test_manual_lists_every_metric(peer: Peer) -> None:
    manual = (Path(__file__).parents[3] / "docs/reference/metrics.md").read_text()
    served = re.findall(r"^# TYPE (peergrid_\w+)", scrape(peer), re.MULTILINE)
    assert set(re.findall(r"`(peergrid_\w+)`", manual)) == set(served)


@pytest.mark.skipif(bool(probe().why), reason="there is no sandbox here")
def test_only_a_job_with_the_network_reaches_the_metrics(peer: Peer) -> None:
    address = parse_metrics(peer.ready["metrics"]["address"])
    script = f"import socket; print(socket.socket().connect_ex({address}) == 0)"
    runs(peer.job(script), "False\n")
    runs(peer.job(script, "--network"), "True\n")


@pytest.mark.clocks("failures")
def test_taken_port_fails_when_typed_but_not_when_remembered(grid: Grid) -> None:
    peer = grid.home().start()
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = other.getsockname()
        text, second = f"127.0.0.1:{address[1]}", grid.home()
        done = second("join", "--listen", "127.0.0.1:0", "--metrics", text, peer.invite)
    assert done.error.startswith(f"error: can't serve metrics at {text}: Address already in use")
    assert not (second.home / "membership").exists()

    second.start("--metrics", text, peer.invite)
    assert f"http://{text}/metrics" in second.ready["note"]
    until(lambda: values(second)["peers_connected"] == 1, "the peers connect")
    second.status()
    assert min(values(second)[f"{way}_bytes_total"] for way in ("sent", "received")) > 0
    second.stop()

    with socket.create_server(address):
        second.start()
        until(lambda: len(second.status()["peers"]) == 2, "the peers see each other again")
        status = second.status()
        assert status["metrics"]["problem"].startswith(f"can't serve metrics at {text}")
        assert status["metrics"]["problem"] in second.ready["note"]
        second.stop()
    assert second.start("--metrics", "off").status()["metrics"] == {"address": "", "problem": ""}
    assert json.loads((second.home / "settings.json").read_text())["metrics"] == "off"
    second.stop()


@pytest.mark.parametrize(
    ("typed", "saved"),
    [("[::1]:0", "[::1]:0"), (" :9743", ":9743"), ("OFF", "off"), ("", "off")],
)
def test_value_is_passed_on_to_a_background_peer(typed: str, saved: str) -> None:
    assert as_arguments(JoinOptions(metrics=checked_metrics(typed))) == ["--metrics", saved]


@pytest.mark.parametrize("text", ["9743", "localhost", "::1", "a:65536", "a:-1", "http://a:1"])
def test_bad_value_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match=f"--metrics '{text}' is not an address with a port"):
        checked_metrics(text)


def test_library_is_not_imported_without_the_option() -> None:
    script = (
        "import sys, cli.commands.join, grid.peer.peer; print('prometheus_client' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", script], text=True) == "False\n"
