"""With `--as-is`, short calls stay in their pool, and other work begins before it is needed."""

import pytest

from grid.platform import capacity
from tests.e2e.gates import GATE, Gate
from tests.program import until

pytestmark = pytest.mark.slow

SHORT = """
import multiprocessing as mp, os, signal, sys, time
from concurrent.futures import ProcessPoolExecutor
def place(seconds):
    time.sleep(seconds)
    return "grid" if mp.process._parent_process is None else "local"
def square(n):
    return n * n
def count_run(path):
    with open(path, "a") as file:
        file.write("ran\\n")
    return place(0)
def until_local(pool):
    while "local" not in pool.map(place, [0] * 4):
        pass
"""
POOLS = {
    "fork": "mp.get_context('fork').Pool(2)",
    "spawn": "mp.get_context('spawn').Pool(2)",
    "executor": "ProcessPoolExecutor(2)",
}


@pytest.mark.parametrize("pool", POOLS)
def test_short_calls_stay_local_and_long_ones_return_to_the_grid(three, pool):
    main = f"""
if __name__ == "__main__":
    with {POOLS[pool]} as pool:
        for _ in range(2):
            until_local(pool)
            print([*pool.map(place, [0.2] * 12)].count("local") <= 3)
        print(all([*pool.map(square, range(n))] == [*map(square, range(n))] for n in range(99)))
"""
    done = three[0].job(SHORT + main, "--as-is")
    assert done.out == "True\n" * 3, done.err
    assert done.err.count("the calls of place take") == 1, done.err
    assert "the calls of square" not in done.err
    assert "stays local" not in done.err


def test_restarted_script_reuses_the_long_calls_that_followed_short_ones(three, tmp_path):
    main = """
if __name__ == "__main__":
    folder = os.path.dirname(os.environ["GATE"])
    with mp.Pool(2) as pool:
        until_local(pool)
        print(*pool.map(count_run, [f"{folder}/runs{n}" for n in range(3)]))
        print(sum(sum(pool.map(square, range(4))) for _ in range(100)))
    if not os.path.exists(f"{folder}/killed"):
        open(f"{folder}/killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
"""
    done = three[0].job(SHORT + main, "--as-is", *Gate(tmp_path / "gate").options)
    assert (done.status, done.out) == (0, "grid grid grid\n1400\n"), done.err
    assert [path.read_text() for path in tmp_path.glob("runs*")] == ["ran\n"] * 3


@pytest.mark.parametrize(
    ("pool", "options"),
    [("mp.Pool(2, int)", ()), ("mp.Pool(2)", ("--retries", "1"))],
    ids=["initializer", "retries"],
)
def test_short_calls_that_need_the_grid_stay_there(one, pool, options):
    main = f"""
if __name__ == "__main__":
    with {pool} as pool:
        print(*{{each for _ in range(100) for each in pool.map(place, [0] * 4)}})
"""
    done = one.job(SHORT + main, "--as-is", *options)
    assert done.out == "grid\n", done.err


EARLY = """
{before}
import colorsys, this
{after}
import multiprocessing, sys
def has_module():
    return "colorsys" in sys.modules
if __name__ == "__main__":
    print(multiprocessing.get_context("fork").Pool(2).apply(has_module))
"""


@pytest.mark.skipif(capacity.cpus() < 2, reason="an early import needs a core of its own")
@pytest.mark.parametrize(
    ("before", "after", "is_early"),
    [
        ('"""A docstring."""', "", True),
        ("import os", "os.environ['MODE'] = 'fast'", False),
        ("import os", "os.umask(0o77)", False),
        ("", "open('settings', 'w').close()", False),
        ("setting = 1", "", False),
        ("import own", "", False),
    ],
)
def test_worker_imports_early_only_if_tasks_cannot_tell(one, before, after, is_early):
    one.script("", "own.py")
    done = one.job(EARLY.format(before=before, after=after), "--as-is")
    assert done.out.endswith(f"\n{is_early}\n"), done.err
    assert (done.out + done.err).count("The Zen of Python") == 1


def test_idle_machines_install_before_the_first_call(three, tmp_path):
    gate = Gate(tmp_path / "gate")
    options = "--as-is", "--with", "iniconfig==2.0.0", *gate.options
    # With --detach, another machine would be asked to prepare for a takeover.
    job = three[0].begin("submit", *options, three[0].script(GATE + "gate()"))
    pattern = "envs/*/lib/*/site-packages/iniconfig-2.0.0.dist-info"
    until(lambda: all(any(peer.home.glob(pattern)) for peer in three), "the installations")
    gate.open()
    assert job.finish().status == 0


LATE_CHANGE = """
import multiprocessing, os
import late
def read():
    return late.VALUE, "grid" if multiprocessing.process._parent_process is None else "local"
os.environ["MODE"] = "late"
os.makedirs("out", exist_ok=True)
os.chdir("out")
print(*multiprocessing.get_context("fork").Pool(2).apply(read))
"""


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("os.environ.get('MODE', 'early')", "early local"),
        ("os.path.basename(os.getcwd()) == 'out'", "False local"),
        ("bool(open('late.py').read())", "True local"),
        ("[5]", "[5] grid"),
    ],
)
def test_module_keeps_the_values_of_its_import_under_earlier_settings(one, value, expected):
    one.script(f"import os\nVALUE = {value}", "late.py")
    done = one.job(LATE_CHANGE, "--as-is")
    assert (done.status, done.out) == (0, expected + "\n"), done.err


LATE_VARIABLE = """
import multiprocessing, os
import late
def read():
    late.RANDOM.random()
    return late.VALUE, "grid" if multiprocessing.process._parent_process is None else "local"
os.environ["MODE"] = "late"
print(*multiprocessing.get_context("fork").Pool(2).apply(read))
"""


@pytest.mark.parametrize(
    ("value", "place"),
    [
        ("os.getenv('OTHER', 'early')", "grid"),
        ("os.getenv('MO' + 'DE', 'early')", "local"),
        ("dict(os.environ).get('MODE', 'early')", "local"),
        ("os.popen('echo ${MODE:-early}').read().strip()", "local"),
    ],
)
def test_only_a_variable_that_changes_an_imported_value_keeps_a_pool_local(one, value, place):
    one.script(f"import os, random\nRANDOM, VALUE = random.Random(), {value}", "late.py")
    done = one.job(LATE_VARIABLE, "--as-is")
    assert (done.status, done.out) == (0, f"early {place}\n"), done.err


LEFTOVERS = """
TABLE = {{}}
def cached(n):
    if n not in TABLE:
        TABLE[n] = n + 1
    return TABLE[n]
def memoized(function, known={{}}):
    return lambda n: known.setdefault(n, function(n))
remembered = memoized(lambda n: n + 1)
def short(n):
    {short}
    return os.getpid() if place(0) == "local" else 0
def long(n):
    return {long}, place(0)
if __name__ == "__main__":
    for _ in range(2):
        with mp.get_context("fork").Pool(2) as pool:
            pids = set()
            while len(pids - {{0}}) < 2:
                pids.update(pool.map(short, [0] * 4))
            print(*pool.apply(long, [0]))
"""


@pytest.mark.parametrize(
    ("short", "long", "place"),
    [
        ("cached(n)", "cached(n)", "grid"),
        ("TABLE.setdefault(n, 1)", "TABLE.setdefault(n, 1)", "grid"),
        ("remembered(n)", "remembered(n)", "grid"),
        ("cached(n)", "TABLE.get(n)", "local"),
        ("dict.update(TABLE, {n: 1})", "TABLE[n] if n in TABLE else None", "local"),
    ],
)
def test_call_after_short_ones_uses_the_grid_unless_it_needs_what_they_left(
    one, short, long, place
):
    done = one.job(SHORT + LEFTOVERS.format(short=short, long=long), "--as-is")
    assert (done.status, done.out) == (0, f"1 {place}\n" * 2), done.err
