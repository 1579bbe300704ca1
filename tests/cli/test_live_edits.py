"""Tests the watch, the choice of files and the messages of a shell's live edits, without peers."""

import contextlib
import os
import subprocess
import threading
from unittest import mock

import pytest

from cli.commands.shell import keyboard, watch
from cli.commands.shell.notices import Notices
from cli.commands.shell.uploader import Uploader
from grid.ipc.channel import ChannelClosed
from grid.packing import tarball
from grid.packing.whole_project import Project
from tests.e2e.transfers.oracle.draws import SHELL
from tests.e2e.transfers.oracle.one_process import WORK, driving


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@pytest.fixture
def driver():
    with driving() as driver:
        write(driver.home, {"a.py": "x = 1", "src/b.py": "y = 1"})
        driver.submit(SHELL, ["a.py", "src/b.py"])
        driver.attach(SHELL)
        yield driver


def test_only_the_files_of_a_new_shell_are_sent(driver):
    subprocess.run(["git", "init", "-q"], check=True)
    unsent = ".env", "id_rsa", "data/x", "env/pyvenv.cfg", "env/x.py", "local/x", "huge"
    settings = {".gitignore": "data/", "pyproject.toml": '[tool.grid]\nwithout = ["local"]'}
    write(driver.home, dict.fromkeys(unsent, "") | settings | {"src/c.py": ""})
    write(driver.home, {"a.py": f"token = 'ghp_{'a' * 36}'"})
    os.truncate("huge", tarball.BYTES_MAX + 1)
    driver.follow(SHELL, [*unsent, "a.py", "src", "pyproject.toml"])
    assert {*driver.files(SHELL)} == {"a.py", "src/b.py", "src/c.py", "pyproject.toml"}
    assert driver.files(SHELL)["a.py"] == "x = 1"
    assert {*Project(driver.home).folders()} == {
        driver.home / each for each in ("", "src", "local")
    }


def test_emptied_folder_removes_nothing(driver):
    before = driver.files(SHELL)
    for name in before:
        os.unlink(name)
    driver.follow(SHELL, [*before])
    assert driver.files(SHELL) == before


def test_removal_is_repeated_after_a_broken_connection(driver):
    os.unlink("a.py")
    with (
        mock.patch.object(Uploader, "remove", side_effect=ChannelClosed),
        pytest.raises(ChannelClosed),
    ):
        driver.follow(SHELL, ["a.py"])
    driver.follow(SHELL, ["a.py"])
    assert {*driver.files(SHELL)} == {"src/b.py"}


@pytest.mark.parametrize(("written", "count"), [([], 20), (["new"], 11)])
def test_many_removals_outwait_a_pause_unless_a_file_is_written(tmp_path, written, count):
    files = [str(tmp_path / str(number)) for number in range(20)]
    write(tmp_path, dict.fromkeys(written, ""))
    now_ms = 0
    due = {0: [*files[:10], *(str(tmp_path / name) for name in written)], 3000: files[10:]}

    def take(timeout_ms):
        nonlocal now_ms
        now_ms = min([now_ms + timeout_ms, *due])
        return {*due.pop(min(due))} if due and min(due) <= now_ms else set()

    with contextlib.closing(watch.Watch(lambda: {str(tmp_path)}, threading.Event())) as watcher:
        watcher._take = take
        assert len(watcher.wait(files) - watch.EVERYTHING) == count


def test_each_save_of_a_module_gets_a_later_second(driver):
    seconds = []
    for number in range(2, 6):
        write(driver.home, {"a.py": f"x = {number}"})
        driver.follow(SHELL, ["a.py"])
        seconds.append(int((driver.folder_of(SHELL) / WORK / "a.py").stat().st_mtime))
    assert seconds == sorted({*seconds})


def test_folders_are_compared_in_turns_if_they_cannot_be_watched(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError("OS file watch limit reached")

    monkeypatch.setattr(watch, "RustNotify", refuse)
    monkeypatch.setattr(watch, "POLL_S", 0)
    assert watch.Watch(lambda: {str(tmp_path)}, threading.Event()).wait(()) == watch.EVERYTHING


@pytest.mark.parametrize("program", [b"\x1b[?1049h\x1b[?2004h", b"\x1b[H\x1b[2J"])
def test_message_waits_for_the_end_of_a_full_screen_program(monkeypatch, program):
    monkeypatch.setattr(keyboard, "has_terminal", lambda: True)
    notices, shown = Notices(), []
    notices.show = shown.append

    def output(data):
        for byte in data:
            with notices.showing(bytearray([byte])):
                pass

    output(b"\x1b[?2004h$ top\x1b[?2004l" + program)
    notices.add("a conflict")
    output(b"more of the screen")
    assert shown == []
    output(b"\x1b[?1049l\x1b[?2004h$ ")
    notices.add("a conflict")
    assert shown == ["a conflict"]
