"""A worker's limits on threads yield to the program's own, and outlast a cleared environment."""

import os
import subprocess

import pytest

from grid.api.settings import threads
from grid.ipc.thread_variables import OMP


def test_limit_sets_a_variable_again_that_was_removed_behind_its_back(monkeypatch):
    monkeypatch.delenv(OMP, raising=False)
    monkeypatch.setattr(threads, "LOADERS", ())
    monkeypatch.setattr(threads, "_counts", {})
    monkeypatch.setattr(threads, "OTHERS", ())
    monkeypatch.setattr(threads, "MODULES", {})
    monkeypatch.setattr(threads, "_ours", {OMP: 3})
    try:
        threads.limit(3)
        assert subprocess.check_output(["sh", "-c", f"echo ${OMP}"]) == b"3\n"
    finally:
        os.unsetenv(OMP)


@pytest.mark.parametrize(
    ("own", "blas", "numexpr"),
    [
        ({}, 4, 4),
        ({OMP: "1"}, 1, 1),
        ({OMP: "2,1"}, 2, 2),
        ({OMP: "1", "OPENBLAS_NUM_THREADS": "6"}, 6, 1),
        ({"GOTO_NUM_THREADS": "1", "NUMEXPR_MAX_THREADS": "2"}, 1, 2),
        ({"NUMEXPR_MAX_THREADS": "64"}, 4, 4),
    ],
)
def test_loaded_libraries_get_the_programs_own_limit(monkeypatch, own, blas, numexpr):
    applied = {}
    monkeypatch.setattr(os, "environ", own)
    monkeypatch.setattr(threads, "_ours", {})
    monkeypatch.setattr(threads, "_counts", {})
    monkeypatch.setattr(threads, "MODULES", {})
    monkeypatch.setattr(threads, "_putenv", lambda name, value: None)
    monkeypatch.setattr(threads, "_limit_loaded_libraries", applied.update)
    threads.limit(4)
    assert (applied["OPENBLAS_NUM_THREADS"], applied["NUMEXPR_NUM_THREADS"]) == (blas, numexpr)
