"""Tests files that tasks store.

Any machine can read such a file, whole or in parts, even after the peers that held it have died.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from pathlib import Path

import pytest
from blake3 import blake3

from tests.e2e.gates import GATE
from tests.e2e.grids import Grid, Peer, Run, runs, until
from tests.e2e.survival.jobs import NOTE, Watched, grow, submit

pytestmark = pytest.mark.slow

USES = """
import os, pathlib, random, subprocess
import grid

DATA = random.Random(1).randbytes(1000) * 3000

def make(size):
    path = grid.scratch("made.tar.gz")
    path.write_bytes(DATA[:size])
    file = grid.store(path, move=True)
    assert not path.exists()
    return file

def use(file, lo, hi):
    wanted = DATA[lo:hi]
    assert (file.name, file.suffixes, file.size) == ("made.tar.gz", [".tar", ".gz"], len(wanted))
    with file.open("rb") as opened:
        assert opened.seek(0, os.SEEK_END) == len(wanted)
        for at, count in (len(wanted) // 2, 70_000), (0, 3), (len(wanted) + 1, 1), (1, 2_500_000):
            opened.seek(at)
            assert opened.read(count) == wanted[at : at + count]
    assert file.read_bytes() == pathlib.Path(file).read_bytes() == subprocess.check_output(["cat", f"{file}"]) == wanted
    assert file.resolve().name == file.name
    return file

big, twin, small, empty = grid.map(make, [len(DATA), len(DATA), 10, 0])
assert big == twin != small
grid.discard(twin)
cases = [(big.part(5), 5, None), (big.part(7, 2_000_000).part(3, 9), 10, 19), (big.part(1 << 40), 0, 0), (big, 0, None)]
cases += [(small, 0, 10), (small.part(8, 99), 8, 10), (empty, 0, 0)]
assert list(grid.map(use, *zip(*cases))) == [use(*case) for case in cases]

path = grid.scratch("own.txt")
path.write_text("one\\ntwo")
own = grid.store(path)
path.write_text("changed")
print(grid.submit(lambda: own.part(4).read_text()).result(), repr(own), own.with_suffix(".csv"))
for wrong in lambda: own.write_text(""), lambda: own.part(-1), lambda: grid.store("."), lambda: grid.store("no"):
    try:
        wrong()
    except Exception as error:
        print(type(error).__name__)
"""
USED = "two <grid.File own.txt, 7 bytes> own.csv\nPermissionError\nValueError\nIsADirectoryError\nFileNotFoundError\n"


def test_stored_files_and_their_parts_are_paths(run: Run) -> None:
    runs(run(USES), USED)


@pytest.mark.parametrize(
    "first", ["import os; os.environ['GRID_IN_PROCESS'] = '1'", "import grid; grid.connect()"]
)
def test_the_same_in_one_process_and_connected(one: Peer, first: str) -> None:
    done = one._command([sys.executable, one.script(first + USES)]).finish()
    assert (done.status, done.out) == (0, USED), done.err


def test_stored_file_travels_home_only_from_the_output_folder(one: Peer) -> None:
    script = """
import pathlib, grid

def make(name):
    path = grid.output(name) if name == "wanted.out" else pathlib.Path(name)
    path.write_text(name)
    return grid.store(path)

print(*(file.read_text() for file in grid.map(make, ["scratch.out", "wanted.out"])), *pathlib.Path().rglob("*.out"))
"""
    runs(one.job(script), "scratch.out wanted.out output/wanted.out\n")


def test_reading_what_was_discarded_is_an_error(one: Peer) -> None:
    """The script runs under plain Python. A submitted job also flushes its blobs to the disk in the
    background, and a blob that is discarded during its flush stays readable until it is evicted.
    """
    script = """
import grid
ref = grid.submit(grid.put, 'x').result()
grid.discard(ref)
grid.submit(len, ref).result()
"""
    done = one._command([sys.executable, one.script(script)]).finish()
    assert done.status == 1
    assert "was given to grid.discard" in done.err


def test_scratch_files_go_with_their_task_or_worker(one: Peer) -> None:
    script = """
import os, grid

def leave(dies):
    path = grid.scratch("left")
    path.touch()
    if dies and not grid.context().attempt:
        os._exit(1)
    return len(list(path.parents[2].rglob("left")))

print(*grid.map(leave, [False, False, True, False]))
"""
    runs(one.job(script), "1 1 1 1\n")


def test_discarded_file_leaves_all_peers_that_fetched_it(three: list[Peer]) -> None:
    script = """
import os, grid
path = grid.scratch()
path.write_bytes(os.urandom(100_000))
file = grid.store(path)

def read(file):
    os.fspath(file)
    gate()

list(grid.options(pure=False).map(read, [file] * 12))
grid.discard(file)
gate(2)
"""
    job = submit(three[0], three, GATE + script)
    gate = job.gate
    until(lambda: gate.seen(*(peer.id for peer in three)), "all peers have the file")
    links = [link for peer in three for link in peer.home.glob("workspaces/*/*/*.names/scratch")]
    assert len(links) == 3
    with contextlib.ExitStack() as stack:
        files = [stack.enter_context(link.open("rb")) for link in links]
        gate.open(1)
        until(
            lambda: not any(os.fstat(file.fileno()).st_nlink for file in files),
            "no peer has it under any name",
        )
    gate.open()
    assert three[0]("wait", job.id).status == 0


def test_parts_of_a_large_input_are_read_without_the_rest(
    three: list[Peer], tmp_path: Path
) -> None:
    path, data = tmp_path / "large.bin", os.urandom(3_000_000)
    path.write_bytes(data)
    script = """
import sys, grid
(file,) = grid.files(sys.argv[1])

def read(part):
    gate()
    with open(part, "rb") as opened:
        return opened.read().hex()

print(*grid.map(read, [file.part(at, 4) for at in range(0, file.size, 250_000)]))
"""
    job = submit(
        three[0],
        three,
        GATE + script,
        "--replicas",
        "1",
        "--file",
        str(path),
        arguments=[str(path)],
    )
    until(lambda: job.gate.seen(*(peer.id for peer in three)), "all peers take part")
    path.unlink()
    job.gate.open()
    runs(
        three[0]("result", job.id),
        " ".join(data[at : at + 4].hex() for at in range(0, len(data), 250_000)) + "\n",
    )
    blob = blake3(data).hexdigest()
    assert [(peer.home / "blobs" / blob[:2] / blob[2:]).exists() for peer in three] == [
        True,
        False,
        False,
    ]


LIBRARIES = """
import duckdb, numpy, pandas, polars, pyarrow.parquet, grid

path = grid.scratch("t.parquet")
data = pandas.DataFrame({"x": range(1000)}).to_parquet(row_group_size=100)
path.write_bytes(data)
whole = grid.store(path)
path.write_bytes(b"..." + data + b"...")
for fresh in whole.part, lambda: grid.store(path).part(3, len(data)):
    print(
        pandas.read_parquet(fresh()).x.sum(),
        polars.scan_parquet(fresh()).sum().collect().item(),
        duckdb.sql(f"SELECT sum(x) FROM '{fresh()}'").fetchall()[0][0],
        len(pyarrow.parquet.read_table(fresh())),
        len(pyarrow.parquet.ParquetFile(fresh().open("rb")).read_row_group(3)),
        bytes(numpy.memmap(fresh(), mode="r")) == data == bytes(numpy.fromfile(fresh(), "u1")),
    )
"""


def test_libraries_open_a_file_as_any_path(one: Peer) -> None:
    done = one._command([sys.executable, one.script(LIBRARIES)]).finish()
    assert (done.status, done.out) == (0, "499500 499500 499500 1000 100 True\n" * 2), done.err


# ---- files that are lost, and peers that die ----

COUNT = 3
SHUFFLE = (
    NOTE
    + f"""
def write(key, number):
    note("+", key)
    path = grid.scratch("part.bin")
    padding = 1_200_000 + os.urandom(1)[0]  # other bytes each time, and the number at another place
    path.write_bytes(os.urandom(padding) + bytes([number]))
    file = grid.store(path, move=True)
    note("-", key)
    return file.part(padding)

def first(i):
    gate()
    return write(f"first{{i}}", i)

def second(i, parts):
    return write(f"second{{i}}", i + sum(part.read_bytes()[0] for part in parts))

def name(parts, which):
    with open(os.environ["DIARY"] + which, "w") as file:
        print(*(part.extents[0].source for part in parts), file=file)

options = grid.options(pure=False)  # no second copies of late tasks
firsts = list(options.map(first, range({COUNT})))
seconds = list(options.map(second, range({COUNT}), [firsts] * {COUNT}))
name(firsts, ".first")
name(seconds, ".second")
print("made", flush=True)
gate(2)
grid.discard(*firsts)
grid.slots()  # which is answered after that
print("discarded", flush=True)
gate(3)
print(*grid.map(lambda part: part.read_bytes()[0], seconds))
"""
)


def copies(job: Watched, which: str) -> list[list[Path]]:
    """Return the paths of the copies of each file that the group of tasks `which` has stored."""
    names = [
        Path("blobs", blob[:2], blob[2:])
        for blob in Path(f"{job.diary.path}.{which}").read_text().split()
    ]
    return [
        [peer.home / name for peer in job.peers if (peer.home / name).exists()] for name in names
    ]


def shuffled(peers: list[Peer], *options: str) -> Watched:
    """Return a job that has discarded its first map's files, and has two copies of its second's."""
    job = submit(peers[0], peers, SHUFFLE, *options)
    job.gate.open(1)
    until(lambda: "made" in job.stdout(), "two stages are over")
    until(
        lambda: all(len(each) > 1 for each in copies(job, "first") + copies(job, "second")),
        "all has a second copy",
    )
    job.gate.open(2)
    until(lambda: "discarded" in job.stdout(), "the discard is in the log")
    until(lambda: not any(copies(job, "first")), "no peer has what was discarded")
    return job


def ends_well(job: Watched) -> None:
    job.gate.open()
    done = job.witnesses[0]("result", job.id)
    assert (done.status, done.out) == (0, "made\ndiscarded\n3 4 5\n"), (done, job.logs())


@pytest.mark.clocks("failures")
def test_next_leader_does_not_make_again_what_was_discarded(grid: Grid) -> None:
    job = shuffled(grow(grid, 3))
    job.kill(job.leader())
    ends_well(job)
    assert not job.wasted()


def test_lost_file_is_made_again_in_other_bytes_from_files_that_were_discarded(
    three: list[Peer],
) -> None:
    job = shuffled(three)
    for path in copies(job, "second")[1]:
        path.unlink()
    job.lose()
    ends_well(job)
    assert {"first0", "second1"} <= set(job.wasted())


@pytest.mark.clocks("failures")
def test_all_holders_of_a_file_die(grid: Grid) -> None:
    # If three peers hold the file, their deaths also cost the job its majority.
    job = shuffled(grow(grid, 5), "--alone-after", "1s")
    holders = [path.parents[2] for path in copies(job, "second")[1]]
    victims = [peer for peer in job.peers if peer.home in holders]
    for peer in victims:
        assert peer.process is not None
        # Pause all holders first. Otherwise, when one holder dies, the grid would make a new copy
        # from the other.
        peer.process.send_signal(signal.SIGSTOP)
    for peer in victims:
        peer.kill()
    ends_well(job)
    assert job.diary.executions()["second1"] > 1


UNCLOSED = """
import grid

with open(grid.scratch(), "w") as file:
    file.write("buffered")
    print(grid.store(file.name, move=True).read_text())
"""


def test_file_that_is_stored_before_it_is_closed_is_whole(one: Peer) -> None:
    assert one.job(UNCLOSED).out == "buffered\n"
