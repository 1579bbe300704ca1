"""Tests that a download loses no file of the user's that the job wrote to without having it."""

from __future__ import annotations

import os
import shutil
import sqlite3
import stat
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from cli.errors import Failure
from cli.history import History, Record
from grid.protocol.job import Origin
from grid.storage.blobs.blob import blob_id
from tests.cli import downloading
from tests.cli.test_staging import JOB, ONE, TIME_NS, Machine, contents, file, machine, out

pytestmark = pytest.mark.slow


__all__ = ["machine", "out"]

APPENDED, MAYBE = (
    stat.S_IFREG | 0o666 | flag
    for flag in (Origin.BEGUN_BY_APPENDING.value, Origin.MAY_HAVE_BUILT_ON.value)
)
ASIDE = f"grid-{JOB[:8]}"


def offered(files: dict[str, bytes], mode: int, fails_at: str = "") -> tuple[Any, str, list[Any]]:
    """Return the first arguments of a download, which is interrupted at the file `fails_at`."""

    def stream(method: str, name: str, **where: Any) -> list[Any]:
        if name == fails_at:
            raise KeyboardInterrupt
        return [("", {}, files[name])]

    entries = [file(name, data, mode=mode) for name, data in files.items()]
    return SimpleNamespace(home="", stream=stream, call=mock.Mock()), JOB, entries


def warnings(capfd: pytest.CaptureFixture[str]) -> list[str]:
    return [line for line in capfd.readouterr().err.splitlines() if line.startswith("warning")]


def test_appended_part_goes_aside_in_another_folder(
    out: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (out / "my log").write_bytes(b"old")
    for _ in range(2):
        downloading.fetch(*offered({"output/my log": b"new"}, APPENDED), out, "output/")
        assert contents(out) == {"my log": b"old", f"{ASIDE}/my log": b"new"}
        assert warnings(capfd) == [
            "warning: the job appended to an empty file instead of my log, which you did not send. "
            f"What you had is unchanged, and the job's part is in {out / ASIDE}. "
            "To append in place, add --file 'output/my log'"
        ]


def test_previous_version_is_kept(out: Path, capfd: pytest.CaptureFixture[str]) -> None:
    (out / "a").write_bytes(b"old")
    (out / "a").chmod(0o600)
    (out / "same").write_bytes(b"same")
    for _ in range(2):
        downloading.fetch(*offered({"a": b"new", "same": b"same"}, MAYBE), out)
        assert contents(out) == {"a": b"new", "same": b"same", f"{ASIDE}/previous/a": b"old"}
    assert stat.S_IMODE((out / "a").stat().st_mode) == 0o600
    assert warnings(capfd) == [
        "warning: the job's output replaces a, which you did not send. What you had is "
        f"kept in {out / ASIDE}/previous. If the job should build on it, add --file a"
    ]


@pytest.mark.parametrize("mode", [APPENDED, MAYBE])
def test_nothing_to_lose(out: Path, mode: int, capfd: pytest.CaptureFixture[str]) -> None:
    (out / "empty").touch()
    files = {"empty": b"1", "new": b"2"}
    for _ in range(2):
        downloading.fetch(*offered(files, mode), out)
        assert contents(out) == files
    assert {stat.S_IMODE(path.stat().st_mode) for path in out.iterdir()} == {0o640}
    assert not warnings(capfd)


def test_same_line_from_an_earlier_job_is_not_an_earlier_download(out: Path) -> None:
    (out / "log").write_bytes(b"ran")
    os.utime(out / "log", ns=(TIME_NS - 10**8,) * 2)
    downloading.fetch(*offered({"log": b"ran"}, APPENDED), out)
    assert contents(out) == {"log": b"ranran"}


@pytest.mark.parametrize(("mode", "name"), [(APPENDED, "link"), (MAYBE, f"{ASIDE}/previous/link")])
def test_link_to_the_users_file(out: Path, mode: int, name: str) -> None:
    (out / "real").write_bytes(b"old")
    (out / "link").symlink_to("real")
    downloading.fetch(*offered({"link": b"new"}, mode), out)
    assert (out / name).read_bytes() == (out / "real").read_bytes() == b"old"


def test_download_in_place_above_the_working_folder(
    out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (out / "work").mkdir()
    (out / "log").write_bytes(b"old")
    monkeypatch.chdir(out / "work")
    downloading.fetch_in_place(*offered({"../log": b"new"}, APPENDED), out / "job.py", [])
    assert contents(out) == {"log": b"old", f"work/{ASIDE}/log": b"new"}


@pytest.mark.parametrize("has_links", [True, False])
def test_interrupted_download_continues_in_the_same_folder(
    out: Path, has_links: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: Any) -> None:
        raise PermissionError

    if not has_links:
        monkeypatch.setattr(os, "link", refuse)
    files = {"a": b"newer", "b": b"newer"}
    for name in files:
        (out / name).write_bytes(b"old")
    previous = {f"{ASIDE}/previous/{name}": b"old" for name in files}
    with pytest.raises(Failure, match="interrupted"):
        downloading.fetch(*offered(files, MAYBE, fails_at="b"), out)
    assert contents(out) == {"a": b"newer", "b": b"old", **previous}
    downloading.fetch(*offered(files, MAYBE), out)
    assert contents(out) == files | previous


def test_kept_version_is_never_replaced(out: Path) -> None:
    for text in b"first", b"second":
        (out / "a").write_bytes(text)
        downloading.fetch(*offered({"a": b"new"}, MAYBE), out)
    kept = {f"{ASIDE}/previous/a": b"first", f"{ASIDE}-2/previous/a": b"second"}
    assert contents(out) == {"a": b"new", **kept}


def test_link_in_the_folder_is_not_followed(out: Path) -> None:
    (out / "a").write_bytes(b"old")
    (out / ASIDE).mkdir()
    (out / ASIDE / "previous").symlink_to("..")
    downloading.fetch(*offered({"a": b"new"}, MAYBE), out)
    assert (out / f"{ASIDE}-2/previous/a").read_bytes() == b"old"


@pytest.mark.parametrize("is_main_file_equal", [False, True])
def test_previous_database_has_the_rows_of_its_log(out: Path, is_main_file_equal: bool) -> None:
    with closing(sqlite3.connect(live := out.parent / "live.db")) as connection:
        connection.executescript(
            "PRAGMA journal_mode = WAL; CREATE TABLE runs (x); INSERT INTO runs VALUES (7)"
        )
        for suffix in "", "-wal":
            shutil.copy(f"{live}{suffix}", out / f"runs.db{suffix}")
    main = (out / "runs.db").read_bytes() if is_main_file_equal else b"new"
    files = {"runs.db": main} if is_main_file_equal else {"runs.db-wal": b"log", "runs.db": main}
    downloading.fetch(*offered(files, MAYBE), out)
    assert (out / "runs.db").read_bytes() == main
    with closing(sqlite3.connect(out / ASIDE / "previous/runs.db")) as connection:
        assert connection.execute("SELECT x FROM runs").fetchall() == [(7,)]


def test_large_files_of_both_kinds(machine: Machine, out: Path) -> None:
    for name in "ab":
        (out / name).write_bytes(b"old")
    files = [file("a", ONE, mode=APPENDED), file("b", ONE, mode=MAYBE)]
    history = downloading.just_submitted(JOB, out)
    for _ in range(2):
        downloading.fetch(machine, JOB, files, out, history=history)
        assert contents(out) == {"a": b"old" + ONE, "b": ONE, f"{ASIDE}/previous/b": b"old"}
    assert not any(path.stat().st_mode & 0o7000 for path in out.rglob("*"))


def test_lost_file_leaves_the_users_version_alone(machine: Machine, out: Path) -> None:
    (out / "a").write_bytes(b"old")
    del machine.held[blob_id(ONE)]
    with pytest.raises(Failure, match="intact copy"):
        machine.fetch(out, file("a", ONE, mode=MAYBE))
    assert (out / "a").read_bytes() == b"old"
    assert not (out / ASIDE).exists()


def test_link_of_the_job_does_not_destroy_a_changed_file(out: Path) -> None:
    (out / "latest").write_bytes(b"mine")
    for _ in range(2):
        downloading.fetch(
            *offered({"latest": b"other"}, stat.S_IFLNK | 0o777),
            out,
            history=History(Record(), JOB),
        )
    assert (out / ASIDE / "previous/latest").read_bytes() == b"mine"
