"""Tests that an SQLite database reaches a job with exactly its committed rows."""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from cli.destination import Destination
from grid.ipc.errors import PackError
from grid.packing import databases
from grid.packing.commands import programs
from grid.packing.commands.command import Command
from grid.packing.commands.pack import pack_command
from grid.packing.pack import pack
from grid.packing.submission import TARBALL
from grid.storage.blobs.manifest import Manifest

pytestmark = pytest.mark.slow


ROWS = "CREATE TABLE t(v); INSERT INTO t VALUES (1); PRAGMA wal_checkpoint; INSERT INTO t VALUES (2), (3);"
UNFINISHED = "PRAGMA cache_size = 1; BEGIN; DELETE FROM t; INSERT INTO t VALUES (zeroblob(99999));"
WAL = "PRAGMA journal_mode = wal; PRAGMA wal_autocheckpoint = 0;"
WRITER = """
import os, sqlite3, sys
connection = sqlite3.connect("data/log.db")
connection.executescript(sys.argv[1])
print(flush=True)
sys.stdin.read()
os._exit(0)
"""


@pytest.fixture(autouse=True)
def _desk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "desk" / "data").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "desk")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.fixture
def writer() -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect("data/log.db")) as connection:
        connection.executescript(WAL + ROWS)
        yield connection


def count(path: str | Path) -> int:
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return int(connection.execute("SELECT count(*) FROM t").fetchone()[0])


def on_disk() -> dict[str, tuple[bytes, int]]:
    return {p.name: (p.read_bytes(), p.stat().st_mtime_ns) for p in Path("data").iterdir()}


def sent(how: str, staging: Path) -> Path:
    """Pack a job, and return the only file with "log.db" in its name that the job gets."""
    staging.mkdir()
    Path("job.py").write_text("import sqlite3\nsqlite3.connect('data/log.db')" * (how == "mention"))
    kind, _, word = how.partition(" ")
    options = {"name": "job", "files": [word] if kind == "--file" else []}
    if kind in ("command", "item"):
        words, items = (["cat", "{}"], [(word,)]) if kind == "item" else (["cat", word], None)
        job = pack_command(Command(programs.program_of(words), items), options, staging)
        assert "-wal" not in (staging / "plan").read_text()
    else:
        job = pack("job.py", [], options, staging)
    with tarfile.open(staging / TARBALL) as archive:
        members = [archive.extractfile(each) for each in archive if "log.db" in each.name]
        found = [member.read() for member in members if member]
    for name, file in Manifest.read(Path(job.manifest)).files.items() if job.manifest else ():
        if "log.db" in name:
            data = (staging / "packs" / file.pack.hex()).read_bytes()
            found.append(data[file.offset :][: file.size])
    assert len(found) == 1
    (staging / "arrived").write_bytes(found[0])
    return staging / "arrived"


@pytest.mark.parametrize("size", [1, 3_000_000])
@pytest.mark.parametrize(
    "how",
    ["mention", "--file data/log.db", "--file data", "command data/log.db", "item data"],
)
def test_rows_in_the_log_arrive(
    writer: sqlite3.Connection, tmp_path: Path, how: str, size: int
) -> None:
    writer.executescript(f"INSERT INTO t VALUES (zeroblob({size}))")
    assert count(sent(how, tmp_path / "staging")) == 4
    assert (tmp_path / "staging" / TARBALL).stat().st_size < 1_000_000


@pytest.mark.parametrize("state", ["open", "crashed", "crashed without index"])
@pytest.mark.parametrize("mode", [WAL, "PRAGMA locking_mode = exclusive;" + WAL, ""])
def test_only_committed_rows_arrive_and_the_users_files_stay(
    tmp_path: Path, mode: str, state: str
) -> None:
    argv = [sys.executable, "-IS", "-c", WRITER, mode + ROWS + UNFINISHED]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        assert program.stdout
        assert program.stdout.readline()
        if state != "open":
            program.communicate()
        if state == "crashed without index":
            Path("data/log.db-shm").unlink(missing_ok=True)
        before = on_disk()
        first, second = (sent("--file data", tmp_path / name) for name in "ab")
        assert first.read_bytes() == second.read_bytes()
        assert count(first) == 3
        assert on_disk() == before


def test_large_copy_needs_no_log_to_be_read(
    writer: sqlite3.Connection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(databases, "BYTES_MAX", 1000)
    with closing(sqlite3.connect(sent("mention", tmp_path / "staging"))) as connection:
        assert connection.execute("PRAGMA journal_mode").fetchall() == [("delete",)]


def test_log_beside_the_target_of_a_link(writer: sqlite3.Connection, tmp_path: Path) -> None:
    os.symlink("data/log.db", "log.db")
    assert count(sent("--file log.db", tmp_path / "staging")) == 3


def test_other_files_with_such_names_are_left_alone(tmp_path: Path) -> None:
    for name in ("sales", "sales-journal"):
        Path(name).write_text("text")
    files = {name: os.path.abspath(name) for name in ("sales", "sales-journal")}
    assert databases.Copies(files.values(), tmp_path).among_inputs(files) == files


def test_locked_database_whose_log_keeps_starting_over_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copyfile = shutil.copyfile
    with closing(sqlite3.connect("data/log.db")) as connection:
        connection.executescript("PRAGMA locking_mode = exclusive;" + WAL + ROWS)

        def copy_and_write(source: str, target: str) -> None:
            copyfile(source, target)
            connection.executescript("PRAGMA wal_checkpoint(RESTART); INSERT INTO t VALUES (4)")

        monkeypatch.setattr(shutil, "copyfile", copy_and_write)
        with pytest.raises(PackError, match=r"log\.db is locked"):
            sent("mention", tmp_path / "staging")


@pytest.mark.parametrize("suffix", ["", "-wal"])
def test_jobs_output_is_not_combined_with_the_users_old_log(tmp_path: Path, suffix: str) -> None:
    script = WAL + ROWS + "CREATE TABLE u(v); INSERT INTO u VALUES (1)"
    subprocess.run([sys.executable, "-IS", "-c", WRITER, script], input=b"", check=True)
    copy = sent("mention", tmp_path / "staging")
    with closing(sqlite3.connect(copy)) as connection:
        connection.executescript(
            "INSERT INTO t VALUES (4);" + "PRAGMA wal_checkpoint" * (not suffix)
        )
        output = Path(f"{copy}{suffix}").read_bytes()
    here = os.getcwd()
    Destination(here, lambda _: here).place(f"{here}/data/log.db{suffix}", 0o100644, 0, [output])
    assert count("data/log.db") == 4
    with closing(sqlite3.connect("data/log.db")) as connection:
        assert connection.execute("SELECT * FROM u").fetchall() == [(1,)]
