"""Plants bugs in the journal, and checks that random runs with crashes detect each of them.

None of these bugs is visible in a run without crashes.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from grid.replication.journal import journal as journal_module
from grid.replication.journal.format import Chain, Frames
from grid.replication.journal.journal import Journal, JournalDamaged
from grid.replication.raft.log import Durable, InvariantError
from tests.replication.journal.disks import JOURNAL_POINTS as POINTS
from tests.replication.journal.disks import Inode, MemoryDisk
from tests.replication.journal.world import torture

pytestmark = pytest.mark.slow


SEEDS_MAX = 400

Plant = Callable[[pytest.MonkeyPatch], None]


def skip_fsyncs_of(method: str) -> Plant:
    """Return a bug that skips the fsync of files, but not of folders, while `method` runs."""

    def plant(patch: pytest.MonkeyPatch) -> None:
        real: Callable[..., Any] = getattr(Journal, method)
        sync = MemoryDisk.fsync

        def careless(self: Journal, *arguments: Any) -> Any:
            with pytest.MonkeyPatch.context() as inner:
                inner.setattr(
                    MemoryDisk,
                    "fsync",
                    lambda d, fd: None if isinstance(d.fds[fd], Inode) else sync(d, fd),
                )
                return real(self, *arguments)

        patch.setattr(Journal, method, careless)

    return plant


def skip_folder_fsync(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(journal_module, "sync_folder", lambda disk, folder: None)


def append_after_a_failed_write(patch: pytest.MonkeyPatch) -> None:
    """After a failed write, append to the same file again instead of rewriting the journal."""
    append, rewrite = Journal._append, Journal._rewrite
    tried: dict[int, Any] = {}

    def remember(self: Journal, records: Any) -> None:
        tried[id(self)] = records
        append(self, records)
        del tried[id(self)]

    def again(self: Journal) -> None:
        if id(self) in tried:
            append(self, tried[id(self)])
        else:
            rewrite(self)

    patch.setattr(Journal, "_append", remember)
    patch.setattr(Journal, "_rewrite", again)


def believe_the_page_cache(patch: pytest.MonkeyPatch) -> None:
    """Make `open` reuse a file that looks intact, instead of rewriting it to the disk."""
    rewrite = Journal._rewrite

    def believe(self: Journal) -> None:
        disk: Any = self._disk
        frames = (
            Frames(disk.content(self.place / "log"))
            if self._log_fd < 0 and self._generation
            else None
        )
        if frames is None or frames.good_bytes != len(frames._data):
            return rewrite(self)
        self._log_fd, self._mark_fd = (
            disk.open(self.place / "log", 2),
            disk.open(self.place / "mark", 2),
        )
        self._chain, self._size = frames._chain, frames.good_bytes
        return None

    patch.setattr(Journal, "_rewrite", believe)


def forget_the_snapshot(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Durable, "records", lambda self: (self.hard,))


def take_torn_for_damaged(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Frames, "_is_cut_short", lambda self, rest: False)


def ignore_checksums(patch: pytest.MonkeyPatch) -> None:
    def link(self: Chain, head: Any, payload: Any) -> bytes:
        self.number += 1
        return bytes(16)

    patch.setattr(Chain, "link", link)


PLANTS: dict[str, Plant] = {
    "no fsync after an append": skip_fsyncs_of("_append"),
    "no fsync of a rewritten log": skip_fsyncs_of("_rewrite"),
    "no fsync of the folder": skip_folder_fsync,
    "append after a failed write": append_after_a_failed_write,
    "believe the page cache": believe_the_page_cache,
    "forget the snapshot": forget_the_snapshot,
    "torn is damaged": take_torn_for_damaged,
    "no checksums": ignore_checksums,
}


async def find(folder: Path) -> int | None:
    """Return the first seed whose random run detects a fault."""
    for seed in range(SEEDS_MAX):
        try:
            await torture(seed, folder / str(seed), POINTS)
        except (ExceptionGroup, AssertionError, JournalDamaged, InvariantError):
            return seed
    return None


@pytest.mark.parametrize("name", PLANTS)
async def test_random_lives_find_a_planted_bug(
    name: str, tmp_path: Path, autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    PLANTS[name](monkeypatch)
    assert await find(tmp_path) is not None, f"{name}: not found in {SEEDS_MAX} seeds"
