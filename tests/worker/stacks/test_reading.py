"""Tests what the peer makes of the text in a stack file."""

from __future__ import annotations

import os

import msgspec
import pytest

import grid
from grid.protocol.reports.stacks import Frame
from grid.worker.processes.stacks import StackFile

OWN = grid.__path__[0]
THREADING = "/usr/lib/python3.11/threading.py"


@pytest.fixture
def read(setup, tmp_path):
    """Return a function that reads threads, each a list of (file, line, function), oldest first."""
    (tmp_path / "code" / "jöb.py").write_text("import grid\n\tprint('\x1b[2J')\n")
    copy = msgspec.structs.replace(setup, code="/copy", workdir="/copy")

    def read(*threads):
        file = StackFile(copy, str(tmp_path / "code"))
        for frames in threads:
            text = "Thread 0x1f (most recent call first):\n" + "".join(
                f'  File "{name}", line {line} in {function}\n'
                for name, line, function in reversed(frames)
            )
            os.write(file.fd, text.encode("ascii", "backslashreplace"))
        file.close()
        return file.threads()

    return read


def test_only_the_users_threads_and_frames_stay(read):
    started = [(THREADING, 1, "_bootstrap"), (THREADING, 2, "run")]
    users = [*started, ("/env/lib/python3.11/site-packages/db/io.py", 3, "fetch")]
    ours = [*started, (f"{OWN}/api/channel/callbacks.py", 4, "_run"), (THREADING, 5, "wait")]
    script = [
        (f"{OWN}/worker/child/driver.py", 6, "main"),
        ("/copy/jöb.py", 1, "<module>"),
        (f"{OWN}/api/stages/map_stage.py", 7, "_take"),
        (f"{OWN}/api/channel/reading.py", 8, "wait"),
        (THREADING, 5, "wait_for"),
        (f"{OWN}/api/patches.py", 9, "wait"),
    ]
    main, other = read(users, ours, users, script)
    assert main.frames == (Frame("jöb.py", 1, "<module>", "import grid"),)
    assert main.waits_for == "the results of grid.map"
    assert other.frames == (Frame("site-packages/db/io.py", 3, "fetch", ""),)
    assert other.title == "Another thread and 1 more"


def test_names_and_source_lines_are_short_and_printable(read):
    (main,) = read([("/copy/jöb.py", 2, "\x1b]0;\ud800" + "f" * 9999), ("\a" * 999, "???", "g")])
    assert all(line.isprintable() and len(line) < 300 for line in main.lines())
    assert main.frames[0].source == "print('�[2J')"


def test_no_source_comes_from_outside_the_jobs_files(read, tmp_path):
    (tmp_path / "private").write_text("private\n")
    (tmp_path / "code" / "link.py").symlink_to(tmp_path / "private")
    (tmp_path / "code" / "up").symlink_to(tmp_path)
    os.mkfifo(tmp_path / "code" / "pipe.py")
    names = ("../private", "link.py", "up/private", "pipe.py", "\0", "")
    files = [tmp_path / "private", *(f"/copy/{name}" for name in names)]
    (main,) = read([(file, 1, "f") for file in files])
    assert [frame.source for frame in main.frames] == [""] * len(files)
