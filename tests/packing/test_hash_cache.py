"""Tests the cache that spares unchanged files from being read again."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from grid.packing import hash_cache
from grid.packing.hash_cache import FileState, HashCache

STATE = FileState(device=1, inode=2, size=3, mtime_ns=4, ctime_ns=5_000_000_001, mode=0o644)
LATER_NS = 10**10
BLOB = bytes(range(32))


@pytest.fixture(autouse=True)
def database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    return tmp_path / "peergrid" / "hashes.sqlite"


def put(*states: FileState, began_ns: int = LATER_NS) -> None:
    with closing(HashCache()) as cache:
        cache.put(states, BLOB, began_ns)


def get(*states: FileState) -> bytes | None:
    with closing(HashCache()) as cache:
        return cache.get(states)


@pytest.mark.parametrize("field", FileState._fields)
def test_any_change_of_any_file_voids_the_record(field: str) -> None:
    other, changed = STATE._replace(inode=9), STATE._replace(**{field: 77})
    put(other, STATE)
    assert get(other, STATE) == BLOB
    assert get(other, changed) is get(other) is get(STATE, other) is None


@pytest.mark.parametrize(
    ("ctime_ns", "is_kept"),
    [(LATER_NS - 10**7, False), (LATER_NS - 10**8, True), (LATER_NS - 2 * 10**9, False)],
)
def test_file_that_is_read_in_the_tick_of_its_change_is_not_recorded(
    ctime_ns: int, is_kept: bool
) -> None:
    put(state := STATE._replace(ctime_ns=ctime_ns))
    assert get(state) == (BLOB if is_kept else None)


def test_damaged_record_is_ignored(database: Path) -> None:
    put(STATE)
    with closing(sqlite3.connect(database)) as connection, connection:
        connection.execute("UPDATE hashes SET blob = ?", [bytes(32)])
    assert get(STATE) is None


def test_damaged_database_is_replaced(database: Path) -> None:
    put(STATE)
    database.write_bytes(b"rubbish" * 1000)
    assert get(STATE) is None
    put(STATE)
    assert get(STATE) == BLOB


def test_unwritable_cache_is_empty(database: Path) -> None:
    database.parent.write_text("a file where the folder belongs")
    put(STATE)
    assert get(STATE) is None


def test_oldest_records_are_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hash_cache, "RECORDS_MAX", 2)
    states = [STATE._replace(inode=inode) for inode in range(3)]
    for state in states:
        put(state)
    assert [*map(get, states)] == [None, BLOB, BLOB]
