"""Tests payloads in memory shared with a child, which is overwritten only once nothing uses it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from grid.platform.memory import anonymous_file, has_memfd
from grid.storage import payload as payloads
from grid.storage.payload import FileSlice, SharedFile


class World:
    """A spool, a child process's shared memory, and the messages that the child was sent."""

    def __init__(self, folder: Path) -> None:
        self.spool = payloads.Spool(folder / "spool")
        self.memory = open(anonymous_file("page"), "rb")  # noqa: SIM115
        self.path = Path(f"/proc/{os.getpid()}/fd/{self.memory.fileno()}")
        self.path.write_bytes(b"page")
        self.told: list[tuple[str, bool]] = []

    def share(self) -> tuple[FileSlice, SharedFile]:
        body = self.spool.share(
            str(self.path), lambda path, reusable: self.told.append((path, reusable))
        )
        assert isinstance(body.file, SharedFile)
        return body, body.file


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    if not has_memfd():
        pytest.skip("without memfds, large pages travel as files")
    made = World(tmp_path)
    with made.memory:
        yield made


def test_shared_memory_outlives_its_child(world: World) -> None:
    body, _ = world.share()
    world.memory.close()
    assert (payloads.read(body), body.whole, payloads.size_of(body), payloads.memory_of(body)) == (
        b"page",
        True,
        4,
        0,
    )
    path = body.file.path
    payloads.release(body)
    assert not os.path.exists(path)


@pytest.mark.parametrize("worker_first", [False, True])
def test_shared_memory_comes_back_after_all_who_see_it(world: World, worker_first: bool) -> None:
    body, file = world.share()
    file.owners += 1
    file.readers += 2
    for last in (False, True):
        (file.give_back(clean=True) if worker_first else payloads.release(body))
        assert not world.told
        (payloads.release(body) if worker_first else file.give_back(clean=True))
        assert world.told == ([(str(world.path), True)] if last else [])


def test_shared_memory_that_a_worker_kept_is_not_reusable(world: World) -> None:
    body, file = world.share()
    file.readers += 2
    file.give_back(clean=False)
    payloads.release(body)
    assert not world.told, "a worker may be about to map it"
    file.give_back(clean=True)
    assert world.told == [(str(world.path), False)]


def test_what_is_no_memory_is_refused(world: World) -> None:
    with open(__file__, "rb") as file:
        for path in (__file__, f"/proc/{os.getpid()}/fd/{file.fileno()}"):
            world.path = Path(path)
            with pytest.raises(OSError, match="is not a memory file"):
                world.share()
    assert not world.told


def test_shared_memory_goes_with_the_job(world: World) -> None:
    body, file = world.share()
    file.readers += 1
    path = body.file.path
    world.spool.close()
    assert not os.path.exists(path)
    with pytest.raises(FileNotFoundError):
        payloads.read(body)
    payloads.release(body)
    file.give_back(clean=True)
    assert not world.told
