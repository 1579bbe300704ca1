"""Tests which functions the grid patches in users' processes, and that they behave as before."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from grid.worker.sandbox.probe import probe
from tests import PATIENCE_S
from tests.e2e.grids import Peer, runs
from tests.program import ROOT

pytestmark = pytest.mark.slow

SURVEY = """
import functools, importlib, json, sys, types, warnings

def describe(thing):
    '''Say where a function comes from. A wrapper can forge attributes, but not its type or code.'''
    kind = type(thing)
    if kind is types.MethodType:
        return describe(thing.__func__)
    if kind is types.FunctionType:
        return thing.__code__.co_filename.rpartition("/")[2] + ":" + thing.__code__.co_qualname
    return kind.__qualname__ + (":" + thing.__name__ if kind is types.BuiltinFunctionType else "")

def functions():
    '''Return everything callable in the loaded modules of the standard library, and in their classes.'''
    found, classes = {}, set()
    for name, module in list(sys.modules.items()):
        # A package of ours loads typing_extensions, which patches typing. The plain process must load it, too.
        is_standard = name.partition(".")[0] in sys.stdlib_module_names or name == "typing_extensions"
        for attribute, thing in list(vars(module).items()) if is_standard and type(module) is types.ModuleType else ():
            found[f"{name} {attribute}"] = thing
            if issubclass(type(thing), type) and id(thing) not in classes:
                classes.add(id(thing))
                found.update({f"{name} {attribute} {key}": getattr(thing, key, None) for key in list(vars(thing))})
    return {name: thing for name, thing in found.items() if callable(thing)}

def survey():
    import csv, glob, locale, multiprocessing.spawn, shutil, tarfile
    warnings.simplefilter("ignore")
    registered = {id(wrapper): name for name, wrapper in sys.modules["grid.api.patches"].installed().items()}
    return {name: (describe(thing), registered.get(id(thing))) for name, thing in functions().items()}

if sys.argv[1:] == ["plain"]:
    warnings.simplefilter("ignore")
    names = {name: name.split() for name in json.load(sys.stdin)}
    modules = {module: importlib.import_module(module) for module in sorted({parts[0] for parts in names.values()})}
    attribute = lambda owner, name: getattr(owner, name, None)
    found = {name: functools.reduce(attribute, rest, modules[module]) for name, (module, *rest) in names.items()}
    print(json.dumps({name: describe(thing) for name, thing in found.items() if thing is not None}))
else:
    import csv, grid
    worker = grid.submit(survey).result()
    print(json.dumps({"script": survey(), "worker": worker}))
"""


def replaced(found: dict[str, list[str]], script: Path) -> set[str]:
    """Return the names of the functions that differ from those of a plain Python process.

    A function has the name that the registry of patches gives it, if it is in the registry.
    """
    names = json.dumps(list(found))
    done = subprocess.run(
        [sys.executable, script, "plain"],
        input=names,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    assert done.returncode == 0, done.stderr
    plain = json.loads(done.stdout)
    differing = {
        name: entry[1] for name, entry in found.items() if name in plain and plain[name] != entry[0]
    }
    return {registered or f"outside the registry: {name}" for name, registered in differing.items()}


def documented(*places: str) -> set[str]:
    """Return the functions that docs/reference/differences.md lists under these headings."""
    sections = dict(
        part.split("\n", 1)
        for part in (ROOT / "docs/reference/differences.md").read_text().split("\n### ")[1:]
    )
    rows = [
        line
        for place in places
        for line in sections[place].split("\n## ")[0].splitlines()
        if line.startswith("| `")
    ]
    names = {name for row in rows for name in re.findall("`(.+?)`", row.split("|")[1])}
    return names if hasattr(os, "_clearenv") else names - {"os._clearenv"}


ALL, SCRIPT, WORKER = "Every process", "Every script", "Every worker"
STARTED, JOB, JOBS_SCRIPT = (
    "Processes that the grid starts",
    "A submitted script and its workers",
    "A submitted script",
)
JOBS_WORKER, UNSENT = "Workers of a submitted script", "Jobs with unsent files"
NO_PLACEHOLDERS = "Jobs with unsent files that lack placeholders"


def test_python_has_the_documented_patches_and_no_others(tmp_path: Path) -> None:
    (script := tmp_path / "job.py").write_text(SURVEY)
    found = json.loads(
        subprocess.check_output([sys.executable, script], cwd=tmp_path, timeout=PATIENCE_S)
    )
    assert replaced(found["script"], script) == documented(ALL, SCRIPT)
    assert replaced(found["worker"], script) == documented(ALL, STARTED, WORKER)


@pytest.mark.parametrize("more", [(), (NO_PLACEHOLDERS,)])
def test_a_submitted_job_has_the_documented_patches_and_no_others(one: Peer, more) -> None:
    if probe().why:
        pytest.skip(f"no sandbox here: {probe().why}")
    (one.folder / "stays.csv").touch()
    if more:
        (one.folder / "tool.egg-info").mkdir()
    found, script = one.job(SURVEY).json, one.folder / "job.py"
    assert replaced(found["script"], script) == documented(
        ALL, SCRIPT, STARTED, JOB, JOBS_SCRIPT, UNSENT, *more
    )
    assert replaced(found["worker"], script) == documented(
        ALL, WORKER, STARTED, JOB, JOBS_WORKER, UNSENT, *more
    )


BEHAVIOUR = """
import atexit, copy, glob, inspect, logging, os, pickle, shutil, subprocess, sys, tempfile, threading
import concurrent.futures, csv, decimal, traceback, warnings
from pathlib import Path

def functions():
    found = [open, os.stat, os.listdir, os.scandir, os.remove, os.unlink, os.mkdir, os.open, os.system, os.chdir, os.umask]
    found += [os.truncate, os.dup2, shutil.rmtree, glob.iglob, Path.glob, csv.field_size_limit, decimal.getcontext]
    return [*found, threading.Thread.start, logging.Logger.addHandler, warnings.simplefilter, concurrent.futures.wait]

def signature(function):
    try:
        return str(inspect.signature(function))
    except ValueError:
        return None

def describe(function):
    holder = type("Holder", (), {"kept": function})()
    names = function.__name__, function.__qualname__, function.__module__, function.__doc__, signature(function)
    kinds = inspect.isbuiltin(function), inspect.isfunction(function), inspect.ismethod(holder.kept)
    sets = os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks
    same = pickle.loads(pickle.dumps(function)) is copy.deepcopy(function) is function
    return names, kinds, [function in each for each in sets], pickle.dumps(function), same

def failure(function, *args, **kwargs):
    try:
        function(*args, **kwargs)
    except Exception as error:
        return repr(error), [frame.name for frame in traceback.extract_tb(error.__traceback__)]

def look():
    folder = tempfile.mkdtemp()
    os.mkdir(path=folder + "/made", mode=0o700)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        open(file=folder + "/file", mode="wb", buffering=1).close()
    warned = [(os.path.basename(each.filename), each.lineno) for each in caught]
    os.truncate(path=folder + "/file", length=1)
    listed = sorted(os.listdir(path=folder)), os.stat(path=folder + "/file").st_size, glob.glob(pathname="f*", root_dir=folder)
    os.remove(path=folder + "/file")
    shutil.rmtree(path=folder)
    failures = [failure(open), failure(open, "absent"), failure(open, "x", 1), failure(os.stat, None)]
    failures += [failure(os.chdir, "absent")]
    failures += [failure(os.listdir, "a\\0"), failure(os.remove, 1.5), failure(os.mkdir), failure(os.open, "x", "w")]
    path = Path("/data/in/a.csv")
    paths = [pickle.dumps(path, protocol) for protocol in (2, 5)], path.__reduce_ex__(4), copy.copy(path)
    return [*map(describe, functions()), warned, listed, *failures, paths, shutil.rmtree.avoids_symlink_attacks]

class Late:
    remove = os.remove
    def __del__(self):
        self.remove("late")
        print("removed")

if sys.argv[1:] == ["plain"]:
    in_task = list(map(repr, look()))
else:
    import grid
    in_task = grid.submit(lambda: list(map(repr, look()))).result()
print(*in_task, *map(repr, look()), sep="\\n")
Path("late").touch()
late = Late()
os.mkdir("last")
atexit.register(os.remove, "last/file")
Path("last/file").touch()
"""


def test_patched_functions_and_paths_behave_as_in_plain_python(one: Peer, tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text(BEHAVIOUR)
    expected = subprocess.check_output(
        [sys.executable, "job.py", "plain"], cwd=tmp_path, text=True, timeout=PATIENCE_S
    )
    (one.folder / "stays.csv").touch()
    done = one.job(BEHAVIOUR)
    assert done.out.splitlines() == expected.splitlines(), done.err
    assert (done.status, "Traceback" in done.err) == (0, False), done.err


HIDDEN = """
from pathlib import Path
import grid
# The text of a script, such as "/.library", has no say.
library = {"__name__": "library"}
exec("import os\\ndef start(): os.makedirs(os.path.expanduser('~/.library'), exist_ok=True)", library)

def write(name):
    library["start"]()
    (Path.home() / ".library" / "settings").touch()
    (Path.home() / ("." + name)).mkdir()
    (Path.home() / ("." + name) / "result").touch()

write("script")
grid.submit(write, "task").result()
"""


def test_hidden_folders_come_home_if_the_job_itself_has_made_them(one: Peer) -> None:
    if probe().why:
        pytest.skip(f"no sandbox here: {probe().why}")
    runs(one.job(HIDDEN), "")
    home = one.folder / "grid-outside/home"
    assert {str(path.relative_to(home)) for path in home.glob("_.*/*")} == {
        "_.script/result",
        "_.task/result",
    }


def test_a_patched_function_that_fails_keeps_no_frame_alive(one: Peer) -> None:
    """A live frame would leave an unclosed file to the garbage collector, which may drop the file's
    buffered data.
    """
    done = one.job(
        """
import gc, os, weakref, grid
class Local:
    pass
def fails():
    local = Local()
    os.path.exists("absent")
    return weakref.ref(local)
def is_freed(_):
    gc.disable()
    return fails()() is None
print(is_freed(0), list(grid.map(is_freed, [0])))
"""
    )
    assert done.out == "True [True]\n", done.err


def test_a_script_that_mocks_listdir_can_make_calls(one: Peer) -> None:
    done = one.job(
        """
import grid
from unittest import mock
with mock.patch("os.listdir", return_value=["fake"]):
    print(list(grid.map(abs, [-1])))
"""
    )
    assert done.out == "[1]\n", done.err
