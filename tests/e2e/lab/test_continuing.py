"""A user who expects a program to continue from its files is told how to get that."""

import pytest

from tests.e2e.grids import runs
from tests.e2e.lab.labs import queue

pytestmark = pytest.mark.slow

TRAIN = """
import os, sys
print(open("state").read() if os.path.exists("state") else 0)
with open("state", "w") as file:
    file.write(sys.argv[1])
"""
REQUEUE = "scontrol requeue $SLURM_JOB_ID"


def test_reuse_of_a_finished_job_starts_afresh_and_after_continues(grid):
    desk = grid.found()
    train = "--resumable", desk.script(TRAIN, "train.py")
    job = queue(desk, *train, "3")
    runs(desk("logs", "-f", job), "0\n")
    done = desk("submit", "-d", "--reuse", job, *train, "6")
    assert "starts afresh" in " ".join(done.err.split())
    assert f"--after {job[:8]}" in " ".join(done.err.split())
    runs(desk("submit", "--after", job, *train, "6"), "3\n")
    assert (desk.folder / "state").read_text() == "6"
    # The downloaded file is sent with the next job, but the earlier job's own file counts.
    runs(desk("submit", "--after", "last", *train, "9"), "6\n")
    later = queue(desk, "--after", "last", *train, "12")
    runs(desk("logs", "-f", later), "9\n")
    runs(desk("submit", "--after", later, *train, "15"), "12\n")


COUNTING = """
echo x >> runs
if [ "$(wc -l < runs)" -lt 3 ]; then {}; fi
"""


@pytest.mark.parametrize(
    ("shell", "requeue", "options"),
    [
        ("bash -l", f"{REQUEUE}; sleep 1000", ()),
        ("bash", f"trap '{REQUEUE}; exit 124' USR1; kill -USR1 $$", ()),
        ("sh", REQUEUE, ()),
        ("sh", REQUEUE, ("--resumable", "--retries", "2")),
    ],
)
def test_script_that_requeues_itself_goes_on_from_its_files(one, shell, requeue, options):
    (one.folder / "runs").unlink(missing_ok=True)
    script = f"#!/bin/{shell}\n#SBATCH --output=/dev/null{COUNTING.format(requeue)}"
    runs(one("submit", *options, one.script(script, "job.sbatch")), "")
    assert (one.folder / "runs").read_text() == "x\n" * 3


def test_resumable_script_that_requeues_itself_needs_retries(one):
    done = one(
        "submit", "--resumable", one.script(f"#SBATCH -o /dev/null\n{REQUEUE}", "job.sbatch")
    )
    assert done.status != 0
    assert "more often than --retries allows" in " ".join(done.err.split())
