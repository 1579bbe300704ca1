"""Tests the warnings of a machine without a sandbox, above all about a job's use of the network."""

from __future__ import annotations

import socket
import sys
from unittest.mock import Mock

import pytest

from grid.platform import resources
from grid.worker.child import network_use
from tests.e2e.grids import Grid, runs

pytestmark = pytest.mark.slow

OWN_SERVERS = """
import socket, subprocess, sys, tempfile, grid

def visit(port):
    socket.create_connection(("localhost", port)).close()

own = socket.create_server(("127.0.0.1", 0))
visit(own.getsockname()[1])
grid.submit(visit, own.getsockname()[1]).result()
serve = "import socket; s = socket.create_server(('127.0.0.1', 0)); print(s.getsockname()[1]); s.accept()"
with subprocess.Popen([sys.executable, "-uc", serve], stdout=subprocess.PIPE) as child:
    visit(int(child.stdout.readline()))
with tempfile.TemporaryDirectory(dir="/tmp") as folder:
    unix = socket.create_server(f"{folder}/s", family=socket.AF_UNIX)
    socket.socket(socket.AF_UNIX).connect(f"{folder}/s")
print("done")
"""
VISITOR = """
import contextlib, io, socket, sys, grid

def visit(port):
    socket.create_connection(("localhost", port)).close()

with contextlib.redirect_stderr(io.StringIO()) as captured:
    visit(int(sys.argv[1]))
visit(int(sys.argv[1]))
list(grid.map(visit, [int(sys.argv[1])] * 4))
print(repr(captured.getvalue()))
"""


@pytest.fixture(scope="module")
def laptop(tmp_path_factory):
    with Grid(tmp_path_factory.mktemp("laptop"), shared=True) as grid:
        peer = grid.home()
        peer.wrapper += ["env", "GRID_SANDBOX=off"]
        yield peer.start("--allow-network")


@pytest.fixture
def port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


@pytest.mark.parametrize(("options", "warnings"), [((), 1), (("--network",), 0)])
def test_a_job_goes_on_and_is_warned_once_unless_it_has_asked(laptop, port, options, warnings):
    runs(done := laptop.job(VISITOR, *options, arguments=[str(port)]), "''\n")
    assert done.err.count("the script uses the network") == warnings
    assert done.err.count("a task uses the network") == warnings


def test_own_servers_and_unix_sockets_cause_no_warning(laptop):
    runs(done := laptop.job(OWN_SERVERS), "done\n")
    assert "--network" not in done.err


def test_doctor_names_more_than_isolation(laptop):
    said = laptop("doctor").out
    assert all(loss in said for loss in ("can't move", "limits", "inputs first", "appends"))


@pytest.mark.parametrize("has_proc", [resources.HAS_PROC, False])
def test_the_ports_of_servers_are_listed_and_those_of_clients_are_not(port, monkeypatch, has_proc):
    monkeypatch.setattr(resources, "HAS_PROC", has_proc)
    with socket.create_connection(("127.0.0.1", port)) as client:
        found = resources.listening_ports()
        assert (socket.SOCK_STREAM, port) in found
        assert (socket.SOCK_STREAM, client.getsockname()[1]) not in found


TCP = Mock(family=socket.AF_INET, type=socket.SOCK_STREAM)
UDP = Mock(family=socket.AF_INET, type=socket.SOCK_DGRAM)


@pytest.mark.parametrize(
    ("event", "arguments", "warns"),
    [
        ("getaddrinfo", ("data.invalid", 80), True),
        ("gethostbyname", (b"data.invalid",), True),
        ("gethostbyname", (socket.gethostname(),), False),
        ("getaddrinfo", (None, 80), False),
        ("getaddrinfo", ("203.0.113.7", 80), False),
        ("connect", (TCP, ("203.0.113.7", 80)), True),
        ("connect", (TCP, ("::1", 80, 0, 0)), False),
        ("connect", (TCP, ("0.0.0.0", 80)), False),
        ("connect", (UDP, ("203.0.113.7", 80)), False),
        ("sendto", (UDP, ("203.0.113.7", 80)), True),
        ("sendmsg", (TCP, None), False),
    ],
)
def test_only_what_a_sandbox_would_break_is_reported(monkeypatch, capfd, event, arguments, warns):
    hooks = []
    monkeypatch.setattr(sys, "addaudithook", hooks.append)
    network_use.watch(Mock(role="driver", code="/job", script="/job/job.py"), set())
    hooks[0](f"socket.{event}", arguments)
    assert ("--network" in capfd.readouterr().err) == warns
