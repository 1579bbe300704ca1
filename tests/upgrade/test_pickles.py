"""Tests that pickles sent between machines keep the names and bytes of release 0.1.0.

Workers of that release must be able to load these pickles. The bytes matter too, because their
hashes are compared when a script is run again after a failure, and by `--verify`. Pickles that hold
code depend on Python's compiler, so `test_rolling_upgrade.py` compares those instead.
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
from tests.upgrade.releases import COMMITS, V0_12_0, in_history, probe

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def pickles():
    return probe("pickles")


def test_plain_values_have_the_bytes_of_0_1_0(pickles):
    assert snapshot.broken(snapshot.load("pickles"), pickles["plain"]) == []


def test_pickles_name_only_what_0_1_0_has_and_all_of_that_is_still_there(pickles):
    pinned, today = (
        set(snapshot.load("pickle_names")),
        pickle_names.of_release(pickles, ROOT / "grid"),
    )
    assert today - pinned == set(), (
        "a worker of 0.1.0 can't load these names. Keep the old name, or make the job need a "
        "feature before it uses the new one, and then add it to recorded/pickle_names.json"
    )
    for name in pinned - today:  # Earlier releases still send it.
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
