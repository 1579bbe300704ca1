"""Tests that a transfer can be cut anywhere, in the cases that the oracle seldom draws."""

import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from cli import download, history, torn_appends
from cli.destination import PARTIAL_PREFIX, Destination
from cli.errors import Failure
from cli.history import Record, RecordError
from cli.local_names import TRIAL_PREFIX, LocalNames
from grid.packing.versions import Version
from grid.protocol import listing
from grid.worker.child.shell.transfers import Uploads
from tests.cli.test_live_edits import write
from tests.e2e.transfers.oracle import cuts, program
from tests.e2e.transfers.oracle.draws import HOME, SHELL, Cut
from tests.e2e.transfers.oracle.one_process import driving
from tests.program import PROGRAM

pytestmark = pytest.mark.slow

ROWS = "".join(f"job,{number}\n" for number in range(1000))
POSITIONS = range(0, 48, 3)
"""The last of these lies behind the end of the downloads below."""


def at_home(driver):
    return program.read_files(driver.home)


def end_job(driver, job, rows=ROWS):
    driver.submit(job, ["all.csv", "old"])
    driver.change(job, ("append", "all.csv", rows, None))
    for name in "a", "b", "z":
        driver.change(job, ("write", f"{name}/{job}", name, None))
    driver.change(job, ("remove", "old", "", None))
    driver.exit(job, 0)


@pytest.mark.parametrize("way", cuts.WAYS)
def test_rows_arrive_once_although_the_user_adds_one_after_the_cut(way):
    orders = set()
    for position in POSITIONS:
        with driving() as driver:
            write(driver.home, {"all.csv": "who\n", "old": "old"})
            end_job(driver, "one")
            driver.cut(Cut(HOME, way, position), "one", "download")
            program.change(driver.home, "append", "all.csv", "joe,1\n", None)
            assert driver.download("one")
            files = {name: text for name, text in at_home(driver).items() if name[:5] != "grid-"}
            orders.add(files.pop("all.csv"))
            assert files == {"a/one": "a", "b/one": "b", "z/one": "z"}
            assert not [*driver.home.rglob(".grid-*")]
    assert orders == {f"who\njoe,1\n{ROWS}", f"who\n{ROWS}joe,1\n"}


def torn(driver):
    """Kill the download of the job "one" in the middle of its rows."""
    for position in POSITIONS:
        driver.cut(Cut(HOME, cuts.TORN, position), "one", "download")
        if os.path.getsize("all.csv") == cuts.PAGE_BYTES:
            return
    pytest.fail("no cut has torn the rows")


@pytest.fixture
def driver():
    with driving() as driver:
        write(driver.home, {"all.csv": "who\n", "old": "old"})
        yield driver


def test_another_jobs_download_finishes_torn_rows_first(driver):
    end_job(driver, "one")
    end_job(driver, "two", "two,0\n")
    torn(driver)
    assert driver.download("two")
    assert driver.download("one")
    assert at_home(driver)["all.csv"] == f"who\n{ROWS}two,0\n"


def test_torn_rows_that_the_user_has_sorted_fail_the_download_and_stay(driver):
    end_job(driver, "one")
    torn(driver)
    mine = "".join(sorted(Path("all.csv").read_text().splitlines(keepends=True)[:-1]))
    write(driver.home, {"all.csv": mine})
    for _ in range(2):
        assert not driver.download("one")
        tables = [text for name, text in at_home(driver).items() if name.endswith("all.csv")]
        assert tables == [mine, f"who\n{ROWS}"]
    completed = "".join(sorted(ROWS.splitlines(keepends=True)))
    write(driver.home, {"all.csv": completed})
    assert driver.download("one")
    assert (at_home(driver)["all.csv"], "old" in at_home(driver)) == (completed, False)


def test_submission_finishes_torn_rows_first(driver):
    end_job(driver, "one")
    torn(driver)
    write(driver.home, {"count.py": "print(len(open('all.csv').readlines()))"})
    done = subprocess.run(
        [*PROGRAM, "submit", "--local", "1", "count.py"],
        env=os.environ | {"GRID_HOME": str(driver.peers_home)},
        input="",
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stdout == "1001\n", done.stderr


@pytest.mark.parametrize(
    ("present", "expected"),
    [
        ("", 0),
        ("joe\n", 0),
        (ROWS[:17], 17),
        (ROWS[:4092] + "me\n", 4092),
        (ROWS[:4092] + ROWS[4092] + "!\n", 4092),
        (ROWS[:18] + "joe\n", 18),
        (ROWS[:6] + "job,x\n" + ROWS[12:60], None),
    ],
    ids=["none", "alike", "part", "torn", "torn and alike", "tidied", "edited"],
)
def test_tear_is_found_although_the_users_row_begins_like_the_jobs(tmp_path, present, expected):
    write(tmp_path, {"rows": ROWS, "table": f"who\n{present}"})
    rows = torn_appends.Rows(str(tmp_path / "rows"), 0, len(ROWS))
    before = Version.of([b"who\n"])
    assert torn_appends.arrived_bytes(str(tmp_path / "table"), before, rows) == expected


def killed_before(name):
    """Return a patch that ends a download at this file, with no chance to tidy up."""
    place = Destination.place

    def place_or_die(self, path, *arguments):
        if path.endswith(name):
            os._exit(0)
        return place(self, path, *arguments)

    return mock.patch.object(Destination, "place", place_or_die)


def test_settling_follows_no_link_among_the_files_that_were_put_aside(driver, tmp_path):
    end_job(driver, "one")
    torn(driver)
    (job,) = driver.peer.attempts
    aside, others = driver.home / f"grid-{job[:8]}", tmp_path / f"{PARTIAL_PREFIX}1"
    write(aside, {f"deep/{PARTIAL_PREFIX}2": ""})
    (aside / "out").symlink_to(tmp_path)
    others.touch()
    assert driver.download("one")
    assert (others.exists(), os.listdir(aside / "deep")) == (True, [])


def test_edit_of_a_file_that_had_arrived_stays_in_its_place(driver):
    end_job(driver, "one")
    with killed_before("z/one"):
        driver.cut(Cut(HOME, cuts.KILL, 1000), "one", "download")
    write(driver.home, {"a/one": "mine"})
    assert driver.download("one")
    assert (at_home(driver)["a/one"], at_home(driver)["z/one"]) == ("mine", "z")


@pytest.mark.parametrize("into", ["new", "."])
def test_new_folder_still_counts_as_new_after_a_cut(driver, into):
    names = ["made/a.py", "made/m", "made/pyproject.toml", *[".env"] * (into == "new")]
    driver.submit("one", [])
    for name in names:
        driver.change("one", ("write", name, "x", None))
    driver.exit("one", 0)

    def fetch(_):
        (job,) = driver.peer.attempts
        files = sorted(map(listing.entry_of, driver.peer.output(job, is_final=True)), key=last_dot)
        known = download.history_of(driver.peers_home, driver.peer, job)
        download.fetch(driver.peer, job, files, Path(into), history=known)

    def last_dot(file):
        return file.name.startswith("."), file.name

    driver.fetch = fetch
    with killed_before("made/m"):
        driver.cut(Cut(HOME, cuts.KILL, 1000), "one", "fetch")
    assert Path(into, "made/a.py").exists()
    fetch("one")
    assert program.read_files(Path(into)).keys() - {"all.csv", "old"} == {*names}
    assert not Record(driver.peers_home).plans()


def test_edit_between_the_plan_and_the_write_is_kept(driver):
    driver.submit("one", ["old"])
    for name in "a", "old":
        driver.change("one", ("write", name, "new", None))
    driver.exit("one", 0)
    place = Destination.place

    def place_and_edit(self, path, *arguments):
        if path.endswith("/a"):
            write(driver.home, {"old": "mine"})
        return place(self, path, *arguments)

    with mock.patch.object(Destination, "place", place_and_edit):
        assert driver.download("one")
    assert sorted(at_home(driver).values()) == ["mine", "new", "new", "who\n"]


def test_nothing_is_transferred_without_a_record(driver):
    end_job(driver, "one")
    driver.submit(SHELL, ["old"])
    write(driver.home, {"old": "mine"})
    before = at_home(driver)
    with mock.patch.object(Record, "save", side_effect=RecordError(5, "disk is full", "record")):
        assert not driver.download("one")
        with pytest.raises(RecordError):
            driver.send(SHELL, "old")
    assert (at_home(driver), driver.files(SHELL)) == (before, {"old": "old"})


def test_record_that_cannot_be_opened_is_named(tmp_path):
    (tmp_path / "machine.json").touch()
    (tmp_path / history.FILE).mkdir()
    with pytest.raises(Failure, match=f"can't write .*{history.FILE}"):
        download.fetch(None, "job", [], tmp_path, history=history.History(Record(tmp_path), "job"))


@pytest.mark.parametrize("way", [cuts.KILL, cuts.HANGUP])
@pytest.mark.parametrize("then", ["return", "exit", "edit", "lose"])
def test_stash_that_is_cut_and_popped_costs_no_work(way, then):
    work = {name: f"my work in {name}" for name in ("a", "b", "c")}
    counts = set()
    for position in range(0, 80, 5):
        with driving() as driver:
            write(driver.home, work)
            driver.submit(SHELL, [*work])
            driver.attach(SHELL)
            write(driver.home, dict.fromkeys(work, "committed"))
            driver.cut(Cut(HOME, way, position), SHELL, "follow", [*work])
            counts.add([*driver.files(SHELL).values()].count("committed"))
            write(driver.home, work)
            if then == "lose":
                driver.snapshot(SHELL)
                driver.lose(SHELL)
                driver.retry(SHELL)
            if then in ("return", "lose"):
                driver.attach(SHELL)
                assert driver.files(SHELL) == work
            was_sent = driver.files(SHELL)["b"] == "committed"
            if then == "edit":
                driver.change(SHELL, ("append", "b", ", edited", None))
            driver.exit(SHELL, 0)
            assert driver.download(SHELL)
            if then == "edit":
                texts = at_home(driver).values()
                assert driver.files(SHELL)["b"] in texts
                assert work["b"] in texts or not was_sent
            else:
                assert at_home(driver) == work
    assert counts == {0, 1, 2, 3}


def test_shell_takes_no_file_that_it_cannot_count(driver):
    driver.submit(SHELL, ["old"])
    write(driver.home, {"old": "mine"})
    full = OSError(28, "No space left on device")
    with mock.patch.object(Uploads, "_save_receipts", side_effect=full):
        driver.attach(SHELL)
        assert driver.files(SHELL) == {"old": "old"}
    driver.detach(SHELL)
    driver.attach(SHELL)
    assert driver.files(SHELL) == {"all.csv": "who\n", "old": "mine"}


def test_only_the_trial_folders_of_ended_commands_are_deleted(tmp_path):
    with subprocess.Popen([sys.executable, "-c", ""]) as ended:
        pass
    dead, live = (tmp_path / f"{TRIAL_PREFIX}{pid}-x" for pid in (ended.pid, os.getpid()))
    write(tmp_path, {dead / "nul": "", live / "nul": ""})
    LocalNames(tmp_path).choose(["a"])
    assert [*tmp_path.iterdir()] == [live]
