"""Tests which changes of tasks are errors, which are warnings, and which go unmentioned.

Each script runs in this process, with a stand-in for `grid` that gives the real checks pickled
copies, as a worker would.
"""

from __future__ import annotations

import copyreg
import functools
import sys
import textwrap
import types
from concurrent.futures import Future
from pathlib import Path

import cloudpickle
import pytest

from grid.api.analysis import guard, liveness, lost_updates
from grid.api.errors import GridError
from grid.api.folders import outside_writes
from grid.api.pickling import reducers

pytestmark = pytest.mark.slow


HEAD = """
import functools, itertools, random
import numpy as np
from library import Distribution, Model, Optimiser
def last(xs):
    return xs.pop()
def draw(rng, _=None):
    return rng.random()
"""

LIBRARY = """
import numpy as np
class Distribution:
    def __init__(self, seed):
        self._parts = {"state": np.random.RandomState(seed)}
    def random(self):
        return self._parts["state"].rand()
    def mean(self):
        return 0.5
class Tensor:
    grad, requires_grad = None, True
    def __getstate__(self):
        return {}
class Model:
    def __init__(self):
        self._parameters = {"weight": Tensor()}
    def parameters(self):
        return list(self._parameters.values())
    def __call__(self, x):
        return self
    def backward(self):
        self.parameters()[0].grad = [1.0]
class Optimiser:
    def __init__(self, parameters):
        self.groups = [{"params": parameters}]
    def step(self):
        pass
"""


def copied(value):
    return cloudpickle.loads(cloudpickle.dumps(value))


def run_tasks(function, given, items):
    states = lost_updates.watched(function, given)
    copy = copied(function)

    def call(item):
        return copy(*item)

    items = list(items)
    if states:
        call = guard.Guard(copy, states).around(call, len(items))
    return [call(copied(item)) for item in items]


def submit(function, *args):
    future = Future()
    future.set_result(*run_tasks(function, tuple([arg] for arg in args), [args]))
    return future


@pytest.fixture
def report(tmp_path, monkeypatch):
    """Return a function that runs a script, and returns "error" or the text of its warnings."""
    library, main, warnings = types.ModuleType("library"), types.ModuleType("__main__"), set()
    library.__file__ = "/site-packages/library.py"
    exec(LIBRARY, vars(library))
    main.grid = types.SimpleNamespace(
        submit=submit,
        map=lambda function, *given: run_tasks(function, given, zip(*given, strict=False)),
    )
    monkeypatch.setitem(sys.modules, "library", library)
    monkeypatch.setitem(sys.modules, "__main__", main)
    monkeypatch.setattr(outside_writes, "current", outside_writes.Outside())
    monkeypatch.setattr(outside_writes.current, "warn", warnings.add)
    # The frames of the stand-in and of pytest are not part of the script.
    monkeypatch.setattr(liveness, "is_user_code", lambda name: name == "__main__")
    monkeypatch.chdir(tmp_path)
    guard._budget_of.cache_clear()

    def run(script):
        path = tmp_path / "job.py"
        path.write_text(HEAD + textwrap.dedent(script))
        try:
            exec(compile(path.read_text(), str(path), "exec"), vars(main))
        except GridError:
            return "error"
        return "\n".join(sorted(warnings))

    return run


CORRECT = {
    "other attribute of a namespace": """
        import argparse
        args = argparse.Namespace(seed=0, out="a.txt")
        grid.map(lambda seed: setattr(args, "seed", seed), range(1, 3))
        print(args.out)""",
    "other key of a dictionary": """
        config = {"dt": 0.5}
        grid.map(lambda k: config.update(k=k), range(2))
        print(config["dt"])""",
    "other attribute of each argument": """
        class Decay:
            def __init__(self, rate):
                self.rate, self.x = rate, 1
            def run(self):
                self.x *= self.rate
        models = [Decay(2), Decay(3)]
        grid.map(Decay.run, models)
        for model in models:
            print(model.rate)""",
    "length of a sorted list": """
        rows = [[2, 1], [4, 3]]
        grid.map(lambda row: row.sort(), rows)
        print(len(rows), len(rows[0]))""",
    "list that is replaced before it is printed": """
        seen = []
        grid.map(lambda x: seen.append(x), range(2))
        seen = [x for x in range(2)]
        print(seen)""",
    "new list in each round": """
        for size in (3, 5):
            data = list(range(size))
            print(grid.submit(last, data).result())""",
    "new list at the end of each round": """
        data = [1, 2]
        while len(data) < 5:
            found = grid.submit(last, data).result()
            data = list(range(found + 3))
        print(data)""",
    "new list in both branches": """
        for size in (3, 5):
            if size > 3:
                data = [1]
            else:
                data, other = [2], 0
            grid.submit(last, data)""",
    "loop variable": """
        rows = [[1], [2]]
        for row in rows:
            grid.submit(last, row)""",
    "comprehension": "[grid.submit(last, row) for row in [[1], [2]]]",
    "indexed rows": """
        rows = [[1], [2]]
        [grid.submit(last, rows[i]) for i in range(2)]""",
    "other branch": """
        def pick(xs):
            if xs:
                found = grid.submit(last, xs).result()
            else:
                found = xs
            return found
        pick([1])""",
    "early return": """
        def pick(xs):
            if xs:
                return grid.submit(last, xs).result()
            return xs
        pick([1])""",
    "quicksort": """
        def partition(xs):
            pivot = xs.pop()
            return [x for x in xs if x < pivot], pivot, [x for x in xs if x >= pivot]
        def quicksort(xs):
            if len(xs) < 2:
                return xs
            lesser, pivot, greater = grid.submit(partition, xs).result()
            return quicksort(lesser) + [pivot] + quicksort(greater)
        for size in (5, 9):
            unsorted = [x * 7 % size for x in range(size)]
            assert quicksort(unsorted) == list(range(size))""",
    "generator for each task": """
        rngs = np.random.default_rng(1).spawn(3)
        grid.map(draw, rngs)
        print(len(rngs))""",
    "equal generators on purpose": "[grid.submit(draw, random.Random(1)) for _ in range(3)]",
    "indexed generators": """
        rngs = [random.Random(i) for i in range(3)]
        [grid.submit(draw, rngs[i]) for i in range(3)]""",
    "spawned generators": """
        rng = np.random.default_rng(1)
        grid.map(draw, (rng.spawn(1)[0] for _ in range(3)))
        rng.random()""",
    "generator handed back": """
        rng = random.Random(1)
        for _ in range(3):
            x, rng = grid.submit(lambda given: (given.random(), given), rng).result()""",
    "generator seeded by the script": """
        rng = random.Random()
        for i in range(3):
            rng.seed(i)
            grid.submit(draw, rng)""",
    "generator seeded by the task": """
        grid.map(lambda rng, i: rng.seed(i) or rng.random(), [random.Random()] * 3, range(3))""",
    "distribution that draws nothing": """
        shared = Distribution(1)
        grid.map(lambda _: shared.mean(), range(3))""",
    "gradients that are returned": """
        model = Model()
        optimiser = Optimiser(model.parameters())
        found = grid.map(lambda x: model(x).backward() or model.parameters()[0].grad, range(2))
        model.parameters()[0].grad = found[0]
        optimiser.step()""",
    "gradients that nobody uses": """
        model = Model()
        grid.map(lambda x: model(x).backward(), range(2))
        model(1)""",
    "mapped array that is only read": """
        table = np.memmap("t", "i8", "w+", shape=4)
        grid.map(lambda i: table[i], range(4))""",
    "private mapping": """
        np.zeros(4).tofile("t")
        table = np.memmap("t", "i8", "c")
        grid.map(lambda i: table.fill(1), range(4))""",
}

CERTAIN = {
    "mapped array": """
        table = np.memmap("t", "i8", "w+", shape=4)
        grid.map(lambda i: table.fill(1), range(4))""",
    "rows of a mapped array": """
        table = np.memmap("t", "i8", "w+", shape=(4, 2))
        grid.map(lambda row: row.fill(1), (table[i] for i in range(4)))""",
    "view of a mapped array": """
        grid.submit(lambda part: part.fill(1), np.asarray(np.memmap("t", "i8", "w+", shape=4))[::2])""",
    "appended list": """
        seen = []
        grid.map(lambda x: seen.append(x), range(2))
        print(seen)""",
    "list that is counted": """
        seen = []
        grid.map(lambda x: seen.append(x), range(2))
        count = len(seen)""",
    "list that is summed in a function": """
        def main():
            seen = []
            grid.map(lambda x: seen.append(x), range(2))
            return sum(seen)
        main()""",
    "counter": """
        done = 0
        def work(_):
            global done
            done += 1
        grid.map(work, range(2))
        print(f"{done} are done")""",
    "item of a defaultdict": """
        import collections
        edges = collections.defaultdict(list)
        grid.map(lambda node: edges[node].append(1), range(2))
        print(edges)""",
    "frame that is appended": """
        import pandas
        frames = []
        grid.map(lambda _: frames.append(pandas.DataFrame()), range(2))
        print(frames)""",
}

CHANGES = "changes its argument, which the script may read"
DRAWS = "draws from a copy of the random generator"
DOUBTFUL = {
    "argument that is read after the loop": (
        CHANGES,
        """
        for size in (3, 5):
            data = list(range(size))
            grid.submit(last, data)
        print(data)""",
    ),
    "argument that is read in the assignment": (
        CHANGES,
        """
        data = [1]
        grid.submit(last, data)
        data = data + [2]""",
    ),
    "argument that the caller reads": (
        CHANGES,
        """
        def pick(xs):
            return grid.submit(last, xs).result()
        def main():
            data = [1]
            return pick(data), data
        main()""",
    ),
    "argument that the comprehension reads": (
        CHANGES,
        "[(grid.submit(last, row), row) for row in [[1], [2]]]",
    ),
    "list that is printed on request": (
        "changes 'seen'",
        """
        seen, verbose = [], False
        grid.map(lambda x: seen.append(x), range(2))
        verbose and print(seen)""",
    ),
    "list that a function may clear": (
        "changes 'seen'",
        """
        seen = []
        def reset():
            seen.clear()
        grid.map(lambda x: seen.append(x), range(2))
        reset()
        print(seen)""",
    ),
    "missing key of a defaultdict": (
        "changes 'edges', which the script may read",
        """
        import collections
        edges = collections.defaultdict(list, {1: [2]})
        grid.map(lambda node: len(edges[node]), range(3))
        print(edges)""",
    ),
    "same list in each round": (
        CHANGES,
        """
        data = [1, 2]
        for _ in range(2):
            grid.submit(last, data)""",
    ),
    "new list in one branch": (
        CHANGES,
        """
        data = [1, 2]
        if grid.submit(last, data).result():
            data = []
        print(data)""",
    ),
    "binding after a break": (
        CHANGES,
        """
        data = [1, 2]
        while True:
            if grid.submit(last, data).result():
                break
            data = []
        print(data)""",
    ),
    "overwritten in place": (
        CHANGES,
        """
        data = [1, 2]
        grid.submit(last, data)
        data[:] = [3]
        print(data)""",
    ),
    "read in a branch": (
        CHANGES,
        """
        data = [1, 2]
        if not grid.submit(last, data).result():
            print(data)""",
    ),
    "read under another name": (
        "changes 'seen'",
        """
        seen = other = []
        grid.map(lambda x: seen.append(x), range(2))
        print(other)""",
    ),
    "tidied frame": (
        "changes 'frame'",
        """
        import pandas
        frame = pandas.DataFrame({"x": [1.0, None]})
        grid.map(lambda _: frame.fillna(0, inplace=True), range(2))
        print(frame.x.sum())""",
    ),
    "generator submitted in a loop": (
        DRAWS,
        """
        rng = random.Random(3)
        [grid.submit(draw, rng) for _ in range(3)]""",
    ),
    "generator that the script draws from": (
        DRAWS,
        """
        rng = np.random.RandomState(3)
        grid.submit(draw, rng)
        rng.rand()""",
    ),
    "generator in a list": (DRAWS, "grid.map(draw, [np.random.default_rng(1)] * 3)"),
    "repeated generator": (DRAWS, "grid.map(draw, itertools.repeat(random.Random()), range(3))"),
    "zipped generator": (
        DRAWS,
        "grid.map(lambda pair: draw(*pair), zip([random.Random()] * 3, 'abc'))",
    ),
    "generator in a partial": (
        DRAWS,
        "grid.map(functools.partial(draw, random.Random()), range(3))",
    ),
    "generator in a generator expression": (
        DRAWS,
        """
        rng = random.Random()
        grid.map(lambda pair: draw(*pair), ((rng, x) for x in range(3)))""",
    ),
    "generator in a dictionary": (
        DRAWS,
        """
        settings = {"rng": random.Random()}
        grid.map(lambda _: draw(settings["rng"]), range(3))""",
    ),
    "generator in several objects": (
        DRAWS,
        """
        class Walk:
            def __init__(self, rng):
                self.rng = rng
        shared = random.Random()
        grid.map(lambda walk: draw(walk.rng), [Walk(shared) for _ in range(3)])""",
    ),
    "generator in a library's object": (
        DRAWS,
        """
        shared = Distribution(1)
        grid.map(lambda _: shared.random(), range(3))""",
    ),
    "ordinary array of the same type as a mapped one": (
        "memory-mapped array in 'scratch'",
        """
        table, scratch = np.asarray(np.memmap("t", "i8", "w+", shape=4)), np.zeros(2, "i8")
        grid.map(lambda i: scratch.fill(table[i] + 1), range(4))""",
    ),
    "gradients": (
        "computes gradients for a copy of 'model'",
        """
        model = Model()
        optimiser = Optimiser(model.parameters())
        grid.map(lambda x: model(x).backward(), range(2))
        optimiser.step()""",
    ),
}


@pytest.mark.parametrize("name", CORRECT)
def test_a_correct_program_gets_no_report(report, name):
    assert report(CORRECT[name]) == ""


@pytest.mark.parametrize("name", CERTAIN)
def test_a_certain_loss_is_an_error(report, name):
    assert report(CERTAIN[name]) == "error"


@pytest.mark.parametrize("name", DOUBTFUL)
def test_any_other_loss_is_a_warning(report, name):
    words, script = DOUBTFUL[name]
    assert words in report(script)


@pytest.mark.parametrize("script", [CERTAIN["counter"], CERTAIN["mapped array"]])
def test_one_setting_turns_all_checks_off(report, monkeypatch, script):
    monkeypatch.setenv("GRID_CHECK_CHANGES", "0")
    assert report(script) == ""


def test_a_function_gets_one_warning_which_names_the_setting(report):
    text = report("""
        a, b = [], []
        grid.map(lambda x: (a.append(x), b.append(x)), range(3))
        if a is not b:
            print(a, b)""")
    assert text.count("changes") == 1
    assert "GRID_CHECK_CHANGES=0" in text


NODES = """
class Base:
    @functools.cached_property
    def depth(self):
        return [self.weight]
class Node(Base):
    def __init__(self):
        self.weight = 1
class Row(Base, dict):
    weight = 1
"""
HOLDERS = {
    "object": ("Node()", "data"),
    "dictionary": ("{0: Node(), 1: Node()}", "data[0]"),
    "nested": ("{'a': [(Node(),)]}", "data['a'][0][0]"),
    "subclass of dict": ("[Row(a=1)]", "data[0]"),
}


@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("call", ["lambda _: {}, [0]", "lambda data: {}, [data]"])
@pytest.mark.parametrize(
    ("before", "task", "is_lost"),
    [
        ("pass", "{}.depth", False),
        ("{}.depth", "{}.depth", False),
        ("pass", "({0}.depth, setattr({0}, 'weight', 2))", True),
        ("{}.depth", "setattr({}, 'depth', [2])", True),
        ("{}.depth", "{}.depth.append(2)", True),
    ],
)
def test_filling_a_cached_property_is_no_change(
    report, monkeypatch, holder, call, before, task, is_lost
):
    # Up to Python 3.11, a cached_property holds a lock, which cloudpickle refuses.
    kind = functools.cached_property
    monkeypatch.setitem(copyreg.dispatch_table, kind, reducers.TABLE[kind])
    value, node = HOLDERS[holder]
    script = f"""{NODES}
data = {value}
{node}.weight = 1
{before.format(node)}
grid.map({call.format(task.format(node))})
print({node}.depth, {node}.weight)"""
    text = report(script)
    assert "may read later" in text if is_lost else text == ""


LAZY = {
    "dictionary that keeps nothing": """
        class Lazy(dict):
            def __missing__(self, key): return load()
            def __contains__(self, key): return load()
            def __iter__(self): return iter([load()])
            def __len__(self): return load()
            def items(self): return [(0, load())]
            def values(self): return [load()]
            def __getattr__(self, name): return load()
            def use(self): return self[0]""",
    "dictionary that fills itself": """
        class Lazy(dict):
            def use(self): self.update(a=load())
            def __getitem__(self, key): return self.use() or dict.get(self, key)
            def items(self): return self.use() or dict.items(self)""",
    "list": """
        class Lazy(list):
            def use(self): self.append(load())
            def __iter__(self): return self.use() or list.__iter__(self)""",
    "tuple": """
        class Lazy(tuple):
            def use(self): load()
            def __iter__(self): return iter([load()])""",
    "mapping": """
        class Lazy(collections.abc.Mapping):
            def use(self): return self[0]
            def __getitem__(self, key): return load()
            def __iter__(self): return iter([load()])
            def __len__(self): return load()""",
    "proxy": """
        class Lazy:
            __slots__ = ()
            __class__ = property(lambda self: load() and dict)
            def __getattr__(self, name): return load()
            def use(self): load()""",
    "properties": """
        class Lazy:
            shape = ndim = property(lambda self: load())
            def use(self): return self.shape""",
}


@pytest.mark.parametrize("name", LAZY)
@pytest.mark.parametrize("holder", ["Lazy()", "[Lazy()]"])
def test_the_check_loads_nothing_on_demand(report, monkeypatch, name, holder):
    # Pickling the objects for a worker would load them too, so the tasks get the originals.
    monkeypatch.setitem(globals(), "copied", lambda value: value)
    lazy = "data" if holder == "Lazy()" else "data[0]"
    script = f"""
        import collections.abc, os
        def load():
            os.write(LOG, b"x")
            return 1
        LOG = os.open("loads", os.O_CREAT | os.O_WRONLY)
        {LAZY[name]}
        data = {holder}
        grid.map(lambda _: {lazy}.use(), [0])
        grid.map(lambda data: {lazy}.use(), [data])
        os.close(LOG)
        if not LOG:
            print(data, len({lazy}), {lazy}["a"], {lazy}[0], {lazy}.shape, [x for x in {lazy}])"""
    assert report(script) == ""
    assert Path("loads").read_text() == "xx"


@pytest.mark.parametrize(
    ("definition", "task", "read"),
    [
        ("class Own(dict): pass", "data[0].update(a=1)", "data[0]['a']"),
        ("class Own(list): pass", "data[0].append(1)", "data"),
        (
            "class Own(dict):\n def __getitem__(self, key): return self.get(key.lower())",
            "data[0].update(a=1)",
            "data[0]['A']",
        ),
        (
            "class Own:\n def __init__(self): self.rows = []\n"
            " def __len__(self): return len(self.rows)",
            "data[0].rows.append(1)",
            "len(data[0])",
        ),
    ],
)
def test_a_change_in_the_users_own_container_is_reported(report, definition, task, read):
    script = f"{definition}\ndata = [Own()]\ngrid.map(lambda _: {task}, [0])\n"
    assert "may read later" in report(f"{script}if not data: print({read})")


@pytest.mark.parametrize("factory", ["int", "lambda: 1"])
@pytest.mark.parametrize(
    ("task", "read", "is_lost"),
    [
        ("table[key]", "table[1, 2]", False),
        ("table[key]", "table['b']", False),
        ("table[key]", "len(table)", True),
        ("table[key]", "[key for key in table]", True),
        ("table.update(b=7)", "table['b']", True),
    ],
)
def test_a_lookup_cannot_see_an_added_default(report, factory, task, read, is_lost):
    text = report(f"""
        import collections
        table = collections.defaultdict({factory}, a=5)
        grid.map(lambda key: {task}, "bc")
        if not grid: print({read})""")
    assert "may read later" in text if is_lost else text == ""
