"""Large inputs, and large files of the script, are fetched at the moment when they are opened."""

from __future__ import annotations

import hashlib
import random

import pytest

from grid.api.folders.large_files import COPY_BYTES_MAX
from grid.platform import open_filter
from grid.worker.sandbox.probe import probe
from tests.e2e.grids import Grid, runs

pytestmark = [
    pytest.mark.slow,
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
    os.symlink("/proc/self/cwd", here := grid.scratch("here"))
    return open(f"{here}/{path}", "rb").read()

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
# Tasks append to a stub and rename one.
grid.submit(lambda: change("scans/14")).result()
grid.submit(lambda: os.rename("scans/15", "moved")).result()
# The script replaces one stub with another, and overwrites a third.
os.rename("scans/13", "scans/12")
assert in_c("scans/12")[:1000] == random.Random(13).randbytes(1000)
open("scans/06", "w").write("short")
# A new file doesn't become a stub by taking a stub's attributes.
grid.submit(lambda: open("made", "wb").write(b"made" * 500_000)).result()
shutil.copystat("scans/07", "made")
# Storing a stub stores its content.
stored = grid.submit(lambda: grid.store("scans/08", move=True)).result()
assert stored.read_bytes()[:1000] == random.Random(8).randbytes(1000)
# A reader sees what a later writer writes.
with open("scans/09", "rb", buffering=0) as reader, open("scans/09", "r+b", buffering=0) as writer:
    writer.write(b"new")
    assert reader.read(3) == b"new"
# A change is noticed although the size and the times stay the same.
times = os.stat("scans/10")
with open("scans/10", "r+b") as file:
    file.write(b"new")
os.utime("scans/10", ns=(times.st_atime_ns, times.st_mtime_ns))
# Programs list stubs as ordinary files.
assert len(subprocess.check_output("find scans -type f", shell=True).split()) == 17
"""
    done = peer.job(READERS + script, "--file", "scans")
    runs(done, "".join(line(content(number)) for number in numbers))
    found = {name: (peer.folder / name).read_bytes() for name in ("scans/14", "moved", "scans/06")}
    assert found == {"scans/14": content(14) + b"more", "moved": content(15), "scans/06": b"short"}
    assert (peer.folder / "made").read_bytes() == b"made" * 500_000
    assert (peer.folder / "scans/10").read_bytes() == b"new" + content(10)[3:]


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


HUGE = """
import os, subprocess, grid
def shell(line):
    return subprocess.check_output(line, shell=True, text=True).strip()
def use():
    print(shell("find . -type f -name huge; head -c 4 huge"), open("huge").read(4))
    print("copied:", os.stat("huge").st_blocks > 1000)
    print(shell("tar cf - huge | tar tvf - | cut -c 1-10; cp huge $TMPDIR/copy; rm $TMPDIR/copy"))
def overwrite():
    with open("other") as reader:
        open("other", "w").write("short")
        assert reader.read() == "short"
grid.submit(use).result()
grid.submit(overwrite).result()
print(open("other").read())
"""
MAPPED = """
import mmap, grid
def overwrite():
    with open("huge") as reader, mmap.mmap(reader.fileno(), 4, access=mmap.ACCESS_READ) as mapped:
        open("huge", "w").write("short")
        return mapped[:]
print(grid.submit(overwrite).result())
"""


def test_a_huge_input_is_an_ordinary_file_that_readers_share(grid: Grid) -> None:
    peer = grid.found()
    for name in ("huge", "other"):
        with open(peer.folder / name, "wb") as file:
            file.write(b"same")
            file.truncate(2 * COPY_BYTES_MAX + 1)
        (peer.folder / name).chmod(0o644)
    done = peer.job(HUGE, "--file", "huge", "--file", "other")
    runs(done, "./huge\nsame same\ncopied: False\n-rw-r--r--\nshort\n")
    # A memory map can't follow the file to its private copy, and would show the old contents.
    done = peer.job(MAPPED, "--file", "huge")
    assert done.status == 120
    assert "'huge' was changed while it was open for reading" in done.err
