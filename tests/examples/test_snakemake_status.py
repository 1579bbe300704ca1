"""Tests which state the Snakemake profile's status script prints, and when it cancels a job."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.program import ROOT

pytestmark = pytest.mark.slow


RECORDING_GRID = """#!/bin/sh
echo "$1" >> "$0.calls"
echo '{"state":"running"}'
"""


@pytest.mark.parametrize(
    ("sidecar", "calls"),
    [
        ("running", ["show"]),
        ("ended", ["cancel", "show"]),
        ("cleaned away", ["show"]),
        ("absent", ["show"]),
    ],
)
def test_only_the_end_of_the_workflow_cancels_a_job(tmp_path: Path, sidecar, calls) -> None:
    (tmp_path / "grid").write_text(RECORDING_GRID)
    (tmp_path / "grid").chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.defpath}"}
    if sidecar != "absent":
        environment["SNAKEMAKE_CLUSTER_SIDECAR_VARS"] = str(tmp_path / "notes")
    if sidecar in ("running", "ended"):
        (tmp_path / "notes" / sidecar).mkdir(parents=True)
    command = [ROOT / "examples/snakemake/status.sh", "0123abcd"]
    assert subprocess.check_output(command, env=environment) == b"running\n"
    assert (tmp_path / "grid.calls").read_text().split() == calls


@pytest.mark.parametrize(
    ("code", "state"),
    [("unknown-job", "failed"), ("no-peer", "running"), ("leader-unreachable", "running")],
)
def test_an_unknown_job_has_failed_but_an_unreachable_one_runs(tmp_path: Path, code, state) -> None:
    (tmp_path / "grid").write_text(f"""#!/bin/sh\necho '{{"error":{{"code":"{code}"}}}}'""")
    (tmp_path / "grid").chmod(0o755)
    command = [ROOT / "examples/snakemake/status.sh", "0123abcd"]
    assert subprocess.check_output(command, env={"PATH": tmp_path}, text=True) == f"{state}\n"
