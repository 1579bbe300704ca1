"""Edits a project at random, and checks which calls the judge finds unchanged.

The scripts run in this process, against a `grid.map` that pickles as the real one does.
tests/e2e/reuse repeats a few of the examples on a real peer.
"""

from __future__ import annotations

import functools
import importlib
import math
import pickle
import sys
import types
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from grid.api.pickling import classes, paths
from grid.api.pickling.class_table import ClassTable
from grid.api.pickling.definitions import Definitions
from grid.api.pickling.functions import dump_function
from grid.api.pickling.main_module import Script
from grid.api.pickling.pickler import cloud_dumps
from grid.api.pickling.serialize import SegmentWriter
from grid.api.reuse import keys
from grid.api.reuse.judge import Judge
from grid.api.reuse.outline import Outline, digest
from grid.api.reuse.reach import Reach, Sources, names_of
from grid.api.settings.sending.update_format import Update, dump_state
from grid.ipc.reuse import book
from tests.api.reuse import projects

pytestmark = pytest.mark.slow


Map = tuple[str, keys.Described, bytes, list[str]]
"""A map's name, its description, its segment of arguments, and the text of its results."""


def maps_of(folder: Path) -> list[Map]:
    """Run the project's script, and return its maps."""
    maps: list[Map] = []

    def run_map(function: Any, items: list[Any]) -> list[Any]:
        script = Definitions().capture()
        assigned = Update((), copy=cloud_dumps(sys.modules["early"].ASSIGNED))
        states = {"main": script, "modules": dump_state([assigned], {})}
        described = keys.Describer().describe(dump_function(function, states), states)
        assert described is not None
        written = Path("written.txt").read_bytes() if maps else b""
        described = described._replace(key=described.key._replace(folder=digest(written)))
        writer = SegmentWriter(table=ClassTable(script))
        for item in items:
            writer.add(item)
        results = [function(item) for item in items]
        data = b"".join(writer.finish()[0])
        maps.append((function.__name__, described, data, [repr(each) for each in results]))
        return results

    main = types.ModuleType("__main__")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setitem(sys.modules, "__main__", main)
        patch.setattr("grid.map", run_map)
        for name in ("inner", "early", "late"):
            patch.setitem(sys.modules, name, module := types.ModuleType(name))
            exec((folder / f"{name}.py").read_text(), vars(module))
        classes.set_namespace("job")
        paths.set_folders(str(folder), str(folder))
        try:
            exec(compile((folder / "job.py").read_text(), folder / "job.py", "exec"), vars(main))
        finally:
            classes.set_namespace("")
            paths.set_folders("", "")
    return maps


def reused_after(old: Path, new: Path) -> tuple[int, ...]:
    """Return how many tasks of each map are judged unchanged. Their results must be the same."""
    before = maps_of(old)
    stages = tuple(
        book.Stage(
            index, name, ordered=True, submitted=False, key=b"".join(described.key), resources=b"", pure=True,
            arguments=(book.Arguments(0, len(results), b"", data),), results=(), blobs=(),
        )
        for index, (name, described, data, results) in enumerate(before)
    )  # fmt: skip
    differing = {
        path.name: text
        for path in new.iterdir()
        if (text := (old / path.name).read_bytes()) != path.read_bytes()
    }
    inputs = book.FILES if differing.pop("input.txt", None) else ""
    known = book.Book("", book.Earlier("job", stages, has_actors=False), inputs=inputs)
    sources = Sources(str(new), str(new), str(new / "job.py"), differing)
    judge = Judge(known, sources, lambda data: data if isinstance(data, bytes) else None)
    counts = []
    for name, described, data, results in maps_of(new):
        encoded = judge.pair(name, described).verdict(0, [([data], len(results))])
        verdict = msgspec.msgpack.decode(encoded, type=book.Verdict)
        equal = verdict.segments[0].equal
        for lo, hi, source in equal:
            assert results[lo:hi] == before[verdict.source][3][source : source + hi - lo]
        counts.append(sum(hi - lo for lo, hi, _ in equal))
    return tuple(counts)


def check(tmp_path: Path, before: dict[str, int], after: dict[str, int]) -> None:
    projects.write(tmp_path / "old", before)
    projects.write(tmp_path / "new", after)
    edits = {name: (before[name], after[name]) for name in before if before[name] != after[name]}
    reused = reused_after(tmp_path / "old", tmp_path / "new")
    assert reused == projects.reusable(before, after), edits


@pytest.mark.parametrize("knob", projects.KNOBS)
def test_each_edit_reruns_exactly_the_tasks_that_it_affects(tmp_path: Path, knob: str) -> None:
    before = dict.fromkeys(projects.KNOBS, 1)
    check(tmp_path, before, before | {knob: 2})


@pytest.mark.parametrize("examples", [40, pytest.param(2000, marks=pytest.mark.full)])
def test_random_edits_never_get_a_stale_result(tmp_path: Path, examples: int) -> None:
    for seed in range(examples):
        random = Random(seed)
        before = {name: random.randrange(1, 4) for name in projects.KNOBS}
        check(tmp_path / str(seed), before, projects.edited(before, random))


def test_an_own_file_that_is_named_like_a_library_hides_nothing(tmp_path: Path) -> None:
    assert names_of([tmp_path / "mine/socket.py", tmp_path / "mine/__init__.py"]) == {"mine"}


def function_of(body: str) -> Outline:
    values: dict[str, Any] = {"__name__": "nowhere"}
    exec(body, values)
    return Outline(cloud_dumps(values["f"]))


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("1", "1.0"),
        ("1", "True"),
        ("0.0", "-0.0"),
        ("'a'", "b'a'"),
        ("(1, 2)", "[1, 2]"),
        ("{'a': 1, 'b': 2}", "{'b': 2, 'a': 1}"),
        ("[[]] * 2", "[[], []]"),
        (
            "__import__('collections').OrderedDict(a=1)",
            "__import__('collections').OrderedDict(a=2)",
        ),
        ("__import__('collections').deque([1])", "__import__('collections').deque([2])"),
        ("type('A', (), {'x': 1})()", "type('A', (), {'x': 2})()"),
        ("__import__('numpy').zeros(3)", "__import__('numpy').ones(3)"),
        ("__import__('math').sin", "__import__('math').cos"),
    ],
)
def test_values_that_differ_subtly_have_different_outlines(one: str, other: str) -> None:
    outlines = [function_of(f"V = {each}\ndef f(): return V") for each in (one, other)]
    assert all(outline.is_whole for outline in outlines)
    assert outlines[0].text != outlines[1].text


@pytest.mark.parametrize(
    ("body", "is_confined"),
    [
        ("import math, time\ndef f(x): time.sleep(1); return math.sin(x)", True),
        ("import numpy as np\ndef f(x): return np.arange(x).sum()", True),
        ("import os\ndef f(x): return os.getpid()", True),
        # From Python 3.15 on, the pickle imports `grid.api.context`, which isn't known as harmless.
        ("import grid\ndef f(x): return grid.context().seed", sys.version_info < (3, 15)),
        ("def f(x): return open(x).read()", False),
        ("from os import stat\ndef f(x): return stat(x)", False),
        ("import os\ndef f(x): return os.path.exists(x)", False),
        ("import os\ndef f(x): return getattr(os, x)()", False),
        ("import sys\ndef f(x): return sys.argv", False),
        ("import numpy as np\ndef f(x): return np.load(x)", False),
        ("import grid\ndef f(x): return grid.files(x)", False),
        ("def f(x):\n import socket\n return socket.gethostname()", False),
        ("def f(x): return eval(x)", False),
        ("from pathlib import Path\ndef f(x): return Path(x).read_text()", False),
        ("import logging\nLOG = logging.getLogger('a')\ndef f(x): LOG.info(x)", True),
        ("import argparse\nARGS = argparse.Namespace(n=1)\ndef f(x): return vars(ARGS)", True),
        ("import numpy as np\ndef f(x): return getattr(np, x)('a.npy')", False),
        ("import os\nENTRY = list(os.scandir('/'))[0]\ndef f(x): return ENTRY.is_dir()", False),
        ("import builtins\ndef f(x): return getattr(builtins, x)('a')", False),
        ("def f(x, read=open): return [read(each) for each in x]", False),
    ],
)
def test_only_code_that_can_read_nothing_is_confined(body: str, is_confined: bool) -> None:
    importlib.import_module("grid.api.context")  # As in a job, whichever tests ran before.
    assert Reach([function_of(body)]).is_confined(set()) is is_confined


TRY = "def f(x):\n try: return open(x)\n"


@pytest.mark.parametrize(
    ("body", "findings"),
    [
        (TRY + " except (KeyError, ValueError): pass\n finally: pass", ""),
        (TRY + " except (KeyError, OSError): pass", "looks_for_files"),
        (TRY + " except Exception: pass", "looks_for_files"),
        (TRY + " except: pass", "looks_for_files"),
        (TRY + " except KeyError: pass\n except: pass", "looks_for_files"),
        ("import pathlib\nLIST = pathlib.Path().iterdir\ndef f(x): LIST()", "looks_for_files"),
        ("import pickle\ndef f(x): return pickle.dumps(x)", ""),
        ("from pickle import loads\ndef f(x): return loads(x)", "is_dynamic"),
        ("import cloudpickle\ndef f(x): return cloudpickle.loads(x)", "is_dynamic"),
        ("import numpy\ndef f(x): return numpy.load(x, allow_pickle=True)", "is_dynamic"),
        ("def f(x): return x.system, x.modules(), x.eval()", ""),
        ("import os\ndef f(x): os.system(x)", "is_dynamic reads_source"),
        ("__file__ = '/a.py'\ndef f(x): return x(__file__).parent", "reads_argv"),
        ("__file__ = '/a.py'\ndef f(x): return open(__file__)", "reads_argv reads_source"),
        ("def f(x): return x('matplotlib.pyplot')", ""),
        ("def f(x): return open('a.py')", "reads_source"),
    ],
)
def test_code_depends_on_no_more_and_no_less_than_it_may_reach(body: str, findings: str) -> None:
    reach = Reach([function_of(body)])
    names = "is_dynamic", "looks_for_files", "reads_argv", "reads_source"
    assert " ".join(name for name in names if getattr(reach, name)) == findings


def test_large_functions_get_no_key_once_their_time_is_used_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(keys, "LARGE_S", -math.inf)
    states = {"main": Script({}, (), pickle.dumps(({}, (), {}, b"N.", {})), b"")}
    small, large = (
        dump_function(functools.partial(len, bytes(size)), states)
        for size in (1, keys.CACHED_BYTES_MAX)
    )
    assert keys.Describer().describe(small, states) is not None
    assert keys.Describer().describe(large, states) is None
    assert keys.Describer(is_reusing=True).describe(large, states) is not None
