"""Tests what `grid add` refuses, and how it deals with `ssh`. Shell scripts imitate that."""

from __future__ import annotations

import fcntl
import io
import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from cli.adding import agent, bootstrap, session
from cli.main import main
from grid.ipc.control_client import ControlError

pytestmark = pytest.mark.slow


LOGIN = 'for command; do :; done; exec /bin/sh -c "$command"'
"""Runs the last argument as sshd does."""


@pytest.fixture
def ssh(tmp_path, monkeypatch):
    """A function that puts a script on PATH as `ssh`. It records its arguments in `arguments`."""
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("GRID_HOME", str(tmp_path / "home"))

    def write(script: str) -> None:
        text = f'#!/bin/sh\nprintf "%s\\n" "$@" > {tmp_path}/arguments\n{script}\n'
        (tmp_path / "ssh").write_text(text)
        (tmp_path / "ssh").chmod(0o755)

    return write


def failure(answer=None, python=None) -> ControlError:
    with pytest.raises(ControlError) as caught:
        session.converse("ws1", python, answer)
    return caught.value


@pytest.mark.parametrize(
    "words",
    [
        *(["ws1", "--", host] for host in ("-oProxyCommand=x", "a b", "", "a;b", "a@", "a\nb")),
        ["ws1,ws2"],
        ["hosts/list.txt"],
        [],
        ["ws1", "--hours", "evening"],
        ["ws1", "--memory", "much"],
        ["ws1", "--python", "a'b"],
        ["ws1", "ws2", "--name", "same"],
    ],
)
def test_bad_line_is_refused_before_any_host_is_contacted(words, ssh, tmp_path, capsys):
    ssh("exit 255")
    assert main(["add", *words]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("error: ")
    assert not (tmp_path / "arguments").exists()


@pytest.mark.parametrize(
    "host", ["ws1", "ada@ws-2.example.org", "10.0.0.2", "::1", "ssh://a@b:2222", "\ufeffws1\r"]
)
def test_any_destination_of_ssh_is_accepted_but_needs_a_peer_here(host, ssh, tmp_path):
    ssh("exit 255")
    assert main(["add", host]) == 3
    assert not (tmp_path / "arguments").exists()


def test_reason_of_ssh_is_passed_on_and_no_check_of_host_keys_is_weakened(ssh, tmp_path):
    ssh("echo a banner >&2; echo Host key verification failed. >&2; exit 255")
    error = failure()
    assert (error.code, error.message) == ("ssh", "Host key verification failed.")
    assert "ssh ws1 true" in error.hint
    *options, dashes, host, _ = (tmp_path / "arguments").read_text().splitlines()
    assert (dashes, host) == ("--", "ws1")
    assert not [each for each in options if "host" in each.lower()]


def test_silent_host_is_given_up(ssh, monkeypatch):
    ssh("read line")
    monkeypatch.setattr(session, "CONNECT_S", 0.01)
    monkeypatch.setattr(session, "CONNECT_ASKED_S", 0.01)
    assert failure().code == "silent"


def test_host_whose_python_does_not_fit_is_told_so_despite_a_talkative_shell(ssh, tmp_path):
    (tmp_path / "old").write_text("#!/bin/sh\nexit 1\n")
    (tmp_path / "old").chmod(0o755)
    ssh(f"printf 'Welcome \\377\\nno end of line'; {LOGIN}")
    assert failure(python=str(tmp_path / "old")).code == "no-python"


def test_wrapper_may_read_stdin_although_ssh_makes_stdout_non_blocking(ssh):
    check = "import os; os.set_blocking(1, False); exit(str(os.get_blocking(0)))"
    ssh(f"exec {sys.executable} -I -c '{check}'")
    assert failure().message == "True"


def test_installation_that_another_command_finished_first_is_kept(tmp_path):
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as tar:
        tar.addfile(tarfile.TarInfo("bin/uv"))
    bootstrap.install(tmp_path / "release", packed.getvalue())
    (tmp_path / "release/first").touch()
    bootstrap.install(tmp_path / "release", packed.getvalue())
    assert list(tmp_path.glob("*/first")) == [each / "first" for each in tmp_path.iterdir()]


def test_agents_of_one_host_take_turns(tmp_path, monkeypatch, capfd):
    def enrol():
        with pytest.raises(BlockingIOError):
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return "current"

    other = os.open(tmp_path, os.O_RDONLY)
    monkeypatch.setattr(agent, "OWN", tmp_path / "release")
    monkeypatch.setattr(agent, "_enrol", enrol)
    agent.main()
    os.close(other)
    assert "current" in capfd.readouterr().out


def test_host_keeps_its_python_while_that_works_and_no_other_is_named(tmp_path):
    def chosen(python=None):
        line = ["/bin/sh", "-c", session.remote_command(python)]
        env = {"HOME": str(home), "PATH": f"{tmp_path}:/usr/bin:/bin"}
        return subprocess.check_output(line, env=env, input=b"").decode().split()[-1]

    def write(path, name, version):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f'#!/bin/sh\necho {name}; [ $# = 3 ] || echo "$*" | grep -q {version}\n')
        path.chmod(0o755)

    home, own = tmp_path / "my home", f"3{sys.version_info.minor}"
    remembered = home / ".local/share/peergrid/machines" / os.uname().nodename / "bin/python"
    write(tmp_path / "python3.14", "found", own)
    write(remembered, "remembered", "312" if own == "311" else "311")
    assert (chosen(), chosen("python3.14")) == ("remembered", "found")
    write(remembered, "unsupported", "310")
    assert chosen() == "found"


def test_command_has_nothing_that_tcsh_or_fish_reads_differently():
    command = session.remote_command(None)
    assert command.count("'") == 2
    assert not {*"\\!\n"} & {*command}


def test_host_without_room_keeps_nothing_of_the_installation(ssh, tmp_path):
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as tar:
        entry = tarfile.TarInfo("large")
        entry.size = 1 << 20
        tar.addfile(entry, io.BytesIO(bytes(entry.size)))
    answers = {
        "release": b'"0123"\n',
        "size": b"%d\n" % packed.tell(),
        "archive": packed.getvalue(),
    }
    ssh(f"ulimit -f 200; {LOGIN}")
    error = failure(lambda step, facts: answers[step], sys.executable)
    assert (error.code, error.message.rpartition(": ")[2]) == ("no-room", "File too large")
    assert list(Path(tmp_path, ".local/share/peergrid/releases").iterdir()) == []
