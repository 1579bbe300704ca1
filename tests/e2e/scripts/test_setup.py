"""Tests `grid.setup`, and the errors about what can't be sent. A few lines imitate each library."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.api.test_embedded import run as run_python
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, Peer, Run, runs, until
from tests.e2e.survival.jobs import grow

pytestmark = pytest.mark.slow

REGISTRY = """
import threading
names, local = [], threading.local()
def register(name): names.append(name)
def look_up(name):
    if name not in names:
        raise LookupError(f"unsupported kind {name}")
class Proxy:
    def __init__(self, inner): self.inner = inner
    def __getattr__(self, name): return getattr(self.inner, name)
class Bar:
    def __init__(self): self.out = Proxy([])
class Options(dict):
    __getattr__ = dict.__getitem__
"""


def python(folder: Path, text: str, **modules: str) -> tuple[list[str], str]:
    """Run a script with one worker, the library `registry` and these modules of its own."""
    (folder / "site-packages").mkdir()
    (folder / "site-packages/registry.py").write_text(REGISTRY)
    for name, source in modules.items():
        (folder / f"{name}.py").write_text(source)
    head = (
        "import grid, os, sys\nos.environ['GRID_SLOTS'] = '1'\n"
        "sys.path.insert(1, os.path.abspath('site-packages'))\nimport registry\n"
    )
    done = run_python(folder, head + text)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines(), done.stderr


ORDER = """
import functools, importlib.util, os, sqlite3, sys
import grid

@grid.setup
def hook():
    class Finder:
        def find_spec(self, name, path, target=None):
            return importlib.util.spec_from_loader(name, self) if name == "made" else None
        def create_module(self, spec): return None
        def exec_module(self, module):
            exec("import threading\\ncalls, local = [], threading.local()\\nclass Thing: pass", vars(module))
    sys.meta_path.append(Finder())
    print("hooked")

made = importlib.import_module("made")

class Point: pass

def note(word):
    made.calls.append(word)
    made.local.word, made.kind = word, Point

@grid.setup
def connect():
    global db, pid
    db, pid = sqlite3.connect(":memory:"), os.getpid()

def look(thing):
    assert type(thing) is made.Thing and made.kind is Point and pid == os.getpid()
    return " ".join([*made.calls, made.local.word, *db.execute("select 'db'").fetchone()])

assert grid.setup(first := functools.partial(note, "a")) is first
print(*set(grid.map(look, [made.Thing()] * 5)))
print(grid.submit(look, made.Thing()).result())
grid.setup(functools.partial(note, "b"))
print(grid.submit(look, made.Thing()).result())
try:
    grid.submit(os._exit, 1).result()
except grid.WorkerDied:
    print(*grid.submit(lambda: set(grid.map(look, [made.Thing()] * 3))).result())
with grid.Executor(2) as executor:
    print(*set(executor.map(look, [made.Thing()] * 3)))
"""


def test_each_worker_calls_each_setup_once_in_order_before_it_unpickles(run_on_one: Run) -> None:
    runs(run_on_one(ORDER), "hooked\n" + "a a db\n" * 2 + "a b b db\n" * 3)


SETTINGS = """
import logging, signal, threading
os.makedirs("sub")
class Handler(logging.NullHandler):
    def __init__(self):
        super().__init__()
        self.source = (n for n in ())

@grid.setup
def prepare():
    global table
    table = {"pid": os.getpid()}
    os.chdir("sub")
    os.environ.update(PID=str(os.getpid()), MODE="early")
    logging.root.addHandler(Handler())
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if "registry" not in globals():
        threading.Thread(target=threading.Event().wait).start()

def look(_=None):
    seen = [os.environ["PID"] == str(os.getpid()), os.environ["MODE"], len(logging.root.handlers)]
    seen += [os.path.basename(os.getcwd()), signal.getsignal(signal.SIGTERM).name]
    os.environ["MODE"] = "a task's"
    logging.root.removeHandler(logging.root.handlers[0])
    return *seen, table["pid"] == os.getpid()

print(*set(grid.map(look, range(3))), grid.submit(look).result(), sep="\\n")
os.environ["MODE"] = "late"
table["more"] = 1
print(grid.submit(look).result())
del os.environ["MODE"]
print(grid.submit(os.getenv, "MODE").result())
"""


@pytest.mark.parametrize("start", ["", "grid.submit(int).result()"], ids=["inherited", "sent"])
def test_a_workers_setup_lasts_until_the_script_changes_the_same_thing(
    tmp_path: Path, start: str
) -> None:
    early = "(True, 'early', 1, 'sub', 'SIG_IGN', True)"
    late = "(True, 'late', 1, 'sub', 'SIG_IGN', False)"
    assert python(tmp_path, start + SETTINGS) == ([early, early, late, "None"], "")


REPEATED = """
def plug():
    registry.register(os.environ["PLUGIN"])
def assign():
    registry.owner, registry.pool = os.getpid(), [(n for n in ())]
def load():
    global weights
    weights = bytearray(2_000_000)
def look():
    return *registry.names, registry.owner == os.getpid(), len(registry.pool), registry.level

if __name__ == "__main__":
    registry.owner = registry.level = 0
    %s
    grid.setup(assign)
    registry.level = 1
    for os.environ["PLUGIN"] in "ab":
        grid.setup(plug)
    print(grid.submit(look).result(), grid.submit(look).result())
    registry.owner = 0
    print(grid.submit(look).result())
    grid.setup(load)
    size = lambda: len(weights)
    print(*{grid.submit(size).result() for _ in range(5)})
"""


@pytest.mark.parametrize("start", ["", "grid.submit(int).result()"], ids=["inherited", "sent"])
def test_repeated_setups_attributes_of_libraries_and_large_globals(
    tmp_path: Path, start: str
) -> None:
    lines, err = python(tmp_path, REPEATED % start)
    own = "('a', 'b', True, 1, 1)"
    assert lines == [f"{own} {own}", "('a', 'b', False, 1, 1)", "2000000"]
    assert "Warning" not in err


HELPER = """
import grid, os, registry
@grid.setup
def prepare():
    registry.register("helper")
    os.environ["PID"] = str(os.getpid())
def names(_): return *registry.names, os.environ["PID"] == str(os.getpid())
def connect():
    global source
    source = (n for n in [os.getpid()])
"""
IMPORTED = """
import helper, joblib, dask
from registry import names
print(grid.submit(lambda: registry.names).result())
print(*set(grid.map(helper.names, range(3))))
grid.setup(helper.connect)
print(grid.submit(lambda: next(helper.source) == os.getpid()).result())
@grid.setup
def outer():
    grid.setup(lambda: registry.register("inner"))
    names.append(grid.submit(str, "asked").result())
with joblib.parallel_config(backend="grid"):
    print(*set(joblib.Parallel()(joblib.delayed(helper.names)(n) for n in range(2))))
print(dask.delayed(helper.names)(0).compute(scheduler=grid.dask))
def task():
    grid.setup(lambda: registry.register("task"))
    return registry.names[3:], grid.submit(lambda: registry.names[3:]).result()
print(grid.submit(task).result(), grid.submit(task).result())
"""


def test_setups_in_modules_setups_and_tasks_run_once(tmp_path: Path) -> None:
    all_names = "('helper', 'inner', 'asked', True)"
    assert python(tmp_path, IMPORTED, helper=HELPER) == (
        [
            "['helper']",
            "('helper', True)",
            "True",
            all_names,
            all_names,
            "(['task'], ['task']) (['task'], ['task'])",
        ],
        "",
    )


FAILING = """
def show(call):
    try:
        print(call())
    except Exception as error:
        print(type(error).__name__, error, *getattr(error, "__notes__", ()))

source = (n for n in ())
show(lambda: grid.setup(None))
show(lambda: grid.setup(lambda: print("not called", source)))
show(lambda: grid.setup(lambda: 1 / 0))
results = grid.map(abs, [-1])
script = os.getpid()

@grid.setup
def prepare():
    registry.register("once")
    if os.getpid() != script and not os.path.exists("mended"):
        raise KeyError("broken")

print(*results)
show(lambda: list(grid.map(abs, range(50))))
show(grid.submit(int).result)
open("mended", "w").close()
show(grid.submit(lambda: registry.names).result)
"""


def test_a_setup_that_fails_says_so_and_is_tried_again_in_a_new_worker(tmp_path: Path) -> None:
    lines, err = python(tmp_path, FAILING)
    assert lines[0].startswith("TypeError grid.setup needs a function, not NoneType")
    assert "can't be sent to workers: it uses the global source, a generator" in lines[1]
    assert lines[2:4] == ["ZeroDivisionError division by zero", "1"]
    failure = "KeyError 'broken' grid: this error comes from the set-up prepare, which"
    assert lines[4].startswith(failure)
    assert lines[5:] == [lines[4].replace("1:0, abs", "2:0, int"), "['once']"]
    assert "the map of abs began before this grid.setup" in err


UNSENDABLE = """
import types
bar, options = registry.Bar(), registry.Options()
box = types.SimpleNamespace(source=(n for n in ()))
class Picky:
    def __reduce__(self): return int, ("x",)
picky = Picky()
def work(x): return bar
def closing(inner): return lambda: inner
for call in (
    lambda: list(grid.map(work, [1])),
    lambda: grid.submit(closing(bar)).result(),
    lambda: grid.submit(dict, progress=bar).result(),
    lambda: grid.submit(registry.Bar).result(),
    lambda: grid.submit(lambda: picky).result(),
    lambda: grid.submit(lambda: box).result(),
    lambda: grid.submit(dict, where=box).result(),
    lambda: list(grid.map(id, [1, box])),
    lambda: grid.submit(lambda: {"rows": (n for n in ())}).result(),
):
    try:
        call()
    except Exception as error:
        print(type(error).__name__, error, *getattr(error, "__notes__", ()))
class Shapeless:
    shape = property(lambda self: self.data.shape)
shapeless = [Shapeless()]
print(grid.submit(len, options).result(), *grid.map(lambda each: 1, shapeless), len(shapeless))
"""


def test_an_object_that_cannot_be_sent_is_named(tmp_path: Path) -> None:
    lines, _ = python(tmp_path, UNSENDABLE)
    bar = "a registry.Bar, which can't be unpickled (RecursionError in a registry.Proxy)"
    said = [
        ("TypeError", f"work uses the global bar, {bar}: use bar only outside the task"),
        ("TypeError", f"uses inner from the enclosing function, {bar}"),
        ("TypeError", f"the task's input holds 'progress', {bar}"),
        ("UnpicklableResult", f"the task's result holds a value, {bar}"),
        ("ValueError", "uses the global picky"),
        ("TypeError", "box is a types.SimpleNamespace; use box only outside the task"),
        ("TypeError", "a task can't be given where.source, a generator"),
        ("TypeError", "a task can't be given items[1].source, a generator"),
        ("UnpicklableResult", "it holds result['rows'], a generator"),
        ("0 1 1", ""),
    ]
    for line, (kind, text) in zip(lines, said, strict=True):
        assert line.startswith(kind), line
        assert text in line


NOTEBOOK = """
import grid, os, sys
def cell(text): exec(compile(text, "<cell>", "exec"), globals())
def note(word): vars(sys).setdefault("words", []).append(word)
def words(): print(*grid.submit(lambda: sys.words).result())
kernel = os.getpid()
grid.setup(lambda: note("early"))
grid.connect()
cell("@grid.setup\\ndef prepare(): assert os.getpid() == kernel")
print(type(grid.submit(int).exception()).__name__)
for _ in range(3):
    cell("@grid.setup\\ndef prepare(): note('mended')")
words()
with open("late.py", "w") as file:
    file.write("import grid, sys\\ndef prepare(): sys.words.append('late')\\ngrid.setup(prepare)")
import late
words()
"""


def test_a_notebook_corrects_its_setup_by_running_the_cell_again(one: Peer) -> None:
    done = one._command([sys.executable, one.script(NOTEBOOK, "notebook.py")]).finish()
    runs(done, "AssertionError\nearly mended\nearly mended late\n")


TAKEOVER = f"""{GATE}
import grid, sys

@grid.setup
def prepare():
    sys.calls = getattr(sys, "calls", 0) + 1
    print("prepared")

first, seen = grid.resume((0, set()))
for day in range(first, 3):
    seen |= set(grid.map(lambda _: sys.calls, range(6)))
    print(day, flush=True)
    if day == 1:
        gate()
    grid.checkpoint((day + 1, seen))
print(seen)
"""


@pytest.mark.clocks("failures")
def test_setup_runs_once_in_each_worker_across_a_takeover(grid: Grid, tmp_path: Path) -> None:
    leader, *others = grow(grid, 3)
    gate = Gate(tmp_path / "gate")
    job = leader.detached(TAKEOVER, *gate.options)
    until(lambda: gate.seen(leader.id), "the script has saved a checkpoint")
    leader.kill()
    gate.open()
    assert others[0]("wait", job).status == 0
    assert others[0]("logs", job).out == "prepared\n0\n1\n2\n{1}\n"


def test_no_checkpoint_is_saved_that_would_skip_a_setup(tmp_path: Path) -> None:
    _, err = python(tmp_path, "grid.resume(0)\ngrid.setup(dict)\ngrid.checkpoint(1)")
    assert "saves nothing: a resumed script would skip the loop's grid.setup" in err
