"""Tests the commands for grid://, and scripts that read and write it, on real peers.

The tests of failures are in tests/filesystem.
"""

from __future__ import annotations

import random
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from grid.storage.blobs.blob import blob_id
from tests import PATIENCE_S
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import NO_PACKAGES, Done, Grid, Peer, runs, until
from tests.e2e.survival.jobs import ask, grow, see_each_other

BIG = random.Random(0).randbytes(2_500_000)


@pytest.fixture(scope="module")
def peers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Peer, Peer]]:
    """Provide a peer that stores files, and a peer that only runs tasks and stores nothing."""
    with Grid(tmp_path_factory.mktemp("files")) as grid:
        desk = grid.found()
        invite = desk("invite", "--role", "worker", "--json").json["invite"]
        worker = grid.home().start("--storage", "0", "--tag", "far", invite)
        see_each_other([desk, worker])
        (desk.folder / "in/deep").mkdir(parents=True)
        for name, data in {"a [1].txt": b"one\n", ".empty": b"", "deep/big": BIG}.items():
            (desk.folder / "in" / name).write_bytes(data)
        assert desk("put", "--json", "in", "grid://data/").json["files"] == 3
        yield desk, worker
        assert "Traceback" not in desk.log.read_text() + worker.log.read_text()


def python(peer: Peer, text: str, **environment: str) -> Done:
    command, variables = (
        [sys.executable, peer.script(text)],
        peer.environment(GRID_SLOTS="1", **environment),
    )
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=PATIENCE_S, env=variables, cwd=peer.folder
    )
    return Done(done.returncode, done.stdout, done.stderr)


@pytest.mark.smoke
def test_a_folder_is_listed_and_fetched_elsewhere(peers: tuple[Peer, Peer]) -> None:
    _, worker = peers
    runs(
        worker("ls", "grid://data/in"),
        "grid://data/in/.empty\ngrid://data/in/a [1].txt\ngrid://data/in/deep/\n",
    )
    runs(worker("cat", "grid://data/in/a [1].txt", "grid://*/*/*.txt"), "one\none\n")
    runs(worker("get", "grid://data/in", "copy"), "")
    assert [(worker.folder / "copy" / name).read_bytes() for name in ("deep/big", ".empty")] == [
        BIG,
        b"",
    ]
    assert "--role member" in worker("rm", "-r", "grid://data").error


@pytest.mark.slow
def test_a_large_folder_is_packed_and_then_sent_only_where_it_changed(
    peers: tuple[Peer, Peer],
) -> None:
    desk, worker = peers
    contents = {f"{number:04}": b"%d" % number * (number % 5) for number in range(1_000)}

    def put(files: dict[str, bytes]) -> dict[str, Any]:
        for name, data in files.items():
            (desk.folder / "many" / name).write_bytes(data)
        assert desk("put", "--json", "many", "grid://").json["files"] == len(contents)
        return {
            each["path"][-4:]: each for each in worker("ls", "--json", "grid://many").json["files"]
        }

    (desk.folder / "many").mkdir()
    first = put(contents)
    contents |= (changes := {"0001": b"2", "0500": BIG, "1000": b"new"})
    second = put(changes)
    assert [name for name in second if second[name] != first.get(name)] == list(changes)
    assert [each["blake3"] for each in second.values()] == [
        blob_id(data).hex() for data in contents.values()
    ]
    assert len(list(desk.home.glob("files/*/held/*"))) < 100
    runs(worker("get", "grid://many"), "")
    assert {path.name: path.read_bytes() for path in (worker.folder / "many").iterdir()} == contents
    script = """
import grid
print(list(grid.map(lambda file: open(file).read(), grid.files("grid://many/001[0-2]"))))
"""
    runs(python(worker, script), "['', '11', '1212']\n")
    assert desk("rm", "-r", "--json", "grid://many").json["files"] == len(contents)


@pytest.mark.slow
def test_get_follows_no_link_out_of_its_destination(peers: tuple[Peer, Peer]) -> None:
    folder = peers[1].folder
    (folder / "linked").mkdir()
    (folder / "linked/in").symlink_to(folder)
    assert "a link leads" in peers[1]("get", "grid://data/in", "linked").error
    assert not (folder / "deep").exists()


@pytest.mark.slow
def test_a_file_is_written_once_renamed_and_removed(peers: tuple[Peer, Peer]) -> None:
    desk, _ = peers
    runs(desk("put", "-n", "-", "grid://lock/x", stdin="first"), "")
    assert (
        "grid://lock/x: File exists"
        in desk("put", "-n", "-", "grid://lock/x", stdin="second").error
    )
    runs(desk("mv", "grid://lock", "grid://done"), "")
    runs(desk("cat", "grid://done/x"), "first")
    assert "add -r" in desk("rm", "grid://done").error
    assert desk("rm", "-r", "--json", "grid://done").json["files"] == 1
    assert "grid://done: No such file" in desk("ls", "grid://done").error


@pytest.mark.slow
@pytest.mark.smoke
def test_uploads_at_the_same_time_keep_their_own_contents(peers: tuple[Peer, Peer]) -> None:
    script = """
from concurrent.futures import ThreadPoolExecutor
import fsspec
fs = fsspec.filesystem("grid")
contents = {f"together/{number}": bytes([number]) * 300_000 for number in range(24)}
with ThreadPoolExecutor(8) as pool:
    list(pool.map(fs.pipe_file, contents, contents.values()))
print([name for name, content in contents.items() if fs.cat_file(name) != content])
fs.rm("together", recursive=True)
"""
    runs(python(peers[0], script), "[]\n")


@pytest.mark.slow
def test_a_view_counts_only_once_a_submitter_has_signed_it(peers: tuple[Peer, Peer]) -> None:
    desk, worker = peers
    runs(desk("put", "-", "grid://planted", stdin='{"query": "SELECT 1"}'), "")
    runs(desk("mv", "grid://planted", "grid://views/v.json"), "")
    error = worker("view", "v").error
    assert "is not signed" in error
    for command in re.findall(r"grid (get|put) (\S+json) (\S+json)", error):
        runs(desk(*command), "")
    runs(worker("view", "v"), "SELECT 1\n")
    runs(desk("mv", "grid://views/v.json", "grid://views/$(w).json"), "")
    # The user may paste the printed command into a shell, which would expand this name.
    assert "$(w)" not in str(desk("view"))
    runs(desk("mv", "grid://views/$(w).json", "grid://views/w.json"), "")
    runs(desk("view", "w", "--drop"), "")


JOB = """
import grid, pathlib
fsspec = __import__("fs" + "spec")  # as pandas does it: the job does not declare it

def work(file):
    part = pathlib.Path(file.part(2_000_000, 4)).read_bytes()
    with fsspec.open(f"grid://{grid.context().job}/{file.name}", "wb") as out:
        out.write(part)
    return file.name, len(open(file, "rb").read())

print(*grid.map(work, grid.files("grid://data/in")))
print(fsspec.filesystem("grid").cat(f"{grid.context().job}/big"))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "how",
    ["submit", *(pytest.param(how, marks=pytest.mark.slow) for how in ("python", "in", "connect"))],
)
def test_tasks_read_and_write(peers: tuple[Peer, Peer], how: str) -> None:
    desk, _ = peers
    if how == "submit":
        done = desk.job(JOB, "--tag", "far")
    else:
        first = (
            f"import fsspec; {NO_PACKAGES}import grid; grid.connect()" if how == "connect" else ""
        )
        done = python(desk, first + JOB, GRID_IN_PROCESS=str(int(how == "in")))
    runs(done, f"('a [1].txt', 4) ('big', {len(BIG)})\n{BIG[2_000_000:2_000_004]!r}\n")


CACHES = """
import fsspec, grid, pickle
fs = fsspec.filesystem("grid")
for cache in ("blockcache", "filecache", "simplecache"):
    for _ in range(2):
        options = {cache: {"cache_storage": cache}}
        with fsspec.open(f"{cache}::grid://data/in/deep/big", **options) as file:
            file.seek(2_000_000)
            print(file.read(4))
progress = fsspec.Callback()
fs.put_file("in/a [1].txt", "open", callback=progress)
files = [fs.open("open"), fs.open("open", cache_type="blockcache", block_size=2)]
for file in files:
    file.read(1)
fs.pipe("open", b"replaced")
print(progress.value, *(pickle.loads(pickle.dumps(file)).read() for file in files))
print(*grid.map(lambda file: file.read(), files))
"""


@pytest.mark.slow
def test_caches_of_fsspec_and_pickled_files(peers: tuple[Peer, Peer]) -> None:
    rest = b"ne\n"
    wanted = f"{BIG[2_000_000:2_000_004]!r}\n" * 6 + f"4 {rest!r} {rest!r}\n{rest!r} {rest!r}\n"
    runs(python(peers[0], CACHES), wanted)


LIBRARIES = """
import dask.dataframe as dd, duckdb, fsspec, pandas as pd, polars as pl, pyarrow.dataset as ds, pyarrow.parquet as pq
fs = fsspec.filesystem("grid")
duckdb.register_filesystem(fs)
frame = pd.DataFrame({"k": [0, 0, 1, 1], "x": [1, 2, 3, 4]})
frame.to_parquet("grid://t/pandas.parquet")
pq.write_table(pq.read_table("t/pandas.parquet", filesystem=fs), "t/arrow.parquet", filesystem=fs)
dd.from_pandas(frame, 2).to_parquet("grid://t", write_index=False)
for _ in "twice":
    duckdb.sql("COPY frame TO 'grid://t/duck.parquet'")
with fs.open("t/polars.parquet", "wb") as file:
    pl.from_pandas(frame).write_parquet(file)
print(
    pd.read_parquet("grid://t").x.sum(),
    dd.read_parquet("grid://t/*.parquet").x.sum().compute(),
    sum(pq.read_table("t", filesystem=fs)["x"].to_pylist()),
    duckdb.sql("SELECT sum(x) FROM 'grid://t/*.parquet'").fetchall()[0][0],
    pl.scan_pyarrow_dataset(ds.dataset("t", filesystem=fs)).collect()["x"].sum(),
)
duckdb.sql("COPY frame TO 'grid://by' (FORMAT parquet, PARTITION_BY k)")
assert duckdb.sql("SELECT sum(x) FROM 'grid://by/*/*.parquet'").fetchall() == [(10,)]
frame.to_csv("grid://c.csv.gz")
frame.to_parquet("grid://hive", partition_cols=["k"])
print(pd.read_csv("grid://c.csv.gz").x.sum(), pd.read_parquet("grid://hive", filters=[("k", "=", 1)]).x.sum())
print(pl.read_parquet(fs.open("t/duck.parquet"))["x"].sum())
for guard in (lambda: fs.open("half", "wb"), lambda: fsspec.open("grid://half", "wb")):
    try:
        with guard() as file:
            file.write(b"half")
            raise KeyError
    except KeyError:
        print(fs.exists("half"))
try:
    with fs.open("half", "w"):
        raise SystemExit("no input")
except SystemExit:
    print(fs.exists("half"))
"""


@pytest.mark.slow
def test_five_libraries_read_what_each_other_wrote(peers: tuple[Peer, Peer]) -> None:
    runs(python(peers[0], LIBRARIES), "50 50 50 50 50\n10 7\n10\nFalse\nFalse\nFalse\n")


@pytest.mark.slow
@pytest.mark.clocks("failures")
def test_two_of_three_are_killed_right_after_a_put(grid: Grid) -> None:
    first, second, last = grow(grid, 3)
    assert first("put", "--json", "-", "grid://x", stdin="kept").json["copies"] == 3
    first.kill()
    second.kill()
    runs(last("cat", "grid://x"), "kept")


LATE_WRITE = """
import grid
from grid.api.remote_files import fs

def work():
    gate()
    fs.write_bytes("late", b"written")

grid.submit(work).result()
"""


@pytest.mark.slow
@pytest.mark.clocks("failures")
def test_a_worker_writes_on_the_grant_of_a_leader_that_has_died(grid: Grid, tmp_path: Path) -> None:
    (desk, *others), gate = grow(grid, 3), Gate(tmp_path / "gate")
    job = desk.detached(GATE + LATE_WRITE, "--tag", "far", "--replicas", "3", *gate.options)
    worker = grid.home().start(
        "--tag", "far", desk("invite", "--role", "worker", "--json").json["invite"]
    )
    until(lambda: gate.seen(worker.id), "the task runs")
    desk.kill()

    def follows_another(peer: Peer) -> bool:
        shown = ask(peer, "show", job=job) or {}
        return shown.get("epoch", 1) > 1 and shown["leader"] != desk.id

    until(lambda: all(map(follows_another, (*others, worker))), "another one leads")
    gate.open()
    runs(others[0]("wait", job), "")
    runs(others[0]("cat", "grid://late"), "written")
