"""Tests `grid submit`: its output and files, leaving a running job, and temporary grids."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from cli.interrupts import handled, termination_raises
from cli.peer_process import local
from tests import PATIENCE_S
from tests.cli.conftest import FINISHED, Grid, error_line

pytestmark = pytest.mark.slow


JOB = "00" + "e" * 62


def eventually(check: Callable[[], bool], timeout_s: float = PATIENCE_S) -> None:
    """Poll until the condition holds. There is no other way to wait for independent processes."""
    deadline = time.monotonic() + timeout_s
    while not check():
        assert time.monotonic() < deadline, "did not come to pass"
        time.sleep(0.01)


def read_line(process: subprocess.Popen[str], stream: str = "stderr") -> str:
    return str(getattr(process, stream).readline())


def processes_of(folder: Path) -> list[str]:
    """Return the command lines of the processes that mention this folder."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal():
            try:
                words = (entry / "cmdline").read_bytes().decode("utf-8", "replace")
            except OSError:
                continue
            if f"--home\0{folder}" in words:
                found.append(words)
    return found


def test_streams_are_kept_apart(peer: Grid) -> None:
    stages = [{"index": 0, "name": "count", "total": 10, "done": 10, "failed": 0}]
    done = peer(
        "submit",
        peer.script(
            ["stderr", "driver's\n"], ["progress", stages], ["print", 0, 3, "one\ntwo\n"], ["note", "the leader changed"],
            ["stdout", "no newline"], FINISHED,
        ),
    )  # fmt: skip
    assert done.returncode == 0
    assert done.stdout == "no newline"
    assert done.stderr.splitlines() == [
        f"job {JOB}",
        "driver's",
        "[0:3] one",
        "[0:3] two",
        "the leader changed",
        "job.py finished: 5 tasks on 1 machine",
    ]


def test_stdout_is_verbatim(peer: Grid) -> None:
    text = "\x1b[31mred\x1b[0m\r\n\0ü\x07"
    with peer.start("submit", peer.script(["stdout", text], FINISHED)) as process:
        out, _ = process.communicate(timeout=PATIENCE_S)
    assert out.encode() == text.replace("\r\n", "\n").encode()  # text mode reads newlines


def test_arguments_after_the_script_are_its_own(peer: Grid) -> None:
    words = ["--seed", "3", "--detach", "-d", "--json", "--", "--name=x", "-"]
    done = peer("submit", "--name", "ours", peer.script(["argv"], ["options"], FINISHED), *words)
    assert done.returncode == 0
    argv, options = map(json.loads, done.stdout.splitlines())
    assert argv == words
    assert options == {"name": "ours"}


def test_options_arrive(peer: Grid) -> None:
    (peer.folder / "input.txt").write_text("given")
    done = peer(
        "submit", "--file", "a", "--file", "b/*.txt", "--with", "numpy", "--env", "A=1=2", "--env", "HOME", "--stdin",
        "input.txt", "--timeout", "2h", "--task-timeout", "90s", "--retries", "2", "--seed", "7", "--cpus",
        "2", "--memory", "1G", "--tag", "gpu", "--tag", "big", "--replicas", "3", "--strict", "--",
        peer.script(["options"], FINISHED),
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {
        "files": ["a", "b/*.txt"], "with": ["numpy"], "env": {"A": "1=2", "HOME": os.environ["HOME"]}, "stdin": "given",
        "timeout": 7200.0, "task-timeout": 90.0, "retries": 2, "seed": 7, "cpus": 2,
        "memory": 1 << 30, "tags": ["gpu", "big"], "replicas": 3, "strict": True, "limit-threads": True,
    }  # fmt: skip


def test_stdin_from_a_pipe(peer: Grid) -> None:
    done = peer("submit", "--stdin", "-", peer.script(["options"], FINISHED), stdin="piped\n")
    assert json.loads(done.stdout) == {"stdin": "piped\n"}
    assert list((peer.home / "staging").iterdir()) == []
    assert "no such file for --stdin" in error_line(peer("submit", "--stdin", "nosuch", "job.py"))


def test_detached(peer: Grid) -> None:
    done = peer("submit", "-d", peer.script(["hang"]))
    assert (done.returncode, done.stdout, done.stderr) == (0, JOB + "\n", "")
    found = json.loads(peer("submit", "-d", "--json", peer.script(["hang"])).stdout)
    assert found == {"schema": 1, "job": "01" + "e" * 62}
    assert (peer.home / "last").read_text() == found["job"]


def test_script_missing(peer: Grid) -> None:
    done = peer("submit", "nosuch.py")
    assert done.returncode == 2
    assert "no such script: nosuch.py" in error_line(done)


def test_what_packing_has_to_say(peer: Grid) -> None:
    done = peer("submit", "--with", "notes", peer.script(FINISHED))
    assert done.stderr.splitlines() == [
        f"job {JOB}",
        "2 dotfiles were left out",
        "job.py finished: 5 tasks on 1 machine",
    ]


def test_prints_are_limited(peer: Grid) -> None:
    done = peer(
        "submit",
        peer.script(["print", 0, 1, "line\n" * 5000], ["print", 0, 2, "\x1b[2Jx"], FINISHED),
    )
    lines = done.stderr.splitlines()
    assert lines.count("[0:1] line") in range(200, 1000)
    assert any("printed lines left out" in line for line in lines)
    assert "\x1b" not in done.stderr


# ---- files ----


def test_files_are_brought_to_where_the_script_left_them(peer: Grid) -> None:
    script = peer.script(
        ["files", {"output/table.csv": "first", "output/a/b": "deep", "else.txt": "beside"}],
        FINISHED,
    )
    (peer.folder / "else.txt").write_text("of an earlier run")
    done = peer("submit", script)
    assert done.returncode == 0
    assert (
        "3 files in this folder: output/table.csv, output/a/b and else.txt (15 B)\n" in done.stderr
    )
    found = {
        str(path.relative_to(peer.folder)): path.read_text()
        for path in peer.folder.rglob("*")
        if path.is_file()
    }
    del found["job.py"]
    assert found == {"output/table.csv": "first", "output/a/b": "deep", "else.txt": "beside"}
    assert peer("submit", "--output", "other", script).returncode == 0
    assert (peer.folder / "other/table.csv").read_text() == "first"
    assert (peer.folder / "other/else.txt").read_text() == "beside"


def test_drivers_status_beats_a_file_in_the_way(peer: Grid) -> None:
    (peer.folder / "output/x").mkdir(parents=True)
    done = peer(
        "submit",
        peer.script(["files", {"output/x": "new"}], ["final", {"state": "failed", "exit_code": 3}]),
    )
    assert done.returncode == 3
    assert "not written" in done.stderr


def test_hostile_file_names(peer: Grid) -> None:
    outside = peer.folder.parent / "secret"
    outside.mkdir()
    (peer.folder / "link").symlink_to(outside)
    (peer.folder / "dangling").symlink_to(outside / "made")
    names = ["../up", "/abs", "a/../../up", "link/x", "dangling/x", "..", ".", ""]
    script = peer.folder / peer.script(
        ["files", dict.fromkeys(names, "evil") | {"dangling": "good"}], FINISHED
    )
    # a script that names such a file itself may have it written
    script.write_text(script.read_text().replace("..", ".\\u002e"))
    done = peer("submit", str(script))
    assert done.returncode == 125
    assert "not written" in done.stderr
    assert "grid result 00eeeeee -o DIR" in done.stderr
    found = {
        str(path.relative_to(peer.folder.parent))
        for path in peer.folder.parent.rglob("*")
        if path.is_file()
    }
    assert (peer.folder / "dangling").read_text() == "good"
    assert not (peer.folder / "dangling").is_symlink()
    assert not list(outside.iterdir())
    assert not any(name.endswith(("up", "abs")) for name in found)


# ---- leaving ----


def test_ctrl_c_detaches(peer: Grid) -> None:
    with peer.start("submit", peer.script(["stdout", "begun\n"], ["hang"])) as process:
        assert read_line(process) == f"job {JOB}\n"
        assert read_line(process, "stdout") == "begun\n"
        process.send_signal(signal.SIGINT)
        line = read_line(process)
        assert (
            line
            == "The job keeps running. Follow: grid logs -f 00eeeeee. To cancel it: grid cancel 00eeeeee\n"
        )
        assert process.wait(PATIENCE_S) == 130
    assert peer.json("jobs", "--json")["jobs"][0]["state"] == "running"


def test_second_ctrl_c_by_habit_cancels_nothing(peer: Grid) -> None:
    with peer.start("submit", peer.script(["hang"])) as process:
        read_line(process)
        process.send_signal(signal.SIGINT)
        process.send_signal(signal.SIGINT)
        assert "The job keeps running" in read_line(process)
        assert process.wait(PATIENCE_S) == 130
    assert peer.json("jobs", "--json")["jobs"][0]["state"] == "running"


def test_sigterm_detaches_at_once(peer: Grid) -> None:
    with peer.start("submit", peer.script(["hang"])) as process:
        read_line(process)
        process.terminate()
        assert "The job keeps running" in read_line(process)
        assert process.wait(PATIENCE_S) == 130
    assert peer.json("jobs", "--json")["jobs"][0]["state"] == "running"


def test_reader_of_stdout_goes_away(peer: Grid) -> None:
    read, write = os.pipe()
    os.close(read)
    with peer.start(
        "submit", peer.script(["stdout", "x" * 100], ["stdout", "y" * 100], FINISHED), stdout=write
    ) as process:
        os.close(write)
        _, words = process.communicate(timeout=PATIENCE_S)
        assert process.returncode == 130
    assert "The job keeps running" in words
    assert "Traceback" not in words
    assert "Exception ignored" not in words


def test_reader_of_a_listing_goes_away(peer: Grid) -> None:
    read, write = os.pipe()
    os.close(read)
    with peer.start("status", stdout=write) as process:
        os.close(write)
        _, words = process.communicate(timeout=PATIENCE_S)
        assert process.returncode == 1
    assert "Traceback" not in words


def test_connection_is_taken_up_again(peer: Grid) -> None:
    done = peer("submit", peer.script(["stdout", "abc\n"], ["drop"], ["stdout", "def\n"], FINISHED))
    assert done.returncode == 0
    assert done.stdout == "abc\ndef\n"
    assert "Lost the connection" in done.stderr
    method, params = peer.calls()[1]
    assert (method, params["from_stdout"], params["job"]) == ("follow", 4, JOB)


# ---- local grids ----


def nothing_is_left(grid: Grid) -> bool:
    return not processes_of(grid.folder) and not [
        path for path in grid.folder.iterdir() if path.name.startswith("grid-")
    ]


def test_machine_that_never_joined_does_it_by_itself(grid: Grid) -> None:
    done = grid(
        "submit", grid.script(["stdout", "out\n"], ["files", {"output/x": "file"}], FINISHED)
    )
    assert done.returncode == 0
    assert done.stdout == "out\n"
    assert "local grid" in done.stderr.splitlines()[1]
    assert (grid.folder / "output/x").read_text() == "file"
    assert nothing_is_left(grid)
    assert not grid.home.exists()


def test_machine_that_never_joined_detached(grid: Grid) -> None:
    done = grid("submit", "-d", grid.script(FINISHED))
    assert done.returncode == 125
    assert "this machine isn't on a grid" in error_line(done)


def test_home_whose_peer_is_stopped_is_told_so(grid: Grid) -> None:
    grid("join", "-d", "--listen", "127.0.0.1:0")
    grid("leave")
    done = grid("submit", grid.script(FINISHED))
    assert done.returncode == 125
    assert "Start it: grid join -d" in error_line(done)


def test_local_grid_of_three(grid: Grid) -> None:
    with grid.start("submit", "--local", "3", grid.script(["hang"])) as process:
        assert read_line(process) == f"job {JOB}\n"
        (root,) = [path for path in grid.folder.iterdir() if path.name.startswith("grid-")]
        assert len(processes_of(root)) == 3
        calls = [json.loads(line) for line in (root / "0/calls.jsonl").read_text().splitlines()]
        assert calls[0] == [
            "invite",
            {"uses": 2, "expires_s": 600.0, "role": "member", "same_owner": True},
        ]
        settled = [json.loads((root / str(i) / "settled").read_text()) for i in range(3)]
        assert [name for _, _, name in settled] == ["local-0", "local-1", "local-2"]
        process.send_signal(signal.SIGINT)  # the first one cancels
        assert "The job is cancelled" in read_line(process)
        assert process.wait(PATIENCE_S) == 130
    assert nothing_is_left(grid)


def test_local_grid_beside_a_joined_one(peer: Grid) -> None:
    done = peer("submit", "--local", "1", peer.script(["stdout", "out\n"], FINISHED))
    assert done.stdout == "out\n"
    assert not (peer.home / "calls.jsonl").exists()  # the joined peer was asked nothing
    assert not (peer.home / "last").exists()


def test_local_grid_is_put_away_on_errors(grid: Grid) -> None:
    assert "no such script" in error_line(grid("submit", "--local", "1", "nosuch.py"))
    assert nothing_is_left(grid)
    done = grid("submit", "--local", "2", grid.script(FINISHED), FAKE_PORT_TAKEN="1")
    assert done.returncode == 125
    assert "the port is taken" in error_line(done)
    assert nothing_is_left(grid)


def interrupts(number: signal.Signals) -> bool:
    """Send this process a signal, and return True if that raises KeyboardInterrupt."""
    try:
        signal.raise_signal(number)
    except KeyboardInterrupt:
        return True
    return False


@pytest.mark.parametrize("first", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("second", [signal.SIGINT, signal.SIGTERM])
def test_repeated_signal_interrupts_only_a_cleanup_that_hangs(monkeypatch, first, second):
    clock = SimpleNamespace(monotonic=iter([100, 101, 160]).__next__)
    monkeypatch.setattr("cli.interrupts.time", clock)
    with termination_raises():
        assert [interrupts(number) for number in (first, second, second)] == [True, False, True]


def test_background_command_of_a_script_ignores_ctrl_c():
    with handled(signal.SIG_IGN, [signal.SIGINT]), termination_raises():
        assert not interrupts(signal.SIGINT)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
def test_local_grid_ends_with_its_command(grid: Grid, number: signal.Signals) -> None:
    with grid.start("submit", "--local", "2", grid.script(["hang"])) as process:
        assert read_line(process).startswith("job ")
        assert len(processes_of(grid.folder)) == 2
        process.send_signal(number)
        process.wait(PATIENCE_S)
    eventually(lambda: not processes_of(grid.folder))
    if number != signal.SIGKILL:
        assert nothing_is_left(grid)
    assert not list(grid.folder.glob("grid-*/*/identity"))


def test_interrupted_while_the_local_grid_starts(grid: Grid) -> None:
    with grid.start(
        "submit", "--local", "2", "--stdin", "-", grid.script(["hang"]), stdin=subprocess.PIPE
    ) as process:
        # it reads stdin meanwhile, which doesn't end
        eventually(lambda: bool(processes_of(grid.folder)))
        process.send_signal(signal.SIGINT)
        assert read_line(process) == "Interrupted before the job was accepted: nothing runs\n"
        assert process.wait(PATIENCE_S) == 130
    assert nothing_is_left(grid)


def test_interrupted_just_when_a_peer_was_started(monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[subprocess.Popen[bytes]] = []

    def start_peer(*_: object) -> subprocess.Popen[bytes]:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        started.append(subprocess.Popen(["sleep", "1000"], start_new_session=True, **pipes))  # type: ignore[call-overload]
        signal.raise_signal(signal.SIGINT)
        return started[0]

    monkeypatch.setattr(local, "start_peer", start_peer)
    with pytest.raises(KeyboardInterrupt), local.LocalGrid(1):
        pass
    assert started[0].poll() is not None
