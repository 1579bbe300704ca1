"""Tests that the objects of a script's own modules mean in tasks what they mean in a serial run."""

import textwrap

import pytest

from tests.api.test_embedded import run

pytestmark = pytest.mark.slow

SIZES = pytest.mark.parametrize("size", [10, 2_000], ids=["small", "large"])
"""A table with this many objects is on either side of `QUICK_BYTES_MAX`."""


def write(folder, modules):
    """Write modules, whose names may have a slash, into a folder."""
    for name, text in modules.items():
        path = folder / f"{name}.py"
        path.parent.mkdir(exist_ok=True)
        path.write_text(textwrap.dedent(text))


def output(folder, script, **modules):
    """Return the lines that a script prints. It must succeed without any message."""
    write(folder, modules)
    done = run(folder, script)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


# ---- identity ----


def test_early_change_outlasts_a_task_that_imports_its_module_through_another(tmp_path):
    """The worker applies the change during the import of `first`, which must not get the credit."""
    script = """
        import lib
        lib.TOLL[lib.NODES[0]] += 105
        import grid
        def through_first(_):
            import first
            return first.VALUE
        print(*set(grid.map(through_first, range(8))))
        import second, alias
        def read(_): return second.VALUE, lib.toll(lib.TOLL), lib.toll(alias.TOLL)
        print(*set(grid.map(read, range(8))))
        """
    library = """
        class Node: pass
        NODES = [Node(), Node()]
        TOLL = {NODES[0]: 10}
        def toll(table): return table[NODES[0]]
        """
    view = "import lib\nVALUE = lib.toll(lib.TOLL)"
    modules = {"lib": library, "first": view, "second": view, "alias": "from lib import TOLL"}
    assert output(tmp_path, script, **modules) == ["115", "(115, 115, 115)"]


def test_copy_for_one_variable_leaves_the_objects_of_an_earlier_diff_alone(tmp_path):
    """Workers never import `holder`, so they load the new client from a copy."""
    library = """
        import types
        class Node: pass
        NODES = [Node(), Node()]
        class Client:
            def __init__(self): self.home = NODES[0]
        SETTINGS = types.SimpleNamespace(client=Client())
        """
    view = "import lib\nTABLES = [lib.NODES]\ndef is_shared(): return TABLES[0][1] is lib.NODES[1]"
    script = """
        import grid, lib
        lib.SETTINGS.client = lib.Client()
        lib.NODES[1] = lib.Node()
        import view, holder
        lib.NODES = lib.NODES.copy()
        print(grid.submit(view.is_shared).result())
        """
    holder = "import lib\nCLIENT = lib.SETTINGS.client"
    assert output(tmp_path, script, lib=library, view=view, holder=holder) == ["True"]


@SIZES
def test_table_keyed_by_objects_keeps_its_keys_after_a_missing_one_is_read(tmp_path, size):
    library = f"""
        import collections
        class Port: pass
        PORTS = [Port() for _ in range({size})]
        FARES = collections.defaultdict(lambda: 1, dict.fromkeys(zip(PORTS, PORTS[1:]), 10))
        def fare(start, end): return FARES[PORTS[start], PORTS[end]]
        """
    script = """
        import grid, lib
        def read(n): return lib.fare(n, n + 1)
        lib.fare(5, 0)
        print(list(grid.map(read, range(3))))
        lib.FARES[lib.PORTS[1], lib.PORTS[2]] = 4
        print(list(grid.map(read, range(3))))
        """
    assert output(tmp_path, script, lib=library) == ["[10, 10, 10]", "[10, 4, 10]"]


@SIZES
def test_objects_that_move_to_another_module_stay_the_same_objects(tmp_path, size):
    items = f"class Item: pass\nALL = [Item() for _ in range({size})]"
    script = """
        import grid, items, chosen
        def read():
            members = [n for n, item in enumerate(items.ALL) if item in chosen.SET]
            return members, items.ALL.index(chosen.best), chosen.RANKS[items.ALL[-1]]
        items.ALL.append(items.Item())
        chosen.SET.update(items.ALL[2:4])
        chosen.best = items.ALL[7]
        chosen.RANKS[items.ALL[-1]] = 1
        print(grid.submit(read).result())
        """
    chosen = "SET, RANKS, best = set(), {}, None"
    assert output(tmp_path, script, items=items, chosen=chosen) == ["([2, 3], 7, 1)"]


@SIZES
def test_graph_that_cannot_be_unpickled_survives_a_cached_property(tmp_path, size):
    """Unpickling hashes a member of a cyclic set before that member has its name."""
    library = f"""
        import functools
        class Folder:
            def __init__(self, name): self.name, self.above, self.below = name, set(), set()
            def __hash__(self): return hash(self.name)
            def __eq__(self, other): return self.name == other.name
            @functools.cached_property
            def level(self): return sum(1 + folder.level for folder in self.above)
        TREE = [Folder(str(n)) for n in range({size})]
        for n, folder in enumerate(TREE[1:]):
            folder.above.add(TREE[n // 2])
            TREE[n // 2].below.add(folder)
        def level(n): return TREE[n].level
        """
    script = """
        import grid, lib
        lib.level(4)
        print(list(grid.map(lib.level, [0, 1, 4, 9])))
        lib.TREE[4].level = 20
        print(grid.submit(lib.level, 4).result(), grid.submit(abs, -1).result())
        """
    assert output(tmp_path, script, lib=library) == ["[0, 1, 2, 3]", "20 1"]


@pytest.mark.parametrize(
    "mapper",
    ["grid.map", "grid.Executor().map", "grid.Pool(2).map"],
    ids=["map", "executor", "pool"],
)
def test_class_that_a_module_makes_at_run_time_is_found_under_its_name(tmp_path, mapper):
    library = """
        OFFSET = 100
        class Unit:
            def convert(self, n): return OFFSET + n * self.factor, type(self) is globals()["Dozen"]
        def define(name, factor):
            globals()[name] = type(name, (Unit,), {"factor": factor, "__module__": __name__})
            return globals()[name]
        """
    script = f"""
        import grid, lib
        dozen = lib.define("Dozen", 12)()
        print(list({mapper}(dozen.convert, [1, 2])))
        print([type(made) is lib.Dozen for made in {mapper}(lambda _: lib.Dozen(), [0])])
        """
    assert output(tmp_path, script, lib=library) == ["[(112, True), (124, True)]", "[True]"]


@pytest.mark.parametrize("first", ["shop", "shop.tea", "shop.registry"])
def test_modules_of_a_package_register_in_each_other_once(tmp_path, first):
    package = {
        "shop/__init__": "from shop import registry, tea, cake",
        "shop/registry": "class Product: price = 1\nALL, count = [], 0",
        "shop/tea": """
            from shop import registry
            TEA, SIDES = registry.Product(), []
            registry.ALL.append(TEA)
            registry.count += 1
            """,
        "shop/cake": """
            from shop import registry, tea
            CAKE = registry.Product()
            registry.ALL.append(CAKE)
            registry.count += 1
            tea.SIDES.append(CAKE)
            """,
    }
    script = f"""
        import grid, {first}
        def read():
            from shop import cake, registry, tea
            prices = [product.price for product in registry.ALL]
            return registry.count, prices, tea.SIDES == [cake.CAKE] == registry.ALL[1:2]
        print(grid.submit(read).result())
        shop.cake.CAKE.price = 5
        shop.registry.ALL.append(shop.registry.Product())
        print(grid.submit(read).result())
        """
    assert output(tmp_path, script, **package) == ["(2, [1, 1], True)", "(2, [1, 5, 1], True)"]


# ---- imports that give each process other values ----


@SIZES
@pytest.mark.parametrize("stamp", ["time.time_ns()", "uuid.uuid4()", "random.random()"])
def test_objects_with_an_attribute_that_differs_in_each_process_stay_whole(tmp_path, stamp, size):
    library = f"""
        import random, time, uuid
        class Account:
            def __init__(self): self.stamp, self.balance = {stamp}, 0
        ACCOUNTS = [Account() for _ in range({size})]
        LIMITS = dict.fromkeys(ACCOUNTS, 1)
        def read(n, limits=LIMITS): return ACCOUNTS[n].balance, limits[ACCOUNTS[n]]
        """
    script = """
        import grid, lib
        lib.ACCOUNTS[1].balance = 5
        lib.LIMITS[lib.ACCOUNTS[2]] = 9
        print(list(grid.map(lib.read, range(3))))
        print(grid.submit(lambda: lib.ACCOUNTS[1].stamp).result() == lib.ACCOUNTS[1].stamp)
        """
    assert output(tmp_path, script, lib=library) == ["[(0, 1), (5, 1), (0, 9)]", "True"]


@SIZES
@pytest.mark.parametrize(
    "table",
    ["[Word(text) for text in TEXTS]", "{text: Word(text) for text in TEXTS}"],
    ids=["list", "dict"],
)
def test_table_made_from_a_set_of_strings_gets_each_change_at_the_right_object(
    tmp_path, monkeypatch, table, size
):
    # Python accepts the sign. Workers inherit only a seed of digits, and otherwise use 0.
    monkeypatch.setenv("PYTHONHASHSEED", "+1")
    library = f"""
        class Word:
            def __init__(self, text): self.text, self.uses = text, []
        TEXTS = {{f"w{{n}}" for n in range({size})}}
        TABLE = {table}
        def words(): return TABLE.values() if type(TABLE) is dict else TABLE
        def find(text): return next(word for word in words() if word.text == text)
        SCORES = {{word: int(word.text[1:]) for word in words()}}
        def read():
            used = {{word.text: word.uses for word in words() if word.uses}}
            return used, [SCORES[find(text)] for text in ("w3", "w4", "w5")]
        """
    script = """
        import grid, lib
        assert grid.submit(hash, "w3").result() != hash("w3")
        lib.find("w3").uses.append(1)
        print(grid.submit(lib.read).result())
        lib.SCORES[lib.find("w4")] = -1
        print(grid.submit(lib.read).result())
        """
    expected = ["({'w3': [1]}, [3, 4, 5])", "({'w3': [1]}, [3, -1, 5])"]
    assert output(tmp_path, script, lib=library) == expected


# ---- values that can't be loaded ----


@pytest.mark.parametrize("change", ["lib.BROKEN = Fragile()", "lib.BROKEN.append(Fragile())"])
def test_value_that_cannot_be_loaded_is_named_and_spoils_no_other(tmp_path, change):
    library = """
        class Fragile:
            def __reduce__(self): return int, ("not a number",)
        BROKEN, OPTIONS, rate = [], {"n": 1}, 1
        def read(_): return OPTIONS["n"], rate
        """
    write(tmp_path, {"lib": library})
    script = f"""
        import grid, lib
        from lib import Fragile
        lib.OPTIONS["n"] = 2
        {change}
        lib.rate = 3
        print(set(grid.map(lib.read, range(8))))
        """
    done = run(tmp_path, script)
    assert (done.returncode, done.stdout) == (0, "{(2, 3)}\n"), done.stderr
    assert done.stderr.count("tasks see lib.BROKEN as imported") == 1, done.stderr
    assert "not a number" in done.stderr


# ---- checking is invisible ----


@pytest.mark.parametrize("base", ["dict", "collections.UserDict", "collections.abc.Mapping"])
def test_mapping_that_loads_on_demand_loads_only_what_tasks_read(tmp_path, base):
    log = tmp_path / "loads"
    library = f"""
        import collections.abc
        class Pages({base}):
            factor = 1
            def __getitem__(self, number):
                with open({str(log)!r}, "a") as log:
                    print(number, file=log)
                return number * self.factor
            def __iter__(self): return iter(range(40))
            def __len__(self): return 40
            def keys(self): return list(self)
            def values(self): return [self[number] for number in self]
            def items(self): return ((number, self[number]) for number in self)
        PAGES = Pages()
        def read(number): return PAGES[number]
        """
    script = """
        import grid, lib
        print([grid.submit(lib.read, number).result() for number in (1, 2)])
        lib.PAGES.factor = 10
        print([grid.submit(lib.read, number).result() for number in (3, 4)])
        """
    assert output(tmp_path, script, lib=library) == ["[1, 2]", "[30, 40]"]
    assert set(log.read_text().split()) == {"1", "2", "3", "4"}


@pytest.mark.parametrize("removal", ["del lib.OPEN['a']", "lib.OPEN.clear()"])
def test_object_that_the_script_removes_from_a_table_is_finalized_at_once(tmp_path, removal):
    library = """
        class Handle: pass
        OPEN = {"a": Handle()}
        def count(): return len(OPEN)
        """
    script = f"""
        import weakref, grid, lib
        weakref.finalize(lib.OPEN["a"], print, "finalized")
        print(grid.submit(lib.count).result())
        {removal}
        print("removed")
        print(grid.submit(lib.count).result())
        """
    assert output(tmp_path, script, lib=library) == ["1", "finalized", "removed", "0"]


@pytest.mark.parametrize("place", ["script", "worker"])
def test_late_imports_take_no_more_work_than_early_ones(tmp_path, place):
    """The work is the number of function calls, for each third of the modules.

    If each import looked at all earlier modules, the last third would take 5 times the first's.
    """
    plugin = "import config\nOPTIONS = {'sizes': [config.rate]}\nclass Plugin:\n    tags = ['x']"
    write(tmp_path, {f"plugins/p{number}": plugin for number in range(450)})
    script = f"""
        import importlib, itertools, sys, grid, config
        def load(numbers):
            calls = itertools.count()
            sys.setprofile(lambda *_: next(calls))
            for number in numbers:
                assert importlib.import_module(f"plugins.p{{number}}").OPTIONS == {{"sizes": [2]}}
            sys.setprofile(None)
            return next(calls)
        def load_all():
            return [load(range(start, start + 150)) for start in (0, 150, 300)]
        config.rate = 2
        work = load_all()
        print(*{"work" if place == "script" else "grid.submit(load_all).result()"}, sep="\\n")
        """
    first, _, last = map(int, output(tmp_path, script, config="rate = 1"))
    assert last < 1.5 * first
