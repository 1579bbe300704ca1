"""Tests of changes that a tracker misses if it takes something for constant or out of reach."""

import textwrap

import pytest

from grid.api.settings import contents
from grid.api.settings.values.object_graph import BATCH_NODES_MIN
from tests.api.test_embedded import run
from tests.api.test_module_changes import output

pytestmark = pytest.mark.slow

SHOP = """
    import collections, decimal, functools, weakref

    class Item:
        def __init__(self, name):
            self.label = {"name": name}
        def __hash__(self):
            return hash(self.label["name"])
        def __eq__(self, other):
            return self.label == other.label

    A, B = Item("a"), Item("b")
    CHOSEN, STOCK, PAIRS, KEPT = set(), {}, {}, {B}
    COUNTS = collections.Counter()
    BY_NAME = weakref.WeakValueDictionary(a=A)
    NOTES = weakref.WeakKeyDictionary()
    SEEN = weakref.WeakSet()
    OPTIONS = {"context": decimal.Context(prec=5), "parse": functools.partial(int, base=10)}

    def look(_):
        found = [
            (item in CHOSEN, STOCK.get(item), PAIRS.get((item, 1)), item in KEPT, COUNTS[item],
             NOTES.get(item), item in SEEN)
            for item in (A, B, Item("a"), Item("b"), Item("c"))
        ]
        names = sorted((name, item is A, item is B) for name, item in BY_NAME.items())
        return found, names, len(STOCK), str(OPTIONS["context"].divide(1, 3)), OPTIONS["parse"]("11")
    """
STEPS = {
    "renamed keys": [
        "A.label['name'] = 'c'; CHOSEN.add(A); STOCK[A] = 1; PAIRS[A, 1] = 2; COUNTS[A] += 1",
        "for table in CHOSEN, STOCK, PAIRS, COUNTS: table.clear()",
        "A.label['name'] = 'a'",
        "KEPT.remove(B); B.label = {'name': 'c'}; KEPT.add(B)",
        "KEPT.remove(B); B.label = {'name': 'b'}; KEPT.add(B)",
    ],
    "keys that swap their names": [
        "KEPT.clear(); A.label, B.label = B.label, A.label; STOCK[A] = 1; STOCK[B] = 2",
        "STOCK.clear(); A.label['name'] = 'c'; B.label['name'] = 'b'; STOCK[B] = 3; STOCK[A] = 4",
    ],
    "weak containers": [
        "BY_NAME['b'] = B",
        "NOTES[A] = 1; SEEN.add(B)",
        "del BY_NAME['a']; NOTES[A] = 2",
        "BY_NAME['a'] = A; del BY_NAME['b']; NOTES.clear(); SEEN.clear()",
    ],
    "objects of libraries": [
        "OPTIONS['context'].prec = 2",
        "OPTIONS['parse'].keywords['base'] = 2",
        "OPTIONS['context'].prec = 5; OPTIONS['parse'].keywords['base'] = 10",
    ],
}


@pytest.mark.parametrize("steps", STEPS.values(), ids=STEPS)
def test_each_change_gives_the_serial_result(tmp_path, steps):
    check = "print(list(grid.map(look, range(4))) == [look(0)] * 4)"
    lines = ["import grid", "from shop import *", check]
    for step in steps:
        lines += step, check
    assert output(tmp_path, "\n".join(lines), shop=SHOP) == "True\n" * (len(steps) + 1)


@pytest.mark.parametrize(
    "lookup",
    [
        "from .calendar import PRICES",
        "from . import calendar; PRICES = calendar.PRICES",
        "from colorsys import PRICES",
        "PRICES = eval('__imp' + 'ort__')('colorsys').PRICES",
    ],
)
def test_import_within_a_function_sees_each_change_of_a_large_table(tmp_path, lookup):
    table = "PRICES = {n: [n] for n in range(20_000)}"
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").write_text(f"def price():\n {lookup}\n return PRICES[7][0]")
    (tmp_path / "shop/calendar.py").write_text(table)
    script = """
        import grid, colorsys, shop.calendar
        for price in range(4):
            colorsys.PRICES[7][0] = shop.calendar.PRICES[7][0] = price
            print(grid.submit(shop.price).result())
        """
    assert output(tmp_path, script, colorsys=table) == "0\n1\n2\n3\n"


def test_each_change_of_one_row_among_many_arrives(tmp_path):
    table = f"""
        class Row:
            def __init__(self, n):
                self.n = n
        ROWS = [kind(n) for n in range({BATCH_NODES_MIN}) for kind in (Row, lambda n: [n], lambda n: {{"n": n}})]
        def text(_):
            return repr([vars(row) if type(row) is Row else row for row in ROWS])
        """
    changes = [
        "ROWS[1][0] = 0.0",
        "ROWS[1][0] = False",
        "ROWS[4].append(ROWS[7].pop())",
        "ROWS[2]['m'] = ROWS[2].pop('n')",
        "ROWS[0].n = -1",
        "ROWS[3].__dict__ = {'n': -2}",
        "ROWS[-1]['n'] = -3",
        "ROWS[0].n = 0",
        "ROWS.reverse()",
    ]
    check = "print(list(grid.map(text, range(2))) == [text(0)] * 2)"
    lines = ["import grid", "from table import *", check, check]
    for change in changes:
        lines += change, check
    assert output(tmp_path, "\n".join(lines), table=table) == "True\n" * (len(changes) + 2)


@pytest.mark.parametrize(
    ("value", "change", "read", "expected"),
    [
        ("decimal.Context(prec=10)", "PART.prec = 4", "PART.prec", "4"),
        ("logging.NullHandler()", "PART.level = 20", "PART.level", "20"),
        ("{'a': 1}.get", "PART.__self__['a'] = 2", "PART('a')", "2"),
        (
            "argparse.ArgumentParser()",
            "PART.set_defaults(a=1)",
            "vars(PART.parse_args([]))",
            "{'a': 1}",
        ),
        ("numpy.zeros(1, [('a', 'i4')])", "PART.dtype.names = ['b']", "PART.dtype.names[0]", "b"),
    ],
)
def test_change_inside_an_object_is_seen_through_the_script_and_the_module(
    tmp_path, value, change, read, expected
):
    library = f"import argparse, decimal, logging, numpy\nPARTS = [{value}]"
    script = f"""
        import grid, lib
        PART = lib.PARTS[0]
        {change}
        print(*grid.submit(lambda: ({read}, {read.replace("PART", "lib.PARTS[0]")})).result())
        """
    assert output(tmp_path, script, lib=library) == f"{expected} {expected}\n"


def test_module_that_a_worker_imports_later_holds_the_changed_object(tmp_path):
    data = "import decimal\nCONTEXTS = [decimal.Context(prec=10)]"
    view = "import data\nHELD = {'context': data.CONTEXTS[0]}"
    script = """
        import grid, data, view
        data.CONTEXTS[0].prec = 4
        def read():
            import data
            import view
            return data.CONTEXTS[0].prec, view.HELD["context"].prec
        print(*grid.submit(read).result())
        """
    assert output(tmp_path, script, data=data, view=view) == "4 4\n"


def test_change_that_an_import_makes_to_a_library_object_counts_once(tmp_path):
    data = "import email.message\nMESSAGES = [email.message.Message()]"
    plugin = "import data\ndata.MESSAGES[0]['Plugin'] = 'yes'"
    script = """
        import grid, data
        data.MESSAGES[0]["Script"] = "yes"
        import plugin
        def read():
            import data
            import plugin
            return data.MESSAGES[0].keys()
        print(*grid.submit(read).result())
        """
    assert output(tmp_path, script, data=data, plugin=plugin) == "Script Plugin\n"


def test_imported_weak_index_keeps_the_objects_of_its_module(tmp_path):
    script = (
        "import grid\nfrom shop import BY_NAME\nprint(grid.submit(lambda: [*BY_NAME]).result())"
    )
    assert output(tmp_path, script, shop=SHOP) == "['a']\n"


def test_new_member_of_a_weak_set_survives_in_a_worker_that_needs_the_copy(tmp_path):
    registry = """
        import os, weakref
        ALL = weakref.WeakSet()
        class Model:
            def __init__(self):
                self.process = os.getpid()
                ALL.add(self)
        FIRST, SECOND = Model(), Model()
        def count(_):
            return len(ALL)
        """
    script = "import grid, lib\nthird = lib.Model()\nprint(*grid.map(lib.count, range(4)))"
    assert output(tmp_path, script, lib=registry) == "3 3 3 3\n"


def test_drawn_value_that_a_set_up_replaces_gets_no_warning(tmp_path):
    config = "import uuid\nRUN = uuid.uuid4().hex\ndef look(_): return RUN"
    script = """
        import grid, config
        run = config.RUN
        @grid.setup
        def share():
            config.RUN = run
        print(set(grid.map(config.look, range(4))) == {run})
        """
    assert output(tmp_path, script, config=config) == "True\n"


def test_key_is_filed_again_even_if_its_new_hash_leads_to_the_same_slot():
    class Key(list):
        __module__ = "__main__"

        def __hash__(self):
            return self[0]

    key = Key([1])
    table = {key: "found"}
    key[0] += 1 << 20
    contents.write(table, contents.read(table))
    assert table.get(Key(key)) == "found"


def test_task_can_import_a_module_while_it_iterates_over_a_changed_table(tmp_path):
    library = """
        import collections, enum
        Kind = enum.Enum("Kind", "A")
        TABLE = collections.OrderedDict({int: 1, Kind.A: 2, str: 3})
        def values(_):
            return [value for value in TABLE.values() if __import__("late")]
        """
    script = "import grid, lib, late\nlib.TABLE[int] = 5\nprint(*grid.map(lib.values, [0]))"
    assert output(tmp_path, script, lib=library, late="import lib") == "[5, 2, 3]\n"


def run_beside(folder, script, config):
    (folder / "config.py").write_text(textwrap.dedent(config))
    done = run(folder, script)
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.parametrize(
    "value",
    [
        "f'runs/{time.time_ns()}'",
        "pathlib.Path('runs') / uuid.uuid4().hex",
        "random.sample(range(10_000), 5_000)",
        "{'split': {'test': numpy.random.default_rng().permutation(100)}}",
        "datetime.datetime.now()",
        "shuffled(list(range(50)))[:10]",
        "clock.START + 1",
    ],
)
def test_tasks_get_the_value_that_the_scripts_import_has_drawn(tmp_path, value):
    (tmp_path / "clock.py").write_text("import time\nSTART = time.time()")
    config = f"""
        import clock, datetime, numpy, pathlib, random, time, uuid
        def shuffled(rows):
            random.shuffle(rows)
            return rows
        DRAWN = {value}
        def look(_):
            return repr(DRAWN)
        """
    script = """
        import grid, config
        for _ in range(2):
            print({config.look(0)} == {*grid.map(config.look, range(8))}, *grid.map(abs, [1]))
        """
    done = run_beside(tmp_path, script, config)
    assert (done.stdout, done.stderr) == ("True 1\nTrue 1\n", "")


def test_drawn_value_is_sent_only_with_the_calls_that_use_it(tmp_path):
    config = """
        import random, time
        START = time.time()
        SEEDED = random.Random(1).sample(range(9), 3)
        def start(): return START
        def seeded(): return SEEDED
        """
    script = """
        import grid, config
        from grid.api.session.function_table import _capture_states
        for function in config.seeded, config.start, config.seeded:
            print("modules" in _capture_states(function, (), None, id(function), True)[0])
        """
    assert output(tmp_path, script, config=config) == "False\nTrue\nFalse\n"


def test_values_that_describe_a_process_stay_its_own(tmp_path):
    config = """
        import os, tempfile
        PID = os.getpid()
        NAME = f"worker-{PID}"
        SCRATCH = tempfile.TemporaryDirectory()
        FOLDER = SCRATCH.name
        def look():
            return NAME == f"worker-{os.getpid()}", FOLDER
        """
    script = """
        import grid, config
        is_own, folder = grid.submit(config.look).result()
        print(is_own, folder != config.FOLDER)
        """
    assert output(tmp_path, script, config=config) == "True True\n"


FAILING = """
    import grid, config
    {}
    print(grid.submit(config.other, config).result())
    try:
        grid.submit(config.look).result()
    except grid.GridError:
        print("failed")
    """


@pytest.mark.parametrize(
    ("value", "change"),
    [
        ("getattr(os, 'uran' + 'dom')(8)", ""),
        ("1", "config.VALUE = (n for n in ())"),
        ("{}", "config.VALUE['rows'] = (n for n in ())"),
    ],
)
def test_value_that_tasks_cannot_get_fails_only_the_call_that_uses_it(tmp_path, value, change):
    (tmp_path / "config.py").write_text(
        f"import os\nVALUE = {value}\ndef look(): return VALUE\n"
        "def other(module): return getattr(module, '__name__')"
    )
    done = run(tmp_path, FAILING.format(change))
    assert done.stdout == "config\nfailed\n", done.stderr
    assert "config.VALUE" in done.stderr.splitlines()[-1]


def test_connection_that_each_process_opens_for_itself_is_no_failure(tmp_path):
    config = """
        import sqlite3
        MAIN, BY_NAME = None, {}
        def look():
            global MAIN
            MAIN = MAIN or sqlite3.connect(":memory:")
            if "a" not in BY_NAME:
                BY_NAME["a"] = sqlite3.connect(":memory:")
            return [each.execute("select 1").fetchone() for each in (MAIN, BY_NAME["a"])]
        """
    script = "import grid, config\nprint(config.look() == grid.submit(config.look).result())"
    assert run_beside(tmp_path, script, config).stdout == "True\n"


def test_values_that_mean_the_same_in_each_process_get_no_warning(tmp_path):
    config = """
        import logging, numpy, os, pathlib, random, threading, uuid
        HERE = pathlib.Path(__file__).parent
        DATA = os.path.join(os.path.dirname(__file__), "data")
        RANDOM, GENERATOR = random.Random(), numpy.random.default_rng()
        NAMES = {"a", "b", "c", frozenset("def")}
        LOG, LOCK, MISSING = logging.getLogger(__name__), threading.Lock(), object()
        RUN = uuid.uuid4()
        def look(_):
            return len([HERE, DATA, RANDOM, GENERATOR, NAMES, LOG, LOCK, MISSING, RUN])
        """
    script = """
        import grid, config
        config.RUN = "assigned"
        print(*grid.map(config.look, range(2)))
        """
    done = run_beside(tmp_path, script, config)
    assert done.stdout == "9 9\n"
    (note,) = done.stderr.splitlines()
    assert "GENERATOR, RANDOM, which is reseeded for each task" in note


CACHED = """
    import functools
    RATE, OTHER = 1, 1
    @functools.cache
    def price(n):
        return n * RATE
    def look(_):
        return price(2), OTHER
    """
SWEEP = """
    import grid, config
    def clear():
        config.price.cache_clear()
    for n in range(1, 4):
        {change}
        print(*set(grid.map(config.look, range(64))))
    """


def test_cache_that_is_not_cleared_after_a_change_of_its_input_fails_the_call(tmp_path):
    (tmp_path / "config.py").write_text(textwrap.dedent(CACHED))
    done = run(tmp_path, SWEEP.format(change="config.RATE = n"))
    assert (done.stdout, done.returncode) == ("(2, 1)\n", 1)
    assert "call config.price.cache_clear()" in done.stderr


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("config.OTHER = n", "(2, 1)\n(2, 2)\n(2, 3)\n"),
        ("config.RATE = n; clear()", "(2, 1)\n(4, 1)\n(6, 1)\n"),
        ("config.RATE = n; clear(); config.price(2)", "(2, 1)\n(4, 1)\n(6, 1)\n"),
        ("config.RATE = 5", "(10, 1)\n" * 3),
        ("config.RATE = n; grid.setup(clear)", "(2, 1)\n(4, 1)\n(6, 1)\n"),
    ],
)
def test_cache_that_is_current_gets_no_warning(tmp_path, change, expected):
    assert output(tmp_path, SWEEP.format(change=change), config=CACHED) == expected
