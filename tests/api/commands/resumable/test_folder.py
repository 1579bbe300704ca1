"""A snapshot is the folder at one instant, and only what has changed is stored."""

import os
import random
import shutil
import stat
import subprocess
import sys
import time
from itertools import pairwise

import pytest

from grid.api.commands.resumable import listing, pieces
from grid.api.commands.resumable.folder import ProgramFolder
from grid.api.commands.resumable.pieces import Pieces
from grid.api.commands.resumable.timing import Timing
from grid.platform.features import HAS_PROC
from tests import PATIENCE_S
from tests.e2e.grids import until
from tests.e2e.resuming.interruptions import PROGRAMS
from tests.e2e.resuming.test_programs import STYLES

NAMES = "a", ".b", "d", "d/a", "d/e", "d/e/a", os.fsdecode(b"caf\xe9")


def folder_at(path):
    path.mkdir(exist_ok=True)
    return ProgramFolder(str(path), Pieces(bytes(16)))


def snapshot_of(folder, last=None):
    return folder.snapshot(last, "desk", 1.0, folder.copy(lambda changes: True, tries=5))


def contents(root):
    """Return all that a program can see of the files below `root`."""
    found = {}
    for path in root.rglob("*"):
        status = path.lstat()
        if path.is_symlink():
            found[path.relative_to(root)] = os.readlink(path), status.st_mtime_ns
        elif not any(parent.is_symlink() for parent in path.parents):
            data = path.is_file() and (path.read_bytes(), status.st_mtime_ns, status.st_nlink)
            found[path.relative_to(root)] = stat.S_IMODE(status.st_mode), data
    return found


def change(root, rng, is_submitted=False):
    path, other = (root / rng.choice(NAMES) for _ in range(2))
    data = rng.randbytes(rng.choice((0, 9, 40_000)))

    def write(mode):
        with path.open(mode) as file:
            file.write(data)

    actions = (
        *(lambda mode=mode: write(mode) for mode in ("wb", "ab", "r+b")),
        path.mkdir,
        path.unlink,
        lambda: shutil.rmtree(path),
        lambda: path.rename(other),
        lambda: path.symlink_to(other.name),
        lambda: path.is_symlink() or is_submitted or os.link(path, other),
        lambda: path.chmod(rng.choice((0o700, 0o755))),
        lambda: os.utime(path, (7, 7)),
    )
    try:
        rng.choice(actions)()
    except OSError:
        return


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 25))]
)
def test_random_changes_are_restored_attempt_after_attempt(store, tmp_path, seed):
    rng = random.Random(seed)
    (submitted := tmp_path / "submitted").mkdir()
    for _ in range(20):
        change(submitted, rng, is_submitted=True)
    last = expected = None
    for attempt in range(4):
        root = shutil.copytree(submitted, tmp_path / str(attempt), symlinks=True)
        folder = folder_at(root)
        if last is not None:
            folder.restore(last)
            assert contents(root) == expected
        for _ in range(2):
            for _ in range(10):
                change(root, rng)
            last = snapshot_of(folder, last) or last
        expected = contents(root)


def restored(folder, tmp_path):
    folder_at(root := tmp_path / "restored").restore(snapshot_of(folder))
    return root


def test_order_of_ctimes_is_restored_attempt_after_attempt(store, tmp_path):
    folder = folder_at(root := tmp_path / "0")
    names = [*map(str, range(12))]
    random.Random(0).shuffle(names)
    last = None
    for attempt in (1, 2):
        for name in names[6 * attempt - 6 : 6 * attempt]:
            (root / name).write_text(name)
            os.utime(root / name, (7, 7))
            time.sleep(listing.TICK_S)
        last = snapshot_of(folder, last)
        folder = folder_at(root := tmp_path / str(attempt))
        folder.restore(last)
    ctimes = [(root / name).stat().st_ctime_ns for name in names]
    assert all(earlier < later for earlier, later in pairwise(ctimes))


def test_holes_are_neither_stored_nor_filled(store, tmp_path):
    folder = folder_at(root := tmp_path / "saved")
    size, offsets = 200 << 20, (0, 9_000_001, 150 << 20)
    with (root / "database").open("wb") as file:
        for offset in offsets:
            os.pwrite(file.fileno(), b"state", offset)
        file.truncate(size)
    (root / "zeros").write_bytes(bytes(100_000))
    copy = restored(folder, tmp_path)
    assert store.stored_bytes < 5 * pieces.PIECE_BYTES_MAX
    for name in ("database", "zeros"):
        assert (copy / name).read_bytes() == (root / name).read_bytes()
        assert (copy / name).stat().st_blocks == (root / name).stat().st_blocks


def test_hard_links_still_share_their_file(store, tmp_path):
    folder = folder_at(root := tmp_path / "saved")
    (root / "last").write_text("model")
    (root / "copy").write_text("model")
    os.link(root / "last", root / "best")
    copy = restored(folder, tmp_path)
    assert (copy / "best").samefile(copy / "last")
    assert not (copy / "copy").samefile(copy / "last")


def test_half_rewritten_file_points_to_its_previous_version(store, tmp_path, monkeypatch):
    folder, writers = folder_at(tmp_path), {"log": os.O_WRONLY | os.O_APPEND}
    monkeypatch.setattr("grid.platform.holding.writers", lambda root: writers)

    def after(**texts):
        for name, text in texts.items():
            (tmp_path / name).write_text(text)
        snapshot = snapshot_of(folder)
        return snapshot.open_files, snapshot.intact_key

    assert after(model="whole", log="1") == ([], None)
    writers["model"] = os.O_WRONLY
    assert after(model="ne", log="12") == (["model"], 1.0)
    assert after(model="new") == (["model"], 1.0)
    del writers["model"]
    assert after() == ([], None)
    writers["model"] = os.O_WRONLY
    assert after(model="n", other="another save") == (["model"], None)


def test_only_new_bytes_are_stored(store, tmp_path, monkeypatch):
    monkeypatch.setattr(pieces, "PIECE_BYTES_MAX", 1 << 18)
    folder, rng, size = folder_at(tmp_path), random.Random(0), 1 << 21
    (tmp_path / "model").write_bytes(rng.randbytes(size))
    (tmp_path / "log").write_bytes(rng.randbytes(size + 5))
    first = snapshot_of(folder)
    before = store.stored_bytes
    shutil.copy(tmp_path / "model", tmp_path / "best")
    with (tmp_path / "log").open("ab") as log:
        log.write(rng.randbytes(20_000))
    second = snapshot_of(folder, first)
    assert 20_000 < store.stored_bytes - before < 24_000
    assert snapshot_of(folder, second) is None
    with (tmp_path / "log").open("ab") as log:
        log.write(b"more")
    assert (first.generation, second.generation, snapshot_of(folder, second).generation) == (
        1,
        2,
        2,
    )


def test_log_that_grows_for_days_has_few_pieces_and_travels_a_few_times(store, tmp_path):
    stored, kept, path = Pieces(bytes(16)), [], tmp_path / "log"
    path.write_bytes(random.Random(0).randbytes(3000 * 1000))
    for size in range(1000, 3000 * 1000 + 1, 1000):
        kept = stored.store_file(str(path), size, kept, only_grows=True)
        assert len(kept) <= pieces.SHORT_PIECES_MAX + 1
    assert b"".join(map(stored.read, kept)) == path.read_bytes()
    assert store.stored_bytes < 4 * path.stat().st_size


@pytest.mark.parametrize("is_in_a_snapshot", [True, False])
def test_a_checkpoint_that_an_unfinished_open_has_emptied_is_not_copied(
    store, tmp_path, monkeypatch, is_in_a_snapshot
):
    folder = folder_at(tmp_path / "first")
    model = tmp_path / "first/model"
    model.write_text("old")
    first = snapshot_of(folder) if is_in_a_snapshot else None
    model.write_text("")

    # The program leaves the kernel only during the wait, and completes its save.
    monkeypatch.setattr("grid.platform.holding.await_opens", lambda: bool(model.write_text("new")))
    folder_at(tmp_path / "second").restore(snapshot_of(folder, first))
    assert (tmp_path / "second/model").read_text() == "new"


@pytest.mark.parametrize("outcome", ["still in the kernel", "open", "emptied again"])
def test_an_emptied_file_counts_as_open_until_it_is_known_to_be_closed(
    store, tmp_path, monkeypatch, outcome
):
    folder, writers = folder_at(tmp_path), {}
    (model := tmp_path / "model").write_text("old")
    first = snapshot_of(folder)
    model.write_text("")

    def await_opens():
        if outcome == "open":
            writers["model"] = os.O_WRONLY
        elif outcome == "emptied again":
            os.utime(model, (7, 7))
        return outcome != "still in the kernel"

    monkeypatch.setattr("grid.platform.holding.held", lambda: pytest.fail("the program was held"))
    monkeypatch.setattr("grid.platform.holding.writers", lambda root: dict(writers))
    monkeypatch.setattr("grid.platform.holding.await_opens", await_opens)
    torn = snapshot_of(folder, first)
    assert (torn.is_quiet, torn.open_files, torn.intact_key) == (False, ["model"], first.worked_s)
    if outcome == "still in the kernel":
        assert snapshot_of(folder, torn) is None
    writers.clear()
    monkeypatch.setattr("grid.platform.holding.await_opens", lambda: True)
    closed = snapshot_of(folder, torn)
    assert (closed.is_quiet, closed.open_files, closed.intact_key) == (True, [], None)


@pytest.mark.skipif(not HAS_PROC, reason="only /proc shows what a program does")
@pytest.mark.parametrize("work", ["input()", "while True: pass"])
def test_empty_files_of_a_running_program_need_no_hold(store, tmp_path, monkeypatch, work):
    monkeypatch.setattr("grid.platform.holding._descendants", lambda pid: [program.pid])
    monkeypatch.setattr("grid.platform.holding.held", lambda: pytest.fail("the program was held"))
    monkeypatch.setattr("grid.platform.holding.OPEN_S", PATIENCE_S)
    folder = folder_at(tmp_path)
    (tmp_path / "queue").write_text("work")
    with subprocess.Popen([sys.executable, "-c", work], stdin=subprocess.PIPE) as program:
        try:
            last = snapshot_of(folder)
            for name in ("started", "started", "step-1", "queue"):
                (tmp_path / name).write_text("")
                last = snapshot_of(folder, last)
                assert (last.is_quiet, last.open_files) == (True, [])
        finally:
            program.kill()


def run_imitation(style, root, steps):
    command = [sys.executable, "-B", PROGRAMS / "imitation.py", style, str(steps)]
    env = os.environ | {"SLOW_S": "0.02", "CONTROL": str(root.parent) if steps > 10_000 else ""}
    return subprocess.Popen(command, cwd=root, env=env if steps > 10_000 else env | {"SLOW_S": "0"})


@pytest.mark.slow
@pytest.mark.skipif(not HAS_PROC, reason="only /proc shows which files are being written")
@pytest.mark.parametrize("style", [style for style in STYLES if style != "Folders"])
def test_quiet_snapshots_of_a_running_program_can_be_resumed(store, tmp_path, style, monkeypatch):
    """The saves of the style "Folders" are told by their timing alone, so it is tested below."""
    monkeypatch.setattr("grid.api.commands.resumable.timing.STILL_S", -1.0)
    if style in ("Database", "OpenOutputs", "Mapped"):
        monkeypatch.setattr("grid.api.commands.resumable.timing.LOG_S", 0.0)
    # Other tests may have left children in this process, which must not be held.
    monkeypatch.setattr("grid.platform.holding._descendants", lambda pid: [program.pid])
    folder, snapshots = folder_at(tmp_path / "first"), []
    timing = Timing(folder)
    with run_imitation(style, tmp_path / "first", 10**9) as program:
        try:
            until((tmp_path / "steps").exists, "the program has saved")
            while len(snapshots) < 4:
                if folder.copy(timing.is_quiet, tries=200):
                    snapshots += filter(None, [folder.snapshot(None, "desk", 1.0, is_quiet=True)])
        finally:
            program.kill()
    steps = len((tmp_path / "steps").read_text().splitlines()) + 2
    results = set()
    for number, snapshot in enumerate([None, *snapshots]):
        folder = folder_at(root := tmp_path / str(number))
        if snapshot:
            folder.restore(snapshot)
        assert run_imitation(style, root, steps).wait() == 0
        results.add((root / "result").read_text())
    assert len(results) == 1


def test_new_files_must_be_still_for_a_time_that_shrinks_but_a_log_need_not(
    store, tmp_path, monkeypatch
):
    folder = folder_at(tmp_path)
    timing = Timing(folder)
    (tmp_path / "log").write_text("1")
    snapshot_of(folder)
    (tmp_path / "model").write_text("1")
    saved_s = (tmp_path / "model").stat().st_ctime
    clock = {"time": saved_s + 0.3, "monotonic": 1000.0}
    fake_time = type("Time", (), {name: staticmethod(lambda n=name: clock[n]) for name in clock})
    monkeypatch.setattr("grid.api.commands.resumable.timing.time", fake_time)
    assert not timing.is_due()
    clock["monotonic"] += 2
    assert timing.is_due()
    snapshot_of(folder)
    timing.waits_since_s = None
    clock["time"] = saved_s + 1.001
    assert not timing.is_due()
    with (tmp_path / "log").open("a") as log:
        log.write("2")
    assert timing.is_due()
