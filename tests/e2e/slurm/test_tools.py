"""Hydra, Snakemake and Parsl use the grid with their ordinary settings for Slurm.

Each has four steps, of which one may fail. A workstation is killed while it runs one.
"""

import subprocess
import sys

import pytest
import uv

from tests.e2e.grids import Grid, until
from tests.e2e.slurm.clusters import Cluster, finish

pytestmark = [pytest.mark.full, pytest.mark.clocks("failures")]

PACKAGES = (
    # Hydra 1.3 doesn't start on Python 3.14.
    *("hydra-core>=1.4.0rc3", "hydra-submitit-launcher>=1.4.0rc3", "omegaconf>=2.4.0.dev0"),
    *("snakemake", "snakemake-executor-plugin-slurm", "parsl"),
)
STEP = """#!/bin/sh
touch began$1
until [ -e go ]; do sleep 0.05; done
test $1 != "$FAILING" && echo $(($1 * $1)) > $1.txt
"""
HYDRA = """
import subprocess, hydra

@hydra.main()
def main(config):
    subprocess.run(["sh", "step.sh", str(config.n)], check=True)

if __name__ == "__main__":
    main()
"""
SNAKEMAKE = """
rule all:
    input: expand("{n}.txt", n=range(4))
rule one:
    output: "{n}.txt"
    resources: runtime=10, mem_mb=1000, slurm_account="lab"
    shell: "sh step.sh {wildcards.n}"
"""
PARSL = """
import os, parsl
from parsl.launchers import SrunLauncher
from parsl.providers import SlurmProvider

@parsl.bash_app
def step(n):
    return f"sh step.sh {n}"

provider = SlurmProvider(init_blocks=2, max_blocks=2, launcher=SrunLauncher())
executor = parsl.HighThroughputExecutor(
    address="127.0.0.1", provider=provider, max_workers_per_node=1, prefetch_capacity=0,
    heartbeat_period=5, heartbeat_threshold=20,
)
with parsl.load(parsl.Config([executor], retries=1, usage_tracking=0)):
    errors = [future.exception() for future in [step(n) for n in range(4)]]
raise SystemExit(any(errors))
"""
TOOLS = {
    "hydra": ("app.py", HYDRA, "python app.py -m +n=0,1,2,3 hydra/launcher=submitit_slurm"),
    "snakemake": (
        "Snakefile",
        SNAKEMAKE,
        "snakemake --executor slurm --jobs 4 --keep-going --slurm-init-seconds-before-status-checks 2",
    ),
    "parsl": ("flow.py", PARSL, "python flow.py"),
}


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> str:
    venv, program = tmp_path_factory.mktemp("tools"), uv.find_uv_bin()
    subprocess.run([program, "venv", "-q", "-p", sys.executable, venv], check=True)
    subprocess.run(
        [program, "pip", "install", "-q", "--compile", "-p", venv, *PACKAGES], check=True
    )
    return str(venv)


@pytest.mark.parametrize("tool", TOOLS)
def test_tool_survives_a_lost_workstation_and_reports_a_failure(
    grid: Grid, environment: str, tool: str
) -> None:
    name, text, line = TOOLS[tool]
    line = f". {environment}/bin/activate; {line}"
    cluster = Cluster(grid, "--allow-network")
    cluster.share(environment)
    cluster.laptop.script(STEP, "step.sh")
    cluster.laptop.script(text, name)
    with cluster.begin(line) as program:
        until(lambda: len([*cluster.folder.glob("began*")]) == 2, "both workstations have a step")
        cluster.stations[0].kill()
        (cluster.folder / "go").touch()
        done = finish(program)
    assert done.status == 0, done.err
    results = sorted(cluster.folder.glob("?.txt"))
    assert [path.read_text() for path in results] == ["0\n", "1\n", "4\n", "9\n"]
    results[2].unlink()
    assert cluster(line, FAILING="2").status == 1
    assert not results[2].exists()
