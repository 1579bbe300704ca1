"""A user who leaves a shell and comes back finds its ports, its programs and a clean prompt."""

from __future__ import annotations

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
        assert "only detaches, and the job ends with python train.py\n" in shell.text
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
