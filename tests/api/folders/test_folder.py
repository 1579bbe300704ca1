"""Tests how the files that tasks write are collected, and how several tasks' changes combine."""

from __future__ import annotations

import mmap
import os
import shutil
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from grid.api.errors import GridError
from grid.api.folders import changes, large_files, layers, open_detector, watcher
from grid.api.folders.changes import APPENDED, EDIT, REMOVED, WHOLE, FileChange
from grid.api.folders.effects import TaskEffects
from grid.api.folders.folder import Folder
from grid.api.folders.layers import written
from grid.api.folders.merging.arrivals import Arrivals
from grid.api.pickling import serialize
from grid.ipc import wire
from grid.platform.features import HAS_PROC
from grid.worker.child.results import Reporter

pytestmark = pytest.mark.slow


@pytest.fixture
def folder(tmp_path: Path) -> Folder:
    """A worker's copy of a folder with a program, a table and a subfolder."""
    picture = tmp_path / "picture"
    (picture / "data").mkdir(parents=True)
    (picture / "data/table.csv").write_text("a,b\n")
    (picture / "run.sh").write_text("#!/bin/sh\n")
    (picture / "run.sh").chmod(0o755)
    return Folder(str(tmp_path / "copy"), str(picture), worker=True)


def shorten(root: Path) -> None:
    (root / "data/table.csv").write_text((root / "data/table.csv").read_text()[1:])


def rename(root: Path) -> None:
    os.rename(root / "data", root / "moved")


def replace(root: Path) -> None:
    shutil.rmtree(root / "data")
    (root / "data").write_text("a file now")


@pytest.mark.parametrize(
    ("act", "left"),
    [
        (lambda root: (root / "data/table.csv").read_text(), []),
        (lambda root: (root / "new").write_text("x"), [("new", WHOLE)]),
        (lambda root: (root / "data/table.csv").write_text("c\n"), [("data/table.csv", WHOLE)]),
        pytest.param(
            shorten,
            [("data/table.csv", EDIT)],
            marks=pytest.mark.skipif(not HAS_PROC, reason="needs inotify"),
        ),
        (
            lambda root: os.system(f"echo 1,2 >> {root}/data/table.csv"),
            [("data/table.csv", APPENDED)],
        ),
        (lambda root: (root / "run.sh").unlink(), [("run.sh", REMOVED)]),
        (lambda root: (root / "base").write_bytes(b"SQLite format 3\0..."), [("base", EDIT)]),
        (replace, [("data/table.csv", REMOVED), ("data", REMOVED), ("data", WHOLE)]),
        (
            rename,
            [
                ("data/table.csv", REMOVED),
                ("data", REMOVED),
                ("moved", changes.FOLDER),
                ("moved/table.csv", WHOLE),
            ],
        ),
    ],
)
def test_changes_are_taken_out_and_the_next_task_finds_the_folder_as_it_was(
    folder: Folder, act: Callable[[Path], object], left: list[tuple[str, int]]
) -> None:
    root = Path(folder.copy.root)
    assert folder.touched() != HAS_PROC  # without inotify, anything may have changed at any time
    act(root)
    assert folder.touched()
    assert [(change.name, change.kind) for change in folder.take().files] == left
    assert folder.touched() != HAS_PROC
    assert {path.relative_to(root).as_posix() for path in root.rglob("*")} == {
        "data",
        "data/table.csv",
        "run.sh",
    }
    assert (root / "data/table.csv").read_text() == "a,b\n"
    assert (root / "run.sh").stat().st_mode & 0o777 == 0o755


@pytest.mark.parametrize(("text", "left"), [("a,b\n", []), ("c,d\n", [b"c,d\n"])])
def test_without_inotify_a_new_ctime_is_a_change_only_with_new_contents(
    text: str, left: list[bytes], monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    monkeypatch.setattr(watcher, "is_allowed", False)
    monkeypatch.setattr(changes, "compares_ctime", True)
    monkeypatch.setattr(large_files, "unwatched_root", "")
    folder = request.getfixturevalue("folder")
    table = folder.copy.path("data/table.csv")
    old = os.stat(table)
    if left:
        os.system(f"printf '{text}' > {table}")
        os.utime(table, ns=(old.st_atime_ns, old.st_mtime_ns))
    while os.stat(table).st_ctime_ns == old.st_ctime_ns:  # The kernel's clock is coarse.
        os.link(table, f"{table}.link")
        os.remove(f"{table}.link")
    assert [bytes(change.data) for change in folder.take().files] == left


def test_what_goes_to_a_file_that_stays_open_is_taken_piece_by_piece(folder: Folder) -> None:
    with open(os.path.join(folder.copy.root, "log"), "a") as log:
        pieces = []
        for line in ("one\n", "two\n"):
            log.write(line)
            log.flush()
            pieces.append([(change.kind, bytes(change.data)) for change in folder.take().files])
    assert pieces == [[(APPENDED, b"one\n")], [(APPENDED, b"two\n")]]


def test_no_result_is_reported_while_its_files_are_being_taken(
    folder: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker's timer thread reports the results that are due, and may run at any time."""
    sent: list[bytes] = []
    monkeypatch.setenv("TMPDIR", folder.copy.base_snapshot + "/absent")
    monkeypatch.setattr("grid.api.folders.observer.subscribe", lambda *_: None)
    channel = SimpleNamespace(send=lambda message, *parts: sent.append(b"".join(parts)))
    prints = SimpleNamespace(flush=lambda: None, noted=True)
    setup = SimpleNamespace(verify=0, env={}, machine_tmpdir="")
    reporter = Reporter(SimpleNamespace(channel=channel, setup=setup), prints, folder)
    reporter.begin(wire.Run(0, 0, 0, 0, 0, 1))
    reporter.next_tasks(1)
    (Path(folder.copy.root) / "new").write_text("x")
    reporter.scalars.append(None)
    reporter.flush_at_ns = 0
    clock = threading.Thread(target=reporter.flush_stale)
    take = folder.take

    def take_slowly() -> TaskEffects:
        found = take()
        clock.start()
        # By now the timer thread is either blocked, or has wrongly reported the result.
        clock.join(0.1)
        return found

    monkeypatch.setattr(folder, "take", take_slowly)
    assert reporter.take_files(0)
    clock.join()
    reporter.flush()
    assert [change.name for data in sent for change in serialize.files_in(data)[0]] == ["new"]


def test_calls_are_known_by_what_their_caller_wrote_not_by_results_that_came_before(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Threads receive their results in a different order in each run. A peer that takes the job
    over must still recognise their calls.
    """
    monkeypatch.setattr("grid.api.folders.layers.store", lambda layer: (repr(layer), 1))
    (tmp_path / "picture").mkdir()

    def names(run: str, acts: str) -> list[object]:
        caller = Folder(str(tmp_path / run), str(tmp_path / "picture"), worker=False)
        found = []
        for act in acts:
            if act == "r":
                caller.copy.arrivals.make([FileChange("made/result", WHOLE, 0o644, b"1")], (0, 0))
            else:
                (Path(caller.copy.root) / "own").write_text("2")
            found.append(written(caller.layer_builder.capture()))
        return found

    nothing, own = names("first", "rw")
    assert nothing != own
    assert names("again", "wr") == [own, own]


def test_without_a_watch_of_the_kernel_everything_is_looked_at(folder: Folder) -> None:
    folder.copy.watch._events.close()
    Path(folder.copy.root, "new").write_text("x")
    assert folder.touched()
    assert [change.name for change in folder.take().files] == ["new"]
    assert folder.take().files == []


def test_results_that_arrive_in_any_order_leave_what_the_order_of_the_calls_does(
    tmp_path: Path,
) -> None:
    arrivals = Arrivals(str(tmp_path))
    for index in (2, 0, 3, 1):
        arrivals.make(
            [
                FileChange("log", APPENDED, 0o100644, b"%d" % index),
                FileChange("last", WHOLE, 0o100600, b"%d" % index),
            ],
            (0, index),
        )
    arrivals.make([FileChange("log", APPENDED, 0o100644, b"next")], (1, 0))
    assert (tmp_path / "log").read_text() == "0123next"
    assert (tmp_path / "last").read_text() == "3"
    assert (tmp_path / "last").stat().st_mode & 0o777 == 0o600
    # This change arrives late. The text that the next call appended must still come after it.
    arrivals.make([FileChange("log", WHOLE, 0o100644, b"anew,")], (0, 4))
    assert (tmp_path / "log").read_text() == "anew,next"


def test_two_tasks_that_change_a_file_in_place_are_an_error(tmp_path: Path) -> None:
    arrivals = Arrivals(str(tmp_path))
    arrivals.make([FileChange("base", EDIT, 0o100644, b"row 1")], (0, 0))
    with pytest.raises(GridError, match="base' in place"):
        arrivals.make([FileChange("base", EDIT, 0o100644, b"row 2")], (0, 1))
    known = changes.digest(str(tmp_path / "base"))
    arrivals.make([FileChange("base", EDIT, 0o100644, b"rows 1, 2", digest=known)], (1, 0))
    assert (tmp_path / "base").read_text() == "rows 1, 2"


def test_no_name_leads_out_of_the_folder(tmp_path: Path) -> None:
    root = tmp_path / "root"
    root.mkdir()
    (root / "link").symlink_to(tmp_path)
    for name in ("../out", "/tmp/out", "link/out", "a/../../out", ""):
        with pytest.raises(GridError, match="leads out"):
            Arrivals(str(root)).make([FileChange(name, WHOLE, 0o100644, b"")], (0, 0))
    assert os.listdir(tmp_path) == ["root"]


def test_two_threads_may_ask_whether_files_changed(tmp_path: Path) -> None:
    watched = watcher.Watch(str(tmp_path))
    watched.follow([""])
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(4) as threads:
            for asked in [
                threads.submit(lambda: [watched.quiet() for _ in range(5000)]) for _ in range(4)
            ]:
                asked.result()
    finally:
        sys.setswitchinterval(before)
    assert watched.quiet() == HAS_PROC


@pytest.mark.parametrize("subfolder", ["", "later"])
def test_file_that_is_mapped_in_the_middle_of_a_long_loop_of_calls_is_sent(
    tmp_path: Path, subfolder: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_detector, "UNWATCHED_CALLS", 1)
    monkeypatch.setattr(layers, "store", lambda layer: (os.urandom(32).hex(), 1))
    searches = Mock(wraps=layers.open_inodes)
    monkeypatch.setattr(layers, "open_inodes", searches)
    (tmp_path / "base").mkdir()
    capture = Folder(
        str(tmp_path / "copy"), str(tmp_path / "base"), worker=False
    ).layer_builder.capture
    assert [capture() for _ in range(5)] == [()] * 5
    assert searches.call_count == (2 if HAS_PROC else 5)
    path = tmp_path / "copy" / subfolder / "table"
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(b"old")
    os.utime(path, ns=(0, 0))
    *_, before = [capture() for _ in range(5)]
    with open(path, "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[:] = b"new"
        os.ftruncate(file.fileno(), 4)
        assert capture() != before
