"""Tests that tasks see a script's in-place changes to the large values of its own modules."""

import pytest

from grid.api.settings import tracked_values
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


@pytest.mark.parametrize("function", ["lib.read", "lambda n: lib.read(n)"])
def test_long_series_keeps_checking_only_the_value_that_its_code_names(tmp_path, function):
    (tmp_path / "lib.py").write_text(
        "USED = bytearray(8 << 20)\nOTHER = bytearray(8 << 20)\ndef read(_): return USED[0]"
    )
    script = f"""
        import grid, lib
        futures = []
        for lib.USED[0] in [0] * 40 + [7]:
            futures.append(grid.submit({function}, 0))
        print(sum(future.result() for future in futures))
        """
    done = run(tmp_path, script)
    assert done.stdout == "7\n", done.stderr
    assert done.stderr.count("lib.USED is large, and is read at every call") == 1
    assert done.stderr.count("lib.OTHER is too large to check at every call") == 1
    assert "lib.USED is too large" not in done.stderr


def test_change_beside_a_connection_gets_a_warning(tmp_path):
    (tmp_path / "lib.py").write_text(
        "import sqlite3\nSTATE = {'db': sqlite3.connect(':memory:'), 'n': 0}"
    )
    script = "import grid, lib\nlib.STATE['n'] = {}\ngrid.submit(lambda: lib.STATE['n']).result()"
    assert run(tmp_path, script.format(0)).stderr == ""
    assert "tasks see lib.STATE as it was" in run(tmp_path, script.format(1)).stderr


def test_value_above_the_limit_gets_one_note(monkeypatch, capsys):
    monkeypatch.setattr(tracked_values, "VALUE_BYTES_MAX", 1_000)
    tracked = tracked_values.TrackedValue("lib.TABLE", bytearray(2_000))
    for _ in range(2):
        tracked.check(0, set)
    assert capsys.readouterr().err.count("lib.TABLE is too large to check") == 1


@pytest.mark.parametrize("mode", ["r", "r+"])
def test_mapped_file_is_not_read(tmp_path, mode):
    numpy = pytest.importorskip("numpy")
    numpy.save(tmp_path / "data.npy", numpy.zeros(100_000))
    mapped = numpy.load(tmp_path / "data.npy", mmap_mode=mode)
    assert tracked_values.checksum_of({"data": mapped}).size < 1_000


def test_data_frame_is_changed_by_writing_but_not_by_reading():
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"day": pandas.date_range("2020", periods=2), "n": [1, 2]})
    frame["kind"] = pandas.Categorical(["a", "b"])
    for column in frame:
        before = tracked_values.checksum_of(frame)
        row = frame.iloc[1]
        assert tracked_values.checksum_of(frame) == before
        frame.loc[0, column] = row[column]
        assert tracked_values.checksum_of(frame) != before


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
