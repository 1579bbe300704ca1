"""Tests that colour, progress lines and live views appear on a terminal, and nowhere else."""

from __future__ import annotations

import codecs
import contextlib
import io
import os
import pty
import re
import select
import signal
import subprocess
import sys
import termios
import time
from collections.abc import Callable, Iterator

import pytest
from rich.cells import cell_len

from cli.commands.status import Rate
from cli.display.console import Console, render
from cli.display.jobs import job_cells
from cli.display.overview import overview, plain_machines
from cli.display.progress import Prints, Progress
from cli.display.text import clean, files_line, table, wrap_line
from grid.ipc.answers.jobs import JobRow
from grid.ipc.answers.status import Status
from grid.ipc.control_client import ControlError, typed
from grid.ipc.phrases import bar, format_duration, format_size
from tests import PATIENCE_S
from tests.cli.conftest import FINISHED, PROGRAM, Grid

pytestmark = pytest.mark.slow


COLOUR = re.compile(r"\x1b\[[0-9;]*m")


class Terminal:
    """The program with a pseudo-terminal as stdin, stdout and stderr."""

    def __init__(self, grid: Grid, *words: str, **environment: str) -> None:
        self._master, slave = pty.openpty()
        self.process = subprocess.Popen(
            [*PROGRAM, *words],
            stdin=slave, stdout=slave, stderr=slave, cwd=grid.folder, start_new_session=True,
            env=grid.environment | {"COLUMNS": "120", "LINES": "40"} | environment,
        )  # fmt: skip
        os.close(slave)
        self.text = ""
        # A read may end in the middle of a character.
        self._decode = codecs.getincrementaldecoder("utf-8")().decode

    def read_until(self, pattern: str, timeout_s: float = PATIENCE_S) -> str:
        """Read until the pattern was shown; returns all text so far."""
        deadline = time.monotonic() + timeout_s
        while not re.search(pattern, self.text):
            assert select.select([self._master], [], [], max(deadline - time.monotonic(), 0))[0], (
                self.text
            )
            self.text += self._decode(os.read(self._master, 65536))
        return self.text

    def read_all(self, timeout_s: float = PATIENCE_S) -> str:
        """Read to the end."""
        with contextlib.suppress(OSError):  # EIO: the last holder of the terminal is gone
            while select.select([self._master], [], [], timeout_s)[0]:
                self.text += self._decode(os.read(self._master, 65536))
        assert self.process.wait(timeout_s) is not None
        return self.text

    def type(self, keys: bytes) -> None:
        os.write(self._master, keys)

    @property
    def is_cooked(self) -> bool:
        """True if the terminal echoes keys and collects them into lines, as it did at first."""
        usual = termios.ECHO | termios.ICANON
        return bool(termios.tcgetattr(self._master)[3] & usual == usual)

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        os.close(self._master)


@pytest.fixture
def terminal(peer: Grid) -> Iterator[Callable[..., Terminal]]:
    opened: list[Terminal] = []

    def start(*words: str, **environment: str) -> Terminal:
        opened.append(Terminal(peer, *words, **environment))
        return opened[-1]

    yield start
    for each in opened:
        each.close()


def test_colour_on_a_terminal_unless_told_otherwise(terminal: Callable[..., Terminal]) -> None:
    assert COLOUR.search(terminal("status").read_all())
    assert not COLOUR.search(terminal("status", NO_COLOR="1").read_all())
    assert not COLOUR.search(terminal("status", TERM="dumb").read_all())


def test_hostile_names_stay_text(terminal: Callable[..., Terminal]) -> None:
    text = terminal("status").read_all()
    assert "evilname" in text
    assert "\x1b]0;" not in text


def test_long_and_wide_names_break_no_table() -> None:
    rows = [["n" * 200, "finished"], ["名前", "failed"]]
    whole = [render(line, io.StringIO()) for line in table(["name", "state"], rows)]
    assert whole[1] == "n" * 200 + "  finished"
    _, first, second = (render(line, io.StringIO()) for line in table(["name", "state"], rows, 40))
    assert first == "n" * 29 + "…  finished"
    assert second == "名前" + " " * 26 + "  failed"  # each character takes two columns


def test_help_fits_on_one_screen(terminal: Callable[..., Terminal]) -> None:
    brief, full = (terminal(option).read_all() for option in ("--help", "--help-all"))
    assert len(brief.splitlines()) < 24
    assert "submit" in brief
    assert "help-all" in re.sub(r"\x1b\[[0-9;]*m", "", brief)
    assert ("fsck" in brief, "fsck" in full) == (False, True)


def test_watch(terminal: Callable[..., Terminal]) -> None:
    screen = terminal("status", "--watch")
    screen.read_until("2 of 8 cores busy")
    os.killpg(screen.process.pid, signal.SIGINT)
    text = screen.read_all()
    assert screen.process.returncode == 0
    assert text.count("\x1b[?1049h") == text.count("\x1b[?1049l") == 1


@pytest.mark.parametrize("ending", ["q", "q in JSON", "SIGINT", "SIGTERM", "error"])
def test_watch_restores_the_terminal(
    peer: Grid, terminal: Callable[..., Terminal], ending: str
) -> None:
    screen = terminal("status", "--watch", *["--json"] * ("JSON" in ending))
    screen.read_until("q closes this view|schema")
    assert not screen.is_cooked
    if ending.startswith("q"):
        screen.type(b"xq")
    elif ending == "error":
        peer("leave")
    else:
        screen.process.send_signal(signal.Signals[ending])
    text = screen.read_all()
    assert screen.process.returncode == (3 if ending == "error" else 0)
    assert screen.is_cooked
    assert text.count("\x1b[?1049h") == text.count("\x1b[?1049l")


def test_watch_leaves_other_processes_input_alone() -> None:
    program = """
import fcntl, os, termios
from cli.display.keys import closed_by_q

def watch():
    with closed_by_q() as sleep:
        sleep(0.01)

fcntl.ioctl(0, termios.TIOCSCTTY)
terminal = os.dup(0)
if (child := os.fork()) == 0:
    os.setpgid(0, 0)  # This puts the child into the background.
    watch()
    os._exit(0)
assert os.waitpid(child, os.WUNTRACED)[1] == 0
pipe, writer = os.pipe()
os.write(writer, b"q")
os.dup2(pipe, 0)
watch()
os.dup2(terminal, 0)
os.dup2(writer, 1)
watch()
assert (os.read(pipe, 9), os.read(terminal, 9)) == (b"q", b"q\\n")
"""
    master, slave = pty.openpty()
    with open(master, "wb", buffering=0) as keyboard, open(slave, "rb") as tty:
        keyboard.write(b"q\n")
        subprocess.run(
            [sys.executable, "-c", program],
            stdin=tty, stdout=tty, start_new_session=True, timeout=PATIENCE_S, check=True,
        )  # fmt: skip


def test_line_breaks_in_messages_become_indented_lines(capsys: pytest.CaptureFixture[str]) -> None:
    line = [("lap: ", "dim"), ("uv failed:\r\nno wheel\n", ""), (".", "")]
    Console().lines([line])
    Console().say_line(line)
    assert tuple(capsys.readouterr()) == ("lap: uv failed:\n  no wheel.\n",) * 2


def test_progress_numbers_only_stages_of_the_same_function(
    capsys: pytest.CaptureFixture[str],
) -> None:
    clock = [0.0]
    progress = Progress(lambda: clock[0])
    for done in (0, 1):
        stages = [
            {"index": index, "name": name, "total": 1, "done": done, "failed": 0}
            for index, name in enumerate(["slots", "step", "step"])
        ]
        progress.take("progress", {"stages": stages})
        clock[0] += 2
    names = [line.partition("  1 task")[0] for line in capsys.readouterr().err.splitlines()]
    assert names == ["slots", "step (stage 1)", "step (stage 2)"]


def test_progress_moves_and_goes(peer: Grid, terminal: Callable[..., Terminal]) -> None:
    def stage(done: int) -> list[object]:
        return ["progress", [{"index": 0, "name": "count", "total": 10, "done": done, "failed": 0}]]

    script = peer.script(
        stage(0),
        ["stdout", "half a line"],
        ["stdout", " is whole\n"],
        stage(5),
        stage(10),
        FINISHED,
    )
    text = terminal("submit", script).read_all()
    assert "half a line is whole\r\n" in text
    assert "░" in text
    text = COLOUR.sub("", text)
    assert "count  ░" in text
    assert "job.py finished: 5 tasks on 1 machine" in text
    erased = re.sub(r"[^\n]*\n\x1b\[1A\x1b\[\?7h\r\x1b\[J", "", text)
    assert "░" not in erased


def test_ctrl_c_on_a_terminal_stops_a_local_grid_once(grid: Grid) -> None:
    terminal = Terminal(grid, "submit", "--local", "2", grid.script(["hang"]))
    try:
        terminal.read_until("running \\(00ee")
        os.killpg(terminal.process.pid, signal.SIGINT)
        text = terminal.read_all()
        assert terminal.process.returncode == 130
        assert "The job is cancelled" in text
        assert "Traceback" not in text
    finally:
        terminal.close()


def test_join_shows_a_live_view(grid: Grid) -> None:
    terminal = Terminal(grid, "join", "--listen", "127.0.0.1:0")
    try:
        terminal.read_until("grid join -d - <<<grid1fakeinvite")
        terminal.read_until("ours \\(this\\)")
        os.killpg(terminal.process.pid, signal.SIGINT)
        text = terminal.read_all()
        assert terminal.process.returncode == 0
        assert "evilname" in text
        assert "\x1b]0;" not in text
    finally:
        terminal.close()


# ---- parts ----


def test_clean() -> None:
    assert clean("\x1b[31mred\x1b[0m \x1b]0;title\x07x\ty\r\nz\x9b") == "red x y��z�"


def test_formats() -> None:
    assert [format_duration(s) for s in (0.44, 12.9, 185, 7620, 360000)] == [
        "0.4s",
        "12s",
        "3m 05s",
        "2h 07m",
        "4d 4h",
    ]
    assert [format_size(n) for n in (512, 4096, 1610612736)] == ["512 B", "4.0 KiB", "1.5 GiB"]
    assert [bar(part, 100, 4) for part in (0, 1, 50, 99, 100, 200)] == [
        "░░░░",
        "█░░░",
        "██░░",
        "███░",
        "████",
        "████",
    ]


def progress_event(**changes: object) -> dict[str, object]:
    return {
        "stages": [{"index": 0, "name": "f", "total": 5, "done": 5, "failed": 0, **changes}],
        "peers": 3,
    }


def test_open_stage_is_not_done_when_it_has_caught_up(capsys: pytest.CaptureFixture[str]) -> None:
    clock = iter(range(100))
    progress = Progress(now=lambda: float(next(clock)))
    progress.take("progress", progress_event(open=True))
    assert capsys.readouterr().err == ""
    progress.take("progress", progress_event())
    progress.take("progress", progress_event())
    assert capsys.readouterr().err == "f  5 tasks  in 1.0s\n"


def test_running_stage_says_so_now_and_then_in_a_file(capsys: pytest.CaptureFixture[str]) -> None:
    now_s = 0.0
    progress = Progress(now=lambda: now_s)
    for now_s in range(35):
        progress.take("progress", progress_event(total=100, done=now_s, failed=1, left_s=70))
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == 3
    assert lines[-1].endswith("30/100  1.0/s  1m 10s left  1 failed")


def test_new_estimates_alone_add_no_lines_to_a_file(capsys: pytest.CaptureFixture[str]) -> None:
    now_s = 0.0
    progress = Progress(now=lambda: now_s)
    for now_s in range(35):
        progress.take("progress", progress_event(total=9, left_s=100 - now_s))
    assert capsys.readouterr().err.count("\n") == 1


def test_reason_to_wait_is_told_once_in_a_file(capsys: pytest.CaptureFixture[str]) -> None:
    now_s = 0.0
    progress = Progress(now=lambda: now_s)
    for now_s in range(25):
        progress.take(
            "waiting",
            {
                "text": "1 task needs a machine that joined with --tag gpu",
                "code": "no-tag",
                "for_s": now_s,
            },
        )
    assert capsys.readouterr().err == "1 task needs a machine that joined with --tag gpu … 10s\n"


@pytest.mark.parametrize(
    ("name", "event"),
    [
        ("waiting", {"text": "the script itself is running", "code": "driver", "for_s": 2}),
        ("progress", progress_event(total=0, done=0, open=True)),
        ("progress", progress_event(open=True)),
        ("progress", progress_event(total=1, done=1)),
    ],
    ids=["plain script", "no task yet", "caught up", "only task"],
)
def test_file_gets_no_line_without_news(capsys, name, event) -> None:
    clock = iter(range(0, 1000, 20))
    progress = Progress(now=lambda: next(clock))
    progress.take("progress", progress_event(total=1, done=1, open=True))
    progress.take(name, event)
    assert capsys.readouterr().err == ""


def test_progress_bar_of_a_task_gives_no_empty_lines(capsys) -> None:
    Prints("abcdef0123").show(1, 2, b"\n\r1/2\r   \r2/2\n")
    assert capsys.readouterr().err == "[1:2] 1/2\n[1:2] 2/2\n"


@pytest.mark.parametrize("is_shared", [True, False])
def test_notice_does_not_continue_a_line_of_stdout(tmp_path, monkeypatch, is_shared) -> None:
    out, err = tmp_path / "out", tmp_path / ("out" if is_shared else "err")
    with out.open("a") as stdout, err.open("a") as stderr, monkeypatch.context() as patch:
        patch.setattr("sys.stdout", stdout)
        patch.setattr("sys.stderr", stderr)
        console = Console()
        console.raw(b"a")
        console.raw_stderr(b"grid: one\n")
        console.raw(b"b")
        console.say("two")
    expected = ("a\ngrid: one\nb\ntwo\n",) * 2 if is_shared else ("ab", "grid: one\ntwo\n")
    assert (out.read_text(), err.read_text()) == expected


def test_words_begin_a_line_of_their_own_in_a_file(capfd: pytest.CaptureFixture[str]) -> None:
    console = Console()
    console.raw_stderr(b"\r1/2")
    console.say("stage 0")
    console.raw_stderr(b"\r2/2\n")
    console.say("stage 1")
    assert capfd.readouterr().err == "\r1/2\nstage 0\n\r2/2\nstage 1\n"


def test_prints_left_out_are_counted(capsys: pytest.CaptureFixture[str]) -> None:
    now_s = 0.0
    prints = Prints("abcdef0123", now=lambda: now_s)
    prints.show(1, 2, b"x\n" * 210)
    now_s = 1.0
    prints.show(1, 3, b"y\n")
    prints.close()
    lines = capsys.readouterr().err.splitlines()
    assert (
        lines[200]
        == "… 10 printed lines left out. To see all output of a task: grid logs abcdef01 --task STAGE:INDEX"
    )
    assert lines[201:] == ["[1:3] y"]


def test_stdout_of_many_short_tasks_is_not_copied(capsys: pytest.CaptureFixture[str]) -> None:
    now_s = 0.0
    prints = Prints("abcdef0123", now=lambda: now_s)
    for index in range(3000):
        now_s = index / 100
        prints.show_copy(0, index, b"short\n")
    prints.show(0, 2999, b"a warning\n")
    prints.show_copy(0, 0, b"still running\n")
    now_s += 60
    prints.show_copy(1, 0, b"after the rush\n")
    prints.close()
    assert capsys.readouterr().err.splitlines() == [
        *(f"[0:{index}] short" for index in range(20)),
        "[0:2999] a warning",
        "[0:0] still running",
        "[1:0] after the rush",
    ]


def test_total_that_may_still_grow_has_a_plus(capsys: pytest.CaptureFixture[str]) -> None:
    now_s = 0.0
    progress = Progress(now=lambda: now_s)
    now_s = 10.0
    progress.take("progress", progress_event(total=9, open=True))
    assert capsys.readouterr().err.endswith("  5/9+\n")
    row = JobRow(id="a", name="f", state="running", leader="", submitted_s=0, total=9, open=True)
    assert job_cells(row, 80, {})["done"] == "0/9+"


def test_throughput_is_measured_between_looks() -> None:
    rate = Rate()
    for second in range(1, 4):
        per_s = rate.update(status_of(jobs=[job(1, done=second * second * 100)]), float(second))
    assert per_s == 400.0


def status_of(**keys: object) -> Status:
    return typed(Status, {"grid": "", "self": "", **keys})


def machine(number: int, **more: object) -> dict[str, object]:
    found = {
        "id": f"{number:040x}",
        "name": f"ws{number:02}.physics.uni.edu",
        "state": "alive",
        "owner_name": "ana@desk",
    }
    return {**found, "address": "10.0.0.1:4743", "slots": {"total": 8, "busy": number % 9}, **more}


def job(number: int, **more: object) -> dict[str, object]:
    found = {
        "id": f"{number:064x}",
        "name": f"job{number}.py",
        "state": "finished",
        "leader": "",
        "done": 12_000,
        "total": 12_000,
    }
    return {
        **found,
        "submitted_s": 1e9 + number,
        "ended_s": 1e9 + number,
        "machines": ["ws01"],
        **more,
    }


@pytest.mark.parametrize("size", [(80, 24), (200, 50), (60, 16), (40, 10)])
@pytest.mark.parametrize("machines", [1, 4, 50, 1000])
@pytest.mark.parametrize("jobs", [0, 1, 1000])
def test_view_fits_any_terminal(size: tuple[int, int], machines: int, jobs: int) -> None:
    running = job(
        0,
        name="a_long_name_for_a_running_job_v2.py",
        state="running",
        done=219,
        total=500,
        open=False,
    )
    gone = machine(machines, state="gone", gone_s=20.0, slots={"total": 0, "busy": 0})
    status = status_of(
        self=f"{0:040x}",
        peers=[*map(machine, range(machines)), gone],
        jobs=[running, *map(job, range(1, jobs))][:jobs],
        news=[{"at_s": 1e9, "text": "lap is gone; ws1 now leads pi.py (81/500)"}] * 9,
    )
    lines = [
        "".join(text for text, _ in line)
        for line in overview(status, *size, rate=8.0, footer="Ctrl-C closes this view")
    ]
    assert len(lines) <= size[1]
    assert max(cell_len(line.rstrip()) for line in lines[1:]) <= size[0]
    text = "\n".join(lines)
    assert f"{machines:,} machine" in text
    assert "ws00 (this)" in text
    if jobs:
        assert "219/500" in text
    if machines <= 50 and size[0] >= 80:
        assert "gone" in text
    if machines == 50 and size == (200, 50):
        assert all(f"ws{number:02}" in text for number in range(50))


def test_words_on_a_terminal_are_broken_at_spaces() -> None:
    def wrapped(*line: tuple[str, str], width: int = 20) -> list[str]:
        return ["".join(text for text, _ in part).rstrip() for part in wrap_line(list(line), width)]

    assert wrapped(("short", "")) == ["short"]
    assert wrapped(("", "")) == [""]
    assert wrapped(("error:", "red"), (" you can close this machine", "")) == [
        "error: you can close",
        "this machine",
    ]
    assert wrapped(("2 files", "green"), (": a.png and b.png", ""), width=10) == [
        "2 files:",
        "a.png and",
        "b.png",
    ]
    assert wrapped(("  Follow it: grid logs -f 831a6ffd", "")) == [
        "  Follow it:",
        "grid logs -f 831a6ffd",
    ]
    for command in (f"grid join {'x' * 50}", f"  grid join {'x' * 50}"):
        assert wrapped((command, "")) == [command]
    assert wrapped(("漢字漢字 漢字漢字漢字漢字", "")) == ["漢字漢字", "漢字漢字漢字漢字"]


def test_machine_that_left_is_not_shown_as_lost() -> None:
    status = status_of(
        peers=[machine(1, state="gone", gone_s=60.0, left=left) for left in (True, False)]
    )
    notes = [line[-1][0] for line in plain_machines(status)[1:]]
    assert [note.split()[0] for note in notes] == ["left", "away"]


def test_resting_machine_shows_the_cores_of_the_tasks_that_it_lets_finish() -> None:
    status = status_of(
        peers=[machine(1, slots={"total": 0, "busy": 2}, idle_because="rests: paused")]
    )
    assert "2/2" in "".join(text for text, _ in plain_machines(status)[1])


def test_owners_of_one_name_are_told_apart() -> None:
    peers = [
        machine(1, owner="a" * 40),
        machine(2, owner="b" * 40),
        *[machine(3, owner="c" * 40, owner_name="bo")] * 2,
    ]
    words = {text.strip() for line in plain_machines(status_of(peers=peers)) for text, _ in line}
    assert {"ana/aaaaaaaa", "ana/bbbbbbbb", "bo"} <= words


def test_job_is_called_by_its_id_where_names_repeat() -> None:
    same = [job(number, name="pi.py", files=2) for number in (1, 2)]
    text = "\n".join(
        "".join(text for text, _ in line)
        for line in overview(status_of(peers=[], jobs=same), 100, 24)
    )
    assert "grid result 00000000 -o pi.py-00000000" in text
    assert "pi.py  00000000" in text


def test_names_move_no_cursor_and_are_no_markup(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    name = "[red]a\x1b[2Jb\rc\x08\x9b1A\udce9"
    monkeypatch.setattr("cli.display.console.is_terminal", lambda stream: True)
    peer = machine(1, name=name, state=name, address=name, owner_name=name, idle_because=name)
    status = status_of(
        peers=[peer],
        jobs=[job(1, name=name, state=name, machines=[name])],
        news=[{"at_s": 1, "text": name}],
    )
    console = Console()
    console.lines(overview(status, 200, 40, footer=name))
    console.say(name, "dim")
    console.live([[(name, "")]])
    console.fail(ControlError(name, name, name))
    shown = "".join(capsys.readouterr())
    assert shown.count("[red]a") > 8
    assert not re.search(
        r"[\x00-\x09\x0b-\x1f\x7f-\x9f]", re.sub(r"\r\x1b\[J|\x1b\[(1A|\?7[hl]|\d*m)", "", shown)
    )


def test_wide_names_keep_the_moving_lines_on_one_line_each(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cli.display.console.is_terminal", lambda stream: True)
    monkeypatch.setenv("COLUMNS", "11")
    Console().live([[("計算計算計算計算", "")], [("e\u0301" * 20, "")], [("x" * 20, "")]])
    drawn = capsys.readouterr().err.removeprefix("\x1b[?7l").removesuffix("\x1b[3A\x1b[?7h")
    assert drawn.splitlines() == ["計算計算…", "e\u0301" * 9 + "…", "x" * 9 + "…"]


def test_status_shows_offers_and_the_whole_reason_for_a_rest_in_80_columns() -> None:
    plain = {"tags": [], "gpus": [], "memory_bytes": 16 << 30, "link": "direct"}
    card = {"id": "0", "name": "NVIDIA GeForce RTX 4090", "memory_bytes": 24 << 30}
    why = "works only from 19:00 to 07:00, and somebody is using it"
    large = plain | {"tags": ["big", "ssd"], "gpus": [card] * 2, "gpus_busy": 0.5}
    status = status_of(
        peers=[machine(1, **plain), machine(2, **large, idle_because=why), machine(3)],
        jobs=[job(1, state="running", priority=5, gpus=0.5)],
    )

    def words(lines: list[list[tuple[str, str]]]) -> list[str]:
        return [" ".join("".join(text for text, _ in line).split()) for line in lines]

    *_, running, _, titles, first, second, old, reason = words(overview(status, 80, 24))
    assert running.endswith("ws01 (priority 5, 0.5 GPUs per task)")
    assert titles == "machine cores memory gpus tags"
    assert first.endswith("1/8 16G")
    assert "2/8 16G 0.5/2 big,ssd works only" in second
    assert old.endswith("3/8 ? ? ?")
    assert reason == f"ws02: {why}"
    assert f"0.5/2 RTX 4090 24G big,ssd {why}" in words(plain_machines(status))[2]
    titles = words(overview(status_of(peers=[machine(1, **plain)]), 80, 24))[2]
    assert titles == "machine cores memory link"


def test_results_are_named_before_backups_and_hidden_files() -> None:
    _, (names, _) = files_line([".a", "a.~1~", "b/.c", "../d", "e"], 0)
    assert names.startswith(": ../d, e ")
