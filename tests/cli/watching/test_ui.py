"""Tests the server of `grid ui`, and `grid report`, beside a real peer."""

import importlib.metadata
import json
import re
import socket
from contextlib import ExitStack
from urllib.parse import quote, urlsplit

import psutil
import pytest

from cli.ui.api import REQUESTS_MAX
from cli.ui.guard import BODY_BYTES_MAX
from cli.ui.readers import TAIL_BYTES
from tests import PATIENCE_S
from tests.cli.watching.serving import Ui, request
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid
from tests.program import PROGRAM, until

pytestmark = pytest.mark.slow

ODD_NAME = 'sub/.é";\r\nSet-Cookie: a=b.html'
SCRIPT = f"""
import os, sys, grid
print("x" * 3_000_000, sum(grid.map(abs, range(9))))
print("</script>", file=sys.stderr)
os.mkdir("sub")
open({ODD_NAME!r}, "w").write("<script>alert(1)</script>")
open("large.bin", "wb").write(bytes(range(256)) * 80_000)
"""


@pytest.fixture(scope="module")
def peer(tmp_path_factory):
    with Grid(tmp_path_factory.mktemp("ui")) as grid:
        yield grid.found()


@pytest.fixture(scope="module")
def job(peer):
    job = peer.detached(SCRIPT)
    assert peer("wait", job).status == 0
    return peer.show(job)["id"]


@pytest.fixture(scope="module")
def ui(peer):
    return Ui(peer)


# ---- guards ----


def test_it_listens_on_loopback_only(ui):
    sockets = psutil.Process(ui.process.pid).net_connections()
    assert {each.laddr for each in sockets if each.status == "LISTEN"} == {("127.0.0.1", ui.port)}


def test_a_code_works_once_and_is_no_token(ui):
    assert ui("/api/session", {"code": ui.code}).error == (401, "unauthorized")
    assert ui("/api/session", {"code": ui.token}).error == (401, "unauthorized")
    assert ui("/api/grid", Authorization=f"Bearer {ui.code}").status == 401


def test_every_operation_needs_the_token(ui, job):
    gets = [
        "grid",
        *(f"jobs/{job}{end}" for end in ("", "/output", "/files", "/file?name=large.bin")),
    ]
    posts = ["pause", "invite", f"jobs/{job}/cancel", f"jobs/{job}/ticket"]
    for wrong in ("", "Bearer ", "Bearer é", f"Bearer {ui.token[:-1]}", f"Basic {ui.token}"):
        for path in gets + posts:
            answer = ui(f"/api/{path}", {} if path in posts else None, Authorization=wrong)
            assert answer.error == (401, "unauthorized"), path
    assert ui(f"/api/grid?token={ui.token}", Authorization="", Cookie=ui.token).status == 401
    assert ui("/api/download/../grid", Authorization="").status == 404


@pytest.mark.parametrize("name", ["rebound.example", "localhost.example", "127.0.0.1.example", ""])
def test_another_host_name_is_refused(ui, name):
    for path in ("/", "/api/grid"):
        assert ui(path, Host=f"{name}:{ui.port}").error == (403, "forbidden")


def test_another_origin_is_refused_even_on_loopback(ui):
    for origin in (
        "https://site.example",
        "null",
        "http://127.0.0.1",
        f"http://localhost:{ui.port}",
    ):
        assert ui("/api/invite", {}, Origin=origin).error == (403, "forbidden")
    assert ui("/api/grid", Origin=f"http://127.0.0.1:{ui.port}").status == 200


def test_a_port_that_is_forwarded_under_another_number_works(ui):
    assert ui("/api/grid", Host="localhost:9000", Origin="http://localhost:9000").status == 200


def test_every_answer_has_the_protective_headers_and_no_cookie(ui, job):
    for path in (
        "/",
        "/api/grid",
        "/api/session",
        "/missing",
        f"/api/jobs/{job}/file?name=large.bin",
    ):
        headers = ui(path).headers
        policy = headers["Content-Security-Policy"]
        assert "default-src 'none'" in policy
        assert "frame-ancestors 'none'" in policy
        assert "unsafe" not in policy
        assert headers["X-Content-Type-Options"] == "nosniff"
        assert headers["Referrer-Policy"] == "no-referrer"
        assert headers["Cache-Control"] == "no-store"
        assert not [name for name in headers if name.lower().startswith(("set-cookie", "access-"))]


def test_only_the_page_and_the_named_operations_are_reachable(ui, job):
    assert ui("/").headers["Content-Type"] == "text/html; charset=utf-8"
    for name in re.findall(r'(?:src|href)="(\w+\.\w+)"', ui("/").body.decode()):
        assert ui(f"/{name}").status == 200, name
    for path in ("/../api.py", "/%2e%2e/api.py", "/api/leave", "/api/invite", "/api/jobs/last"):
        assert ui(path).status == 404, path
    assert ui(f"/api/jobs/{job}/forget", {}).status == 405
    assert ui(f"/api/jobs/{job}/file?name=../identity").error == (404, "unknown-file")


@pytest.mark.parametrize("body", [b"", b"\xff", b"[" * 30_000, [], {}, {"paused": "no"}], ids=type)
def test_a_malformed_body_is_refused(ui, body):
    assert ui("/api/pause", body).error == (400, "bad-request")


def send(ui, data):
    """Send raw bytes, and return the answer's first line, or b"" if the server gives none."""
    with socket.create_connection(("127.0.0.1", ui.port), PATIENCE_S) as connection:
        connection.sendall(data)
        with connection.makefile("rb") as answer:
            return answer.readline()


def test_a_large_body_is_refused_before_it_has_arrived(ui):
    head = b"POST /api/session HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
    chunks = (b"400\r\n" + bytes(1024) + b"\r\n") * (BODY_BYTES_MAX // 1024 + 20)
    assert send(ui, head + chunks).startswith(b"HTTP/1.1 413")


def test_a_request_that_breaks_the_library_does_not_end_the_server(ui):
    upgrade = b"Connection: upgrade\r\nUpgrade: h2c\r\nHTTP2-Settings: a\r\n\r\n"
    send(ui, b"GET / HTTP/1.1\r\nHost: localhost\r\n" + upgrade)
    # Only Hypercorn 0.18, which is the last for Python 3.12, must be restarted.
    if importlib.metadata.version("hypercorn").startswith("0.18"):
        ui.process.lines_until("stderr", "a malformed request")
    assert ui("/api/grid").status == 200


# ---- operations ----


def test_the_grid_has_loads_and_follows_a_job_until_it_is_cancelled(ui, peer, tmp_path):
    load = until(lambda: ui("/api/grid").json["loads"].get(peer.id), "the peer's load")
    assert 0 < load["memory_used"] < load["memory_total"]
    gate = Gate(tmp_path / "gate")
    script = "print('a', flush=True); gate(); print('b', flush=True); gate(2)"
    job = peer.show(peer.detached(GATE + script, *gate.options))["id"]
    until(lambda: ui(f"/api/jobs/{job}/output").json["stdout"] == "a\n", "the first line")
    gate.open(1)
    until(lambda: ui(f"/api/jobs/{job}/output").json["stdout"] == "a\nb\n", "the second line")
    assert ui("/api/grid").json["unfinished"]["jobs"][0]["id"] == job
    assert ui(f"/api/jobs/{job}/files").json == {"files": [], "total": 0}
    assert ui(f"/api/jobs/{job}/cancel", {}).json == {"state": "cancelled"}
    assert ui(f"/api/jobs/{job}").json["job"]["state"] == "cancelled"
    assert ui("/api/grid").json["ended"]["jobs"][0]["state"] == "cancelled"


def test_output_is_the_end_of_each_stream(ui, job):
    assert ui(f"/api/jobs/{job}/output").json == {
        "stdout": "x" * (TAIL_BYTES - 4) + " 36\n",
        "stdout_skipped": 3_000_004 - TAIL_BYTES,
        "stderr": "</script>\n",
        "stderr_skipped": 0,
        "commands": [],
    }


def test_a_file_is_an_attachment_with_a_harmless_name(ui, job):
    assert {"name": ODD_NAME, "size": 25} in ui(f"/api/jobs/{job}/files").json["files"]
    answer = ui(f"/api/jobs/{job}/file?name={quote(ODD_NAME)}")
    assert answer.body == b"<script>alert(1)</script>"
    assert answer.headers["Content-Type"] == "application/octet-stream"
    name = quote("_é____Set-Cookie_ a=b.html")
    assert answer.headers["Content-Disposition"] == f"attachment; filename*=UTF-8''{name}"


def test_a_ticket_is_good_for_one_download(ui, job):
    url = ui(f"/api/jobs/{job}/ticket", {"name": "large.bin"}).json["url"]
    assert ui(url, Authorization="").body == bytes(range(256)) * 80_000
    assert ui(url).error == (401, "unauthorized")


def test_pause_and_invite_do_what_the_commands_do(ui, peer):
    for paused in (True, False):
        ui("/api/pause", {"paused": paused})
        assert ui("/api/grid").json["paused"] is paused
        assert peer.status()["peers"][0]["slots"]["total"] == (not paused)
    invite = ui("/api/invite", {}).json["command"].removeprefix("grid join -d - <<<")
    assert peer("invite", "--revoke", "-", stdin=invite).status == 0


# ---- the command ----


def test_stalled_downloads_are_bounded_and_do_not_hold_up_ctrl_c(peer, job):
    ui = Ui(peer)
    head = f"GET /api/jobs/{job}/file?name=large.bin HTTP/1.1\r\nHost: localhost\r\n"
    with ExitStack() as stack:
        for _ in range(REQUESTS_MAX):
            stalled = stack.enter_context(
                socket.create_connection(("127.0.0.1", ui.port), PATIENCE_S)
            )
            stalled.sendall(f"{head}Authorization: Bearer {ui.token}\r\n\r\n".encode())
            assert stalled.recv(12) == b"HTTP/1.1 200"
        assert ui("/api/grid").error == (503, "busy")
        stalled.close()
        until(lambda: ui("/api/grid").status == 200, "an abandoned download frees its place")
        ui.process.interrupt()
        done = ui.process.finish()
    assert (done.status, done.out) == (0, "")
    assert done.err.endswith("Ctrl-C closes the page.\n")


def test_the_browser_gets_only_a_code_of_its_own_and_enter_prints_another(peer, tmp_path):
    browser = tmp_path / "browser"
    browser.write_text('#!/bin/sh\necho "browser $*" >&2\n')
    browser.chmod(0o755)
    process = peer._command([*PROGRAM, "ui", "--json"], "\n", BROWSER=str(browser))
    links = [json.loads(process.lines_until("stdout", "url"))["url"] for _ in range(2)]
    links.append(process.lines_until("stderr", "browser http").removeprefix("browser "))
    assert len(set(links)) == 3
    for link in links:
        port, code = re.fullmatch(r"http://127\.0\.0\.1:(\d+)/#code=([\w-]+)", link).groups()
        assert request(int(port), "/api/session", {"code": code}).json["token"]
    process.terminate()
    assert process.finish().status == 0


def test_over_ssh_it_says_how_to_forward_the_port(peer):
    process = peer._command([*PROGRAM, "ui"], SSH_CONNECTION="a 1 b 22", BROWSER="")
    port = urlsplit(process.lines_until("stdout", "http://")).port
    process.lines_until("stderr", f"ssh -N -L {port}:127.0.0.1:{port} ")


def test_a_port_in_use_is_a_clear_error(ui, peer):
    assert peer("ui", "--port", str(ui.port)).error == (
        f"error: can't listen on 127.0.0.1:{ui.port}: Address already in use. "
        "Choose another --port, or leave it out"
    )


def test_it_outlives_the_peer(tmp_path):
    with Grid(tmp_path) as grid:
        peer = grid.home()
        assert peer("ui").status == 3
        ui = Ui(peer.start())
        assert ui("/api/grid").status == 200
        peer.kill()
        assert ui("/api/grid").error == (503, "no-peer")
        assert b"grid join -d" in ui("/api/grid").body
        peer.start()
        assert ui("/api/grid").json["status"]["self"] == peer.id


# ---- grid report ----


def test_a_report_goes_to_a_file_a_folder_or_stdout(peer, job):
    page = peer("report", job, "-o", "-").out
    assert page.startswith("<!doctype html>")
    assert "xxx 36" in page
    assert "large.bin" in page
    (peer.folder / "old.html").touch(0o600)
    (peer.folder / "reports").mkdir()
    default = f"report-{job[:8]}.html"
    for options, name in [
        ((), default),
        (("-o", "reports"), f"reports/{default}"),
        (("-o", "old.html"), "old.html"),
    ]:
        assert peer("report", job, "--json", *options).json["path"] == str(peer.folder / name)
        assert (peer.folder / name).read_text() == page
    assert (peer.folder / "old.html").stat().st_mode & 0o777 == 0o600


def test_a_report_that_cannot_be_made_says_why(peer, job):
    assert "can't write no/r.html: No such file" in peer("report", job, "-o", "no/r.html").error
    assert "no job 'nothing'" in peer("report", "nothing").error
    assert peer("report", job, "--json", "-o", "-").status == 2
