"""Tests that tasks see a script's own modules as a serial run does, by whatever way they look."""

import textwrap

import pytest

from tests.api.test_embedded import run

pytestmark = pytest.mark.slow


def output(folder, script, **modules):
    """Run a script beside these modules, and return what it prints. It must get no warning."""
    for name, text in modules.items():
        (folder / f"{name}.py").write_text(textwrap.dedent(text))
    done = run(folder, script)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    return done.stdout


CONFIG = """
    import argparse, collections, dataclasses, numpy

    @dataclasses.dataclass(slots=True, eq=False)
    class Slotted:
        n: int = 0

    class Model:
        class Limits:
            n = 0
        def __init__(self):
            self.n = 0
        def predict(self):
            return self.n

    N = 0
    TABLE = [0]
    OPTIONS = {"n": 0, "db": {"n": 0}}
    ORDERED = collections.OrderedDict(n=0)
    QUEUE = collections.deque([0], 2)
    SEEN = {0}
    ARGS = argparse.Namespace(n=0)
    ARRAY = numpy.zeros(3, int)
    SLOTTED = Slotted()
    MODEL = Model()
    predict = MODEL.predict
    PAIR = ([0], [0])
    """
READER = """
    import functools, types

    DOUBLE = 2 * N + TABLE[0]
    DB = OPTIONS["db"]
    get = OPTIONS.get
    first = functools.partial(sum, TABLE)
    proxy = types.MappingProxyType(ORDERED)
    HANDLERS = {"seen": (lambda seen: lambda: sorted(seen))(SEEN)}

    def read(
        _, n=N, table=TABLE, db=DB, args=ARGS, model=MODEL, *, slotted=SLOTTED, array=ARRAY,
        queue=QUEUE, left=PAIR[0],
    ):
        return repr([
            N, n, DOUBLE, TABLE, table, table is TABLE, OPTIONS, DB, db, db is OPTIONS["db"],
            get("n"), first(), dict(proxy), HANDLERS["seen"](), args, args is ARGS, model.n,
            predict(), slotted, slotted is SLOTTED, array, queue, left, PAIR, Model.Limits.n,
        ])
    """
CHANGES = [
    "config.N = n",
    "config.TABLE[0] = n",
    "config.TABLE = [n]",
    "config.OPTIONS['n'] = n",
    "config.OPTIONS['db']['n'] = n",
    "config.OPTIONS['db'] = {'n': n}",
    "config.OPTIONS['table'] = config.TABLE",
    "config.ORDERED['n'] = n",
    "config.QUEUE.append(n)",
    "config.SEEN ^= {n}",
    "config.ARGS.n = n",
    "config.ARRAY[1] = n",
    "config.SLOTTED.n = n",
    "config.MODEL.n = n",
    "config.Model.Limits.n = n",
    "config.PAIR[0][0] = n",
]


@pytest.mark.parametrize("seed", range(4))
def test_random_changes_give_the_results_of_a_serial_run(tmp_path, seed):
    script = f"""
        import random, grid, config, first, second
        rng = random.Random({seed})
        calls = []
        for _ in range(30):
            exec(rng.choice({CHANGES}), dict(config=config, n=rng.randrange(3)))
            read = rng.choice([config, first, second]).read
            calls.append((grid.submit(read, 0), read(0)))
            if rng.random() < 0.5:
                assert set(grid.map(read, range(4))) == {{read(0)}}, (read(0), *grid.map(read, [0]))
        print(sum(future.result() == expected for future, expected in calls))
        """
    importer = f"\n    from config import *{READER}"
    modules = {"config": CONFIG + READER, "first": importer, "second": importer}
    assert output(tmp_path, script, **modules) == "30\n"


@pytest.mark.parametrize(
    "value", ["[1]", "[1] * 2_000_000", "array.array('i', [1])", "pandas.Series([1])"]
)
def test_sweep_can_return_to_the_imported_value(tmp_path, value):
    script = """
        import grid, config, model
        for config.T[0] in (5, 1, 6):
            print(*set(grid.map(model.read, range(8))))
        """
    config = f"import array{', pandas' * ('pandas' in value)}\nT = {value}"
    model = "from config import T\ndef read(_): return int(T[0])"
    assert output(tmp_path, script, config=config, model=model) == "5\n1\n6\n"


@pytest.mark.parametrize("last", [1, 5, 6])
def test_module_is_imported_with_the_values_of_its_time(tmp_path, last):
    script = f"""
        import grid, config, early
        config.N = 5
        import late
        config.N = {last}
        def read():
            import lazy
            return early.M, late.M, lazy.M, config.N
        print(*grid.submit(read).result())
        """
    user = "import config\nM = config.N\nclass Plugin: pass\nconfig.PLUGINS.append(Plugin)"
    modules = {"config": "N = 1\nPLUGINS = []", "early": user, "late": user, "lazy": user}
    assert output(tmp_path, script, **modules) == f"1 5 {last} {last}\n"


def test_registration_at_import_counts_once(tmp_path):
    script = "import grid, one, two\nprint(grid.submit(two.names).result())"
    plugin = "from registry import NAMES\nNAMES.append(__name__)\ndef names(): return NAMES"
    modules = {"registry": "NAMES = []", "one": plugin, "two": plugin}
    assert output(tmp_path, script, **modules) == "['one', 'two']\n"


@pytest.mark.parametrize("change", ["pass", "OPTIONS['other'] = 1"])
def test_task_shares_an_imported_global_with_the_module(tmp_path, change):
    script = f"""
        import grid, model
        from config import OPTIONS
        def trial(rate):
            OPTIONS["rate"] = rate
            return model.train()
        {change}
        print(list(grid.map(trial, [3, 4])))
        with grid.Pool(2) as pool:
            print(pool.map(trial, [5, 6]))
        """
    model = "from config import OPTIONS\ndef train(options=OPTIONS): return options['rate']"
    modules = {"config": "OPTIONS = {'rate': 1}", "model": model}
    assert output(tmp_path, script, **modules) == "[3, 4]\n[5, 6]\n"


def test_table_that_a_task_has_loaded_survives_a_change_beside_it(tmp_path):
    library = """
        OPTIONS, TABLE, is_loaded = {}, {}, False
        def look(key):
            global is_loaded
            if not is_loaded:
                TABLE["a"], is_loaded = 1, True
            return TABLE.get(key)
        """
    script = """
        import grid, lib
        for lib.OPTIONS["round"] in range(4):
            print(*set(grid.map(lib.look, "aaaa")))
        """
    assert output(tmp_path, script, lib=library) == "1\n" * 4


def test_initializer_and_set_up_build_on_the_changes_of_the_script(tmp_path):
    library = """
        import os
        POOL, OWN = {}, {}
        def initialize(): POOL["b"] = 2
        def one(_, values=POOL): return sum(values.values())
        def two(_): return sum(POOL.values())
        def load(): OWN["pid"] = os.getpid()
        def own(get=OWN.get): return get("a"), get("pid") == os.getpid()
        """
    script = """
        import grid, lib
        lib.POOL["a"] = lib.OWN["a"] = 1
        with grid.Pool(2, lib.initialize) as pool:
            print({*pool.map(lib.one, range(8)), *pool.map(lib.two, range(8))})
        grid.setup(lib.load)
        print(*grid.submit(lib.own).result())
        """
    assert output(tmp_path, script, lib=library) == "{3}\n1 True\n"


def test_nested_call_sees_a_module_that_its_caller_never_imported(tmp_path):
    script = """
        import grid, lib
        lib.T[0] = 7
        def inner(_):
            from lib import read
            return read()
        print(grid.submit(lambda: set(grid.map(inner, range(4)))).result())
        """
    assert output(tmp_path, script, lib="T = [0]\ndef read(t=T): return t[0]") == "{7}\n"


def test_large_graph_keeps_each_node_once(tmp_path):
    library = """
        class Node: pass
        ROOT = Node()
        ROOT.children = [Node() for _ in range(3_000)]
        for child in ROOT.children:
            child.parent = ROOT
        def read(root=ROOT): return root.n, all(each.parent is ROOT for each in ROOT.children)
        """
    script = "import grid, lib\nlib.ROOT.n = 7\nprint(grid.submit(lib.read).result())"
    assert output(tmp_path, script, lib=library) == "(7, True)\n"


@pytest.mark.parametrize("module", ["random", "numpy.random"])
def test_imported_random_functions_use_the_generator_of_the_task(tmp_path, module):
    imports = f"from {module} import randint, random, seed"
    script = f"""
        import grid, lib
        {imports}
        def seeded(n):
            seed(n)
            return randint(0, 1 << 60), random(), lib.draw()
        print(list(map(seeded, range(4))) == list(grid.map(seeded, range(4))))
        for draw in (lambda: randint(0, 1 << 60), lib.draw):
            print(len({{grid.submit(lambda n=n: draw()).result() for n in range(20)}}))
        """
    library = f"{imports}\ndef draw(): return randint(0, 1 << 60)"
    assert output(tmp_path, script, lib=library) == "True\n20\n20\n"


PRIVATE = """
import functools, threading

def make():
    rate, cache = 1, {}
    def set_rate(value):
        nonlocal rate
        rate = value
    return set_rate, lambda n: cache.setdefault(n, n)

def add(item, items=[]):
    items.append(item)

set_rate, remember = make()
add.limit = 1
register = functools.partial(add, items=[])
TIMER = threading.Timer(1, print)
"""


@pytest.mark.parametrize(
    ("change", "subject"),
    [
        ("lib.set_rate(2)", "variable 'rate' of lib.set_rate"),
        ("lib.add(2)", "argument 'items' of lib.add"),
        ("lib.register(2)", "argument 'items' of lib.register"),
        ("setattr(lib.add, 'limit', 2)", "attribute 'limit' of lib.add"),
        ("setattr(lib.TIMER, 'interval', 2)", "attribute 'interval' of lib.TIMER"),
    ],
)
def test_change_that_is_not_sent_gets_one_warning(tmp_path, change, subject):
    script = """
        import grid, lib
        for n in range(5):
            grid.submit(lib.remember, lib.remember(n)).result()
            if n == 2:
                {}
        """
    assert output(tmp_path, script.format(f"grid.setup(lambda: {change})"), lib=PRIVATE) == ""
    [warning] = run(tmp_path, script.format(change)).stderr.splitlines()
    assert f"tasks don't see the script's change to the {subject}" in warning


@pytest.mark.parametrize(
    ("call", "warnings"),
    [
        ("configure()", 1),
        ("grid.setup(configure)", 0),
        ("grid.submit(configure).result()", 0),
        ("grid.Pool(1, configure).apply(abs, [1])", 0),
    ],
)
def test_object_that_a_helper_assigns_to_a_library_gets_a_warning(tmp_path, call, warnings):
    script = f"""
        import json, grid
        def configure():
            json._default_encoder = json.JSONEncoder(indent=2)
        {call}
        print(grid.submit(json.dumps, 1).result())
        """
    done = run(tmp_path, script)
    assert (done.stdout, done.stderr.count("tasks don't see the JSONEncoder")) == ("1\n", warnings)


PLUGIN = "import lib\nclass Plugin: pass\nlib.PLUGINS.append(Plugin)\n"
IMPORTS = {
    "reads, then assigns": ("pass", "X = lib.N\nlib.N = 2"),
    "runs once": ("pass", "if lib.N == 1:\n    X = lib.N = 2"),
    "needs a new object": ("lib.ARGS = types.SimpleNamespace(n=3)", "X = lib.ARGS.n"),
    "needs a changed object": ("lib.OPTIONS['n'] = 3", "X = lib.OPTIONS['n']"),
}


@pytest.mark.parametrize("case", IMPORTS)
def test_module_that_registers_a_class_is_imported_as_in_the_script(tmp_path, case):
    change, text = IMPORTS[case]
    script = f"""
        import types, grid, lib
        {change}
        import plugin
        print(grid.submit(lambda: (plugin.X, lib.N)).result() == (plugin.X, lib.N))
        """
    library = "N, PLUGINS, OPTIONS = 1, [], {}"
    assert output(tmp_path, script, lib=library, plugin=PLUGIN + text) == "True\n"


def test_entries_of_a_lazy_import_and_of_an_initializer_last(tmp_path):
    script = """
        import grid, lib
        lib.OPTIONS["a"] = 1
        def read(_):
            import lazy
            return sum(lib.OPTIONS.values())
        print({*grid.map(read, range(8)), *grid.map(lambda n: read(n), range(8))})
        with grid.Pool(2, lambda: lib.OPTIONS.update(c=4)) as pool:
            for lib.other in range(2):
                print(set(pool.map(lambda _: lib.OPTIONS["c"], range(8))))
        """
    modules = {"lib": "OPTIONS = {}", "lazy": "import lib\nlib.OPTIONS['b'] = 2"}
    assert output(tmp_path, script, **modules) == "{3}\n{4}\n{4}\n"


@pytest.mark.parametrize("change", ["lib.OPTIONS['n'] = 2", "lib.SAMPLE.reverse()"])
def test_value_that_differs_in_each_process_overwrites_nothing_else(tmp_path, change):
    library = """
        import random
        ROWS = [{"n": n} for n in range(5_000)]
        SAMPLE = random.SystemRandom().sample(ROWS, 20)
        OPTIONS = {}
        def read(): return sum(row["n"] for row in ROWS), SAMPLE
        """
    script = f"import grid, lib\n{change}\nprint(grid.submit(lib.read).result() == lib.read())"
    assert output(tmp_path, script, lib=library) == "True\n"


def test_import_raises_its_own_exception(tmp_path):
    library = """
        import dataclasses
        @dataclasses.dataclass(frozen=True)
        class Frozen(Exception): pass
        raise Frozen()
        """
    script = "import grid\ntry: import lib\nexcept Exception as error: print(repr(error))"
    assert output(tmp_path, script, lib=library) == "Frozen()\n"


@pytest.mark.parametrize("mapper", ["grid", "grid.Pool(2)"])
def test_sweep_forgets_the_keys_and_the_table_that_the_script_clears(tmp_path, mapper):
    library = """
        OPTIONS, _table = {}, {}
        def read(_): return _table.setdefault(0, "".join(OPTIONS))
        """
    script = f"""
        import os, grid, lib
        os.environ["GRID_CHECK_CHANGES"] = "0"
        mapper = {mapper}
        for key in "abc":
            lib.OPTIONS.clear()
            lib._table.clear()
            lib.OPTIONS[key] = 1
            print(*set(mapper.map(lib.read, range(8))))
        """
    assert output(tmp_path, script, lib=library) == "a\nb\nc\n"


def test_change_from_before_the_import_of_grid_is_not_undone(tmp_path):
    script = """
        import lib
        lib.OPTIONS["a"] = 5
        import grid, model
        lib.OPTIONS["b"] = 1
        print(grid.submit(lambda: model.A).result())
        """
    modules = {"lib": "OPTIONS = {'a': 1}", "model": "import lib\nA = lib.OPTIONS['a']"}
    assert output(tmp_path, script, **modules) == "5\n"


@pytest.mark.parametrize("imports", ["grid, model", "model, grid"])
def test_sweep_of_an_imported_object_can_return_to_its_default(tmp_path, imports):
    script = f"""
        import {imports}
        from config import SETTINGS
        for SETTINGS.n in (2, 3, 1, 2, 1):
            print(*set(grid.map(model.read, range(8))), end="")
        """
    config = "class Settings: pass\nSETTINGS = Settings()\nSETTINGS.n = 1"
    model = "from config import SETTINGS\ndef read(_): return SETTINGS.n"
    assert output(tmp_path, script, config=config, model=model) == "23121"


def test_sweep_can_reload_a_module_after_each_change(tmp_path):
    script = """
        import importlib, grid, config, model
        for config.N in (2, 3, 4):
            print(*set(grid.map(importlib.reload(model).read, range(8))), end="")
        """
    model = "from config import N\ndef read(_): return N"
    assert output(tmp_path, script, config="N = 1", model=model) == "234"


TRIALS = """
OPTIONS, PLUGINS = {"rate": 1}, []
def read(_, options=OPTIONS): return options["rate"]
"""


@pytest.mark.parametrize("change", ["pass", "lib.PLUGINS.append(trial)"])
def test_default_in_the_script_is_the_object_of_the_module(tmp_path, change):
    script = f"""
        import grid, lib
        def trial(rate, options=lib.OPTIONS):
            options["rate"] = rate
            return lib.read(0)
        {change}
        print(list(grid.map(trial, [3, 4])))
        """
    assert output(tmp_path, script, lib=TRIALS) == "[3, 4]\n"


@pytest.mark.parametrize("call", ["grid.submit({}).result()", "grid.Pool(1).apply({})"])
def test_setting_that_earlier_tasks_have_left_gets_a_warning(tmp_path, call):
    (tmp_path / "lib.py").write_text(TRIALS)
    script = f"""
        import os
        os.environ["GRID_SLOTS"] = "1"
        import grid, lib
        {call.format("lambda: lib.OPTIONS.update(rate=2)")}
        lib.OPTIONS["rate"] = 1
        grid.submit(lib.read, 0).result()
        """
    assert "read uses lib.OPTIONS, in which earlier tasks" in run(tmp_path, script).stderr


def test_script_finds_its_own_reference_in_an_imported_collection(tmp_path):
    library = """
        class Node: pass
        NODES = [Node(), Node()]
        START = NODES[0]
        COSTS = {START: 5}
        """
    script = """
        import grid, lib
        from lib import COSTS, NODES, START
        def look(_): return NODES.index(START), COSTS.get(START), lib.__name__
        with grid.Pool(2) as pool:
            print(*grid.submit(look, 0).result(), *pool.apply(look, [0]))
        """
    assert output(tmp_path, script, lib=library) == "0 5 lib 0 5 lib\n"


def test_task_shares_a_nested_imported_global_with_the_module(tmp_path):
    library = """
        import argparse, enum
        Mode = enum.Enum("Mode", "A")
        ARGS = argparse.Namespace(mode=Mode.A, layers=({"n": 1}, []), empty=())
        ARGS.first = ARGS.layers[0]
        def read(): return ARGS.first["n"]
        """
    script = """
        import grid, lib
        from lib import ARGS
        def trial(n):
            ARGS.layers[0]["n"] = n
            return lib.read()
        print(list(grid.map(trial, [3, 4])))
        """
    assert output(tmp_path, script, lib=library) == "[3, 4]\n"


@pytest.mark.parametrize(("built_in", "sweep"), [("{}", "123"), ("{'abs': abs}", "213")])
def test_plugin_that_only_tasks_import_survives_a_change_beside_it(tmp_path, built_in, sweep):
    library = f"""
        OPTIONS, PLUGINS = {{"n": "1"}}, {built_in}
        def read(_):
            import plugin
            return PLUGINS["str"](OPTIONS["n"])
        """
    script = f"""
        import grid, lib
        for lib.OPTIONS["n"] in "{sweep}":
            print(*set(grid.map(lib.read, range(8))), end="")
        """
    plugin = "import lib\nlib.PLUGINS['str'] = str"
    assert output(tmp_path, script, lib=library, plugin=plugin) == sweep


def test_imported_global_that_only_the_script_names_starts_as_submitted(tmp_path):
    script = """
        import os, grid, lib
        from lib import TABLE
        os.environ["GRID_CHECK_CHANGES"] = "0"
        def read(_): return TABLE.setdefault(0, lib.double(n))
        for n in (1, 2, 3, 1):
            TABLE.clear()
            print(*set(grid.map(read, range(8))), end="")
        """
    assert output(tmp_path, script, lib="TABLE = {}\ndef double(n): return 2 * n") == "2462"


def test_worker_does_not_take_apart_the_tables_that_nobody_has_changed(tmp_path):
    library = """
        from grid.api.settings import contents
        OPTIONS, TABLE = {"n": 0}, {n: {"a": [n]} for n in range(30)}
        def count_writes():
            write = contents.write
            def counted(*args):
                contents.writes += 1
                write(*args)
            contents.write, contents.writes = counted, 0
        def writes(): return contents.writes
        """
    script = """
        import os
        os.environ["GRID_SLOTS"] = "1"
        import grid, lib
        grid.submit(lib.count_writes).result()
        for lib.OPTIONS["n"] in range(1, 11):
            writes = grid.submit(lib.writes).result()
        print(writes)
        """
    assert 10 <= int(output(tmp_path, script, lib=library)) <= 20


def test_copy_of_a_part_keeps_its_value_when_the_part_changes(tmp_path):
    script = """
        import grid, lib
        lib.BACKUP["db"] = dict(lib.DB)
        lib.DB["n"] = 2
        print(grid.submit(lib.read).result())
        """
    library = "DB = {'n': 1}\nBACKUP = {'db': DB}\ndef read(): return DB['n'], BACKUP['db']['n']"
    assert output(tmp_path, script, lib=library) == "(2, 1)\n"


WORKING_STATE = """
import functools

def singleton(kind):
    instances = {}
    def get():
        if kind not in instances:
            instances[kind] = kind()
        return instances[kind]
    return get

def counted(function):
    @functools.wraps(function)
    def wrapper(*args):
        wrapper.calls += 1
        return function(*args)
    wrapper.calls = 0
    return wrapper

@singleton
class Service:
    n = 1

@counted
def fib(n, seen={}):
    if n not in seen:
        seen[n] = n if n < 2 else fib(n - 1) + fib(n - 2)
    return seen[n]

def option(name, default=None, known={}):
    if name not in known:
        known[name] = default
    return known[name]

def number(word, ids={}):
    if word not in ids:
        ids[word] = len(ids)
    return ids[word]

class Simulation:
    def __init__(self):
        self.time, self.state = 1, "new"
    def run(self, n):
        self.time, self.state = n, "done"
        return self.time
SIMULATION = Simulation()

def one(n): return SIMULATION.run(fib(n) + Service().n)
def two(n): return 2 * SIMULATION.run(n)
def last(): return SIMULATION.time
"""


def test_memo_counter_and_scratch_object_give_the_serial_results(tmp_path):
    (tmp_path / "lib.py").write_text(WORKING_STATE)
    script = """
        import grid, lib
        print(lib.fib(10), lib.Service().n, *grid.map(lib.one, [5, 6]), *grid.map(lib.two, [5, 6]))
        """
    assert run(tmp_path, script).stdout == "55 1 6 9 10 12\n"


@pytest.mark.parametrize(
    ("change", "warning"),
    [
        ("lib.Service().n = 2", "variable 'instances' of lib.Service"),
        ("lib.option('rate', 2)", "argument 'known' of lib.option"),
        ("lib.number('a')", "argument 'ids' of lib.number"),
        ("grid.submit(lib.two, 5).result()", "last uses lib.SIMULATION"),
    ],
)
def test_setting_that_resembles_working_state_gets_a_warning(tmp_path, change, warning):
    (tmp_path / "lib.py").write_text(WORKING_STATE)
    script = f"""
        import os
        os.environ["GRID_SLOTS"] = "1"
        import grid, lib
        grid.submit(lib.fib, lib.Service().n).result()
        {change}
        grid.submit(lib.last).result()
        """
    assert warning in run(tmp_path, script).stderr


def test_use_of_an_sqlalchemy_model_gets_no_warning(tmp_path):
    pytest.importorskip("sqlalchemy")
    library = """
        from sqlalchemy import orm
        class Base(orm.DeclarativeBase): pass
        class User(Base):
            __tablename__ = "users"
            id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        def make(n): return User(id=n).id
        """
    script = "import grid, lib\nprint(lib.make(1), *grid.map(lib.make, [2, 3]))"
    assert output(tmp_path, script, lib=library) == "1 2 3\n"


@pytest.mark.parametrize("setting", ["Config().n", "ADAPTER.extra['n']"])
def test_sweep_of_a_singleton_or_an_adapter_can_return_to_its_default(tmp_path, setting):
    library = f"""
        import logging
        class Config:
            instance = None
            def __new__(cls):
                if cls.instance is None:
                    cls.instance = super().__new__(cls)
                    cls.instance.n = 1
                return cls.instance
        CONFIG = Config()
        ADAPTER = logging.LoggerAdapter(logging.getLogger(__name__), dict(n=1))
        def read(_): return {setting}
        """
    script = f"""
        import grid, lib
        for lib.{setting} in (2, 3, 1, 2, 1):
            print(*set(grid.map(lib.read, range(8))), end="")
        """
    assert output(tmp_path, script, lib=library) == "23121"


def test_change_that_only_a_default_still_holds_is_sent(tmp_path):
    script = """
        import grid, lib
        lib.OPTIONS["rate"] = 2
        lib.OPTIONS = {}
        print(grid.submit(lib.read, 0).result())
        """
    assert output(tmp_path, script, lib=TRIALS) == "2\n"


def test_change_of_a_pool_to_an_imported_global_ends_with_the_pool(tmp_path):
    script = """
        import grid, lib
        from lib import OPTIONS
        def trial(rate):
            OPTIONS["rate"] = rate
            return lib.read(0)
        with grid.Pool(2) as pool:
            print(*pool.map(trial, [2, 3, 4]))
        print(*set(grid.map(lib.read, range(8))))
        """
    assert output(tmp_path, script, lib=TRIALS) == "2 3 4\n1\n"


def test_initializer_reaches_a_module_that_only_a_later_function_imports(tmp_path):
    script = """
        import grid, lib
        from lib import STATE
        def initialize(): STATE["n"] = 2
        def first(_): return STATE["n"]
        with grid.Pool(2, initialize) as pool:
            for _ in range(2):
                print({*pool.map(first, range(8)), *pool.map(lib.read, range(8))})
                print(grid.submit(lambda: len(lib.STATE)).result())
        """
    library = "STATE = {}\ndef read(_): return STATE['n']"
    assert output(tmp_path, script, lib=library) == "{2}\n0\n" * 2


@pytest.mark.parametrize("change", ["config.OPTIONS['n'] = 5", "config.OPTIONS = {'n': 5}"])
@pytest.mark.parametrize("early", ["config, model", "config"])
def test_module_from_before_grid_keeps_what_it_has_computed(tmp_path, early, change):
    script = f"""
        import {early}
        import grid, model
        {change}
        print(*set(grid.map(model.read, range(4))))
        """
    model = (
        "import config\nSTEP = config.OPTIONS['n']\ndef read(_): return STEP, config.OPTIONS['n']"
    )
    assert output(tmp_path, script, config="OPTIONS = {'n': 1}", model=model) == "(1, 5)\n"


def test_module_is_imported_with_the_contents_of_its_time(tmp_path):
    script = """
        import grid, config
        config.OPTIONS["n"] = 2
        config.NEW = [[2]]
        import model
        config.OPTIONS["n"] = config.NEW[0][0] = 3
        print(grid.submit(lambda: (model.LABEL, config.OPTIONS, config.NEW)).result())
        """
    model = "import config\nLABEL = f'{config.OPTIONS} {config.NEW}'"
    expected = """("{'n': 2} [[2]]", {'n': 3}, [[3]])\n"""
    assert output(tmp_path, script, config="OPTIONS = {'n': 1}", model=model) == expected


@pytest.mark.parametrize("value", ["{}", "str({})", "[{}]"])
def test_value_that_tasks_compute_from_a_later_value_fails_the_call(tmp_path, value):
    (tmp_path / "config.py").write_text("OPTIONS = {'n': 1}")
    step = value.format("config.OPTIONS['n']")
    (tmp_path / "model.py").write_text(f"import config\nSTEP = {step}")
    (tmp_path / "both.py").write_text("import config, model\nconfig.OPTIONS['n'] = 7")
    script = "import grid, config, both, model\ngrid.submit(lambda: model.STEP).result()"
    assert "model.STEP has one value in the script" in run(tmp_path, script).stderr


def test_class_that_only_a_value_holds_gets_its_new_attributes(tmp_path):
    library = """
        def make(factor): return type("Shape", (), {"factor": factor})
        SHAPES = [make(1)(), make(2)()]
        def read(): return [shape.factor for shape in SHAPES]
        """
    script = (
        "import grid, lib\ntype(lib.SHAPES[1]).factor = 7\nprint(grid.submit(lib.read).result())"
    )
    assert output(tmp_path, script, lib=library) == "[1, 7]\n"


def test_new_object_without_state_is_not_taken_for_the_imported_one(tmp_path):
    library = "class Box: pass\nBOX = Box()\ndef read(old=BOX): return vars(BOX), vars(old)"
    script = """
        import grid, lib
        lib.BOX.n = 1
        lib.BOX = lib.Box()
        print(grid.submit(lib.read).result())
        """
    assert output(tmp_path, script, lib=library) == "({}, {'n': 1})\n"


def test_default_that_has_received_an_object_of_the_script_sees_its_changes(tmp_path):
    script = """
        import grid, config
        config.OPTIONS = {"n": 1}
        import model
        for config.OPTIONS["n"] in (2, 3):
            print(*set(grid.map(model.read, range(4))), end="")
        """
    model = "import config\ndef read(_, options=config.OPTIONS): return options['n']"
    assert output(tmp_path, script, config="", model=model) == "23"


def test_change_by_a_module_from_before_grid_reaches_tasks_that_do_not_import_it(tmp_path):
    script = "import config, plugin, grid\nprint(grid.submit(config.read).result())"
    config = "NAMES = []\ndef read(): return NAMES"
    plugin = "import config\nconfig.NAMES.append('plugin')"
    assert output(tmp_path, script, config=config, plugin=plugin) == "['plugin']\n"


ROADS = """
class City: pass
CITIES = {name: City() for name in "ab"}
TOLL = {CITIES["a"]: 10}
def toll(city): return TOLL.get(city, 1)
"""


def test_object_that_the_script_holds_is_found_in_a_table_of_its_module(tmp_path):
    script = """
        import grid, roads
        route = list(roads.CITIES.values())
        print(list(grid.map(lambda n: roads.toll(route[n]), range(2))))
        """
    assert output(tmp_path, script, roads=ROADS) == "[10, 1]\n"


def test_argument_that_is_a_key_by_identity_fails_the_call(tmp_path):
    (tmp_path / "roads.py").write_text(ROADS)
    script = "import grid, roads\nlist(grid.map(roads.toll, roads.CITIES.values()))"
    assert "a copy of a City that is in roads.TOLL" in run(tmp_path, script).stderr


def test_class_that_an_import_makes_is_the_same_for_arguments_and_results(tmp_path):
    library = """
        def make():
            class Local: pass
            return Local
        Named, KINDS = make(), {name: type(name, (), {}) for name in "AB"}
        """
    script = """
        import grid, lib
        def kinds(): return [lib.Named, *lib.KINDS.values()]
        print(*grid.map(lambda each: kinds().index(type(each)), [kind() for kind in kinds()]))
        print(*[kinds().index(type(each)) for each in grid.map(lambda n: kinds()[n](), range(3))])
        """
    assert output(tmp_path, script, lib=library) == "0 1 2\n" * 2


@pytest.mark.parametrize("stamp", ["0", "time.time()"])
def test_table_with_very_many_rows_keeps_its_shared_rows(tmp_path, stamp):
    library = f"""
        import time
        ROWS = [{{"n": n, "at": {stamp}}} for n in range(25_000)]
        CHOSEN = {{"row": ROWS[7]}}
        def read(): return ROWS[7], ROWS[8], CHOSEN["row"] is ROWS[7]
        """
    script = """
        import grid, lib
        for lib.ROWS[7]["n"] in (1, 2):
            print(grid.submit(lib.read).result() == lib.read())
        """
    assert output(tmp_path, script, lib=library) == "True\n" * 2
