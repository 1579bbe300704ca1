"""A user who leaves a shell and comes back finds its ports, its programs and a clean prompt."""

from __future__ import annotations

import subprocess

import pytest

from tests.cli.watching.terminal_window import Window
from tests.e2e.grids import until
from tests.e2e.shells.desks import WAITS, Desk, Shell, piped
from tests.e2e.shells.test_ports import SERVES, answer_to, exchange, free_port
from tests.program import PROGRAM

pytestmark = pytest.mark.slow


def test_a_return_and_a_retry_get_the_same_port_and_no_old_queries(desk: Desk) -> None:
    laptop, port = desk.laptop, free_port()
    laptop.script(SERVES.replace("PORT", str(port)), "serve.py")

    def answers() -> bool:
        return exchange(local, b"x").startswith(answer_to(b"x", b""))

    with Shell(laptop, "shell", "--port", f"0:{port}") as first:
        local = int(first.see(r"127\.0\.0\.1:(\d+) leads")[1])
        job = first.ready().job
        first.run(r"printf '\033['; sleep 0.2; printf 6n")
        assert b"\x1b[6n" in first.written
        first.press("python serve.py\r", "^begun$")
        # The first visit still holds the port when the second begins.
        with Shell(laptop, "shell", job) as second:
            second.see("^begun$")
            assert b"\x1b[6n" not in second.written
            assert first.finish() == 130
            until(answers, "the port is back")
            second.press("\x03", "KeyboardInterrupt")
            second.ready().press("exit 124\r")
            assert second.finish() == 124
    assert laptop.show(job)["state"] == "failed"
    with Shell(laptop, "retry", job) as again:
        again.ready().press("python serve.py\r", "^begun$")
        assert answers()
        again.press("\x03", "KeyboardInterrupt")
        again.ready().press("exit 0\r")
        assert again.finish() == 0


def test_exit_only_detaches_from_a_program_under_nohup(desk: Desk) -> None:
    laptop = desk.laptop
    laptop.script(WAITS, "train.py")
    with Shell(laptop, "shell") as shell:
        job = shell.ready().job
        shell.press("sleep 999 & nohup python train.py > log & exit\r")
        assert shell.finish() == 0
        assert "only detaches, because nohup still runs python train.py. The job" in shell.text
    with Shell(laptop, "shell", job) as again:
        again.ready().run("touch returned")
        again.press("exit\r")
        assert again.finish() == 0
        assert "only detaches" in again.text
    piped(laptop, job, "--", "touch", "stop")
    assert laptop("result", job, "-o", "got").status == 0
    assert (laptop.folder / "got/log").read_text().endswith("begun\nreleased\n")
    assert (laptop.folder / "got/returned").exists()
    assert "killed what still ran in it: sleep\n" in laptop("logs", job).err


@pytest.mark.parametrize("has_command", [False, True])
def test_a_return_to_an_ended_shell_fetches_its_files_once(desk: Desk, has_command: bool) -> None:
    laptop, home = desk.laptop, desk.laptop.folder
    laptop.script(WAITS, "train.py")
    laptop.script("sent", "notes.txt")
    with Shell(laptop, "shell") as shell:
        job = shell.ready().job
        shell.press("echo edited > notes.txt; nohup python train.py > log & exit\r")
        assert shell.finish() == 0
    piped(laptop, job, "--", "touch", "stop")
    assert laptop("wait", job).status == 0

    def come_back() -> str:
        words = ("--", "true") if has_command else ("--port", "0:8888")
        with Shell(laptop, "shell", job, *words) as late:
            assert late.finish() == (125 if has_command else 0), late.text
            assert "has ended with exit status 0" in late.text
            return late.text

    laptop.folder = home / "elsewhere"
    laptop.folder.mkdir()
    assert f"grid result {job} -o" in come_back()
    assert not [*home.rglob("log")]
    laptop.folder = home
    come_back()
    assert (home / "notes.txt").read_text() == "edited\n"
    assert (home / "log").read_text().endswith("released\n")
    (home / "log").unlink()
    assert "already" in come_back()
    assert not (home / "log").exists()
    assert piped(laptop, job, data=b"true\n").returncode == 125
    assert "To open a new shell: grid shell" in laptop("retry", job).err
    assert f" files: grid result {job}" in laptop("jobs", job).out


def test_a_retry_says_first_where_its_files_come_from_and_repeats_no_old_line(desk: Desk) -> None:
    laptop = desk.laptop
    with Shell(laptop, "shell") as shell:
        job = shell.ready().job
        assert f"return to it: grid shell {job}" in laptop("retry", job).err
        shell.press("touch work; sleep 999 & exit 1\r")
        assert shell.finish() == 1
        assert "killed what still ran" in shell.text
        assert "failed with" not in shell.text
        assert f"grid retry {job}" not in shell.text
    assert f"why: grid status {job}" in laptop("jobs", job).out
    assert "exit status 1" in laptop("status", job).out
    with Shell(laptop, "retry", job) as again:
        assert "the shell starts again on ws. Its files were restored" in again.ready().text
        again.press("exit\r")
        assert again.finish() == 0
        assert again.written.count(b"starts again") == 1
        assert b"killed" not in again.written
        assert b"close this machine" not in again.written


def test_the_opening_names_an_ignored_folder_and_the_end_names_hidden_files_last(desk) -> None:
    laptop = desk.laptop
    subprocess.run(["git", "init", "-q"], cwd=laptop.folder, check=True)
    laptop.script("data/\n", ".gitignore")
    (laptop.folder / "data").mkdir()
    laptop.script("1,2\n", "data/rows.csv")
    done = piped(laptop, "--", "sh", "-c", "mkdir .tool; touch .tool/a .tool/b .tool/c model.py")
    assert b"not sent: data/. If the job needs any, add --file data" in done.stderr
    assert b"4 files in this folder: model.py, .tool/" in done.stderr


def test_the_terminal_has_the_local_modes_and_a_known_name(desk: Desk) -> None:
    words = *PROGRAM, "shell", "--", "sh", "-c", "clear && stty -a"
    command = ["sh", "-c", 'stty iutf8 erase ^H; exec "$@"', "sh", *words]
    laptop = desk.laptop
    with Window(command, laptop.environment(), folder=laptop.folder, TERM="xterm-new") as window:
        assert window.finish() == 0, window.text
        assert "iutf8" in window.text.split()
        assert " erase = ^H" in window.text


def test_a_given_command_ends_the_job_and_names_what_is_killed(desk: Desk) -> None:
    desk.laptop.script(WAITS, "train.py")
    line = "nohup python train.py --token swordfish > log 2>&1 & until [ -s log ]; do :; done"
    done = piped(desk.laptop, "--", "sh", "-c", line)
    assert done.returncode == 0
    assert done.stderr.count(b"killed what still ran in it: python train.py\n") == 1
