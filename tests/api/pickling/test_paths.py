"""Tests that paths in pickles are translated for the machine that loads them."""

from __future__ import annotations

import copyreg
import pickle
import sys
import types
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from grid.api.pickling import classes, paths
from grid.api.pickling.class_table import ClassTable
from grid.api.pickling.classes import set_namespace
from grid.api.pickling.functions import dump_function, load_function
from grid.api.pickling.pickler import cloud_dumps
from grid.api.pickling.values import pickle_value

SOURCE = """
import contextlib, os
from pathlib import Path
HERE = Path(__file__).parent
FOLDER = os.path.dirname(__file__)
WORK = WORKFOLDER
class Config:
    folder = FOLDER + "/"
def f(default=FOLDER + "/a"):
    return f.__code__.co_filename, __file__, str(HERE / "x"), FOLDER, WORK, default, Config.folder
def captures():
    path = os.path.join(FOLDER, "deep", "er")
    return lambda: path
@contextlib.contextmanager
def managed(): yield
"""

Home = Callable[[str], types.ModuleType]


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Home]:
    """Provide a function that simulates running the script on a machine with a different home."""

    def move(name: str) -> types.ModuleType:
        script, work = str(tmp_path / name / "code" / "job.py"), str(tmp_path / name / "work")
        paths.set_folders(str(Path(script).parent), work)
        set_namespace(name)  # so that classes are identified anew
        set_namespace("job")
        module = types.ModuleType("__main__")
        module.__dict__.update(__file__=script, WORKFOLDER=work)
        monkeypatch.setitem(sys.modules, "__main__", module)
        exec(compile(SOURCE, script, "exec"), module.__dict__)
        return module

    yield move
    paths.set_folders("", "")
    set_namespace("")


@pytest.mark.parametrize(
    "make", [lambda m: m.f, lambda m: m.captures(), lambda m: m.managed, lambda m: m.f.__code__]
)
def test_function_has_the_same_bytes_in_every_home(
    home: Home, make: Callable[[types.ModuleType], Any]
) -> None:
    one = dump_function(make(home("one")))
    assert dump_function(make(home("another/longer"))) == one
    assert b"one" not in one.replace(b"None", b"")
    assert str(Path(sys.executable).parents[1]).encode() not in one


def test_paths_lead_to_the_home_that_loads_them(home: Home, tmp_path: Path) -> None:
    data = dump_function(home("one").f)
    home("two")
    classes._own.clear()  # another process
    folder = str(tmp_path / "two" / "code")
    work = str(tmp_path / "two" / "work")
    found = load_function(data)()
    assert found == (
        f"{folder}/job.py",
        f"{folder}/job.py",
        f"{folder}/x",
        folder,
        work,
        f"{folder}/a",
        f"{folder}/",
    )


def test_code_of_the_standard_library_is_found_again(home: Home) -> None:
    import contextlib

    managed = load_function(dump_function(home("one").managed))
    assert managed.__code__.co_filename == contextlib.__file__
    assert managed.__globals__["__file__"] == contextlib.__file__


def test_only_whole_folders_count(home: Home, tmp_path: Path) -> None:
    home("one")
    folder = str(tmp_path / "one" / "code")
    for text in (folder + "x", folder[:-1], "x" + folder, "", "relative/path"):
        assert paths.portable(text) is text
    for rest in ("", "/", "//x", "/a/../b", "/{work}/x"):
        assert paths.portable(folder + rest).text == "{script}" + rest
        assert paths.resolve("{script}" + rest) == folder + rest
    assert paths.resolve("{path}/no/such/file") == "{path}/no/such/file"
    assert paths.portable_file("<string>") == "<string>"


def test_folder_behind_a_link_is_the_same_folder(home: Home, tmp_path: Path) -> None:
    real = tmp_path / "real"
    real.mkdir()
    (tmp_path / "link").symlink_to(real)
    paths.set_folders(str(tmp_path / "link"), "")
    assert (
        paths.portable(str(real / "x")).text
        == paths.portable(str(tmp_path / "link" / "x")).text
        == "{script}/x"
    )
    assert paths.resolve("{script}/x") == str(tmp_path / "link" / "x")


def test_source_of_a_notebooks_cell_goes_along(home: Home) -> None:
    import inspect
    import linecache

    text = "def made(x):\n    return x  # in the cell\n"
    linecache.cache["<cell 1>"] = len(text), None, text.splitlines(keepends=True), "<cell 1>"
    module = home("one")
    exec(compile(text, "<cell 1>", "exec"), module.__dict__)
    data = dump_function(module.made)
    assert data.count(b"# in the cell") == 1
    del linecache.cache["<cell 1>"]
    assert inspect.getsource(load_function(data)) == text


def test_only_the_grids_own_pickles_hold_a_path_as_one_string(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The user's own pickles must not change, because they may serve as cache keys.

    Neither may the bytes by which a replay and `--verify` recognize a call.
    """
    path = Path("/data/a.csv")
    plain = pickle.dumps(path, 5)
    monkeypatch.setattr(paths, "_code", "")
    monkeypatch.setattr(paths, "_code_bytes", b"")
    assert pickle_value(path, ClassTable()) == plain
    paths.set_code("/jobs/code")
    assert pickle.dumps(path, 5) == plain
    monkeypatch.setitem(copyreg.dispatch_table, type(path), lambda path: (type(path), (str(path),)))
    released = pickle.dumps([path, path], 5)
    monkeypatch.delitem(copyreg.dispatch_table, type(path))
    assert pickle_value([path, path], ClassTable()) == released


@pytest.mark.parametrize("kind", [str, Path, "--data={}".format])
def test_path_of_a_package_is_the_same_on_each_machine(
    monkeypatch: pytest.MonkeyPatch, kind: Callable[[str], Any]
) -> None:
    monkeypatch.setattr(paths, "_packages", "")
    monkeypatch.setattr(paths, "_searched", [])
    pickles = set()
    for prefix in ("/a/envs/1", "/another/envs/2"):
        paths.set_packages(prefix)
        pickles.add(cloud_dumps({"base": kind(f"{prefix}/lib/kit")}))
    monkeypatch.setattr(sys, "prefix", "/third")
    assert [pickle.loads(each) for each in pickles] == [{"base": kind("/third/lib/kit")}]
