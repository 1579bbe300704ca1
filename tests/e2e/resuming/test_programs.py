"""Programs that save in different ways end as if they had never been interrupted.

The real programs need a Python with Lightning, Transformers, Accelerate, emcee and h5py, which the
variable TRAINING_PYTHON names, and GROMACS on PATH.
"""

import os
import shutil
import sys
from pathlib import Path

import pytest

from tests.e2e.resuming.interruptions import Ordeal, uninterrupted

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

STYLES = "Renames", "Folders", "Truncates", "Edits", "Database", "OpenOutputs", "Mapped"


@pytest.mark.parametrize(
    "style", [STYLES[0], *(pytest.param(each, marks=pytest.mark.full) for each in STYLES[1:])]
)
def test_imitation_survives_each_kind_of_interruption(grid, tmp_path, style):
    words = "imitation.py", style, "5000"
    result = Ordeal(grid, tmp_path, ["python", *words], style).run(seed=style, count=5)
    assert result == uninterrupted(tmp_path / "plain", [sys.executable, *words])


@pytest.mark.full
@pytest.mark.parametrize("script", ["torch_loop", "lightning_fit", "hf_trainer", "emcee_chain"])
def test_real_program_survives_ten_interruptions(grid, tmp_path, script):
    if not (python := os.environ.get("TRAINING_PYTHON")):
        pytest.skip("TRAINING_PYTHON names no Python with the programs' packages")
    # The environment's Python is a link into the installation that it was made from.
    for folder in Path(python).parents[1], Path(python).resolve().parents[1], f"{tmp_path}:rw":
        grid.options += ["--share", str(folder)]
    command = [python, f"{script}.py"]
    result = Ordeal(grid, tmp_path, command, command[1]).run(seed=script, count=10)
    assert result == uninterrupted(tmp_path / "plain", command)


@pytest.mark.full
@pytest.mark.skipif(not shutil.which("gmx"), reason="GROMACS is not on PATH")
def test_gromacs_survives_ten_interruptions(grid, tmp_path):
    # conda-forge's `gmx` starts a program from a folder beside `bin`, which the sandbox hides.
    grid.options += ["--share", str(Path(shutil.which("gmx")).resolve().parents[1])]
    grid.options += ["--share", str(tmp_path)]
    endless = ["bash", "gromacs.sh", "-1"]
    result = Ordeal(grid, tmp_path, endless, "mdrun").run(seed="gromacs", count=10)
    steps, *_ = result.split()
    assert result == uninterrupted(tmp_path / "plain", ["bash", "gromacs.sh", steps])
