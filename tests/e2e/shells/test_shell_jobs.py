"""`grid shell` without a job queues one, whose terminal outlives its connections."""

from __future__ import annotations

import pytest

from tests.e2e.grids import until
from tests.e2e.shells.desks import Desk, Shell, piped

pytestmark = pytest.mark.slow

SAVES = """
import signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: (time.sleep(1), open("saved", "w").write("state"), sys.exit()))
print("trains", flush=True)
time.sleep(1000)
"""


def test_a_shell_has_the_project_and_its_files_come_home(desk: Desk) -> None:
    laptop = desk.laptop
    laptop.script("print('model', 6 * 7)", "model.py")
    with Shell(laptop, "shell") as shell:
        shell.see(r"^shell@ws:\S*[$#]$")
        assert "--with NAME" in shell.text
        assert "--network" in shell.text
        job = shell.job
        assert "model 42" in shell.run("python model.py | tee out.txt")
        assert "shell" in laptop("jobs").out
        shell.run("echo swordfish-$((1 + 1))")
        shell.press("exit\r")
        assert shell.finish() == 0, shell.text
        assert shell.is_cooked
    assert (laptop.folder / "out.txt").read_text() == "model 42\n"
    assert laptop.show(job)["state"] == "finished"
    log = laptop("logs", job)
    assert "swordfish" not in log.out + log.err
    for peer in laptop, desk.station:
        files = (path for path in peer.home.rglob("*") if path.is_file())
        assert not [path for path in [*files, peer.log] if _holds(path, b"swordfish-")]


def _holds(path, text: bytes) -> bool:
    try:
        return text in path.read_bytes()
    except FileNotFoundError:
        return False


def test_breakpoint_works(desk: Desk) -> None:
    desk.laptop.script("loss = 6 * 7\nbreakpoint()\nraise SystemExit(loss)", "train.py")
    with Shell(desk.laptop, "shell", "--", "python", "train.py") as shell:
        shell.see(r"^\(Pdb\)$")
        shell.press("p loss + 1\r", "^43$")
        shell.press("!loss = 5\rc\r")
        assert shell.finish() == 5


@pytest.mark.parametrize("options", [(), ("--with", "six")])
def test_breakpoint_works_in_a_call_that_stays_in_its_process(desk: Desk, options) -> None:
    text = "import grid\ndef square(x):\n    if x == 7:\n        breakpoint()\n    return x * x\n"
    desk.laptop.script(text + "print('sum', sum(grid.map(square, range(10))))")
    command = "env", "GRID_IN_PROCESS=1", "python", "job.py"
    with Shell(desk.laptop, "shell", *options, "--", *command) as shell:
        shell.see(r"^\(Pdb\)$")
        shell.press("p x\r", "^7$")
        shell.press("c\r", "^sum 285$")
        assert shell.finish() == 0


def test_a_name_means_the_live_shell_which_remembers_its_output(desk: Desk) -> None:
    laptop = desk.laptop
    with Shell(laptop, "shell", "--name", "twin", "--output", "out") as first:
        first.ready().run("echo work > notes.txt")
        with Shell(laptop, "shell", "--name", "twin") as second:
            assert f"{second.ready().job}, {first.job}" in laptop("shell", "twin").error
            second.press("exit\r")
            assert second.finish() == 0
    with Shell(laptop, "shell", "twin") as again:
        again.ready().press("exit\r")
        assert again.finish() == 0
    assert [*laptop.folder.rglob("notes.txt")] == [laptop.folder / "out/notes.txt"]


def test_without_a_terminal_a_new_shell_is_a_filter(desk: Desk) -> None:
    data = bytes(range(256)) * 50_000
    done = piped(desk.laptop, "--", "sh", "-c", "cat; echo oops >&2; exit 9", data=data)
    assert (done.returncode, done.stdout == data) == (9, True), done.stderr
    assert b"oops\n" in done.stderr


def test_detaching_returning_and_a_second_terminal(desk: Desk) -> None:
    laptop = desk.laptop
    with Shell(laptop, "shell", "--name", "desk") as first:
        first.ready().run("kept=$((6 * 7))")
        first.press(
            "until [ -e go ]; do sleep 0.02; done; yes | head -c 30000000; echo end-$kept; touch over\r"
        )
        first.press("~.")
        assert first.finish() == 0
        assert "To return to it: grid shell" in first.text
        assert first.is_cooked
    with Shell(laptop, "shell", "desk", "--", "bash") as second:
        assert "\n[]\n" in "\n" + second.ready().run("echo [$kept]")
        # The main terminal prints far more than is kept, and never blocks.
        second.run("touch go; until [ -e over ]; do sleep 0.02; done; rm go over")
        second.press("exit\r")
        assert second.finish() == 0
    with Shell(laptop, "shell", "desk") as again:
        again.see("^end-42$")
        with Shell(laptop, "shell", "desk") as elsewhere:
            assert again.finish() == 130
            assert "opened elsewhere" in again.text
            elsewhere.press("exit $kept\r")
            assert elsewhere.finish() == 42


def test_edited_files_are_sent_into_the_shell(desk: Desk) -> None:
    laptop = desk.laptop
    laptop.script("print('first')", "model.py")
    with Shell(laptop, "shell", "--no-sync") as shell:
        job = shell.ready().job
        laptop.script("print('second')", "model.py")
        (laptop.folder / "conf").mkdir()
        laptop.script("rate: 3\n", "conf/a.yml")
        assert laptop("shell", job, "--file", "model.py", "--file", "conf").status == 0
        assert "second\nrate: 3\n" in shell.run("python model.py; cat conf/a.yml")
        assert "kept there" not in laptop("shell", job, "--file", "conf").err
        shell.run("echo precious > conf/a.yml")
        assert "kept there as conf/a.yml.~1~" in laptop("shell", job, "--file", "conf").err
        assert "precious\n" in shell.run("cat conf/a.yml.~1~")
        assert "no file matches" in laptop("shell", job, "--file", "missing.py").error
        # The user goes on editing here, and the shell's older copy must not undo that.
        laptop.script("print('third')", "model.py")
        shell.press("exit\r")
        assert shell.finish() == 0, shell.text
    assert (laptop.folder / "model.py").read_text() == "print('third')"


def test_at_a_stop_programs_save_and_retry_opens_the_shell_with_their_files(desk: Desk) -> None:
    laptop = desk.laptop
    laptop.script(SAVES, "train.py")
    with Shell(laptop, "shell", "--grace", "10m") as shell:
        job = shell.ready().job
        shell.press("python train.py\r", "^trains$")
        assert laptop("cancel", job).status == 0
        assert shell.finish() == 130, shell.text
        assert f"again with its files: grid retry {job}" in shell.text
        assert "connection was lost" not in shell.text
    with Shell(laptop, "retry", job) as shell:
        assert "state" in shell.ready().run("cat saved; echo")
        # An idle shell ends at once. This would outlast the test's patience otherwise.
        assert laptop("cancel", shell.job).status == 0
        assert shell.finish() == 130


def test_a_forgotten_shell_ends_with_its_files(desk: Desk) -> None:
    keeps_printing = "echo kept > notes.txt; while sleep 0.5; do echo tick; done"
    with Shell(
        desk.laptop, "shell", "--idle-timeout", "4s", "--", "sh", "-c", keeps_printing
    ) as shell:
        assert shell.finish() == 124
        assert b"is idle, and ends in 2" in shell.written
        assert b"because it was idle for 4" in shell.written
        job = shell.job
    laptop = desk.laptop
    assert (laptop.folder / "notes.txt").read_text() == "kept\n"
    for command, status in ("wait", 124), ("result", 124), ("status", 0), ("shell", 125):
        done = laptop(command, job)
        assert done.status == status, done.err
        assert "was idle for 4" in done.out + done.err
        assert "fail" not in done.out + done.err
    assert "(idle)" in laptop("jobs", "--state", "idle").out
    assert job not in laptop("jobs", "--state", "failed").out
    assert not any(stage["failed"] for stage in laptop.show(job)["stages"])


def test_a_shell_says_what_it_waits_for_and_ctrl_c_cancels_it(desk: Desk) -> None:
    with Shell(desk.laptop, "shell", "--name", "hopeful", "--tag", "moon") as shell:
        shell.see(r"Waiting: (.|\n)*moon(.|\n)*Ctrl-C cancels")
        shell.process.send_signal(2)
        assert shell.finish() == 130
    until(lambda: desk.laptop.show("hopeful")["state"] == "cancelled", "the job is cancelled")
