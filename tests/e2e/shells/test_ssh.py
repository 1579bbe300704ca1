"""OpenSSH's own programs and rsync reach a job with the lines of `grid ssh-config`."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import asyncssh
import paramiko
import pytest

from grid.worker.child.shell.session import LINGER_S
from tests import PATIENCE_S
from tests.cli.watching.terminal_window import Window
from tests.e2e.grids import Grid, Peer, until
from tests.e2e.shells.desks import Desk, Shell, release, running
from tests.e2e.shells.test_ports import free_port
from tests.e2e.shells.test_rights import joined, runs_sleep

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not all(map(shutil.which, ["ssh", "scp", "sftp", "rsync"])),
        reason="this needs ssh, scp, sftp and rsync",
    ),
]
DATA = random.Random(0).randbytes(5 << 20)
SERVER = """
import socketserver, sys

class Echo(socketserver.StreamRequestHandler):
    "Speaks first, and answers when the client has finished sending."
    def handle(self):
        self.wfile.write(b"hello ")
        self.wfile.write(self.rfile.read())

socketserver.ThreadingTCPServer.request_queue_size = 128
server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Echo)
print(server.server_address[1], flush=True)
server.serve_forever()
"""
INSTALL = b"""
cd ~/.vscode-server
nohup python server.py > log 2>&1 < /dev/null &
until [ -s log ]; do sleep 0.05; done
cat log
"""


class Ssh:
    """Runs OpenSSH's programs with a peer's printed lines, and none of that peer's variables."""

    def __init__(self, peer: Peer) -> None:
        self.folder = peer.folder
        self.config = peer.home.with_name(f"{peer.home.name}-ssh-config")
        self.config.write_text(peer("ssh-config").out)
        self.environment = {"PATH": os.environ["PATH"]}

    def line(self, program: str, *words: str) -> list[str]:
        # When the far rsync reports a failure on stdout, the near one kills ssh with SIGUSR1. The
        # reason is ahead on stderr, but a machine that stalls ssh could still lose it.
        patient_ssh = f"""sh -c 'trap "" USR1; exec ssh "$@"' ssh -F {self.config}"""
        options = ["-e", patient_ssh] if program == "rsync" else ["-F", self.config]
        return [program, *map(str, options), *words]

    def run(self, *words: str, data: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(
            self.line(*words),
            input=data,
            capture_output=True,
            cwd=self.folder,
            env=self.environment,
            timeout=PATIENCE_S,
            check=False,
        )

    def __call__(self, *words: str, data: bytes = b"") -> bytes:
        """Return the output of a program that must succeed, and print nothing to stderr."""
        done = self.run(*words, data=data)
        assert (done.returncode, done.stderr) == (0, b"")
        return done.stdout

    @contextlib.contextmanager
    def begun(self, *words: str) -> Iterator[subprocess.Popen[bytes]]:
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        with subprocess.Popen(self.line("ssh", *words), env=self.environment, **pipes) as process:
            try:
                yield process
            finally:
                process.terminate()


def exchange(local: int, data: bytes, socks_port: int = 0) -> bytes:
    """Send `data` to a forwarded port, or through a SOCKS proxy there, and return the answer."""
    with socket.create_connection(("127.0.0.1", local), PATIENCE_S) as connection:
        if socks_port:
            connection.sendall(b"\4\1" + socks_port.to_bytes(2) + b"\x7f\0\0\1\0")
            connection.recv(8, socket.MSG_WAITALL)
        connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)
        with connection.makefile("rb") as answer:
            return answer.read()


def test_commands_get_their_input_and_return_their_status(desk: Desk) -> None:
    ssh = Ssh(desk.laptop)
    desk.laptop.script("print(6 * 7)", "answer.py")
    with Shell(desk.laptop, "shell", "--name", "Box", "--env", "COLOUR=red") as shell:
        shell.ready()
        done = ssh.run(
            "ssh", "Box.grid", "python answer.py; echo $COLOUR >&2; cat; exit 7", data=DATA
        )
        assert (done.returncode, done.stderr, done.stdout == b"42\n" + DATA) == (7, b"red\n", True)
        assert ssh("ssh", "-T", "Box.grid", data=b"test -t 0 || echo piped\n") == b"piped\n"
        assert ssh("ssh", "Box.grid", "head -c 3", data=DATA) == DATA[:3]
        # The program is silent for longer than `grid shell` would wait.
        assert ssh("ssh", "Box.grid", f"(sleep {LINGER_S + 1}; echo late) &") == b"late\n"
        assert b"ran" in ssh.run("ssh", "Box.grid", "scp --version; echo ran").stdout
        settings = ssh("ssh", "-G", "-T", "Box.grid").splitlines()
        assert {b"forwardagent no", b"forwardx11 no"} <= set(settings)

        line = ssh.line("ssh", f"{shell.job}.grid")
        line = ["sh", "-c", 'stty iutf8 kill undef; exec "$@"', "sh", *line]
        with Window(line, ssh.environment, (100, 30), ssh.folder) as window:
            window.see(r"Box@ws\S+[$#]$")
            window.press("stty size\r", "^30 100$")
            window.press("stty -a | grep -c -e ' iutf8' -e 'kill = <undef>'\r", "^2$")
            window.resize(90, 20)
            window.press("until stty size | grep 90; do sleep 0.1; done\r", "^20 90$")
            window.press("echo be''gun; sleep 1000\r", "^begun$")
            until(lambda: runs_sleep(desk.station), "the command starts")
            window.press("\x03")
            until(lambda: not runs_sleep(desk.station), "Ctrl-C ends the command")
            window.press("exit 3\r")
            assert window.finish() == 3

        with ssh.begun("Box.grid", "sleep 1000"):
            until(lambda: runs_sleep(desk.station), "the command starts")
        until(lambda: not runs_sleep(desk.station), "the command ends with its connection")

        assert "main" in shell.run("echo ma''in")
        shell.press("exit\r")
        assert shell.finish() == 0
    done = ssh.run("ssh", "Box.grid", "true")
    assert (done.returncode, b"has ended" in done.stderr) == (255, True)


def test_scp_sftp_and_rsync_copy_both_ways(desk: Desk) -> None:
    ssh = Ssh(desk.laptop)
    job = running(desk.laptop)
    host = f"{job}.grid"
    tree = ssh.folder / "tree"
    (tree / "a folder").mkdir(parents=True)
    contents = {"a folder/größe.bin": DATA, "empty": b"", "run.sh": b"~/x"}
    for name, data in contents.items():
        (tree / name).write_bytes(data)
    (tree / "run.sh").chmod(0o750)
    os.utime(tree / "run.sh", (10**9, 10**9))

    for number, words in enumerate([("scp", "-rp"), ("scp", "-Orp"), ("rsync", "-a")]):
        slash = "/" if words[0] == "rsync" else ""
        ssh(*words, f"tree{slash}", f"{host}:copy{number}")
        ssh(*words, f"{host}:copy{number}{slash}", f"back{number}")
        back = ssh.folder / f"back{number}"
        assert all((back / name).read_bytes() == data for name, data in contents.items()), words
        status = (back / "run.sh").stat()
        assert (status.st_mode & 0o777, status.st_mtime) == (0o750, 10**9), words
        for paths in (f"{host}:absent", "."), ("tree/empty", f"{host}:absent/deeper/file"):
            done = ssh.run(*words, *paths)
            assert (done.returncode > 0, b"No such file" in done.stderr) == (True, True), done

    (tree / "empty").chmod(0o600)
    ssh("scp", "-Or", "tree", f"{host}:copy3")
    ssh("scp", "-O", "tree/empty", f"{host}:copy0/run.sh")
    modes = ssh("ssh", host, "stat -c %a copy3/run.sh copy3/empty copy0/run.sh")
    assert modes.split() == [b"750", b"600", b"750"]

    batch = b"""
        mkdir made
        cd made
        put tree/empty old
        put tree/run.sh old
        put tree/empty shortened
        rename old new
        ln -s new soft
        ln new hard
        chmod 600 new
        rm shortened
        mkdir gone
        rmdir gone
        df
        ls -l
        get so* fetched
    """
    assert b"-rw-------" in ssh("sftp", "-b", "-", host, data=batch)
    assert (ssh.folder / "fetched").read_bytes() == b"~/x"
    assert not (ssh.folder / "made").exists()
    looks = "cd made; ls; readlink soft; cd ..; rm -r made copy?"
    assert ssh("ssh", host, looks).split() == [b"hard", b"new", b"soft", b"new"]
    release(desk.laptop, job)


def test_paramiko_and_asyncssh_work_with_the_printed_lines(desk: Desk) -> None:
    ssh = Ssh(desk.laptop)
    job = running(desk.laptop)
    settings = paramiko.SSHConfig.from_path(ssh.config).lookup(f"{job}.grid")
    # OpenSSH 8.0 and paramiko both know only these tokens.
    assert set(re.findall("%.", ssh.config.read_text())) <= {"%h", "%p", "%r"}
    sock = paramiko.ProxyCommand(settings["proxycommand"])
    with sock.process, paramiko.SSHClient() as client:
        client.set_missing_host_key_policy(paramiko.MissingHostKeyPolicy)
        client.connect("job", sock=sock, password="", allow_agent=False, look_for_keys=False)
        assert client.exec_command("echo hello | tee made")[1].read() == b"hello\n"
        assert client.open_sftp().open("made").read() == b"hello\n"
        # Its thread signals the proxy at its end, so that must not have been reaped by then.
        transport = client.get_transport()
        client.close()
        transport.join()

    async def use_extensions() -> None:
        async with (
            asyncssh.connect(f"{job}.grid", config=ssh.config, known_hosts=None) as connection,
            connection.start_sftp_client() as sftp,
        ):
            await sftp.copy("made", "copied")
            await sftp.get("copied", ssh.folder / "fetched")
            async with sftp.open("made") as file:
                assert (await file.statvfs()).blocks
            await sftp.remove("made")
            await sftp.remove("copied")

    asyncio.run(use_extensions())
    assert (ssh.folder / "fetched").read_bytes() == b"hello\n"
    release(desk.laptop, job)


def test_an_editor_installs_its_server_and_reaches_it(desk: Desk, tmp_path_factory) -> None:
    ssh = Ssh(desk.laptop)
    server = tmp_path_factory.mktemp("editor") / "server.py"
    server.write_text(SERVER)
    # Without a sandbox, the home folder would be the real one.
    has_sandbox = "GRID_SANDBOX=off" not in desk.station.wrapper
    home = [] if has_sandbox else ["env", f"HOME={server.parent}"]
    with Shell(desk.laptop, "shell") as shell:
        host = f"{shell.ready().job}.grid"
        folders = "~/.vscode-server ~/.zed_server ~/.local/share/JetBrains"
        fills = f"for d in {folders}; do mkdir -p $d; echo x > $d/file; done; echo kept > notes.txt"
        ssh("ssh", "-T", host, *home, "sh", data=fills.encode())
        ssh("scp", str(server), f"{host}:{'~' if has_sandbox else server.parent}/.vscode-server/")
        port = int(ssh("ssh", "-T", host, *home, "sh", data=INSTALL))

        local, socks, dead = free_port(), free_port(), free_port()
        forwards = f"-L{local}:localhost:{port}", f"-D{socks}", f"-L{dead}:localhost:{free_port()}"
        with ssh.begun(*forwards, host, "echo begun; cat") as process:
            assert process.stdout.readline() == b"begun\n"
            with contextlib.suppress(ConnectionResetError):
                assert exchange(dead, b"") == b""
            assert exchange(local, DATA) == b"hello " + DATA
            with ThreadPoolExecutor(8) as pool:
                answers = pool.map(lambda _: exchange(socks, b"you", port), range(40))
                assert set(answers) == {b"hello you"}
            reverse = f"-R{free_port()}:localhost:{local}", "-oExitOnForwardFailure=yes"
            assert b"forwarding failed" in ssh.run("ssh", "-N", *reverse, host).stderr

            assert desk.laptop("cancel", shell.job).status == 0
            process.wait(PATIENCE_S)
        shell.finish()
    files = json.loads(desk.laptop("result", "--json", shell.job).out)["files"]
    assert [file["name"].rpartition("/")[2] for file in files] == ["notes.txt"]
    told = shell.written.decode() + desk.laptop("logs", shell.job).err
    assert [name for name in ("vscode", "zed_", ".local") if name in told] == []


@pytest.mark.full
def test_a_shell_is_not_idle_until_ssh_leaves(desk: Desk) -> None:
    ssh = Ssh(desk.laptop)
    # The loop keeps a processor busy until ssh is there.
    waits = "until [ -e here ]; do :; done; sleep 1000"
    with Shell(desk.laptop, "shell", "--idle-timeout", "6s", "--", "sh", "-c", waits) as shell:
        host = f"{shell.job}.grid"
        assert ssh("ssh", host, "touch here; sleep 9; echo alive") == b"alive\n"
        assert shell.finish() == 124


@pytest.mark.clocks("failures")
def test_a_colleagues_machine_and_a_revoked_one_are_refused(grid: Grid) -> None:
    founder = grid.home("lap").start("--no-work")
    station = grid.home("ws").start(founder.invite, slots=2)
    job = running(founder)
    host = f"{job}.grid"
    attempts = [
        ("ssh", host, "echo entered"),
        ("ssh", "-W", f"localhost:{free_port()}", host),
        ("scp", f"{host}:train.py", "stolen"),
    ]

    colleague = Ssh(joined(grid, founder, "boss", "--role", "admin"))
    refusal = b"only that owner's machines may enter"
    until(lambda: refusal in colleague.run(*attempts[0]).stderr, "the host answers")
    for words in attempts:
        done = colleague.run(*words)
        assert (done.returncode, done.stdout, refusal in done.stderr) == (255, b"", True)

    second = joined(grid, founder, "tablet", "--same-owner")
    tablet = Ssh(second)
    until(lambda: tablet.run(*attempts[0]).stdout == b"entered\n", "the owner gets in")
    with tablet.begun(host, "sleep 1000") as process:
        until(lambda: runs_sleep(station), "the command starts")
        second.will_fail()
        assert founder("revoke", "tablet").status == 0
        until(lambda: not runs_sleep(station), "the host closes the stream")
        assert process.wait(PATIENCE_S) == 255
    for words in attempts:
        done = tablet.run(*words)
        assert (done.returncode, done.stdout) == (255, b"")
    assert not (tablet.folder / "stolen").exists()
    release(founder, job)
