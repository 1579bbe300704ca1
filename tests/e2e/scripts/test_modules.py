"""Tasks see the script's own modules as they are when the call is made."""

from __future__ import annotations

import pytest

from tests.e2e.grids import Peer, Run

pytestmark = pytest.mark.slow

SETTINGS = """
rate = 1
table = {"a": {"b": 1}}
large = [0] * 50_000
gone = True
class Config:
    level = 0
    tags = []
config = Config()
def double(x):
    return 2 * x
def current():
    return rate, table["a"]["b"], Config.level, Config.tags, config.speed, double(1), globals().get("gone"), globals().get("new")
"""
READER = """
from settings import config
def read():
    return config.speed
"""
CHANGES = """
import importlib, pathlib, sys
import settings, reader, version, grid

def by_global(x):
    return settings.rate, settings.table, settings.current(), reader.read(), version.number()

def by_import(x):
    import settings as mine
    from settings import Config
    return mine.rate, Config.level, mine.current()

def uses_large(x):
    return sum(settings.large)

class Later:
    def __init__(self, value):
        self.value = value
    def result(self):
        return self.value

def at_home(function, x):
    return Later(repr(function(x)))

def away(function, x):
    return grid.submit(lambda function, x: repr(function(x)), function, x)

results = [[], []]
settings.config.speed = 0
for step in range(5):
    if step:  # and once before anything was changed
        settings.rate = settings.table["a"]["b"] = settings.config.speed = settings.Config.level = step
    settings.large[step] = 1
    if step == 2:
        settings.double = lambda x: x * 100
        settings.new = [step]
        del settings.gone
    if step == 3:
        settings.rate = None
        settings.Config.tags.append("x")
        [future.result() for future in results[1]]  # who has not imported the file yet gets what is in it then
        pathlib.Path(version.__file__).write_text("def number():\\n    return 'the second one'\\n")
        importlib.reload(version)
    for way, found in zip((at_home, away), results):
        found += [way(by_global, 1), way(by_import, 1)]
    results[0] += [Later(repr(by_global(2))), Later(repr(uses_large(2)))]
    results[1] += [grid.submit(by_global, 2), grid.submit(uses_large, 2)]
home, away = [[future.result() for future in found] for found in results]
for here, there in zip(home, away):
    if here != (there if isinstance(there, str) else repr(there)):
        print("at home", here, "in a task", there)
print(len(home))
"""


def test_modules_are_as_the_script_has_them(run: Run, three: list[Peer]) -> None:
    for name, text in (
        ("settings", SETTINGS),
        ("reader", READER),
        ("version", "def number():\n    return 'first'\n"),
    ):
        (three[0].folder / f"{name}.py").write_text(text)
    done = run(CHANGES)
    assert (done.out, done.status) == ("20\n", 0), done.err


UNSENDABLE = """
import settings, grid
settings.rate = (x for x in ())
def work(x):
    return settings.rate
for _ in range(2):
    print(grid.submit(work, 1).result(), *grid.map(work, [1]))
"""


def test_what_cannot_be_sent_fails_the_call_that_uses_it(one: Peer) -> None:
    one.script("rate = 1\n", "settings.py")
    done = one.job(UNSENDABLE)
    assert (done.out, done.status) == ("", 1), done.err
    assert "GridError: tasks see settings.rate as it was when its module was imported" in done.err


PATHS = """
import os, pathlib, uuid
HERE = pathlib.Path(__file__).resolve().parent
DATA = {"train": os.path.join(HERE, "train"), "test": [HERE / "test"]}
START = os.getcwd()
DATABASE = f"sqlite:///{HERE}/runs.db"
RUN = uuid.uuid4().hex
def look(_):
    return len([HERE, DATA, START, DATABASE]), RUN
"""


def test_paths_are_each_machines_own_and_a_drawn_value_is_the_scripts(
    run: Run, three: list[Peer]
) -> None:
    three[0].script(PATHS, "places.py")
    done = run(
        "import grid, places\nprint({*grid.map(places.look, range(60))} == {(4, places.RUN)})"
    )
    assert (done.out, done.status) == ("True\n", 0), done.err
    assert "another value" not in done.err


def test_a_module_that_only_tasks_import_gets_the_drawn_value(one: Peer) -> None:
    naming = """
import dataclasses, uuid
@dataclasses.dataclass
class Run:
    name: str = dataclasses.field(default_factory=lambda: uuid.uuid4().hex)
RUN = Run()
def run(): return RUN.name
"""
    one.script(naming, "naming.py")
    one.script("from naming import run\ndef name(): return run()\n", "later.py")
    script = """
import grid, naming
def work():
    import later
    return later.name()
print(grid.submit(work).result() == naming.RUN.name)
"""
    done = one.job(script)
    assert (done.out, done.status) == ("True\n", 0), done.err


def test_a_caught_failure_for_a_differing_value_fails_the_job(one: Peer) -> None:
    one.script("import os\nSALT = int(open('/dev/urandom', 'rb').read(8).hex(), 16)\n", "salt.py")
    script = """
import grid, salt
print(type(grid.submit(lambda: salt.SALT).exception()).__name__)
"""
    done = one.job(script)
    assert (done.out, done.status) == ("GridError\n", 120), done.err
    assert done.err.count("salt.SALT has another value in tasks") == 1
