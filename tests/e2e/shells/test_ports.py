"""`grid forward` and `--port` lead to servers on a job's own localhost."""

from __future__ import annotations

import hashlib
import random
import re
import socket
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import psutil
import pytest

from grid.peer.shells.locating import Locating
from grid.protocol.messages import Locate, Located
from grid.scheduler.tasks.claims import ClaimTable
from tests import PATIENCE_S
from tests.e2e.grids import Grid, until
from tests.e2e.shells.desks import Desk, Shell, desk_in, piped, release, running

pytestmark = pytest.mark.slow

SERVES = """
import hashlib, os, socket, socketserver, sys, threading, time

class Digest(socketserver.StreamRequestHandler):
    "Answers only when the client has finished sending."
    def handle(self):
        data = self.rfile.read()
        self.wfile.write(hashlib.sha256(data).hexdigest().encode() + data + NAME.encode())

NAME = os.environ.get("GRID_ATTEMPT", "0")
socketserver.ThreadingTCPServer.request_queue_size = 128
socketserver.ThreadingTCPServer.allow_reuse_address = True
server = socketserver.ThreadingTCPServer(("127.0.0.1", PORT), Digest)
threading.Thread(target=server.serve_forever, daemon=True).start()
print("begun", flush=True)
while not os.path.exists("st" + "op"):
    time.sleep(0.02)
print("released")
"""


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def exchange(port: int, data: bytes) -> bytes:
    """Send `data` and its end, and return the answer, or b"" if the connection is reset."""
    try:
        with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as connection:
            connection.sendall(data)
            connection.shutdown(socket.SHUT_WR)
            return connection.makefile("rb").read()
    except OSError:
        return b""


def answer_to(data: bytes, attempt: bytes = b"0") -> bytes:
    return hashlib.sha256(data).hexdigest().encode() + data + attempt


def local_port(forward) -> int:
    return int(re.search(r"127\.0\.0\.1:(\d+)", forward.lines_until("stderr", "leads to"))[1])


def test_many_half_closed_connections_reach_the_job(desk: Desk) -> None:
    port = free_port()
    job = running(desk.laptop, text=SERVES.replace("PORT", str(port)))
    forward = desk.laptop.begin("forward", job, f"0:{port}")
    local = local_port(forward)
    listening = psutil.Process(desk.laptop.process.pid).net_connections()
    assert {each.laddr.ip for each in listening if each.laddr.port == local} == {"127.0.0.1"}

    sizes = [0, 1, 30 << 20, *random.Random(1).choices(range(200_000), k=300)]
    messages = [random.Random(size).randbytes(size) for size in sizes]
    with ThreadPoolExecutor(40) as pool:
        answers = pool.map(lambda data: exchange(local, data) == answer_to(data), messages)
        assert all(answers)

    taken = desk.laptop("forward", job, f"{local}:{port}")
    assert f"port {local} of this machine is taken by another program" in taken.error
    assert "is not a port" in desk.laptop("forward", job, "70000").error
    release(desk.laptop, job)
    done = forward.finish()
    assert (done.status, "has ended" in done.err) == (0, True)
    assert "has ended" in desk.laptop("forward", job, f"0:{port}").error


def test_a_port_without_a_server_is_told_and_works_later(desk: Desk) -> None:
    port = free_port()
    desk.laptop.script(SERVES.replace("PORT", str(port)), "serve.py")
    with Shell(desk.laptop, "shell", "--port", f"0:{port}") as shell:
        local = int(shell.ready().see(r"127\.0\.0\.1:(\d+) leads")[1])
        forward = desk.laptop.begin("forward", shell.job, f"0:{port}")
        assert exchange(local_port(forward), b"early") == b""
        forward.lines_until("stderr", f"nothing listens on port {port} in shell on ws")
        shell.press("python serve.py\r", "^begun$")
        assert exchange(local, b"late") == answer_to(b"late")
        shell.press("\x03exit 0\r")
        shell.press("\rexit 0\r")
        assert shell.finish() == 0


def test_a_new_leader_finds_the_program_that_it_began_as_a_helper() -> None:
    """The test below has this order of events only at times."""
    me = b"m" * 20
    claims = ClaimTable(me)
    claims.claim(me, {0: [(0, 1)]}, 0.0)
    runner = SimpleNamespace(worker_of=lambda task: None)
    scheduler = SimpleNamespace(me=me, claims=claims, runner=runner, commands=None)
    run = SimpleNamespace(scheduler=scheduler, place=True, spec=SimpleNamespace(is_batch=True))
    locating = Locating(SimpleNamespace(running=lambda job: run))
    assert locating.locate(me, Locate(bytes(32), None)) == Located(me, (0, 0))


@pytest.mark.clocks("failures")
def test_a_forwarded_port_follows_a_job_that_moves(grid: Grid) -> None:
    _, laptop, station = desk_in(grid)
    port = free_port()
    job = running(laptop, "--resumable", text=SERVES.replace("PORT", str(port)))
    local = local_port(laptop.begin("forward", job, f"0:{port}"))
    assert exchange(local, b"a") == answer_to(b"a")
    grid.join(station)
    until(lambda: len(laptop.status()["peers"]) == 3, "the peers see each other")
    assert station("pause").status == 0
    until(lambda: exchange(local, b"b") == answer_to(b"b", b"1"), "the next attempt answers")
    piped(laptop, job, "--", "touch", "stop")
    assert laptop("wait", job).status == 0
