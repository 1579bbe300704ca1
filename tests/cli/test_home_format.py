"""The home's format number: older homes are migrated, and newer ones are refused untouched."""

from __future__ import annotations

import errno
import itertools
from pathlib import Path

import pytest

from cli.peer_process.migrating import open_migrated
from grid.peer import migration
from grid.peer.home import FORMAT, UNNUMBERED_FORMAT, ConfigError, Home
from tests.cli.conftest import Grid, error_line

pytestmark = pytest.mark.slow


@pytest.fixture
def old_home(tmp_path: Path) -> Home:
    home = Home.open(tmp_path / "home", create=True)
    home.format.unlink()
    return home


def contents(folder: Path) -> dict[Path, tuple[int, bytes]]:
    paths = folder, *folder.rglob("*")
    return {
        path: (path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else b"")
        for path in paths
    }


def test_a_new_home_has_the_current_format(tmp_path):
    assert Home.open(tmp_path, create=True).format.read_text() == f"{FORMAT}\n"


def test_a_failed_migration_is_repeated_and_a_finished_one_is_not(old_home, monkeypatch):
    formats_seen = []

    def step(home, progress):
        formats_seen.append(home.read_format())
        if len(formats_seen) == 1:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setitem(migration.STEPS, 3, [step])
    with pytest.raises(ConfigError, match="can't be upgraded to format 3: No space left"):
        open_migrated(old_home.path)
    for _ in range(2):
        assert open_migrated(old_home.path).read_format() == FORMAT
    assert formats_seen == [UNNUMBERED_FORMAT] * 2


def test_a_home_is_not_migrated_under_a_running_peer(old_home):
    with old_home.lock(), pytest.raises(ConfigError, match="a peer already runs"):
        open_migrated(old_home.path)
    assert not old_home.format.exists()


@pytest.mark.parametrize(("tick_s", "lines"), [(0, 0), (10, 3)])
def test_only_a_slow_migration_shows_progress(old_home, monkeypatch, capsys, tick_s, lines):
    monkeypatch.setitem(
        migration.STEPS, 3, [lambda home, progress: [progress(done, 3) for done in (1, 2, 3)]]
    )
    open_migrated(old_home.path, clock=itertools.count(0, tick_s).__next__)
    assert capsys.readouterr().err.count(" of 3.") == lines


@pytest.mark.parametrize(
    "command",
    [
        "join --listen 127.0.0.1:0",
        "join --listen 127.0.0.1:0 -d",
        "join --listen 127.0.0.1:0 --new-identity",
        "trust all",
        "leave --forget",
        "jobs",
        "put - grid://a",
        "view sales --drop",
    ],
)
def test_a_newer_home_is_refused_untouched(grid: Grid, command):
    home = Home.open(grid.home, create=True)
    home.write_format(FORMAT + 1)
    home.envs.rmdir()
    before = contents(home.path)
    done = grid(*command.split())
    assert done.returncode == 1
    assert f"newer release of peergrid: it has format {FORMAT + 1}" in error_line(done)
    assert contents(home.path) == before


@pytest.mark.parametrize(
    "content",
    [b"", b"three", b"0", b"-3", b"3.5", b"\xff", b"9" * 5000],
    ids=lambda data: repr(data[:5]),
)
def test_a_damaged_format_file_is_an_error_and_stays(old_home, content):
    old_home.format.write_bytes(content)
    before = contents(old_home.path)
    with pytest.raises(ConfigError, match="format is damaged"):
        open_migrated(old_home.path)
    assert contents(old_home.path) == before
