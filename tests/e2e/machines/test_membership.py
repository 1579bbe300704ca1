"""Tests how peers join and leave a grid, and how they list each other.

Also tests unusable invites and homes (data folders), and non-members that contact a peer's TCP and
UDP ports.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import socket
import time
from pathlib import Path
from typing import Any

import pytest

from dht.core.invite import Invite
from tests import PATIENCE_S
from tests.e2e.grids import Grid, Peer, runs, until
from tests.e2e.survival.jobs import can_come_back, grow
from tests.program import PROGRAM


def alive(peer: Peer) -> set[str]:
    """Return the ids of the peers that `peer` lists as alive.

    A peer that takes a second to answer may be left out, so wait for the expected set.
    """
    return {row["id"] for row in peer.status()["peers"] if row["state"] == "alive"}


def fails(peer: Peer, *words: str, status: int) -> str:
    """Run a command that must fail with `status` and one line on stderr. Return that line."""
    done = peer(*words)
    assert done.status == status, done
    assert done.out == ""
    assert done.err.count("\n") == 1, done.err
    return done.error


@pytest.mark.slow
def test_three_peers_all_listed_alive_on_each(three: list[Peer]) -> None:
    first, second, third = three
    assert set(first.ready) >= {"schema", "event", "grid", "peer", "address", "invite"}
    everybody = {first.id, second.id, third.id}

    def complete_status(peer: Peer) -> Any:
        status = peer("status", "--json").json
        listed = {row["id"] for row in status["peers"] if row["state"] == "alive"}
        return listed == everybody and status

    for peer in (first, second, third):
        status = until(lambda peer=peer: complete_status(peer), f"{peer.home.name} sees all")  # type: ignore[misc]
        assert status["schema"] == 1
        assert status["self"] == peer.id
        assert status["grid"] == first.ready["grid"]
        assert {row["name"] for row in status["peers"]} == {"peer0", "peer1", "peer2"}
        assert all(row["slots"] == {"total": 1, "busy": 0} for row in status["peers"])


@pytest.mark.slow
@pytest.mark.clocks("failures")
def test_founder_leaves_and_a_newcomer_still_finds_everybody(grid: Grid) -> None:
    first, second, third = grow(grid, 3)
    issued_by_the_founder = first.invite
    first.end(lambda process: first("leave"))
    assert first.process is not None
    assert first.process.returncode == 0
    until(
        lambda: "peer0 has left" in [item["text"] for item in second.status()["news"]],
        "the others say that it has left",
    )
    assert next(row["left"] for row in second.status()["peers"] if row["id"] == first.id)
    fourth = grid.join(second)
    survivors = {second.id, third.id, fourth.id}
    for peer in (second, third, fourth):
        until(lambda peer=peer: alive(peer) >= survivors, f"{peer.home.name} sees the survivors")  # type: ignore[misc]
    until(lambda: first.id not in alive(fourth), "the founder is not alive any more")
    # The invite's first address is dead, but any member can admit the new machine.
    fifth = grid.home().start(issued_by_the_founder)
    until(lambda: alive(fifth) >= survivors, "the invite outlives who made it")


@pytest.mark.slow
@pytest.mark.clocks("failures")
def test_peer_comes_back_to_its_grid_by_itself(grid: Grid) -> None:
    first = grid.found()
    second = grid.home().start(first.ready["invite"])
    id_before = second.id
    second.stop()
    second.start()
    assert second.id == id_before
    until(lambda: len(alive(second)) == 2, "back among the others")
    second.kill()
    second.start()
    until(lambda: len(alive(first)) == 2, "back after SIGKILL")


@pytest.mark.slow
@pytest.mark.clocks("failures")
def test_grid_that_was_down_finds_itself_again(grid: Grid) -> None:
    peers = [first := grid.found(), grid.join(first)]
    runs(first.job("import grid\nprint(sum(grid.map(abs, range(50))))"), "1225\n")
    addresses = [peer.address for peer in peers]
    can_come_back(peers)
    for peer in peers:
        peer.kill()
    # This is the folder that a peer leaves behind if it is killed while running tasks.
    (peers[1].home / "workspaces" / "ab" / "code").mkdir(parents=True)
    for peer in peers:
        peer.start()
    # Port 0 selects a free port, and a restarted peer reuses that port.
    assert [peer.address for peer in peers] == addresses
    until(lambda: all(len(alive(peer)) == 2 for peer in peers), "both are back")
    assert not (peers[1].home / "workspaces" / "ab").exists()
    assert "damaged" not in peers[1].log.read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spoil", "words"),
    [
        (lambda invite: "grid1", "cut short"),
        (lambda invite: "hello", "not an invite"),
        (lambda invite: invite[:-9], "cut short"),
        (
            lambda invite: invite[:40] + ("b" if invite[40] != "b" else "c") + invite[41:],
            "wrong character",
        ),
        (lambda invite: "grid9" + invite[5:], "version"),
        (lambda invite: invite + "aaaaaaa", ""),
        (lambda invite: "", ""),
    ],
    ids=[
        "only the prefix",
        "another word",
        "truncated",
        "one letter wrong",
        "a later version",
        "too long",
        "empty",
    ],
)
def test_malformed_invite(three: list[Peer], grid: Grid, spoil: object, words: str) -> None:
    assert callable(spoil)
    line = fails(
        grid.home(), "join", "--listen", "127.0.0.1:0", spoil(three[0].ready["invite"]), status=2
    )
    assert "invite" in line
    assert words in line


@pytest.mark.slow
def test_expired_invite(three: list[Peer], grid: Grid) -> None:
    invite = three[0]("invite", "--expires", "1s", "--json").json["invite"]
    expires_s = Invite.decode(invite).expires_s
    until(lambda: time.time() > expires_s, "the invite's end")
    assert "expired" in fails(grid.home(), "join", "--listen", "127.0.0.1:0", invite, status=1)


@pytest.mark.smoke
def test_invite_is_for_one_use(grid: Grid) -> None:
    founder = grid.found()
    invite = founder.invite
    grid.home().start(invite)
    line = fails(grid.home(), "join", "--listen", "127.0.0.1:0", invite, status=1)
    assert "used" in line


@pytest.mark.slow
def test_invite_of_another_grid(three: list[Peer], grid: Grid) -> None:
    member = grid.found()
    member.stop()
    line = fails(member, "join", "--listen", "127.0.0.1:0", three[0].ready["invite"], status=1)
    assert member.ready["grid"][:8] in line
    assert "leave --forget" in line
    member.start()  # and nothing was lost


@pytest.mark.slow
def test_roles_bound_what_a_member_may_do(grid: Grid) -> None:
    founder = grid.found()
    worker = grid.home().start(founder("invite", "--role", "worker", "--json").json["invite"])
    worker.script("print('never')")
    assert "invite" in fails(worker, "submit", "job.py", status=125)
    assert "may not invite" in fails(worker, "invite", status=1)
    submitter = grid.home().start(founder("invite", "--role", "submitter", "--json").json["invite"])
    assert submitter.job("print('mine')").out == "mine\n"
    for peer in (worker, submitter):
        assert peer("leave").status == 0


@pytest.mark.slow
@pytest.mark.clocks("failures")
def test_nobody_answers_an_invite(grid: Grid) -> None:
    founder = grid.found()
    invite = founder.invite
    founder.stop()
    line = fails(grid.home(), "join", "--listen", "127.0.0.1:0", invite, status=1)
    assert "reach" in line or "answer" in line


@pytest.mark.slow
@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM], ids=["tcp", "udp"])
def test_port_taken(grid: Grid, kind: int) -> None:
    with socket.socket(socket.AF_INET, kind) as taken:
        taken.bind(("127.0.0.1", 0))
        if kind == socket.SOCK_STREAM:
            taken.listen()
        port = taken.getsockname()[1]
        line = fails(grid.home(), "join", "--listen", f"127.0.0.1:{port}", status=1)
    assert str(port) in line
    assert "--listen" in line


@pytest.mark.slow
def test_peer_already_runs_in_this_home(three: list[Peer]) -> None:
    line = fails(three[0], "join", "--listen", "127.0.0.1:0", status=1)
    assert "already" in line
    until(lambda: len(alive(three[0])) == 3, "the running peer still sees all")


@pytest.mark.slow
def test_commands_without_a_peer(grid: Grid) -> None:
    nobody = grid.home()
    for line in ("status", "jobs", "show abc", "leave", "invite"):
        assert "grid join" in fails(nobody, *line.split(), status=3)
    for line in ("wait abc", "result abc", "submit -d job.py"):
        assert "grid join" in fails(nobody, *line.split(), status=125)
    done = nobody("status", "--json")
    assert done.status == 3
    assert set(json.loads(done.out)["error"]) == {"code", "message", "hint"}
    assert not nobody.home.exists() or not (nobody.home / "membership").exists()


@pytest.mark.slow
def test_garbage_and_half_open_connections_at_both_ports(three: list[Peer]) -> None:
    """Non-members get no data, tie up no resources for long, and don't disturb the members."""
    address = three[1].address
    # These connections stay open but never send anything.
    idle = [socket.create_connection(address) for _ in range(300)]
    try:
        for length in (1, 16, 4096, 1 << 20):
            with socket.create_connection(address) as stream:
                stream.settimeout(PATIENCE_S)
                # The peer may close the connection while we are still sending.
                with contextlib.suppress(ConnectionError):
                    stream.sendall(secrets.token_bytes(length))
                    while stream.recv(1 << 16):  # the other end closes; a time-out fails the test
                        pass
        with socket.create_connection(address) as stream:
            stream.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as datagrams:
            for length in (0, 1, 20, 90, 508, 1400, 60_000):
                for _ in range(50):
                    datagrams.sendto(secrets.token_bytes(length), address)
            datagrams.setblocking(False)  # noqa: FBT003
            with pytest.raises(BlockingIOError):
                datagrams.recv(1 << 16)  # no reply to strangers
        until(lambda: len(alive(three[1])) == len(alive(three[0])) == 3, "both still see all")
        assert three[1].job("import grid\nprint(sum(grid.map(abs, range(50))))").out == "1225\n"
    finally:
        for stream in idle:
            stream.close()


@pytest.mark.slow
def test_home_of_another_user_or_damaged(grid: Grid, tmp_path: Path) -> None:
    peer = grid.found()
    peer.stop()
    membership = next(path for path in peer.home.iterdir() if path.name.startswith("membership"))
    membership.write_bytes(b"\xff\x00 damaged")
    line = fails(peer, "join", "--listen", "127.0.0.1:0", status=1)
    assert "damaged" in line


@pytest.mark.slow
def test_detached_peer_serves_until_told_to_leave(grid: Grid) -> None:
    home = grid.home()
    done = home("join", "-d", "--listen", "127.0.0.1:0", "--slots", "1")
    assert done.status == 0, done.err
    pid = int((home.home / "lock").read_text())
    try:
        assert done.out.startswith("grid join -d - <<<grid1")
        assert home.status()["peers"][0]["state"] == "alive"
        assert home.job("print('hello')").out == "hello\n"
        assert home("leave", "--forget").status == 0
        until(lambda: not Path(f"/proc/{pid}").exists(), "the peer is gone")
    finally:
        if Path(f"/proc/{pid}").exists():
            os.killpg(pid, 9)
    assert home("status").status == 3


@pytest.mark.slow
def test_printed_invite_is_for_the_founders_own_machines(grid: Grid) -> None:
    desk, laptop = grid.home(), grid.home()
    listen = "--listen", "127.0.0.1:0", "--slots", "1"
    founding = desk.begin("join", "--name", "desk", *listen)
    line = founding.lines_until("stdout", "grid join -d - <<<grid1")
    assert "For a colleague: grid invite" in founding.lines_until("stderr", "colleague")
    assert desk("trust", "--json").json["trusted"] == []
    invite = line.partition("<<<")[2]
    joining = laptop._command([*PROGRAM, "join", invite, *listen], LOGNAME="another-login")
    said = joining.lines_until("stderr", "Joined grid")
    assert founding.lines_until("stdout", "grid join -d - <<<grid1") != line
    assert "--same-owner" in grid.home()("join", invite, *listen).error

    until(lambda: len(alive(laptop)) == 2, "both see both")
    own, first = laptop.status()["peers"]
    assert (own["owner"], own["role"]) == (first["id"], "member")
    assert own["owner_name"].startswith("another-login@")
    assert own["owner_label"] == first["owner_label"] == first["owner_name"].partition("@")[0]
    assert "with desk. This machine is" in said
    assert f"(owner: {own['owner_label']}, role: member)" in said
    assert [each["id"] for each in desk("trust", "--json").json["trusted"]] == ["owner"]
    assert laptop("invite", "--list", "--json").json["invites"] == []
    assert joining.read("stdout") == ""
    for command in (joining, founding):
        command.interrupt()
        assert command.finish().status in (0, 130)


@pytest.mark.slow
def test_version_and_help_need_no_peer(grid: Grid) -> None:
    home = grid.home()
    assert home("--help").status == 0
    assert home("submit", "--help").status == 0
    assert home("--version").status == 0
    assert home("nonsense").status == 2
    assert "Traceback" not in home().err


@pytest.mark.slow
def test_doctor_says_that_no_other_member_was_found(one: Peer) -> None:
    checks = {check["name"]: check for check in json.loads(one("doctor", "--json").out)["checks"]}
    assert checks["reach"]["ok"] is None
    assert "no other member found" in checks["reach"]["text"]
