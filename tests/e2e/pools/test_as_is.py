"""With `--as-is`, programs print what they do in plain Python, and use the grid if they can."""

import random
import re
import subprocess
import sys
import textwrap

import pytest

pytestmark = pytest.mark.slow

LIBRARY = """
TABLE, LIMIT = None, 5
def look_up(n):
    return TABLE[n]
def clip(n):
    return min(n, LIMIT)
"""
HEAD = """
import contextlib, decimal, io, multiprocessing as mp, os, random, sys
from concurrent.futures import ProcessPoolExecutor, as_completed
from functools import cache, partial, wraps
import numpy, settings
sys.path.append("site-packages")
import library

factor, table, rng = 1, [1], random.Random(1)
Pool = mp.get_context("fork").Pool
Executor = partial(ProcessPoolExecutor, mp_context=mp.get_context("fork"))

class Box:
    scale = 1
    def __init__(self):
        self.calls = 0
    def count(self, n):
        self.calls += 1
        return self.calls * n * self.scale * factor

class Counter(Box):
    def __getstate__(self):
        self.calls += 1
        return self.__dict__

def times(n):
    return n * factor + sum(table) + settings.OFFSET
def doubled(function):
    return wraps(function)(lambda n: 2 * function(n))
@doubled
@cache
def decorated(n):
    return n + factor
def through(box):
    return box.count(1)
def invert(n):
    return 1 / n
def keep(value):
    global kept
    kept = value
def use_kept(n):
    return n + kept
def bump(_):
    with kept.get_lock():
        kept.value += 1
def fill(n, target=None):
    (shared if target is None else target)[n] = n
def draw():
    return random.random(), numpy.random.random(), rng.random()
def is_main(_):
    return mp.current_process().name == "MainProcess"
def place(_):
    return "grid" if mp.process._parent_process is None else "local"
def places(pool):
    print("place", case, *{*pool.map(place, range(4))}, file=sys.stderr)
def attempt(function, *args):
    try:
        return function(*args)
    except Exception as error:
        return type(error).__name__
"""
ON_GRID = {
    "methods": """
        with Pool(2) as pool:
            print(pool.map(times, range(9)), pool.starmap(pow, [(2, 3)]), len(pool._pool))
            print([*pool.imap(times, range(9), 2)], sorted(pool.imap_unordered(times, range(9))))
            pool.apply_async(times, (4,), callback=print).wait()
            print(attempt(pool.map, invert, [1, 0]), pool.map(times, []))
            print(attempt(list, pool.imap(times, map(invert, [1, 0]))))""",
    "object_in_chunks": """
        with Pool(2) as pool:
            print(pool.map(Box().count, range(20)), pool.map(through, [Box()] * 20))""",
    "decorators": """
        with Pool(2) as pool:
            print(pool.map(decorated, range(5)))""",
    "pickling_that_counts": """
        with Pool(2) as pool:
            print(pool.map(through, [counter := Counter()] * 3), counter.calls)""",
    "absolute_paths": """
        with Pool(2) as pool:
            path = os.path.abspath("settings.py")
            print(pool.map(os.path.getsize, [path, __import__("pathlib").Path(path)] * 9))""",
    "settings_at_the_fork": """
        decimal.getcontext().prec = 4
        with Pool(2) as pool:
            decimal.getcontext().prec = 9
            print(pool.map(invert, [decimal.Decimal(3)]))""",
    "initializer": """
        with Pool(2, keep, (7,)) as pool:
            print(pool.map(use_kept, range(5)))""",
    "seeded_generators": """
        numpy.random.seed(3)
        with Pool(2, random.seed, (4,)) as pool:
            print(pool.apply(draw))""",
    "spawn": """
        with mp.get_context("spawn").Pool(2, keep, (7,)) as pool:
            print(pool.map(times, range(5)), pool.map(use_kept, [1]))
            print(pool.map(through, [Box()]))""",
    "executor": """
        with Executor(2, initializer=keep, initargs=(2,)) as pool:
            futures = [pool.submit(use_kept, n=n) for n in range(5)]
            print(sorted(each.result() for each in as_completed(futures)))
            print([*pool.map(times, range(9), chunksize=2)])
            print(attempt(pool.submit(invert, 0).result))""",
    "library_constant": """
        with Pool(2) as pool:
            print(pool.map(library.clip, range(9)))""",
}
LOCAL = {
    "one_process": """
        with Pool(1) as pool:
            print(pool.map(times, range(3)))""",
    "replaced_processes": """
        with Pool(2, maxtasksperchild=1) as pool:
            print(pool.map(times, range(3)))""",
    "shared_value": """
        with Pool(2, keep, (value := mp.Value("i"),)) as pool:
            print(pool.map(bump, range(9)), value.value)""",
    "manager_in_a_later_call": """
        with mp.Manager() as manager, Pool(2, keep, (7,)) as pool:
            print(pool.map(times, range(3)))
            pool.map(partial(fill, target=(found := manager.dict())), range(3))
            print(sorted(found.items()), pool.map(use_kept, [1]))""",
    "raw_array": """
        shared = mp.RawArray("d", 3)
        with Pool(2) as pool:
            print(pool.map(fill, range(3)), [*shared])""",
    "array_in_shared_memory": """
        shared = numpy.frombuffer(mp.RawArray("d", 3))
        with Pool(2) as pool:
            print(pool.map(fill, range(3)), shared)""",
    "process_names": """
        with Pool(2) as pool:
            print(pool.map(is_main, range(3)))""",
    "global_after_the_fork": """
        with Pool(2) as pool:
            factor += 1
            print(pool.map(through, [Box()]))""",
    "global_that_spawn_lacks": """
        with mp.get_context("spawn").Pool(2) as pool:
            print(pool.map(times, range(3)))""",
    "library_variable": """
        exec("TABLE = 'abc'", vars(library))
        with Pool(2) as pool:
            print(pool.map(library.look_up, range(3)))""",
    "redirected_output": """
        with contextlib.redirect_stdout(io.StringIO()), Pool(2) as pool:
            pool.map(print, range(3))""",
    "lambda": """
        with Pool(2) as pool:
            print(attempt(pool.map, lambda n: n, range(3)))""",
}
CHANGES = ["factor += 1", "table.append(2)", "settings.OFFSET += 3", "Box.scale *= 2"]
CALLS = ["times, range({n})", "through, [Box() for _ in range({n})]", "Box().count, range({n})"]


def both(peer, body):
    """Return the stdout of plain Python and the job, for the program with this main part."""
    (peer.folder / "site-packages").mkdir(exist_ok=True)
    peer.script(LIBRARY, "site-packages/library.py")
    peer.script("OFFSET = 0", "settings.py")
    name = peer.script(HEAD + 'if __name__ == "__main__":\n' + textwrap.indent(body, "    "))
    plain = subprocess.check_output([sys.executable, name], cwd=peer.folder, text=True)
    return plain, peer("submit", "--as-is", "--file", "site-packages/library.py", name)


def test_each_pool_gives_the_standard_results_in_the_right_place(three):
    cases = (ON_GRID | LOCAL).items()
    parts = [f"case = {name!r}{textwrap.dedent(text)}\n    places(pool)\n" for name, text in cases]
    plain, done = both(three[0], "".join(parts))
    assert (done.status, done.out) == (0, plain), done.err
    expected = dict.fromkeys(ON_GRID, "grid") | dict.fromkeys(LOCAL, "local")
    assert dict(re.findall(r"^place (\w+) (.*)", done.err, re.MULTILINE)) == expected, done.err
    assert "was terminated" not in done.err
    assert "stays local, because its calls share a multiprocessing." in done.err


@pytest.mark.parametrize("seed", range(2))
def test_random_changes_around_pools_are_seen_as_in_plain_python(three, seed):
    rng, lines = random.Random(seed), []
    for _ in range(12):
        lines += [rng.choice(CHANGES), f"with {rng.choice(['Pool', 'Executor'])}(2) as pool:"]
        for _ in range(5):
            call = f"print([*pool.map({rng.choice(CALLS).format(n=rng.randrange(1, 12))})])"
            lines.append(f"    {rng.choice(CHANGES) if rng.random() < 0.3 else call}")
    plain, done = both(three[0], "\n".join(lines))
    assert (done.status, done.out) == (0, plain), done.err


def test_pools_end_as_the_standard_ones_do(three):
    plain, done = both(
        three[0],
        """
import itertools, time
pool, found = Pool(2), []
for n in range(9):
    pool.apply_async(times, (n,), callback=found.append)
pool.close()
pool.join()
print(sorted(found), attempt(pool.map, times, [1]))
with Pool(2) as pool:
    print(next(pool.imap(times, itertools.count())))
with Executor(2) as pool:
    futures = [pool.submit(times, n) for n in range(9)]
print([each.done() for each in futures], attempt(pool.submit, times, 1))
with Executor(2, initializer=invert, initargs=(0,)) as pool:
    print(attempt(pool.submit(times, 1).result))
with Executor(2) as pool:
    print(attempt(pool.submit(os._exit, 1).result))
with Executor(2) as pool:
    stuck = pool.submit(time.sleep, 10_000)
    while not stuck.running():
        time.sleep(0.01)
    print(stuck.cancel())
    for process in [*pool._processes.values()]:
        process.kill()
    print(attempt(stuck.result) is not None)
pool = Pool(2)
pool.apply_async(time.sleep, (10_000,))
print(pool.apply(times, (1,)))
""",
    )
    assert done.err.count("a pool was terminated with unfinished calls") == 1
    assert (done.status, done.out) == (0, plain), done.err


@pytest.mark.smoke
def test_joblib_uses_the_grid_unless_it_shares_memory(three):
    plain, done = both(
        three[0],
        """
from joblib import Parallel, delayed
print(Parallel(2)(delayed(times)(n) for n in range(9)))
print(attempt(Parallel(2), (delayed(invert)(n) for n in range(3))))
print("place", *{*Parallel(2)(delayed(place)(n) for n in range(4))}, file=sys.stderr)
for options in {}, {"n_jobs": 2, "prefer": "threads"}, {"n_jobs": 2, "require": "sharedmem"}:
    found = {}
    Parallel(**options)(delayed(fill)(n, found) for n in range(3))
    print(sorted(found))
mapped = numpy.memmap("mapped", mode="w+", shape=3)
Parallel(2)(delayed(fill)(n, mapped) for n in range(3))
print(mapped)
os.remove("mapped")
settings.OFFSET = 100
print(Parallel(2)(delayed(times)(n) for n in range(3)))
""",
    )
    assert (done.status, done.out) == (0, plain), done.err
    assert "place grid\n" in done.err


OLD_JOBLIB = """
import dataclasses, multiprocessing, joblib
from joblib import Parallel, delayed

@dataclasses.dataclass(frozen=True)
class Frozen(Exception):
    pass
def fail():
    raise Frozen
def place():
    return "grid" if multiprocessing.process._parent_process is None else "local"
def run():
    print(Parallel(2)(delayed(abs)(-n) for n in range(3)), *Parallel(2)([delayed(place)()]))
    try:
        Parallel(2)(delayed(divmod)(1, n) for n in range(3))
    except ZeroDivisionError:
        print("raised")

run()
try:
    with joblib.parallel_backend("grid"):
        run()
except ImportError as error:
    print(error)
if joblib.__version__ >= "1.4":
    try:
        list(Parallel(2, return_as="generator_unordered")([delayed(fail)()]))
    except Exception:
        print("raised")
"""
USES_GRID = "[0, 1, 2] grid\nraised\n" * 2
STAYS_LOCAL = """[0, 1, 2] local
raised
the grid can't run the calls of joblib 1.2.0: use joblib 1.3 or later
"""


@pytest.mark.parametrize(
    ("version", "expected"),
    [("1.2.0", STAYS_LOCAL), ("1.3.2", USES_GRID), ("1.4.2", USES_GRID + "raised\n")],
    ids=["1.2", "1.3", "1.4"],
)
def test_old_joblib_uses_the_grid_or_says_that_it_stays_local(three, version, expected):
    if version < "1.4" and sys.version_info >= (3, 14):
        pytest.skip(f"joblib {version} doesn't run on this Python")
    done = three[0].job(OLD_JOBLIB, "--as-is", "--with", f"joblib=={version}")
    assert (done.status, done.out) == (0, expected), done.err
    line = f"stays local, because the grid can't work with joblib {version}"
    assert done.err.count(line) == (1 if expected == STAYS_LOCAL else 0), done.err


@pytest.mark.parametrize("options", [(), ("--as-is",)], ids=["plain", "as-is"])
def test_own_module_named_joblib_is_left_alone(three, options):
    (three[0].folder / "own").mkdir(exist_ok=True)
    three[0].script("ANSWER = 42", "own/joblib.py")
    name = three[0].script("import joblib; print(joblib.ANSWER)", "own/main.py")
    done = three[0]("submit", *options, name)
    assert (done.status, done.out) == (0, "42\n"), done.err


def test_call_that_needs_what_earlier_calls_have_assigned_is_refused(three):
    _, done = both(
        three[0],
        """
kept = 0
with Pool(2) as pool:
    pool.map(keep, [5] * 8)
    attempt(pool.map, use_kept, range(2100), 1)
    print(pool.map(use_kept, [1]))
""",
    )
    assert (done.status, done.out) == (1, "")
    assert "use_kept reads kept, which earlier calls of its pool have assigned" in done.err


def test_seed_at_the_top_level_holds_in_spawned_processes(three):
    name = three[0].script("""
import multiprocessing, os, random, numpy.random
from concurrent.futures import ProcessPoolExecutor
random.seed(1)
def draw(_=None):
    return random.random(), numpy.random.random()
if __name__ == "__main__":
    random.seed(2)
    context = multiprocessing.get_context("spawn")
    with context.Pool(2) as pool:
        print(pool.apply(draw)[0], len({unseeded for _, unseeded in pool.map(draw, range(200))}))
    with ProcessPoolExecutor(2, context) as pool:
        print(pool.submit(draw).result()[0])
""")
    done, first = three[0]("submit", "--as-is", name), random.Random(1).random()
    assert (done.status, done.out) == (0, f"{first} 200\n{first}\n"), done.err
    assert "stays local" not in done.err


def test_call_shares_imported_objects_and_generators_with_the_modules(three):
    three[0].script("OPTIONS = {'n': 1}\ndef read(given=OPTIONS): return given['n']", "trials.py")
    name = three[0].script("""
from multiprocessing import Pool
from random import randint, seed
from trials import OPTIONS, read
def trial(n):
    seed(n)
    OPTIONS["n"] = randint(0, 999)
    return read()
if __name__ == "__main__":
    with Pool(2) as pool:
        print(pool.map(trial, range(3)))
""")
    done = three[0]("submit", "--as-is", name)
    assert done.out == f"{[random.Random(n).randint(0, 999) for n in range(3)]}\n", done.err
    assert "stays local" not in done.err


COMPANIONS = """
ROWS = {{}}
def add_row(cls, fields):
    name = cls.__name__ + "Row"
    cls.Row = ROWS[name] = globals()[name] = type(name, (), {{"fields": fields}})
class Meta(type):
    def __init__(cls, name, bases, values):
        if bases:
            {in_metaclass}
class Model(metaclass=Meta):
    def __init_subclass__(cls):
        {in_base}
"""
USES_COMPANIONS = """
import sys
import grid
sys.path.append("site-packages")
import companions
from concurrent.futures import ProcessPoolExecutor
class User(companions.Model):
    fields = "ab"
def by_name(row):
    return row.fields == companions.UserRow.fields == "ab"
def by_subclass(row):
    return User.Row.fields == "ab" and type(row) is User.Row is companions.UserRow
def registered(row):
    return companions.ROWS.get("UserRow", User.Row) is User.Row
def made(row):
    return User.Row()
if __name__ == "__main__":
    with {executor}(2) as pool:
        for function in by_name, by_subclass, registered, made, by_name:
            result = pool.submit(function, User.Row()).result()
            print(result is True or type(result) is User.Row)
"""


@pytest.mark.parametrize("executor", ["ProcessPoolExecutor", "grid.Executor"])
@pytest.mark.parametrize(
    ("folder", "in_metaclass", "in_base"),
    [
        (".", "add_row(cls, values.get('fields'))", "pass"),
        (".", "pass", "add_row(cls, cls.fields)"),
        ("site-packages", "'fields' in values and add_row(cls, cls.fields)", "pass"),
        ("site-packages", "pass", "add_row(cls, getattr(cls, 'fields', None))"),
    ],
)
def test_workers_have_the_class_that_a_hook_adds_to_its_module(
    one, executor, folder, in_metaclass, in_base
):
    module = one.folder / folder / "companions.py"
    module.parent.mkdir(exist_ok=True)
    module.write_text(COMPANIONS.format(in_metaclass=in_metaclass, in_base=in_base))
    options = ["--as-is"] if executor == "ProcessPoolExecutor" else []
    script = USES_COMPANIONS.format(executor=executor)
    try:
        done = one.job(script, "--file", f"{folder}/companions.py", *options)
    finally:
        module.unlink()
    assert (done.status, done.out) == (0, "True\n" * 5), done.err
    assert "stays local" not in done.err or "companions.ROWS" in done.err


def test_pool_whose_last_reference_is_its_result_ends(one):
    script = """
import multiprocessing, threading, weakref
forgotten, ended = threading.Event(), threading.Event()
pool = multiprocessing.get_context("fork").Pool(2)
weakref.finalize(pool, ended.set)
pool.apply_async(abs, [1], callback=lambda _: forgotten.wait())
del pool
forgotten.set()
ended.wait()
"""
    assert one.job(script, "--as-is").status == 0
