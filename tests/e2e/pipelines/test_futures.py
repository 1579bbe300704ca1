"""Tests futures as arguments, in scripts that really run."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import PATIENCE_S
from tests.e2e.conftest import Run
from tests.e2e.grids import runs

pytestmark = pytest.mark.real

VALUES = Path(__file__).with_name("values_script.py")


@pytest.mark.long
def test_futures_stand_for_their_values(run: Run) -> None:
    runs(run(VALUES.read_text()), "done\n")


def test_futures_stand_for_their_values_in_process() -> None:
    done = subprocess.run(
        [sys.executable, VALUES],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
        env=os.environ | {"GRID_IN_PROCESS": "1"},
    )
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stderr
