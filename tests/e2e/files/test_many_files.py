"""Tests jobs that write many files, and the permissions of downloaded files."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from grid.scheduler.output.output_files import NAMED_FILES_MAX
from grid.transport.limits import MESSAGE_BYTES_MAX
from tests import PATIENCE_S
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import PROGRAM, Grid, Peer, runs, until
from tests.e2e.survival.jobs import grow

pytestmark = pytest.mark.slow

MODES = """
import os, pathlib, grid
def leave(who):
    os.makedirs(f"{who}/private", 0o700)
    for name in "plain", "private/plain":
        pathlib.Path(who, name).touch()
    os.close(os.open(f"{who}/program", os.O_CREAT, 0o777))
    os.close(os.open(f"{who}/key", os.O_CREAT, 0o600))
    assert "GRID_UMASK" not in os.environ
grid.submit(leave, "task").result()
leave("script")
"""
REQUESTED = {
    "": 0o777,
    "private": 0o700,
    "plain": 0o666,
    "private/plain": 0o666,
    "program": 0o777,
    "key": 0o600,
}


def with_umask(mask: int) -> list[str]:
    return ["sh", "-c", f'umask {mask:03o} && exec "$@"', "sh"]


def test_files_get_the_umask_of_who_fetches_them_not_the_peers(grid: Grid) -> None:
    grid.wrapper = with_umask(0o077)
    peer = grid.found()
    for mask, folder, words in (
        (0o002, "", ["submit", peer.script(MODES)]),
        (0o027, "later", ["result", "last", "-o", "later"]),
    ):
        command = [*with_umask(mask), *PROGRAM, *words]
        subprocess.run(
            command, cwd=peer.folder, env=peer.environment(), timeout=PATIENCE_S, check=True
        )
        for who in ("task", "script"):
            modes = {
                name: (peer.folder / folder / who / name).stat().st_mode & 0o777
                for name in REQUESTED
            }
            assert modes == {name: mode & ~mask for name, mode in REQUESTED.items()}


LARGE = """
import os, pathlib, grid
def write(i):
    pathlib.Path(f"{i}.bin").write_bytes(bytes([i]) * (2 << 20))
    if i == 3:
        raise ValueError
def first_byte(name):
    return pathlib.Path(name).read_bytes()[0]
print([future.exception() is None for future in [grid.submit(write, i) for i in range(4)]])
os.remove("0.bin")
os.rename("1.bin", "renamed.bin")
print(first_byte("2.bin"), grid.submit(first_byte, "renamed.bin").result())
"""


def test_large_files_of_tasks_can_be_read_renamed_and_reused(one: Peer, tmp_path: Path) -> None:
    script = one.script(LARGE)
    for folder, options in ((tmp_path / "first", []), (tmp_path / "again", ["--reuse", "last"])):
        done = one("submit", "--output", str(folder), *options, script)
        assert done.out == "[True, True, True, False]\n2 1\n"
        assert {path.name: path.read_bytes() for path in folder.iterdir()} == {
            name: bytes([i]) * (2 << 20)
            for name, i in (("renamed.bin", 1), ("2.bin", 2), ("3.bin", 3))
        }
        assert "outputs" in one.show("last")["needs"]


MANY = (
    GATE
    + """
import os, sys, grid
folder = os.path.join("out", *sys.argv[2:])
os.makedirs(folder, exist_ok=True)
def write(i):
    with open(f"{folder}/{i}.txt", "w") as file:
        file.write(str(i))
list(grid.map(write, range(100)))
print("begun", flush=True)
gate()
for i in range(100, int(sys.argv[1])):
    write(i)
"""
)
"""A script whose arguments are a number of files, and the folders below `out` that hold them."""


def check_fetched(peer: Peer, job: str, count: int, *folders: str) -> None:
    runs(peer("result", job, "-o", job), "begun\n")
    folder = Path(peer.folder, job, "out", *folders)
    assert {path.name: path.read_text() for path in folder.iterdir()} == {
        f"{i}.txt": str(i) for i in range(count)
    }
    assert peer.show(job)["files"] == count


@pytest.mark.clocks("failures")
def test_long_list_of_files_outlives_a_takeover_and_a_restart(grid: Grid, tmp_path: Path) -> None:
    first, second, third = grow(grid, 3)
    gate, count = Gate(tmp_path / "gate"), NAMED_FILES_MAX + 1
    job = first(
        "submit", "-d", *first.known_leader, *gate.options, first.script(MANY), str(count)
    ).out.strip()
    until(lambda: gate.seen(first.id), "the tasks are done")
    until(lambda: second("logs", job).out, "that is in the log")
    first.kill()
    gate.open()
    for peer in (second, third):
        assert peer("wait", job).status == 0
    second.stop()
    third.stop()
    check_fetched(third.start(), job, count)
    assert len(third("result", "--json", job).json["files"]) == count


def test_machine_without_a_replica_fetches_more_names_than_a_message_holds(grid: Grid) -> None:
    first, folders = grid.found(), ["x" * 250] * 3
    count = MESSAGE_BYTES_MAX // len("".join(folders)) + 1
    job = first(
        "submit", "-d", *first.known_leader, first.script(MANY), str(count), *folders
    ).out.strip()
    assert first("wait", job).status == 0
    check_fetched(grid.join(first), job, count, *folders)


@pytest.mark.full
@pytest.mark.timeout(7_200)
def test_job_is_told_of_the_limit_while_it_runs_and_a_million_files_come_home(
    grid: Grid, tmp_path: Path
) -> None:
    peer, gate = grid.found(), Gate(tmp_path / "gate")
    script = peer.script(MANY + "gate(2)\nopen('report', 'w').close()\n")
    gate.open(1)
    command = peer.begin("submit", *gate.options, script, "1000005")
    until(
        lambda: "more than 1,000,000 files" in command.read("stderr", line=True),
        "the warning",
        within_s=1_800,
    )
    gate.open()
    done = command.finish(within_s=3_600)
    assert done.status != 0
    assert "6 of 1,000,006 files" in done.error
    assert len(os.listdir(peer.folder / "out")) == 999_999
    assert (peer.folder / "report").exists()
    # Delete the files, because a later run of pytest would otherwise spend minutes removing them.
    shutil.rmtree(peer.folder / "out")
