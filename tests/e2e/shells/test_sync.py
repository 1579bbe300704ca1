"""Tests that edits at home follow into a shell job, on real peers."""

import mmap
import shutil
import subprocess

import pytest

from tests.e2e.shells.desks import Shell, piped

pytestmark = pytest.mark.slow


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def wait_for(shell, condition):
    shell.run(f"until {condition}; do sleep 0.05; done")


@pytest.mark.parametrize("polls", ["false", "true"])
def test_edit_without_an_event_follows(desk, monkeypatch, polls):
    monkeypatch.setenv("WATCHFILES_FORCE_POLLING", polls)
    write(desk.laptop.folder, {"labels.bin": "cat"})
    with Shell(desk.laptop, "shell") as shell:
        shell.ready()
        path = desk.laptop.folder / "labels.bin"
        with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as labels:
            labels[:] = b"dog"
            wait_for(shell, "grep -q dog labels.bin")
            labels[:] = b"elk"
        wait_for(shell, "grep -q elk labels.bin")
        shell.press("exit\r")
        assert shell.finish() == 0


def test_edits_follow_and_do_not_come_home(desk):
    laptop, home = desk.laptop, desk.laptop.folder
    subprocess.run(["git", "init", "-q"], cwd=home, check=True)
    names = "a.py", "both.txt", "kept.txt", "pkg/old.py"
    write(home, dict.fromkeys(names, "x = 1\n") | {".gitignore": "data/\nlocal/\n", "data/1": "1"})
    with Shell(laptop, "shell", "--file", "data") as shell:
        job = shell.job
        shell.ready().run("echo theirs | tee both.txt kept.txt own.log; python -c 'import pkg.old'")
        write(home, {"local/x": "", "id_rsa": "", "own.log": "copy", "both.txt": "mine\n"})
        (home / "kept.txt").unlink()
        (home / "pkg").rename(home / "lib")
        write(home, {"new/deep/b.py": "", "data/2": "2", "a.py.tmp": "x = 2\n"})
        (home / "a.py.tmp").replace(home / "a.py")
        wait_for(shell, "grep -q 2 a.py && test -e data/2 -a -e new/deep/b.py -a ! -e pkg")
        write(home, {"new/deep/c.py": "", "lib/old.py": "x = 3\n"})
        wait_for(shell, "test -e new/deep/c.py && grep -q 3 lib/old.py")
        assert b"both.txt.~1~" in shell.written
        assert "absent" in shell.run("test -e local -o -e id_rsa || echo ab''sent")
        shell.press("~.")
        shell.see("The shell goes on")

    write(home, {"a.py": "x = 4\n"})
    shutil.rmtree(home / "new")
    assert piped(laptop, job, "--no-sync", "--", "cat", "a.py").stdout == b"x = 2\n"
    script = "test ! -e new && cat a.py both.txt both.txt.~1~ kept.txt own.log"
    done = piped(laptop, job, "--", "sh", "-c", script)
    assert done.stdout == b"x = 4\nmine\ntheirs\ntheirs\ntheirs\n", done.stderr

    for name in "own.log", "id_rsa":
        (home / name).unlink()
    before = {*home.rglob("*")}
    with Shell(laptop, "shell", job) as shell:
        shell.ready()
        write(home, {"last.txt": ""})
        wait_for(shell, "test -e last.txt")
        shell.press("exit\r")
        assert shell.finish() == 0
        assert b"warning" not in shell.written.rpartition(b"exit")[2]
    added = {str(path.relative_to(home)) for path in {*home.rglob("*")} ^ before}
    assert added == {"both.txt.~1~", "kept.txt", "own.log", "last.txt"}
