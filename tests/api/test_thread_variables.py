"""A worker's limits on threads outlast a task that clears the environment."""

import os
import subprocess

from grid.api.settings import threads
from grid.ipc.thread_variables import OMP


def test_limit_sets_a_variable_again_that_was_removed_behind_its_back(monkeypatch):
    monkeypatch.delenv(OMP, raising=False)
    monkeypatch.setattr(threads, "DEFAULT_TO_OMP", ())
    monkeypatch.setattr(threads, "OTHERS", ())
    monkeypatch.setattr(threads, "MODULES", {})
    monkeypatch.setattr(threads, "_ours", {OMP: 3})
    try:
        threads.limit(3)
        assert subprocess.check_output(["sh", "-c", f"echo ${OMP}"]) == b"3\n"
    finally:
        os.unsetenv(OMP)
