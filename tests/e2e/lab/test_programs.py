"""Real programs work in place on three peers, beside a fourth that has only the folder's name."""

import subprocess

import pytest

from tests.e2e.grids import Grid, Peer, runs, until
from tests.e2e.lab.labs import lab, with_own_folder
from tests.peer.watching.test_metrics import values

pytestmark = pytest.mark.full

MAKEFILE = """
all.txt: $(patsubst %.in,%.out,$(sort $(wildcard *.in)))
\tcat $^ > $@
%.out: %.in
\ttr a-z A-Z < $< > $@
"""
STUDY = """
# /// script
# dependencies = ["optuna"]
# ///
import grid, optuna
from optuna.storages.journal import JournalFileBackend, JournalStorage

def study():
    optuna.logging.set_verbosity(optuna.logging.ERROR)
    storage = JournalStorage(JournalFileBackend("study.log"))
    return optuna.create_study(study_name="s", storage=storage, load_if_exists=True)

def search(_):
    study().optimize(lambda trial: trial.suggest_float("x", -9, 9) ** 2, n_trials=10)

study()
list(grid.map(search, range(12)))
trials = study().trials
print(len(trials), all(trial.value == trial.params["x"] ** 2 for trial in trials))
"""
ARRAY = """#!/bin/bash
#SBATCH --array=1-20 --output=sums/%a
cksum < data/$SLURM_ARRAY_TASK_ID
"""


@pytest.fixture
def laptop(grid: Grid) -> Peer:
    grid.options = ["--metrics", "127.0.0.1:0"]
    first, *_ = lab(grid, 3)
    with_own_folder(grid, first)
    until(lambda: len(first.status()["peers"]) == 4, "the peers see each other")
    yield first
    assert "stranger was left out" in first("status", "last").out
    assert not any((grid.root / "same-name").iterdir())


def sent_bytes(grid: Grid) -> int:
    """Ask the peers, because the count of the loopback device includes other tests' traffic."""
    return int(sum(values(peer)["sent_bytes_total"] for peer in grid.peers))


def test_make_builds_only_what_has_changed(laptop: Peer) -> None:
    laptop.script(MAKEFILE, "Makefile")
    for name in "abcd":
        laptop.script(name, f"{name}.in")
    assert laptop("submit", "--in-place", "--", "make", "-j4").status == 0
    laptop.script("x", "c.in")
    done = laptop("submit", "--in-place", "--", "make", "-j4")
    runs(done, "tr a-z A-Z < c.in > c.out\ncat a.out b.out c.out d.out > all.txt\n")
    assert (laptop.folder / "all.txt").read_text() == "ABXD"


def test_optuna_study_on_a_journal_file_has_every_trial_once(laptop: Peer) -> None:
    runs(laptop.job(STUDY, "--in-place"), "120 True\n")


def test_array_over_20_gb_sends_no_data(grid: Grid, laptop: Peer) -> None:
    (data := laptop.folder / "data").mkdir()
    for number in range(1, 21):
        with (data / str(number)).open("wb") as file:
            file.seek(10**9)
            file.write(b"%d" % number)
    before = sent_bytes(grid)
    assert laptop("submit", "--in-place", laptop.script(ARRAY, "sum.sh")).status == 0
    sent = sent_bytes(grid) - before
    print(f"{sent:,} bytes were sent")
    assert 0 < sent < 10**7
    assert len(laptop.show("last")["peers"]) == 3
    for path in data.iterdir():
        with path.open("rb") as file:
            expected = subprocess.run(["cksum"], stdin=file, capture_output=True, check=True).stdout
        assert (laptop.folder / "sums" / path.name).read_bytes() == expected
