"""Tests that a worker's folder is kept in sync with the calling process's folder.

The cost of a sync must depend only on the changes, and not on the size of the folder.
"""

from __future__ import annotations

import os
import random
import resource
import shutil
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from grid.api.folders import changes, folder
from grid.api.folders import layers as sent
from grid.api.folders.changes import Change
from grid.api.folders.folder import Folder

pytestmark = pytest.mark.slow


@pytest.fixture
def pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[Folder, Folder]:
    """Return a caller's and a worker's copy of a small folder. Layers are kept in memory."""
    layers: list[list[Change]] = []

    class Stored:
        def __class_getitem__(cls, _: object) -> object:
            return lambda blob, size: SimpleNamespace(get=lambda: layers[int(blob)])

    monkeypatch.setattr(
        sent, "store", lambda layer: layers.append(layer) or (str(len(layers) - 1), 1)
    )
    monkeypatch.setattr(folder, "Ref", Stored)
    (tmp_path / "picture/a/b").mkdir(parents=True)
    for name in ("a/b/c", "a/c", "c"):
        (tmp_path / "picture" / name).write_text("as sent")
    picture = str(tmp_path / "picture")
    return Folder(str(tmp_path / "caller"), picture, worker=False), Folder(
        str(tmp_path / "worker"), picture, worker=True
    )


def contents(root: str) -> dict[str, tuple[int, str]]:
    def held(path: Path) -> str:
        return os.readlink(path) if path.is_symlink() else "" if path.is_dir() else path.read_text()

    return {
        name: (state.mode, held(Path(root, name))) for name, state in changes.scan(root).items()
    }


def change_something(root: str, rng: random.Random) -> None:
    path, other = (Path(root, *rng.choices("abc", k=rng.randint(1, 3))) for _ in range(2))
    if any(each.is_symlink() for each in (*path.parents[:2], *other.parents[:2])):
        return
    with suppress(OSError):
        match rng.randrange(7):
            case 0 | 1 if not path.is_symlink():
                path.write_text("x" * rng.randrange(1000))
            case 2:
                path.mkdir(parents=True)
            case 3:
                shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()
            case 4:
                path.rename(other)
            case 5:
                path.symlink_to(rng.choice("abc"))
            case 6 if not path.is_symlink():
                path.chmod(rng.choice([0o700, 0o750]))


@pytest.mark.parametrize("seed", [0, 8, 9, 25])
def test_worker_finds_the_folder_of_any_call_and_its_changes_reach_the_caller(
    pair: tuple[Folder, Folder], monkeypatch: pytest.MonkeyPatch, tmp_path: Path, seed: int
) -> None:
    monkeypatch.setattr(sent, "LAYERS_MAX", 5)
    monkeypatch.setattr(sent, "SMALL_LAYER_NAMES", 1)
    caller, worker = pair
    rng, calls = random.Random(seed), []
    for _ in range(40):
        for _ in range(rng.randrange(8)):
            change_something(caller.copy.root, rng)
        calls.append((caller.layer_builder.capture(), contents(caller.copy.root)))
        layers, expected = rng.choice(calls[-4:])
        assert len(layers) <= 6
        worker.enter(layers)
        assert contents(worker.copy.root) == expected
        for _ in range(rng.randrange(6)):
            change_something(worker.copy.root, rng)
        after, left = contents(worker.copy.root), worker.take().files
        assert contents(worker.copy.root) == expected
        shutil.copytree(worker.copy.root, applied := str(tmp_path / "applied"), symlinks=True)
        for change in left:
            changes.make(applied, change)
        assert contents(applied) == after
        shutil.rmtree(applied)


def test_calls_do_not_look_at_the_files_that_earlier_calls_have_left(
    pair: tuple[Folder, Folder], monkeypatch: pytest.MonkeyPatch
) -> None:
    caller, worker = pair
    (old := Path(caller.copy.root, "out/old")).mkdir(parents=True)
    for i in range(1000):
        (old / str(i)).touch()
    worker.enter(caller.layer_builder.capture())
    looked_at, state_of = [], changes.state_of
    monkeypatch.setattr(changes, "state_of", lambda path: looked_at.append(path) or state_of(path))
    for i in range(2 * sent.LAYERS_MAX):
        os.mkdir(f"{worker.copy.root}/out/{i}")
        Path(worker.copy.root, f"out/{i}/result").touch()
        caller.copy.arrivals.make(worker.take().files, (i, 0))
        worker.enter(caller.layer_builder.capture())
    assert looked_at
    assert not [path for path in looked_at if "/old/" in path]
    assert contents(worker.copy.root) == contents(caller.copy.root)


def test_task_may_leave_more_large_files_than_a_process_can_have_open(
    pair: tuple[Folder, Folder], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "MAPS_MAX", 10)
    worker, before = pair[1], resource.getrlimit(resource.RLIMIT_NOFILE)
    for i in range(100):
        Path(worker.copy.root, f"{i}.bin").write_bytes(bytes([i]) * changes.MAP_BYTES)
    resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir("/dev/fd")) + 50, before[1]))
    try:
        left = worker.take().files
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
    expected = {f"{i}.bin": bytes([i]) * changes.MAP_BYTES for i in range(100)}
    assert {change.name: bytes(change.data) for change in left} == expected
