"""Tests tasks that change their copy of a library's object, or use a manager's proxy.

A change that the script would have seen must cause a warning. An object that only fills its
caches must not cause one.
"""

from __future__ import annotations

import pytest

from tests.e2e.grids import Peer, Run

pytestmark = pytest.mark.slow

# The libraries are those of the tests' own environment, which a submitted job doesn't have.
with_local_packages = pytest.mark.parametrize("run_on_one", ["python"], indirect=True)

HEAD = """
import contextlib, functools, io, itertools, pickle, re
import grid
from grid.api.folders import outside_writes

def repeat_warnings():
    # Several cases cause the same warning, which is normally given once.
    class Forgetful(dict):
        def setdefault(self, key, default):
            return default
    outside_writes.current._known = Forgetful()

grid.setup(repeat_warnings)

def case(function):
    with contextlib.redirect_stderr(io.StringIO()) as said:
        try:
            function()
        except (AttributeError, KeyError, ValueError, pickle.PicklingError):
            assert said.getvalue(), "only a lost change explains this error"
    print(function.__name__, *re.findall("(?:changes|draws) [^,]*", said.getvalue())[:1] or ["works"])
"""

STUDIES = """
import optuna
optuna.logging.set_verbosity(optuna.logging.ERROR)

def objective(trial):
    return trial.suggest_float("x", 0, 1)

def search(given, _=None):
    given.optimize(objective, n_trials=1)

shared = optuna.create_study()

def search_shared(_):
    search(shared)

@case
def as_a_global():
    list(grid.map(search_shared, range(3)))
    return shared.best_value

@case
def in_a_closure():
    study = optuna.create_study()
    list(grid.map(lambda _: search(study), range(3)))
    return study.get_trials()

@case
def continued_by_the_script():
    study = optuna.create_study()
    grid.submit(study.optimize, objective, n_trials=1).result()
    study.optimize(objective, n_trials=1)

@case
def as_an_argument():
    study = optuna.create_study()
    grid.submit(search, study).result()
    return study.trials

@case
def repeated():
    study = optuna.create_study()
    list(grid.map(search, itertools.repeat(study), range(3)))
    return study.trials

@case
def in_a_partial():
    studies = {"a": optuna.create_study()}
    list(grid.map(functools.partial(search, studies["a"]), range(3)))
    return studies["a"].trials

@case
def only_its_name_is_read():
    study = optuna.create_study()
    grid.submit(search, study).result()
    return study.study_name, optuna.create_study().get_trials()

@case
def only_sent_again():
    study = optuna.create_study()
    return [grid.submit(search, study).result() for _ in range(2)]

@case
def returned():
    study = optuna.create_study()
    copy = grid.submit(lambda given: search(given) or given, study).result()
    assert (len(study.trials), len(copy.trials)) == (0, 1)

@case
def in_a_database():
    import tempfile
    with tempfile.TemporaryDirectory() as folder:
        study = optuna.create_study(storage=f"sqlite:///{folder}/study.db")
        list(grid.map(lambda _: search(study), range(3)))
        assert len(study.trials) == len(study.get_trials()) == 3
"""

TOLD_OF_STUDIES = """as_a_global changes 'shared'
in_a_closure changes 'study'
continued_by_the_script changes its object
as_an_argument changes its argument
repeated changes its argument
in_a_partial changes its argument
only_its_name_is_read works
only_sent_again works
returned works
in_a_database works
"""

# The folder's name makes this module count as an installed library.
LIBRARY = """
import functools, os

class Model:
    def __init__(self):
        self.rate, self.training, self.tables, self._calls = 1, True, None, 0
    def fit(self, x):
        self.weights = [x]
        return self
    def predict(self, x):
        self._calls += 1
        self.training, self.tables = False, [1, 2]
        return self.scale * x
    def set_rate(self, rate):
        self.rate = rate
    @functools.cached_property
    def scale(self):
        return 2
    @property
    def noise(self):
        print("a property was read")
        return os.urandom(8)
    def describe(self):
        return self.rate
"""

OBJECTS = """
import sys
sys.path.append("site-packages")
import logging, pathlib, re
import pandas, sortedcontainers
from models import Model

def each(function):
    return list(grid.map(function, range(1, 3)))

@case
def fitted():
    model = Model()
    each(lambda x: model.fit(x).predict(x))
    return model.predict(1)

@case
def subclass():
    class Mine(Model):
        pass
    model = Mine()
    each(lambda x: model.set_rate(x + 1))
    return pickle.dumps(model)

@case
def collection():
    found = sortedcontainers.SortedList()
    each(lambda x: found.add(x))
    return list(found)

@case
def new_column():
    frame = pandas.DataFrame({"a": [1, 2]})
    each(lambda x: frame.insert(0, f"c{x}", x))
    return frame.sum()

@case
def new_text():
    frame = pandas.DataFrame({"a": ["x", "y"]})
    def rename(table):
        table.loc[0, "a"] = "z"
    grid.submit(rename, frame).result()
    return frame.a

@case
def scratch_column():
    frame = pandas.DataFrame({"a": [1, 2]})
    return [grid.submit(lambda table: table.insert(0, "b", 1), frame).result() for _ in "ab"]

@case
def column_that_is_read_by_name():
    frame = pandas.DataFrame({"a": [1, 2]})
    each(lambda x: frame.insert(1, f"c{x}", x))
    return frame["c1"], frame["c2"]

@case
def column_that_is_never_read():
    frame = pandas.DataFrame({"a": [1, 2]})
    each(lambda x: frame.insert(1, f"c{x}", x))
    return len(frame), frame.a.sum(), frame["a"].max()

@case
def column_that_the_script_assigns():
    frame = pandas.DataFrame({"a": [1, 2]})
    each(lambda x: frame.__setitem__("b", x))
    frame["b"] = 3
    # The whole frame is read, so there is a doubt. It must not be more than a warning.
    return str(frame)

@case
def fitted_in_another_way():
    model = Model()
    each(lambda x: model.set_rate(x + 1) or model.fit(x))
    return model.fit(3).weights

@case
def caches_flags_and_counters():
    model = Model().fit(1)
    each(lambda x: model.predict(x))
    return model.describe(), model.weights, model.scale

@case
def fitted_again():
    model = Model().fit(0)
    each(lambda x: model.fit(x).predict(x))
    model.fit(3)
    return model.weights

@case
def overwritten():
    model = Model()
    each(lambda x: setattr(model, "rate", x + 1))
    model.set_rate(5)
    return model.rate

@case
def only_described():
    models = [Model(), Model()]
    list(grid.map(lambda model: model.fit(1).rate, models))
    return [model.describe() for model in models]

@case
def only_read():
    frame = pandas.DataFrame({"a": [1, 1], "b": ["x", "y"]}).set_index("b", drop=False)
    frame["t"], frame["n"] = pandas.date_range("2020", periods=2, tz="UTC"), pandas.array([1, None])
    groups, log, path, word = frame.groupby("a"), logging.getLogger("x"), pathlib.Path("a"), re.compile("a")
    each(lambda x: (groups.size(), frame.loc["x"], log.info("x"), str(path), word.findall("a")))
    return frame.count(), groups.count(), log.info("y"), path.name, word.pattern
"""

TOLD_OF_OBJECTS = """fitted changes 'model'
subclass changes 'model'
collection changes 'found'
new_column changes 'frame'
new_text changes its argument
scratch_column works
column_that_is_read_by_name changes 'frame'
column_that_is_never_read works
column_that_the_script_assigns changes 'frame'
fitted_in_another_way works
caches_flags_and_counters works
fitted_again works
overwritten works
only_described works
only_read works
"""

MANAGER = """
import multiprocessing, queue
import grid

def attempt(function, *args):
    try:
        print("shared:", grid.submit(function, *args).result())
    except (grid.GridError, TypeError) as error:
        text = " ".join([str(error), *getattr(error, "__notes__", ())])
        print(type(error).__name__, "multiprocessing.Manager" in text, "grid.actor(" in text)

with multiprocessing.get_context("fork").Manager() as manager:
    for proxy in (manager.dict(), manager.list(), manager.Value("i", 0), manager.Queue(),
                  manager.Lock(), manager.Namespace(), queue.Queue()):
        attempt(lambda: str(proxy))
        attempt(str, proxy)
"""


@with_local_packages
def test_a_study_that_tasks_optimise_gets_a_warning_unless_nothing_is_lost(run_on_one: Run) -> None:
    done = run_on_one(HEAD + STUDIES)
    assert done.out == TOLD_OF_STUDIES, done.err


@with_local_packages
def test_changes_of_library_objects_are_told_from_their_caches(run_on_one: Run, one: Peer) -> None:
    installed = one.folder / "site-packages"
    installed.mkdir(exist_ok=True)
    (installed / "models.py").write_text(LIBRARY)
    done = run_on_one(HEAD + OBJECTS)
    assert done.out == TOLD_OF_OBJECTS, done.err


def test_proxies_of_a_manager_and_queues_point_to_actors(one: Peer) -> None:
    done = one.job(MANAGER)
    assert done.out == "GridError True True\n" * 12 + "TypeError False True\n" * 2, done.err
