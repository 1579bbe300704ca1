"""Tests the new features of Python 3.15 in scripts: lazy imports, sentinels and frozendict."""

from __future__ import annotations

import sys

import pytest

from tests.e2e.grids import Peer, Run, runs

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.version_info < (3, 15), reason="it needs Python 3.15"),
]

MODULES = {
    "broken.py": "raise SystemExit('broken was imported')",
    "listed.py": "N = 5",
    "kit/__init__.py": "lazy from . import a\nlazy from .b import N as B",
    "kit/a.py": "N = 1",
    "kit/b.py": "N = 2",
    "kit/deep/__init__.py": "",
    "kit/deep/c.py": "N = 3",
    "shared.py": "import random\nrate, rows, rng = 1, [], random.Random(1)",
    "plugin.py": "import shared\nshared.rows.append('registered')",
    "tally.py": """
import logging
class Box:
    def __init__(self): self.items = []
    def put(self, n): self.items.append(n)
    def size(self): return len(self.items)
box, log = Box(), logging.getLogger("tally")
total, model, cache = 0, None, {}
def add(n):
    global total
    total += n
def report(): return total
def predict(n):
    global model
    model = model or [1]
    return cache.setdefault(n, model[0])
""",
    "uses_shared.py": """
lazy import broken, shared
lazy from shared import rng, rows
def scaled(n): return n * shared.rate if n >= 0 else broken.N
def is_same(): return rows is shared.rows
def count(_): return len(rows)
def draw(_): return rng.random()
""",
}


@pytest.fixture(autouse=True)
def modules(one: Peer) -> None:
    (one.folder / "kit/deep").mkdir(parents=True, exist_ok=True)
    for name, text in MODULES.items():
        one.script(text, name)


FORMS = """
__lazy_modules__ = ["listed"]
import listed, sys, typing
lazy import grid, broken, kit.deep.c, kit.a
lazy import kit.deep.c as c, colorsys as colours
lazy from broken import Table
lazy from kit import B, a as first, absent
lazy from fractions import Fraction

def forms(n: Table) -> broken.Row:
    if n < 0:
        return broken.N, Table
    return first.N, B, c.N, colours.ONE_THIRD * 3, listed.N
def sibling():
    return (lambda: kit.deep.c.N)()
def half(n: Fraction): ...
class Box:
    table: Table
    def get(self, table: Table = None):
        return B
def missing():
    try:
        return absent
    except ImportError:
        return "absent"

print(grid.submit(sibling).result(), *grid.map(forms, [0]), *grid.map(Box.get, [Box()]))
print(*grid.map(lambda text: eval(text), ["first.N"]), grid.submit(missing).result())
print(*grid.map(lambda n: grid.submit(forms, n).result()[0], [0]), grid.actor(Box).get().result())
print(grid.submit(lambda: typing.get_type_hints(half)["n"].__name__).result())
print({"kit", "listed", "broken"} & sys.modules.keys())
"""


def test_every_form_is_imported_only_where_it_is_used(run_on_one: Run) -> None:
    runs(run_on_one(FORMS), "3 (1, 2, 3, 1.0, 5) 2\n1 absent\n1 2\nFraction\nset()\n")


def test_submodule_is_still_lazy_after_its_package_was_used(run_on_one: Run) -> None:
    script = "import grid\nlazy import kit.deep.c\nprint(kit.B, grid.submit(lambda: kit.deep.c.N).result())"
    runs(run_on_one(script), "2 3\n")


FIRST_USE = """
import grid, uses_shared, shared
lazy import math
def root(n): return math.isqrt(n)
shared.rate = 3
uses_shared.is_same(), uses_shared.draw(0)
print(*grid.map(uses_shared.count, [0]), len(shared.rows))
shared.rows.append(1)
print(*grid.map(uses_shared.count, [0]), grid.submit(uses_shared.is_same).result(), *grid.map(uses_shared.scaled, [2]))
print(len({*grid.map(uses_shared.draw, range(9))}))
with grid.Pool() as pool:
    print(root(4), pool.map(root, [9]))
"""


def test_first_use_does_not_count_as_a_change(run_on_one: Run) -> None:
    done = run_on_one(FIRST_USE)
    runs(done, "0 0\n1 True 6\n9\n2 [3]\n")
    assert "draws from rng" in done.err
    assert "warning" not in done.err.lower()


def test_lost_update_through_a_lazy_name_is_reported(run_on_one: Run) -> None:
    script = "lazy from shared import rows\nimport grid, shared\nlist(grid.map(lambda n: rows.append(n), [1]))\nprint(rows)"
    assert "changes 'rows'" in run_on_one(script).err


@pytest.mark.parametrize(
    ("imports", "task", "read", "changed"),
    [
        ("import shared", "shared.rows.append(n)", "shared.rows", "shared.rows"),
        ("from shared import rows as r", "r.append(n)", "len(r)", "shared.rows"),
        ("import kit.deep.c", "setattr(kit.deep.c, 'N', n)", "kit.deep.c.N", "kit.deep.c.N"),
        ("import kit.deep.c; kit.B", "setattr(kit.deep.c, 'N', n)", "kit.deep.c.N", "kit.deep.c.N"),
        ("import tally", "tally.add(n)", "tally.report()", "tally.total"),
        ("from tally import add, report", "add(n)", "report()", "tally.total"),
        ("import tally", "tally.box.put(n)", "tally.box.size()", "tally.box"),
        ("import tally", "tally.log.info('hello')", "tally.log.info('bye')", None),
        ("import uses_shared as u", "u.rows.append(n)", "u.rows", "shared.rows"),
        ("import uses_shared as u", "u.count(n)", "u.rows, u.is_same()", None),
        ("import tally", "tally.predict(n)", "tally.predict(1), tally.cache[1]", None),
        ("import shared", "shared.rows.append(n)", "shared.rate", None),
        ("import plugin", "len(plugin.shared.rows)", "plugin.shared.rows", None),
    ],
)
def test_change_to_a_module_that_only_tasks_have_loaded(run_on_one, imports, task, read, changed):
    done = run_on_one(f"""
import grid, sys
lazy {imports}
list(grid.map(lambda n: {task}, [1]))
assert not sys.modules.keys() & ["shared", "kit.deep.c", "tally"]
print({read})
""")
    assert done.status == 0, done.err
    if changed:
        assert f"changes '{changed}', which the script may read later" in done.err
    else:
        assert "warning" not in done.err.lower()


POOLS = """
import multiprocessing as mp
lazy import broken, kit.a, shared
lazy from uses_shared import scaled
def work(n):
    return scaled(n) + kit.a.N if n else broken.N, mp.process._parent_process is None
if __name__ == "__main__":
    for method in "fork", "forkserver", "spawn":
        with mp.get_context(method).Pool(2) as pool:
            print(*pool.map(work, [2]))
        work(1)
        shared.rate += method == "forkserver"
"""


def test_standard_pool_moves_unless_a_lazily_imported_module_was_changed(one: Peer) -> None:
    runs(one.job(POOLS, "--as-is"), "(3, True)\n(3, True)\n(3, False)\n")


def test_reuse_notices_an_edit_of_a_lazily_imported_module(one: Peer) -> None:
    script = "import grid\nlazy from kit.b import N\nprint(*grid.map(lambda n: n * N, [1]))"
    runs(one.job(script), "2\n")
    one.script("N = 70", "kit/b.py")
    runs(one.job(script, "--reuse", "job.py"), "70\n")


def test_all_imports_may_be_lazy(run_on_one: Run) -> None:
    script = "import sys\nsys.set_lazy_imports('all')\nimport broken, grid, listed\nprint(*grid.map(lambda n: n * listed.N, [2]))"
    runs(run_on_one(script), "10\n")


BUILTINS = """
import grid
UNSET, table = sentinel("UNSET", repr="<unset>"), frozendict(a=1)
def look(value, default=UNSET):
    return value is UNSET is default, repr(value), table["a"], UNSET
*seen, returned = grid.submit(look, UNSET).result()
print(*seen, returned is UNSET)
"""


def test_sentinel_keeps_its_identity(run_on_one: Run) -> None:
    runs(run_on_one(BUILTINS), "True <unset> 1 True\n")


SENTINELS = """
import dataclasses, functools, pickle, grid, marks
from marks import HIDDEN
ODD, TWIN = sentinel("<odd>"), sentinel("<odd>")
@dataclasses.dataclass
class Rate:
    AUTO = sentinel("Rate.AUTO")
    OFF = sentinel("OFF")
    value: float | AUTO = AUTO
def every(): return [ODD, TWIN, Rate.AUTO, Rate.OFF, marks.UNSET, marks.ODD, marks.Mode.ON]
def place(mark): return every().index(mark)
class Keeper:
    def place(self, mark): return place(mark)
print(*grid.map(place, every()), grid.submit(every).result() == every())
print(*grid.map(lambda mark: grid.submit(place, mark).result(), every()))
print(grid.submit(place, grid.put(TWIN)).result(), grid.actor(Keeper).place(Rate.OFF).result())
print(*grid.map(lambda rate: rate.value is Rate.AUTO, [Rate()]), grid.submit(Rate).result() == Rate())
print(grid.submit(lambda: pickle.loads(pickle.dumps(Rate.AUTO)) is Rate.AUTO).result())
print(grid.submit(lambda: HIDDEN[0] is marks.HIDDEN[0]).result())
try:
    grid.submit(repr, HIDDEN[0])
except pickle.PicklingError:
    print("refused")
marks.reset()
print(grid.submit(lambda mark: mark is marks.UNSET, marks.UNSET).result())
"""
MARKS = """
UNSET, ODD, HIDDEN = sentinel("UNSET"), sentinel("<odd>"), [sentinel("hidden")]
class Mode:
    ON = sentinel("ON")
def reset():
    global UNSET
    UNSET = sentinel("UNSET")
"""


def test_sentinel_keeps_its_identity_under_any_name(one: Peer, run_on_one: Run) -> None:
    one.script(MARKS, "marks.py")
    places = "0 1 2 3 4 5 6"
    expected = f"{places} True\n{places}\n1 3\nTrue True\nTrue\nTrue\nrefused\nTrue\n"
    runs(run_on_one(SENTINELS), expected)


FROZEN = """
import grid
table = frozendict(rows=[1], rate=2)
def count(): return len(table["rows"])
print(grid.submit(count).result(), table["rows"].append(2), grid.submit(count).result())
print(grid.submit(dict, frozendict(stored=grid.put(1), later=grid.submit(abs, -2))).result())
grid.submit(lambda: table["rows"].append(3)).result()
print(table["rows"])
"""


def test_frozendict_is_looked_into_like_a_dict(run_on_one: Run) -> None:
    done = run_on_one(FROZEN)
    assert done.out.startswith("1 None 2\n{'stored': 1, 'later': 2}\n"), done.err
    assert "changes 'table'" in done.err


def test_reuse_tells_new_types_apart_by_their_contents(one: Peer) -> None:
    script = """
import dataclasses, grid
@dataclasses.dataclass
class Node:
    AUTO = sentinel("Node.AUTO")
    left: Node | None = None
unused = {}
def size(options): return len(options), options["rate"] is Node.AUTO
print(*grid.map(size, [frozendict(rate=Node.AUTO), frozendict(rate={})]))
"""
    runs(one.job(script.format(1, 1)), "(1, True) (1, False)\n")
    done = one.job(script.format(2, "Node.AUTO"), "--reuse", "job.py")
    runs(done, "(1, True) (1, True)\n")
    assert "reused 1 of 2" in done.err


def test_standard_pool_moves_with_the_new_types(one: Peer) -> None:
    script = """
import dataclasses, multiprocessing, socket
@dataclasses.dataclass
class Node[T: Absent]:
    AUTO, OFF = sentinel("Node.AUTO"), sentinel("OFF")
    type Chain = list[Chain]
    left: Node | None = None
RATES, unused = frozendict(a=Node.AUTO), socket.socket()
def work(node): return node.left is RATES["a"], multiprocessing.process._parent_process is None
with multiprocessing.get_context("fork").Pool(2) as pool:
    print(*pool.map(work, [Node(Node.AUTO)]))
"""
    runs(one.job(script, "--as-is"), "(True, True)\n")


def test_module_that_is_changed_before_the_first_use_of_a_lazy_grid(run_on_one: Run) -> None:
    script = "lazy import grid\nimport shared\nshared.rows.append(1)\nprint(grid.submit(lambda: shared.rows).result())"
    runs(run_on_one(script), "[1]\n")


LOOP = """
import grid
lazy import graphlib
lazy from kit.b import N
def walk():
    first, total = grid.resume((0, 0))
    for step in range(first, 4):
        if step == 2 and grid.context().attempt == 0:
            raise OSError
        total += len(graphlib.__name__) + N
        grid.checkpoint((step + 1, total))
    return first, total
print(*grid.options(retries=1).submit(walk).result())
"""


def test_first_use_in_a_loop_does_not_prevent_its_checkpoints(run_on_one: Run) -> None:
    runs(run_on_one(LOOP), "2 40\n")


def test_loop_that_changes_a_lazily_imported_list_starts_over(run_on_one: Run) -> None:
    script = LOOP.replace("kit.b import N", "shared import rows").replace(
        "+ N", "+ (rows.append(1) or 2)"
    )
    runs(done := run_on_one(script), "0 40\n")
    assert "import it without `lazy`" in done.err
