"""Tests that pickles keep the names and the bytes that earlier releases have stored.

Logs and checkpoints hold pickles, which no migration can rewrite. The bytes matter too, because a
replay and `--verify` compare their hashes. Pickles that hold code depend on Python's compiler, so
they are compared with those of the previous release on the same Python.
"""

import pickle
import pkgutil
import subprocess
import sys

import pytest

import grid
from grid.api.pickling import lazy_imports
from tests.program import ROOT
from tests.upgrade import pickle_names, snapshot
from tests.upgrade.releases import COMMITS, PREVIOUS, V0_12_0, in_history, probe

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def pickles():
    return probe("pickles")


def test_plain_values_have_the_bytes_of_0_1_0(pickles):
    assert snapshot.broken(snapshot.load("pickles"), pickles["plain"]) == []


def test_functions_and_classes_have_the_bytes_of_the_previous_release(pickles, release):
    old = probe("pickles", release(PREVIOUS))["code"]
    assert [name for name in old if pickles["code"][name] != old[name]] == []


def test_pickles_have_only_recorded_names_and_all_of_those_are_still_there(pickles):
    pinned, today = (
        set(snapshot.load("pickle_names")),
        pickle_names.of_release(pickles, ROOT / "grid"),
    )
    assert today - pinned == set(), (
        "a script of the previous release can't load these names, and they can never move. "
        "If no such script gets them, run: python -m tests.upgrade.record"
    )
    for name in pinned - today:  # Earlier releases have stored it.
        pkgutil.resolve_name(name)


def test_names_are_found_in_a_pickle_within_a_pickle():
    inner = pickle.dumps([grid.GridError, grid.TaskError, abs], 5)
    assert pickle_names.in_pickles([b"head" + pickle.dumps({"state": inner}, 5)]) == {
        "grid.api.errors:GridError",
        "grid.api.errors:TaskError",
    }


def module_names(paths):
    parts = (path.removesuffix(".py") for path in paths if path.endswith(".py"))
    return {part.removesuffix("/__init__").replace("/", ".") for part in parts}


@pytest.mark.skipif(not in_history(V0_12_0), reason="this checkout lacks git's history")
def test_function_imports_the_same_modules_of_ours_as_in_0_12_0(monkeypatch):
    """If this fails, add the new module to `grid/api/pickling/newer_modules.py`."""
    folders = "grid/api", "grid/data", "grid/ipc", "grid/platform", "grid/worker/child"
    listing = ["git", "ls-tree", "-r", "--name-only", COMMITS[V0_12_0], *folders]
    released = module_names(subprocess.check_output(listing, cwd=ROOT, text=True).split())
    files = (path for folder in folders for path in (ROOT / folder).rglob("*.py"))
    present = module_names(str(path.relative_to(ROOT)) for path in files)
    monkeypatch.setattr(sys, "lazy_modules", present, raising=False)
    mentioned = {name.rpartition(".")[2] for name in present}
    statements = lazy_imports.submodules([grid], mentioned)
    imported = {statement.removeprefix("import ") for statement in statements}
    assert imported & present == released & present
