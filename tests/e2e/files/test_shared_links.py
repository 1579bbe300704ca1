"""A link into a folder that a member shares stays a link, and draws the job to that member."""

import pytest

from grid.worker.sandbox.probe import probe
from tests.e2e.grids import runs, until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(probe().why), reason="it needs a sandbox")]

READS = """
import os, pathlib, grid
def read(number):
    return os.path.islink("data"), pathlib.Path("data/a.txt").read_text()
print(read(0), {*grid.map(read, range(20))})
"""
WAITS = """
import os, sys, time
print("begun", flush=True)
while not os.path.exists(sys.argv[1]):
    time.sleep(0.01)
"""


@pytest.fixture
def shared(tmp_path, monkeypatch):
    monkeypatch.delenv("GRID_SHARE")
    folder = tmp_path / "shared"
    (folder / "set").mkdir(parents=True)
    (folder / "set/a.txt").write_text("rows")
    return folder


def test_a_job_with_a_link_goes_to_the_machine_that_shares_its_target(grid, shared):
    laptop = grid.found()
    grid.join(laptop)
    grid.join(laptop, "--share", str(shared))
    until(lambda: len(laptop.status()["peers"]) == 3, "the peers see each other")
    (laptop.folder / "data").symlink_to(shared / "set")
    (laptop.folder / "more").mkdir()
    (laptop.folder / "more/later").symlink_to(shared / "missing")
    (laptop.folder / "list.sh").write_text("cat data/a.txt; readlink more/later")

    done = laptop.job(READS)
    runs(done, "(True, 'rows') {(True, 'rows')}\n")
    assert "not sent" not in done.err
    assert "not shared" not in done.err
    for options in [], ["--resumable"], ["--as-is"]:
        done = laptop("submit", *options, "--", "sh", "list.sh")
        runs(done, f"rows{shared}/missing\n")
        assert "left out" not in done.err

    # A target that the user names is sent.
    done = laptop.job(READS, "--file", "data")
    runs(done, "(False, 'rows') {(False, 'rows')}\n")


@pytest.mark.clocks("failures")
def test_a_job_never_runs_without_the_folder_that_it_needs(grid, shared):
    laptop = grid.found()
    station = grid.join(laptop, "--share", str(shared))
    (laptop.folder / "data").symlink_to(shared / "set")
    looks = "import os\nprint(os.path.islink('data'), os.path.exists('data'))"
    until(lambda: laptop.job(looks).out == "True True\n", "the share is known")
    counts = "sh", "-c", f"ls {shared}/set | wc -l"
    runs(laptop("submit", "--array", "1-4", "--", *counts, "{}"), "1\n" * 4)
    station.stop()
    until(
        lambda: [each["state"] for each in laptop.status()["peers"]].count("alive") == 1,
        "it is off",
    )
    runs(laptop.job("print('no link is used')"), "no link is used\n")
    runs(laptop.job("print('data')", "--without", "data"), "data\n")
    script = laptop.job(looks, "-d")
    command = laptop("submit", "-d", "--", *counts)
    assert "waits for" in script.err
    assert "waits for" in command.err
    station.start()
    runs(laptop("result", script.out.strip()), "True True\n")
    runs(laptop("result", command.out.strip()), "1\n")


def test_adding_a_share_stops_no_program(grid, shared, tmp_path):
    (gates := tmp_path / "gates").mkdir()
    station = grid.home().start("--share", str(gates))
    job = station("submit", "-d", station.script(WAITS), str(gates / "open")).out.strip()
    until(lambda: station("logs", job).out, "the program has begun")
    done = station("set", "--json", "--share", str(gates), "--share", str(shared))
    assert not done.json["restarted"]
    runs(station.job(f"print(open('{shared}/set/a.txt').read())"), "rows\n")
    (gates / "open").touch()
    assert station("wait", job).status == 0
    assert "again" not in station("logs", job).err

    assert station("set", "--json", "--share", str(gates)).json["restarted"]
    assert station.job(f"open('{shared}/set/a.txt')").status == 1
