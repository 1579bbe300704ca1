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
HINT = "--resumable --retries N"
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


@pytest.mark.parametrize(
    ("shell", "body", "options", "hints"),
    [
        ("bash", f"#SBATCH --array=1-3\n{REQUEUE} 2>/dev/null", (), 1),
        ("bash", f"{REQUEUE}; exit 3", ("--retries", "1"), 1),
        ("bash", REQUEUE, ("--resumable",), 1),
        ("bash", f"trap '{REQUEUE}; exit 124' USR1; kill -USR1 $$", (), 1),
        ("sh", REQUEUE, (), 1),
        ("bash", "python requeue.py", (), 1),
        ("bash", REQUEUE, ("--resumable", "--retries", "1"), 0),
        ("bash", f"{REQUEUE}; ! command -v scontrol", (), 1),
        ("bash", f"trap '{REQUEUE}' USR1; scontrol show job 1", (), 0),
        ("sh", f"trap '{REQUEUE}' USR1; scontrol show job 1", (), 1),
        ("sh", f"trap '{REQUEUE}' USR1; false", (), 0),
    ],
)
def test_script_that_requeues_itself_and_fails_gets_a_hint(one, shell, body, options, hints):
    one.script("import subprocess; subprocess.run(['scontrol', 'requeue', '1'])", "requeue.py")
    # The tests' machine may have Slurm, whose programs the script must not find.
    path = 'mkdir "$TMPDIR/bin"; ln -s "$(command -v python)" "$TMPDIR/bin"'
    lines, _, command = f"#SBATCH --output=/dev/null\n{body}".rpartition("\n")
    script = f'#!/bin/{shell}\n{lines}\n{path}; PATH="$TMPDIR/bin"\n{command}\n'
    done = one("submit", *options, one.script(script, "job.sbatch"))
    assert done.status != 0
    assert ("ended with work left" in " ".join(done.err.split())) == ("command -v" in body)
    assert " ".join(done.err.split()).count(HINT) == hints, done.err
