"""Tests what a shell's terminal takes over from the user's, and what it shows again."""

import os
import signal
import socket
import subprocess
import sys
import termios

import pytest
import trio

from grid.ipc import ports, terminal, terminal_modes
from grid.ipc.control_client import ControlError
from grid.platform import background, processes
from grid.worker.child.shell import replay, variables
from grid.worker.processes.shell_server import ShellServer

QUERIES = (
    "[6n [?6n [5n [?996n [c [0c [>c [>0c [=c Z [>q [>0q [?u [?4m [?2026$p [4$p [?1;1;0S [x [1$w "
    "[11t [13;2t [14t [16t [18t [21t [?1004h ]10;?\a ]11;?\x1b\\ ]4;1;?;2;?\a ]52;c;?\a "
    "]52;c;b2xk\a ]21;foreground=?\x1b\\ ]1337;ReportCellSize\a P$qm\x1b\\ P+q544e\x1b\\ "
    "_Gi=31,a=q;AAAA\x1b\\"
)
DRAWING = (
    "[1;31m [2J [12;1H [?1049h [?2004h [>1u [<u [u [>4;2m [>4n [3S [22;0t [8;24;80t [?25h "
    "]0;why;?\a ]8;;http://localhost/?a=?\x1b\\ ]11;#000000\a Pq#0~~\x1b\\ [?2048h"
)


@pytest.mark.parametrize("query", QUERIES.split())
def test_a_query_is_not_shown_again(query):
    sequence = b"\x1b" + query.encode()
    assert replay.without_queries(b"a%bb" % sequence) == b"a%bb" % bytes(len(sequence))


def test_all_else_is_shown_again():
    output = "".join(f"\x1b{each}café?" for each in DRAWING.split()).encode()
    assert replay.without_queries(output) == output


def test_an_ended_program_gets_no_report_of_the_size():
    assert replay.without_queries(b"\x1b[?2048h\x1b[?2048l") == bytes(8) + b"\x1b[?2048l"


def test_modes_travel_by_name():
    descriptors = _, home, _, job = *os.openpty(), *os.openpty()
    subprocess.run(
        ["stty", "iutf8", "-ixon", "erase", "^H", "susp", "undef"], stdin=home, check=True
    )
    modes = terminal_modes.read(home)
    assert [modes[name] for name in ("IUTF8", "IXON", "VERASE", "VSUSP")] == [1, 0, 8, -1]
    terminal_modes.apply(job, modes | {"VSTATUS": 20})
    assert termios.tcgetattr(job) == termios.tcgetattr(home)
    for fd in descriptors:
        os.close(fd)


@pytest.mark.parametrize(
    ("term", "known"),
    [("xterm-kitty", "xterm-kitty"), ("tmux", "tmux"), ("xterm-ghostty", "xterm-256color")],
)
def test_a_terminal_without_a_description_gets_a_common_one(term, known, tmp_path, monkeypatch):
    for name in "x/xterm-256color", "x/xterm-kitty", "74/tmux":
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    monkeypatch.setattr(variables, "TERMINFO_FOLDERS", [tmp_path])
    assert variables.known_term(term) == known


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize(
    ("action", "stdin", "is_found"),
    [
        ("signal.SIG_IGN", subprocess.PIPE, True),
        ("print", subprocess.DEVNULL, True),
        ("print", subprocess.PIPE, False),
        ("signal.SIG_DFL", subprocess.DEVNULL, False),
    ],
)
def test_a_program_under_nohup_may_have_its_own_handler(action, stdin, is_found):
    code = f"import signal; signal.signal(1, {action}); print(flush=True); signal.pause()"
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=stdin, stdout=subprocess.PIPE
    ) as child:
        child.stdout.readline()
        names = [*background.under_nohup([child.pid])]
        child.kill()
    assert bool(names) == is_found


@pytest.mark.skipif(not hasattr(os, "waitid"), reason="needs waitid")
def test_a_stopped_child_that_macos_reports_is_left_alone(monkeypatch):
    with subprocess.Popen(["sleep", "1000"]) as child:
        child.send_signal(signal.SIGSTOP)
        stopped = os.waitid(os.P_PID, child.pid, os.WSTOPPED | os.WNOWAIT)
        monkeypatch.setattr(processes, "_waitid", lambda *_: stopped)
        cleaned = []
        try:
            processes.reap(cleaned.append)
        finally:
            child.kill()
    assert child.pid not in cleaned


def test_on_macos_a_port_is_first_tried_on_all_addresses(monkeypatch):
    def bind(self, address):
        if not address[0]:
            raise OSError(ports.errno.EADDRINUSE, "Address already in use")

    monkeypatch.setattr(ports, "is_macos", lambda: True)
    monkeypatch.setattr(socket.socket, "bind", bind)
    with pytest.raises(ControlError, match="taken by another program"):
        ports.listen_on(8888, 8888)


async def test_a_socket_in_transit_stays_open_until_the_server_is_gone():
    server = ShellServer()

    async def connect():
        with pytest.raises(ConnectionResetError):
            await server.connect(0)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(connect)
        await trio.lowlevel.wait_readable(server.far_end)
        assert [end.fileno() >= 0 for end in server._in_transit] == [True]
        order, fds, _, _ = socket.recv_fds(server.far_end, terminal.ORDER.size, 1)
        os.close(*fds)
        assert terminal.ORDER.unpack(order) == (terminal.CONNECT, 0)
        server.close()
