"""submitit, unedited, runs an array and requeues a job while a workstation is lost."""

import sys

import pytest

from tests.e2e.grids import Grid, until
from tests.e2e.slurm.clusters import Cluster, finish

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

PROGRAM = """
import os, pathlib, time, submitit

def square(n):
    pathlib.Path(f"began{n}").touch()
    while not os.path.exists("go"):
        time.sleep(0.05)
    return 1 // (n - 3) * 0 + n * n

class Training(submitit.helpers.Checkpointable):
    has_saved = False
    def __call__(self):
        if self.has_saved:
            return "resumed"
        self.has_saved = True
        time.sleep(1000)

executor = submitit.AutoExecutor("logs")
executor.update_parameters(timeout_min=60, slurm_partition="dev")
for job in executor.map_array(square, range(4)):
    try:
        print(job.result())
    except submitit.core.utils.FailedJobError:
        while job.watcher.get_state(job.job_id, "force") == "RUNNING":
            time.sleep(0.2)
        print(job.state)
# The notice is due before the start, so it comes after ten seconds.
executor.update_parameters(timeout_min=60, slurm_signal_delay_s=3600)
print(executor.cluster, executor.submit(Training()).result())
"""


def test_array_and_requeue(grid: Grid) -> None:
    cluster = Cluster(grid)
    cluster.share()
    with cluster.begin(f"{sys.executable} {cluster.laptop.script(PROGRAM)}") as program:
        until(lambda: len([*cluster.folder.glob("began*")]) == 2, "both workstations have a run")
        cluster.stations[0].kill()
        (cluster.folder / "go").touch()
        done = finish(program)
    assert (done.status, done.out) == (0, "0\n1\n4\nFAILED\nslurm resumed\n"), done.err
