"""Tests which version of a module a caller records, and which one a worker then gets."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


def play(folder: Path, script: str, **modules: str) -> str:
    """Run a script beside these modules, with warnings as errors, and return its output."""
    for name, text in {"job": script, **modules}.items():
        (folder / f"{name}.py").write_text(text)
    command = [sys.executable, "-B", "-W", "error", str(folder / "job.py")]
    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=folder)
    assert done.stderr == ""
    return done.stdout


def test_module_that_first_imports_grid_is_recorded_when_its_import_ends(tmp_path: Path) -> None:
    script = """
import pickle, first
from grid.api.settings.modules import MODULES
print(MODULES.capture(), type(first.__spec__) is type(pickle.__spec__))
first.table["a"] = 2
print(pickle.loads(MODULES.capture())[0])
"""
    # PyNaCl puts an object of cffi into `sys.modules`, which only claims to be a module.
    first = "import nacl.bindings, struct, threading, grid\nS = struct.Struct('i')\nL = threading.Lock()\ntable = {}\n"
    assert play(tmp_path, script, first=first) == "None True\n{('first', 'table'): {'a': 2}}\n"


def test_script_sends_a_source_only_if_its_file_was_edited(tmp_path: Path) -> None:
    script = """
import pathlib, sys, grid, text
from grid.api.settings.sources import SOURCES
print(SOURCES.capture())
pathlib.Path("text.py").write_text("not Python at all")
state = SOURCES.capture()
del sys.modules["text"]
SOURCES.release()
SOURCES.enter(state)
import text
print(text.WORD)
"""
    assert play(tmp_path, script, text="WORD = 'first'\n") == "None\nfirst\n"
