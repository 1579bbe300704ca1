"""Tests that tasks see a script's in-place changes to the large values of its own modules.

The numbered rules are those in the docstring of `grid/api/settings/values/watched_values.py`.
"""

import textwrap
from types import SimpleNamespace

import pytest

from grid.api.settings.values import checksums, watched_values
from grid.api.settings.values.object_graph import checksum_of
from grid.api.settings.values.watched_values import (
    COSTLY_CHECKS_MIN,
    UNCHANGED_CHECKS_MIN,
    WatchedValue,
)
from tests.api.test_embedded import run

pytestmark = pytest.mark.slow

LIBRARY = """
import collections, numpy

class Model:
    weights = list(range(30_000))

    def __init__(self):
        self.activation = lambda x: x
        self.state = [0]

    def first(self):
        return MEDIUM[0]

LARGE = list(range(1_000_000))
MEDIUM = list(range(50_000))
ARRAY = numpy.zeros(1_000_000, int)
COUNTS = collections.defaultdict(lambda: 0, {0: 0})
MODEL = Model()
GROWN = [0]

def tables():
    return LARGE, MEDIUM, ARRAY, COUNTS, MODEL.state, Model.weights, GROWN

def read(_):
    return [int(table[0]) for table in tables()]
"""


@pytest.mark.parametrize("seed", range(2))
def test_random_changes_give_the_results_of_a_serial_run(tmp_path, seed):
    (tmp_path / "lib.py").write_text(LIBRARY)
    script = f"""
        import functools, random, grid, lib
        lib.GROWN.extend(range(50_000))
        rng = random.Random({seed})
        calls = [
            lambda: grid.submit(lib.read, 0).result(),
            lambda: grid.submit(lib.read, 0).result(),
            lambda: grid.submit(functools.partial(lib.read, 0)).result(),
            lambda: list(grid.map(lib.read, "a"))[0],
        ]
        for table in rng.sample(lib.tables() * 3, 21):
            table[0] = rng.randrange(3)
            print(rng.choice(calls)() == lib.read(0))
        """
    done = run(tmp_path, script)
    assert done.stdout.split() == ["True"] * 21, done.stderr


def test_each_submit_sees_a_value_that_only_its_argument_reaches(tmp_path):
    (tmp_path / "lib.py").write_text(LIBRARY)
    script = """
        import operator, grid, lib
        futures = []
        for lib.MEDIUM[0] in (4, 5, 6):
            futures.append(grid.submit(operator.call, lib.Model().first))
        print([future.result() for future in futures])
        """
    done = run(tmp_path, script)
    assert (done.stdout, done.stderr) == ("[4, 5, 6]\n", "")


TWO_TABLES = """
USED = bytearray(8 << 20)
OTHER = bytearray(8 << 20)
def read(_): return USED[0]
class Reader:
    def first(self): return USED[0]
"""
"""The tables are so large that rule 3 ends after `UNCHANGED_CHECKS_MIN` checks."""

COUNTING = """
import collections, types, grid, lib
from grid.api.settings.values import watched_values

def count_reads():
    "Count the reads of each value, with a clock that advances only during those."
    reads, refresh = collections.Counter(), watched_values.WatchedValue.refresh
    def counted(value):
        reads[value.target[1]] += 1
        refresh(value)
    # A plain assignment would be passed on to the workers.
    setattr(watched_values.WatchedValue, "refresh", counted)
    vars(watched_values).update(time=types.SimpleNamespace(perf_counter=reads.total), _STARTED=0)
    return reads

reads = count_reads()
"""
CALLS = 3 * UNCHANGED_CHECKS_MIN


def run_counting(folder, script):
    """Run a script that has `TWO_TABLES` as `lib`, and the number of their reads in `reads`."""
    (folder / "lib.py").write_text(TWO_TABLES)
    done = run(folder, COUNTING + textwrap.dedent(script))
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.parametrize("function", ["abs", "lambda n: n", "lib.read", "lambda n: lib.read(n)"])
def test_value_that_the_task_cannot_reach_is_not_read_at_each_call(tmp_path, function):
    script = f"""
        grid.submit({function}, 0).result()
        reads.clear()
        for lib.OTHER[0] in range({CALLS}):
            grid.submit({function}, 0).result()
        print(reads["OTHER"])
        """
    done = run_counting(tmp_path, script)
    assert done.stdout == "0\n"
    assert "lib.OTHER" not in done.stderr


@pytest.mark.parametrize(
    ("body", "argument"),
    [
        ("return lib.USED[0]", "0"),
        ("return lib.read(0)", "0"),
        ("return getattr(lib, argument)[0]", "'USED'"),
        ("import lib as own; return own.USED[0]", "0"),
        ("from lib import USED; return USED[0]", "0"),
        ("return argument.first()", "lib.Reader()"),
        ("return argument.USED[0]", "lib"),
    ],
    ids=["name", "function", "getattr", "import", "from-import", "method", "module-as-argument"],
)
def test_value_that_the_task_can_reach_stays_checked(tmp_path, body, argument):
    script = f"""
        def task(argument):
            {body}
        futures = []
        for lib.USED[0] in [0] * {CALLS} + [7]:
            futures.append(grid.submit(task, {argument}))
        print(sum(future.result() for future in futures), reads["USED"] > {CALLS})
        """
    done = run_counting(tmp_path, script)
    assert done.stdout == "7 True\n", done.stderr
    assert done.stderr.count("lib.USED is large, and is read at every call") == 1
    assert "too large" not in done.stderr


def test_change_that_earlier_calls_could_not_reach_arrives_without_a_note(tmp_path):
    script = f"""
        for lib.USED[0] in range({CALLS}):
            grid.submit(abs, 0).result()
        print(grid.submit(lib.read, 0).result())
        """
    done = run_counting(tmp_path, script)
    assert (done.stdout, done.stderr) == (f"{CALLS - 1}\n", "")


@pytest.mark.parametrize(
    ("ending", "notices"),
    [
        ("pass", 0),
        ("lib.USED[0] = 7", 1),
        ("lib.USED[0] = 7; assert grid.submit(lib.read, 0).result() == 7", 1),
    ],
    ids=["unchanged", "at-the-end", "at-the-next-check"],
)
def test_change_after_calls_of_a_library_have_stopped_checking_gets_a_notice(
    tmp_path, ending, notices
):
    script = f"""
        import numpy
        def task(n):
            return int(numpy.abs(n))
        for n in range({CALLS}):
            grid.submit(task, n).result()
        print(reads["USED"])
        {ending}
        """
    done = run_counting(tmp_path, script)
    assert UNCHANGED_CHECKS_MIN <= int(done.stdout) < 2 * UNCHANGED_CHECKS_MIN
    assert done.stderr.count("lib.USED has changed, and is too large to check") == notices
    assert "lib.OTHER has changed" not in done.stderr


def test_value_that_keeps_changing_stays_checked_at_calls_of_a_library():
    table = bytearray(8 << 20)
    value = WatchedValue(("lib", "TABLE"), table)
    for table[0] in range(1, 4):
        before = value.state()
        for _ in range(UNCHANGED_CHECKS_MIN):
            value.check(is_reached=False)
        assert value.state() is not before
        assert not value.was_skipped


@pytest.mark.parametrize(
    ("size", "checks", "between_s", "notes"),
    [
        (4 << 20, 3 * COSTLY_CHECKS_MIN, 8, 1),
        (4 << 20, 3 * COSTLY_CHECKS_MIN, 10, 0),
        (4 << 20, COSTLY_CHECKS_MIN - 1, 0, 0),
        (32 << 10, 3 * COSTLY_CHECKS_MIN, 0, 0),
    ],
    ids=["a-ninth", "an-eleventh", "few-checks", "few-bytes"],
)
def test_checks_that_take_over_a_tenth_of_the_time_get_one_note(
    monkeypatch, capsys, size, checks, between_s, notes
):
    now_s = 0

    def take_a_second(_):
        nonlocal now_s
        now_s += 1

    monkeypatch.setattr(watched_values, "time", SimpleNamespace(perf_counter=lambda: now_s))
    monkeypatch.setattr(watched_values, "_STARTED", 0)
    monkeypatch.setattr(WatchedValue, "refresh", take_a_second)
    value = WatchedValue(("lib", "TABLE"), bytearray(size))
    for _ in range(checks):
        now_s += between_s
        value.check()
    assert capsys.readouterr().err.count("lib.TABLE is large, and is read at every call") == notes


@pytest.mark.parametrize(("is_reached", "notes"), [(True, 1), (False, 0)])
def test_value_above_the_limit_gets_one_note_if_a_call_can_reach_it(
    monkeypatch, capsys, is_reached, notes
):
    monkeypatch.setattr(checksums, "VALUE_BYTES_MAX", 1_000)
    monkeypatch.setattr(WatchedValue, "refresh", lambda _: pytest.fail("the value was read"))
    value = WatchedValue(("lib", "TABLE"), bytearray(2_000))
    for _ in range(2):
        value.check(is_reached, may_be_reached=False)
    assert capsys.readouterr().err.count("lib.TABLE is too large to check") == notes


def test_change_to_an_array_above_the_limit_is_found(monkeypatch):
    numpy = pytest.importorskip("numpy")
    monkeypatch.setattr(checksums, "VALUE_BYTES_MAX", 8_000)
    value = WatchedValue(("lib", "TABLE"), numpy.zeros(10_000))
    value.root[-1] = 7
    value.check()
    assert value.version is not None


@pytest.mark.parametrize("rows", [0, 50_000], ids=["small", "large"])
@pytest.mark.parametrize(
    ("resource", "use"),
    [("sqlite3.connect(':memory:')", "execute('select 1')"), ("threading.Lock()", "locked()")],
    ids=["connection", "lock"],
)
def test_change_beside_an_unpicklable_part_reaches_tasks(tmp_path, resource, use, rows):
    (tmp_path / "lib.py").write_text(
        "import sqlite3, threading\n"
        f"STATE = {{'resource': {resource}, 'n': 0, 'rows': list(range({rows}))}}"
    )
    script = f"""
        import grid, lib
        def task():
            lib.STATE["resource"].{use}
            return lib.STATE["n"]
        for lib.STATE["n"] in (0, 1, 2, 0):
            print(grid.submit(task).result())
        """
    done = run(tmp_path, script)
    assert (done.stdout.split(), done.stderr) == (["0", "1", "2", "0"], "")


@pytest.mark.parametrize("mode", ["r", "r+"])
def test_mapped_file_is_not_read(tmp_path, mode):
    numpy = pytest.importorskip("numpy")
    numpy.save(tmp_path / "data.npy", numpy.zeros(100_000))
    mapped = numpy.load(tmp_path / "data.npy", mmap_mode=mode)
    assert WatchedValue(("lib", "DATA"), {"data": mapped}).size < 1_000


def test_data_frame_is_changed_by_writing_but_not_by_reading():
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"day": pandas.date_range("2020", periods=2), "n": [1, 2]})
    frame["kind"] = pandas.Categorical(["a", "b"])
    for column in frame:
        before = checksum_of(frame)
        row = frame.iloc[1]
        assert checksum_of(frame) == before
        frame.loc[0, column] = row[column]
        assert checksum_of(frame) != before


def test_worker_keeps_a_large_value_that_its_set_up_has_changed_indirectly(tmp_path):
    (tmp_path / "lib.py").write_text(
        "import os\nMODEL = [0, bytearray(5 << 20)]\ndef load(): MODEL[0] = os.getpid()"
    )
    script = """
        import os, grid, lib
        grid.setup(lambda: lib.load())
        print(grid.submit(lambda: lib.MODEL[0] == os.getpid()).result())
        """
    done = run(tmp_path, script)
    assert (done.stdout, done.stderr) == ("True\n", "")
