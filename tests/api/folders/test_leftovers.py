"""Files that tasks leave in a sandbox's home reach the script intact, or an error is reported."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from grid.api.errors import GridError
from grid.api.folders import changes, private
from grid.api.folders.leftovers import Leftovers
from grid.api.folders.private import Leftover
from grid.api.folders.watcher import Watch
from grid.ipc import wire
from tests import PATIENCE_S

pytestmark = pytest.mark.slow


LINE = b"x" * 5000 + b"\n"


class Worker:
    """A simulated worker. Workers with the same `home` share one sandbox."""

    def __init__(self, home: Path) -> None:
        home.mkdir(exist_ok=True)
        self.home, self.watch = home, Watch(str(home))
        setup = wire.Setup("worker", "", "", "", 0, "", ("~/.mine",), "", str(home.parent))
        sandbox_info = wire.SandboxInfo(
            (), (str(home),), network=False, mounted=(f"{home}/shared",), id=home.name
        )
        self.private = private.Private(setup, sandbox_info)
        self.journal = private.Journal(self.private, self.watch)

    def task(self, *names: str, data: bytes = LINE) -> list[Leftover]:
        """Append to these files, and return the changes that are sent with the task's result."""
        for path in map(self.home.joinpath, names):
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("ab") as file:
                file.write(data)
            # An old timestamp keeps the file from counting as modified in the current clock tick.
            os.utime(path, (1, 1))
        self.watch.take()
        return self.journal.take()


@pytest.fixture
def workers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Worker]]:
    # The limit is lowered to the size of four lines.
    monkeypatch.setattr(private, "REPEATED_BYTES_MAX", 4 * len(LINE))
    made = [Worker(tmp_path / name) for name in ("desk", "desk", "lap")]
    yield made
    close(made)


def close(made: Iterable[Worker]) -> None:
    for fd in (
        fd for worker in made for fd in (worker.watch._events._fd, worker.journal._fd) if fd >= 0
    ):
        os.close(fd)


def delivered(found: Iterable[Leftover], folder: Path) -> dict[str, bytes]:
    leftovers = Leftovers()
    for change in found:
        leftovers.arrive(change, "")
    leftovers.deliver({}, str(folder))
    return {
        path.name: path.read_bytes()
        for path in folder.glob("grid-outside/home/**/*")
        if path.is_file()
    }


def test_each_machines_log_is_kept_and_repeats_are_bounded(
    workers: list[Worker], tmp_path: Path
) -> None:
    workers[2].journal.hold(str(workers[2].home / "logs/a"))
    found = [change for worker in workers * 2 for change in worker.task("logs/a")]
    assert sum(len(change.data) for change in found) == 7 * len(LINE)
    assert delivered(reversed(found), tmp_path) == {"a": LINE * 4, "a.~1~": LINE * 2}


def test_log_comes_home_without_what_a_lost_result_appended(
    workers: list[Worker], tmp_path: Path
) -> None:
    first, _lost, last = (
        workers[0].task("log", data=letter * 6000) for letter in (b"a", b"b", b"c")
    )
    assert delivered(last + first, tmp_path) == {"log": b"a" * 6000 + b"c" * 6000}


def test_result_does_not_name_what_another_task_has_opened(workers: list[Worker]) -> None:
    workers[0].journal.hold(str(workers[0].home / "a"))
    assert workers[0].task("a")
    assert workers[1].task() == []


def test_beginning_of_a_file_whose_task_ran_again_stays_away(
    workers: list[Worker], tmp_path: Path
) -> None:
    assert delivered(workers[0].task("a") + workers[2].task("a", data=LINE * 2), tmp_path) == {
        "a": LINE * 2
    }


def test_names_that_clash_are_all_kept(workers: list[Worker], tmp_path: Path) -> None:
    found = workers[0].task(".mine", "_.mine/a", "b", "b.~1~") + workers[2].task("b/c")
    assert delivered(found, tmp_path).keys() == {"_.mine", "a", "b.~1~", "b.~2~", "c"}


def test_what_a_neighbour_saw_and_its_task_then_removed_stays_away(
    workers: list[Worker], tmp_path: Path
) -> None:
    neighbour, owner, _ = workers
    found = neighbour.task("work/a", "b", "c")
    shutil.rmtree(owner.home / "work")
    (owner.home / "b").rename(owner.home / "d")
    (owner.home / "c").unlink()
    assert delivered(owner.task("c", data=b"new") + found, tmp_path) == {"c": b"new", "d": LINE}


def test_caches_and_shared_folders_stay(workers: list[Worker], tmp_path: Path) -> None:
    found = workers[0].task(".cache/a", ".keras/b", "repo/.git/d", "shared/e", ".mine")
    assert delivered(found, tmp_path) == {"_.mine": LINE}


def test_results_that_resemble_histories_or_caches_come_home(
    workers: list[Worker], tmp_path: Path
) -> None:
    results = ".histogram.csv", ".Rhist.pdf", "mne_data/a", "ompi.runs/b", "torchinductor_runs/c"
    found = workers[0].task(*results, ".bash_history", ".python_history-01234.tmp")
    assert set(delivered(found, tmp_path)) == {"_.histogram.csv", "_.Rhist.pdf", "a", "b", "c"}


def test_all_that_stays_is_named_once_except_for_caches(workers: list[Worker]) -> None:
    worker = workers[0]
    (worker.home / ".later").mkdir()
    (worker.home / "latest").symlink_to("repo")
    (worker.home / "system").symlink_to("/usr")
    worker.task(".cache/a", ".nv/a", "repo/.git/a", "shared/a", ".runs/a/b", ".bash_history")
    assert sorted(worker.private.take_omitted()) == ["home/.runs", "home/latest", "home/repo/.git"]
    worker.task(".later/a", ".runs/c")
    assert worker.private.take_omitted() == ["home/.later"]


def test_settings_of_known_tools_are_not_named(workers: list[Worker]) -> None:
    worker = workers[0]
    worker.task(".ipython/profile_default/a", ".local/share/jupyter/a", ".keras/keras.json")
    assert worker.private.take_omitted() == []
    worker.task(".local/share/runs/a", ".keras/model.h5")
    assert sorted(worker.private.take_omitted()) == ["home/.keras", "home/.local"]


def test_a_file_deep_in_a_tree_that_was_long_empty_is_named(workers: list[Worker]) -> None:
    worker = workers[0]
    (deep := worker.home / ".runs/a/b").mkdir(parents=True)
    while changes.now_ns() <= deep.stat().st_ctime_ns:
        pass
    worker.task("other")
    assert worker.private.take_omitted() == []
    worker.task(".runs/a/b/c")
    assert worker.private.take_omitted() == ["home/.runs"]


def test_a_large_data_set_is_named_and_displaces_no_result(
    workers: list[Worker],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(private, "DATASET_BYTES_MAX", 5 * len(LINE))
    worker = workers[0]
    found = worker.task("mne_data/mine") + worker.task("mne_data/set", "large", data=LINE * 5)
    assert set(delivered(found, tmp_path)) == {"mine", "large"}
    assert "not returned from the sandbox: ~/mne_data/set." in capsys.readouterr().err

    warnings: list[str] = []
    worker.private.warn = warnings.append
    assert set(worker.private.all_files(is_final=True)) == {"home/mne_data/mine", "home/large"}
    assert "larger files in mne_data/" in warnings[0]
    assert set(worker.private.all_files(is_final=False)) == {"home/large"}


def test_file_that_went_with_a_lost_result_is_repeated_or_missed(
    workers: list[Worker], tmp_path: Path
) -> None:
    workers[0].task("first")
    assert delivered(workers[1].task(), tmp_path / "once") == {"first": LINE}
    workers[0].task("a")
    named = workers[1].task()
    with pytest.raises(GridError, match="~/a stayed in a sandbox"):
        delivered(named, tmp_path)
    assert delivered(named + workers[2].task("a"), tmp_path) == {"a": LINE}


def test_megabytes_come_home_though_the_neighbours_result_is_lost(tmp_path: Path) -> None:
    neighbour, owner = made = Worker(tmp_path / "desk"), Worker(tmp_path / "desk")
    neighbour.task("a", data=LINE * 1000)
    assert delivered(owner.task(), tmp_path) == {"a": LINE * 1000}
    close(made)


def removal(worker: Worker, name: str) -> list[Leftover]:
    """Run a task that makes a folder and removes it."""
    (worker.home / name).mkdir()
    (worker.home / name).rmdir()
    worker.journal.removed(str(worker.home / name))
    return worker.task()


@pytest.mark.parametrize("order", [1, -1])
def test_dead_machines_scratch_stays_away_once_its_task_has_run_again(
    workers: list[Worker], tmp_path: Path, order: int
) -> None:
    workers[0].journal.hold(str(workers[0].home / "work/kept"))
    found = workers[0].task("work/a", "work/kept", "worker") + removal(workers[2], "work")
    assert delivered(found[::order], tmp_path) == {"kept": LINE, "worker": LINE}


def test_removal_spares_what_is_written_later(
    workers: list[Worker], monkeypatch: pytest.MonkeyPatch
) -> None:
    leftovers, path = Leftovers(), workers[0].home / "work/a"
    (written,), (removed,) = workers[0].task("work/a"), removal(workers[2], "work")
    leftovers.arrive(written, "", 2)
    for delay_ns in (0, 1):
        monkeypatch.setattr(
            "grid.api.folders.changes.now_ns",
            lambda delay_ns=delay_ns: path.stat().st_ctime_ns + delay_ns,
        )
        leftovers.arrive(removed, "", 1)
        assert leftovers.is_scratch("home/work/a", str(path)) == bool(delay_ns)
    assert leftovers.names() == ["home/work/a"]
    leftovers.deliver({}, str(path.parent))


FORKS = """
import os, threading
from grid.api.folders.leftovers import Leftovers

leftovers, holds, forks = Leftovers(), threading.Event(), threading.Event()

def read_results():
    with leftovers._lock:
        holds.set()
        forks.wait()

threading.Thread(target=read_results).start()
holds.wait()
os.register_at_fork(before=forks.set)
if not os.fork():
    os._exit(not leftovers._lock.acquire(blocking=False))
print(os.wait()[1])
"""


def test_script_that_forks_while_a_file_arrives_leaves_the_fork_no_held_lock() -> None:
    out = subprocess.check_output([sys.executable, "-c", FORKS], timeout=PATIENCE_S)
    assert out == b"0\n"
