"""Large inputs, and large files of the script, are fetched at the moment when they are opened."""

from __future__ import annotations

import hashlib
import random

import pytest

from grid.platform import open_filter
from grid.storage.blobs.inputs import OWN_BYTES_MAX
from grid.worker.sandbox.probe import probe
from tests.e2e.grids import Grid, runs

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(
        bool(probe().why) or not open_filter.is_supported(), reason="the kernel can't report opens"
    ),
]

READERS = """
import ctypes, hashlib, os, random, shutil, subprocess, grid

def in_c(path):
    descriptor = ctypes.CDLL(None).open(path.encode(), os.O_RDONLY)
    with open(descriptor, "rb") as file:
        return file.read()

def by_cp(path):
    subprocess.run(["cp", path, copy := grid.scratch("copy")], check=True)
    return copy.read_bytes()

def by_shell(path):
    folder, name = os.path.split(path)
    return subprocess.check_output(f"cat < {name}", shell=True, cwd=folder)

def by_proc(path):
    return open(f"/proc/self/cwd/{path}", "rb").read()

def read(reader, path):
    was_absent = os.stat(path).st_blocks < 100
    return was_absent, os.path.getsize(path), hashlib.md5(reader(path)).hexdigest()

def change(path):
    with open(path, "ab") as file:
        file.write(b"more")

READERS = in_c, by_cp, by_shell, by_proc
"""


def content(number, size=10_000_000):
    return random.Random(number).randbytes(1000) * (size // 1000)


def line(data):
    return f"{(True, len(data), hashlib.md5(data).hexdigest())}\n"


def test_inputs_are_fetched_when_any_program_opens_them(grid: Grid) -> None:
    peer = grid.found()
    (peer.folder / "scans").mkdir()
    for number in range(20):
        (peer.folder / f"scans/{number:02}").write_bytes(content(number))
    numbers = [0, 1, 2, 3, 16, 17, 18, 19]
    script = f"""
for found in grid.map(lambda n: read(READERS[n % 4], f"scans/{{n:02}}"), {numbers}):
    print(found)
grid.submit(lambda: change("scans/14")).result()
grid.submit(lambda: os.rename("scans/15", "moved")).result()
os.rename("scans/13", "scans/12")
assert in_c("scans/12")[:1000] == random.Random(13).randbytes(1000)
open("scans/06", "w").write("short")
assert len(subprocess.check_output("find scans -type f", shell=True).split()) == 18
"""
    done = peer.job(READERS + script, "--file", "scans")
    runs(done, "".join(line(content(number)) for number in numbers))
    found = {name: (peer.folder / name).read_bytes() for name in ("scans/14", "moved", "scans/06")}
    assert found == {"scans/14": content(14) + b"more", "moved": content(15), "scans/06": b"short"}


def test_the_scripts_large_files_are_fetched_when_a_task_opens_them(grid: Grid) -> None:
    script = """
list(grid.map(abs, range(4)))
os.mkdir("made")
for n in range(5):
    open(f"made/{n}", "wb").write(random.Random(n).randbytes(1000) * 70_000)
for found in grid.map(lambda n: read(READERS[n % 4], f"made/{n}"), [0, 1, 2, 3, 0]):
    print(found)
shutil.rmtree("made")
"""
    expected = [line(content(number, 70_000_000)) for number in (0, 1, 2, 3, 0)]
    runs(grid.found().job(READERS + script), "".join(expected))


def test_writing_to_a_linked_input_changes_only_the_writers_copy(grid: Grid) -> None:
    peer = grid.found()
    with open(peer.folder / "huge", "wb") as file:
        file.truncate(OWN_BYTES_MAX + 1)
    script = """
import os, grid
def overwrite():
    assert os.path.islink("huge")
    shared = os.path.realpath("huge")
    open("huge", "w").write("short")
    return os.path.getsize(shared)
print(grid.submit(overwrite).result(), open("huge").read())
"""
    runs(peer.job(script, "--file", "huge"), f"{OWN_BYTES_MAX + 1} short\n")
