"""With `--as-is`, a job's messages speak of the user's work, and say why machines stayed idle."""

import json
import re
import sys

import pytest

from tests.e2e.gates import GATE, Gate
from tests.program import until

pytestmark = pytest.mark.slow

PLACE = """
import multiprocessing as mp, tqdm
from concurrent.futures import ProcessPoolExecutor
from tqdm.contrib.concurrent import process_map
def place(_):
    return "grid" if mp.process._parent_process is None else "local"
def guarded(n):
    with tqdm.tqdm.get_lock():
        return place(n)
def share(lock):
    tqdm.tqdm.set_lock(lock)
def keep(lock):
    global kept
    kept = lock
    tqdm.tqdm.set_lock(lock)
if __name__ == "__main__":
    print(*process_map(place, [1], max_workers=2), *process_map(guarded, [1], max_workers=2))
    for method in "fork", "spawn":
        context = mp.get_context(method)
        for initializer in tqdm.tqdm.set_lock, share, keep:
            with context.Pool(2, initializer, (context.RLock(),)) as pool:
                print(*pool.map(place, [1]))
"""


def test_only_the_lock_of_a_progress_bar_lets_a_pool_use_the_grid(three):
    done = three[0].job(PLACE, "--as-is")
    assert done.out == "grid local\n" + "grid\ngrid\nlocal\n" * 2, done.err


NAMES = """
import functools, math, multiprocessing as mp, sys
from concurrent.futures import ProcessPoolExecutor
from joblib import Parallel, delayed
sys.path.append("site-packages")
import library
def plain(n): return n + library.LIMIT
def starred(a, b): return a
def wrapped(n): return n
def chunked(n): return n
def batched(n): return n
class Callable:
    def __call__(self, n): return n
if __name__ == "__main__":
    with mp.get_context("fork").Pool(2) as pool:
        pool.map(plain, [1])
        pool.starmap(functools.partial(starred, 1), [(1,)])
        pool.map(library.Wrapper(wrapped), [1])
        pool.apply(math.factorial, (3,))
        pool.map(Callable(), [1])
    with ProcessPoolExecutor(2) as pool:
        list(pool.map(chunked, [1]))
    Parallel(2)([delayed(batched)(1)])
"""
LIBRARY = """
LIMIT = 5
class Wrapper:
    def __init__(self, function): self.function = function
    def __call__(self, n): return self.function(n)
"""


def with_library(peer, script, library):
    (peer.folder / "site-packages").mkdir(exist_ok=True)
    peer.script(library, "site-packages/library.py")
    return peer.job(script, "--as-is", "--file", "site-packages/library.py")


SETTINGS = """
import calendar, mimetypes, multiprocessing as mp, sys
sys.path.append("site-packages")
import library
calendar.setfirstweekday(6)
library.precision(3)
def place(_=0): return "grid" if mp.process._parent_process is None else "local"
def weekday(_): return place(), calendar.firstweekday()
def digits(_): return place(), library.digits()
def prepare(): mimetypes.add_type("a/b", ".ab")
def kind(_): return place(), mimetypes.guess_type("x.ab")[0]
for function in place, weekday, digits, kind:
    with mp.get_context("fork").Pool(2, prepare) as pool:
        print(*pool.map(function, [0]))
"""
HIDDEN_SETTING = """
import sys
def precision(count): sys.digits = count
def digits(): return getattr(sys, "digits", 0)
"""


def test_setting_in_a_library_keeps_only_the_pools_that_use_it_local(three):
    done = with_library(three[0], SETTINGS, HIDDEN_SETTING)
    assert done.out == "grid\n('local', 6)\n('local', 3)\n('grid', 'a/b')\n", done.err
    assert "the effect of calendar.setfirstweekday" in done.err


def test_only_the_users_functions_are_listed_and_counted(three):
    done = with_library(three[0], NAMES, LIBRARY)
    assert re.search(r": 7 tasks on \d machines?$", done.err), done.err
    shown = json.loads(three[0]("show", "last", "--json").out)
    names = ["plain", "starred", "wrapped", "factorial", "Callable", "chunked", "batched"]
    assert [stage["name"] for stage in shown["stages"]] == names
    assert sum(tally["done"] for tally in shown["peers"].values()) == 7


@pytest.mark.parametrize("failure", ["raise OSError('no licence')", "os._exit(3)"])
def test_failed_check_of_a_library_is_no_failure_of_the_job(three, failure):
    script = NAMES[: NAMES.index("        pool.starmap")]
    library = f"import os, sys\nif not hasattr(sys, 'is_script'): {failure}\nLIMIT = 5"
    done = with_library(three[0], "import sys; sys.is_script = True" + script, library)
    assert done.status == 0, done.err
    assert "stays local" in done.err
    assert "failed" not in done.err
    assert "check" not in three[0]("tasks", "last").out


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("print(1)", "no pool was found"),
        ("mp.Pool(2, maxtasksperchild=1).map(abs, [1])", "a process pool stays local, because it"),
        ("mp.Pool(2).apply(abs, [1])", "so few"),
    ],
    ids=["none", "local", "brief"],
)
def test_job_on_one_machine_says_why(three, script, reason):
    done = three[0].job(
        f"import multiprocessing as mp\nif __name__ == '__main__': {script}", "--as-is"
    )
    for text in done.err, three[0]("explain", "last").out:
        assert re.search(f"has used one machine while .* idle: .*{reason}", text), text
        assert text.count(reason) == 1, text


@pytest.mark.parametrize(
    ("ending", "has_remark"), [("1 / 0", False), ("raise SystemExit(1)", True)]
)
def test_crash_needs_no_remark_on_idle_machines(three, ending, has_remark):
    script = (
        f"import multiprocessing as mp\nmp.get_context('fork').Pool(2).apply(abs, [1])\n{ending}"
    )
    assert ("one machine" in three[0].job(script, "--as-is").err) == has_remark


@pytest.mark.parametrize(
    ("change", "name"),
    [("os.environ['SCALE'] = '2'", "os.environ['SCALE']"), ("os.chdir('..')", "os.getcwd()")],
)
def test_failed_job_is_told_once_which_setting_kept_its_pool_local(three, change, name):
    script = f"import multiprocessing as mp, os\npool = mp.get_context('fork').Pool(2)\n{change}"
    done = three[0].job(f"{script}\npool.apply(abs, [1])\nraise SystemExit(1)", "--as-is")
    assert done.err.count(f"present value of {name}") == 1, done.err


BARS = """
import multiprocessing, os
from grid.api.errors import tell, warn
os.write(1, b"out")
for say in tell, warn:
    os.write(2, b"\\r[#  ]")
    say("first")
tell("second")
os.write(2, b"\\r[## ]")
multiprocessing.Pool(2, maxtasksperchild=1).close()
"""


def test_notices_begin_a_line_of_their_own(one):
    job = one.detached(BARS, "--as-is")
    assert one("wait", job).status == 0
    done = one("logs", job)
    assert done.out == "out"
    lines = done.err.splitlines()
    assert {"[#  ]", "[## ]", "grid: first", "grid: second"} <= set(lines), lines
    assert lines.count("[#  ]") == 2
    assert lines[lines.index("grid: second") - 1]
    assert lines[-1].startswith("grid: a process pool stays local")


def test_running_job_says_why_and_an_ordinary_one_does_not(three, tmp_path):
    peer, gate = three[0], Gate(tmp_path / "gate")
    job = peer.detached(GATE + "gate()", "--as-is", *gate.options)
    until(lambda: "no pool was found" in peer("explain", job).out, "the reason")
    gate.open()
    assert "one machine" in peer("wait", job).err
    assert "one machine" not in peer.job("print(1)").err


def test_machine_without_company_says_nothing(one):
    assert "one machine" not in one.job("print(1)", "--as-is").err


STUCK = """
import sys, time
from concurrent.futures import ProcessPoolExecutor
if __name__ == "__main__":
    with ProcessPoolExecutor(2) as pool:
        pool.submit(abs, 0).result()
        stuck = pool.submit(time.sleep, 1e6)
        {}
        print(type(stuck.exception()).__name__)
"""


@pytest.mark.parametrize(
    "ending",
    ["pool.terminate_workers()", "pool.kill_workers()", "[*pool._processes.values()][0].kill()"],
)
def test_ending_the_workers_of_an_executor_ends_its_calls(one, ending):
    if "_workers" in ending and sys.version_info < (3, 14):
        pytest.skip("executors have this method from Python 3.14 on")
    done = one.job(STUCK.format(ending), "--as-is")
    assert (done.status, done.out) == (0, "BrokenProcessPool\n"), done.err


def test_library_finds_unsent_dotfiles_without_a_warning(one):
    one.script("6", ".padrc")
    one.script("PASSWORD=1", ".env.local")
    library = "import os\nprint([os.path.isfile(name) for name in ('.padrc', '.env.local')])"
    script = "import sys; sys.path.append('site-packages'); import library"
    done = with_library(one, script, library)
    assert done.out == "[True, True]\n", done.err
    assert "--file" not in done.err


def test_library_that_refers_to_numpys_generator_uses_the_grid(one):
    library = "import numpy\nLIMIT = [numpy.random.mtrand._rand]"
    script = NAMES[: NAMES.index("        pool.starmap")].replace(
        "n + library.LIMIT", "len(library.LIMIT)"
    )
    done = with_library(one, script, library)
    assert ": 1 task on 1 machine" in done.err, done.err
