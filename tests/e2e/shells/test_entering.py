"""`grid shell JOB` enters a job that runs on another machine."""

from __future__ import annotations

import random
import signal
import subprocess
from subprocess import DEVNULL, PIPE

import psutil
import pytest

from tests.e2e.grids import until
from tests.e2e.shells.desks import WAITS, Desk, Shell, piped, release, running
from tests.program import PROGRAM

pytestmark = pytest.mark.slow

FULL_SCREEN = """
import curses

def main(screen):
    key = ""
    while key != "q":
        screen.erase()
        screen.addstr(5, 10, "%d by %d, after %s." % (*screen.getmaxyx(), key))
        key = screen.getkey()

curses.wrapper(main)
"""
KINDS = {"script": (), "resumable": ("--resumable",)}


@pytest.mark.parametrize("kind", KINDS)
def test_bash_has_the_jobs_folder_and_variables_and_a_real_terminal(desk: Desk, kind: str) -> None:
    laptop = desk.laptop
    laptop.script(FULL_SCREEN, "screen.py")
    job = running(laptop, *KINDS[kind], "--env", "COLOUR=teal", "--file", "screen.py")
    with Shell(laptop, "shell", job) as shell:
        shell.see(r"^train\.py@ws:\S*[$#]$")
        assert not shell.is_cooked
        assert "\nteal xterm-256color train.py\n" in "\n" + shell.run("echo $COLOUR $TERM t*.py")

        shell.press("echo sleeps-$((1)); sleep 1000\r", "^sleeps-1$")
        until(lambda: _runs(desk, "sleep", "1000"), "the command starts")
        shell.press("\x1a", r"Stopped +sleep")
        shell.press("fg\r", "^sleep 1000$")
        (sleep,) = (pid for pid in desk.station.processes() if pid.arguments == ["sleep", "1000"])
        until(lambda: psutil.Process(sleep.number).status() != "stopped", "it has the terminal")
        shell.press("\x03")
        until(lambda: not _runs(desk, "sleep", "1000"), "Ctrl-C ends the command")

        shell.press("python screen.py\r", r"^ {10}40 by 120, after \.")
        shell.press("\x1bOA", "after KEY_UP")
        shell.resize(90, 30)
        shell.see("30 by 90")
        shell.press("q")
        shell.ready().press("exit 7\r")
        assert shell.finish() == 7
        assert shell.is_cooked
    assert laptop.show(job)["state"] == "running"
    release(laptop, job)
    log = laptop("logs", job)
    assert "entered" not in log.err
    assert "teal" not in log.out + log.err


def _runs(desk: Desk, *arguments: str) -> bool:
    return any(pid.arguments == [*arguments] for pid in desk.station.processes())


def test_without_a_terminal_the_streams_are_separate_binary_and_complete(desk: Desk) -> None:
    job = running(desk.laptop)
    data = random.Random(1).randbytes(20 << 20) + b"\n~.\r\n\x03\x04"
    done = piped(
        desk.laptop, job, "--", "sh", "-c", "tee copy; cat copy >&2; rm copy; exit 3", data=data
    )
    assert (done.returncode, done.stdout == data, done.stderr == data) == (3, True, True)

    assert piped(desk.laptop, job, data=b"echo $((6 * 7))\n").stdout == b"42\n"
    assert piped(desk.laptop, job, "--", "sh", "-c", "kill -9 $$").returncode == 137
    done = piped(desk.laptop, job, "--", "no-such-program")
    assert (done.returncode, b"no-such-program can't be started" in done.stderr) == (127, True)
    release(desk.laptop, job)


def test_a_shell_ends_with_the_job_and_does_not_keep_it_from_ending(desk: Desk) -> None:
    job = running(desk.laptop)
    with Shell(desk.laptop, "shell", job) as shell:
        shell.ready().run("(setsid sleep 1001 &)")
        until(lambda: _runs(desk, "sleep", "1001"), "the command starts")
        shell.press("touch stop; sleep 1002\r")
        assert shell.finish() == 125
        assert "has ended or moved" in shell.text
        assert shell.is_cooked
    assert desk.laptop("result", job).out == "begun\nreleased\n"
    until(lambda: not _runs(desk, "sleep", "1001"), "the shell's processes end")
    assert "has ended" in desk.laptop("shell", job).error


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_leaving_ends_the_command_and_does_not_disturb_the_job(desk: Desk, number: int) -> None:
    job = running(desk.laptop)
    with Shell(desk.laptop, "shell", job, "--", "sleep", "1003") as shell:
        until(lambda: _runs(desk, "sleep", "1003") and not shell.is_cooked, "the command starts")
        shell.process.send_signal(number)
        shell.finish()
        assert shell.is_cooked or number == signal.SIGKILL
    until(lambda: not _runs(desk, "sleep", "1003"), "the command ends")
    release(desk.laptop, job)


def test_task_chooses_an_item_of_a_sweep(desk: Desk) -> None:
    laptop = desk.laptop
    laptop.script("echo $1 > item\nuntil [ -e stop ]; do sleep 0.02; done\nrm item stop", "run.sh")
    job = laptop("submit", "-d", "--each-value", "a,b", "run.sh", "{}").out.strip()
    assert b"Choose one, as with --task 0:0" in piped(laptop, job, "--", "true").stderr
    for task, item in ("0:1", b"b\n"), ("0:0", b"a\n"):
        read = "until [ -s item ]; do sleep 0.02; done; cat item"
        assert piped(laptop, job, "--task", task, "--", "sh", "-c", read).stdout == item
    piped(laptop, job, "--task", "0:1", "--", "touch", "stop")
    until(lambda: b"task 0:1 of" in piped(laptop, job, "--task", "0:1").stderr, "the task ends")
    assert b"no task 0:2" in piped(laptop, job, "--task", "0:2").stderr
    piped(laptop, job, "--task", "0:0", "--", "touch", "stop")
    assert laptop("wait", job).status == 0


def test_task_chooses_a_call_of_a_script(desk: Desk) -> None:
    text = "import grid\ndef work():\n    exec(%r)\nprint('begun', flush=True)\ngrid.submit(work).result()"
    job = running(desk.laptop, text=text % ("open('mine', 'w').write('task')" + WAITS))
    read = "until [ -s mine ]; do sleep 0.02; done; cat mine"
    assert piped(desk.laptop, job, "--task", "0:0", "--", "sh", "-c", read).stdout == b"task"
    assert piped(desk.laptop, job, "--", "cat", "mine").returncode == 1
    piped(desk.laptop, job, "--task", "0:0", "--", "touch", "stop")
    assert desk.laptop("wait", job).status == 0


def test_a_large_input_that_was_not_yet_downloaded_is_read_whole(desk: Desk) -> None:
    files = [random.Random(seed).randbytes(40 << 20) for seed in range(3)]
    for number, data in enumerate(files):
        (desk.laptop.folder / f"{number}.bin").write_bytes(data)
    job = running(desk.laptop, "--file", "*.bin")
    assert piped(desk.laptop, job, "--", "cat", "1.bin").stdout == files[1]
    release(desk.laptop, job)


def test_a_stalled_reader_stops_the_command_and_nothing_else(desk: Desk) -> None:
    job = running(desk.laptop)
    count = (
        "import sys\n"
        "for n in range(1000): sys.stdout.buffer.write(bytes(1 << 20)); print(n, file=open('n', 'a'))"
    )
    words = [*PROGRAM, "shell", job, "--", "python", "-c", count]
    # Nobody reads this pipe.
    stalled = subprocess.Popen(words, stdin=DEVNULL, stdout=PIPE, env=desk.laptop.environment())
    until(lambda: piped(desk.laptop, job, "--", "cat", "n").stdout, "the output begins")
    assert piped(desk.laptop, job, "--", "echo", "alive").stdout == b"alive\n"
    assert len(piped(desk.laptop, job, "--", "cat", "n").stdout.split()) < 50
    stalled.kill()
    stalled.communicate()
    release(desk.laptop, job)
