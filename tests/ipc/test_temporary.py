"""Tests that temporary folders are created where there is room, and that none is left behind."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from grid.ipc import temporary
from tests import PATIENCE_S
from tests.api.test_embedded import run

pytestmark = pytest.mark.slow


GIB = 1 << 30


@pytest.fixture
def places(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    usual, other, cache = (tmp_path / name for name in ("usual", "other", "cache"))
    usual.mkdir()
    other.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(usual))
    monkeypatch.setattr(temporary, "ALTERNATIVES", (str(other),))
    monkeypatch.setenv("XDG_CACHE_HOME", str(cache))
    return [usual, other, cache]


@pytest.mark.parametrize(
    ("rooms", "chosen"),
    [
        ((20, 900, 900), 0),
        ((2, 3, 1), 0),
        ((0.008, 50, 900), 1),
        ((0.008, 0.008, 5), 2),
        ((0, 0, 0), 0),
    ],
)
def test_tmpdir_is_used_unless_another_place_has_far_more_room(
    places, monkeypatch, rooms, chosen
) -> None:
    monkeypatch.setattr(
        temporary, "_free_bytes", lambda place: rooms[places.index(Path(place))] * GIB
    )
    with temporary.TemporaryFolder() as folder:
        assert folder.parent == places[chosen]
    assert not folder.exists()


def test_only_abandoned_folders_are_removed(places: list[Path]) -> None:
    (users := places[0] / "grid-of-the-user").mkdir()
    killed, living = temporary.TemporaryFolder(), temporary.TemporaryFolder()
    (killed.path / "frozen").mkdir()
    (killed.path / "frozen/link").symlink_to(users)
    (killed.path / "frozen").chmod(0o500)
    killed._lock.close()
    with temporary.TemporaryFolder() as new:
        assert set(places[0].iterdir()) == {users, living.path, new}
    living.remove()


def test_script_removes_the_folder_of_its_killed_grid(tmp_path: Path) -> None:
    script = """
        import os, grid
        from grid.api.session import current
        grid.put(bytes(1 << 20))
        print(os.path.dirname(current.current().setup.spool))
        current._embedded.process.kill()
        """
    folder = Path(run(tmp_path, script).stdout.strip())
    assert folder.name.startswith(temporary.PREFIX)
    assert not folder.exists()


LARGE = """
import grid
def work(data, shared):
    print("x" * 2_000_000, end="")
    return data + shared
shared = grid.put(bytes(3_000_000))
print([len(each) for each in grid.map(work, [bytes(3_000_000)] * 2, [shared] * 2)])
"""


@pytest.mark.parametrize(
    "command",
    ['"$0" job.py', 'GRID_IN_PROCESS=1 "$0" job.py', '"$0" -m cli submit --local 2 job.py'],
)
def test_large_values_pass_with_a_tmpdir_of_one_megabyte(tmp_path: Path, command: str) -> None:
    (tmp_path / "job.py").write_text(LARGE)
    (tmp_path / "small").mkdir()
    environment = os.environ | {
        "TMPDIR": str(tmp_path / "small"),
        "GRID_HOME": str(tmp_path / "home"),
    }

    def with_small_tmpdir(line: str) -> subprocess.CompletedProcess[str]:
        words = [
            "unshare",
            "-rm",
            "sh",
            "-c",
            f'mount -t tmpfs -o size=1m small "$TMPDIR" && {line}',
            sys.executable,
        ]
        return subprocess.run(
            ["env", *words],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
        )

    if with_small_tmpdir("true").returncode:
        pytest.skip("this user can't mount a file system in a namespace")
    done = with_small_tmpdir(command)
    assert done.stdout.lstrip("x") == "[6000000, 6000000]\n", done.stderr[-2000:]
    assert done.stdout.count("x") == 4_000_000
