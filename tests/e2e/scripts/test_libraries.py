"""Tests the changes that well-known libraries make to a process. A few lines imitate each
library.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.api.test_embedded import run

pytestmark = pytest.mark.slow


def script(folder: Path, start: str, text: str, **libraries: str) -> tuple[str, str]:
    """Run a script that can import these libraries; return its stdout and stderr."""
    (folder / "site-packages").mkdir()
    for name, source in libraries.items():
        (folder / f"site-packages/{name}.py").write_text(source)
    head = f"import grid, logging, os, sys, warnings\nos.environ['GRID_SLOTS'] = '1'\n{start}\n"
    done = run(folder, f"{head}sys.path.insert(1, os.path.abspath('site-packages'))\n{text}")
    assert done.returncode == 0, done.stderr
    return done.stdout, done.stderr


EARLY = """
import os, warnings
BACKEND = os.environ.get("BACKEND")
class Odd(Warning): pass
warnings.simplefilter("always", Odd)
"""
CHATTY = """
import logging, warnings
logging.getLogger("chatty").addHandler(logging.StreamHandler())
warnings.simplefilter("always", FutureWarning)
"""
TORCH = """
import os
def is_grad_enabled(): return not hasattr(os, "no_grad")
def set_grad_enabled(on): vars(os).pop("no_grad", None) if on else setattr(os, "no_grad", 1)
"""
IMPORTS = """
os.environ["BACKEND"] = "chosen"
import early, chatty, torch
warnings.simplefilter("ignore")
torch.set_grad_enabled(False)
print(*grid.submit(lambda: (early.BACKEND, len(logging.getLogger(chatty.__name__).handlers), warnings.filters[0][0])).result())
for next_time in (True, False, None):
    print(grid.submit(torch.is_grad_enabled).result())
    torch.set_grad_enabled(next_time)
"""


@pytest.fixture(scope="module", params=["", "grid.submit(int).result()"], ids=["inherited", "sent"])
def imported(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """The lines that `IMPORTS` prints if its settings precede or follow the first grid call.

    Workers inherit the settings that are made before that call. Later settings are sent to the
    workers, as all settings are under `grid submit`.
    """
    folder = tmp_path_factory.mktemp("imported")
    out, err = script(folder, request.param, IMPORTS, early=EARLY, chatty=CHATTY, torch=TORCH)
    assert err == ""
    return out.splitlines()


def test_libraries_are_imported_with_the_scripts_variables_and_set_nothing_up_twice(
    imported: list[str],
) -> None:
    assert imported[0] == "chosen 1 ignore"


def test_a_librarys_switch_is_as_it_was_at_each_call(imported: list[str]) -> None:
    assert imported[1:] == ["False", "True", "False"]


NUMBERS = """
import contextvars, types
made = []
def new():
    made.append(1)
    return types.SimpleNamespace(precision=53)
_context, _state, _registry = contextvars.ContextVar("context"), new(), {"": new()}
backends = types.SimpleNamespace(fast=new())
def get_context():
    if _context.get(None) is None:
        _context.set(types.SimpleNamespace(precision=53))
    return _context.get()
def state(): return _state
def get_registry(): return _registry.get("")
def get_connection(): return new()
class Config:
    _only = new()
    @classmethod
    def instance(cls): return cls._only
"""
ASSIGNMENTS = {
    "bignum.get_context().precision = bits": "bignum.get_context()",
    "from bignum import get_context as current; current().precision = bits": "bignum.get_context()",
    "context = bignum.get_context(); context.precision = bits": "bignum.get_context()",
    "setattr(bignum.state(), 'precision', bits)": "bignum.state()",
    "bignum.get_registry().precision = bits": "bignum.get_registry()",
    "from bignum import Config; Config.instance().precision = bits": "bignum.Config.instance()",
    "bignum.backends.fast.precision = bits": "bignum.backends.fast",
    "fast = bignum.backends.fast; fast.precision = bits": "bignum.backends.fast",
}


@pytest.mark.parametrize("assignment", ASSIGNMENTS)
def test_setting_behind_attributes_or_a_call_reaches_tasks(tmp_path: Path, assignment: str) -> None:
    text = f"""
import bignum
def seen(): return {ASSIGNMENTS[assignment]}.precision
def main():
    for bits in 100, 200, 53:
        {assignment}
        print(grid.submit(seen).result(), *grid.map(lambda _: seen(), [0]))
main()
"""
    assert script(tmp_path, "", text, bignum=NUMBERS) == ("100 100\n200 200\n53 53\n", "")


def test_call_that_may_make_an_object_is_not_repeated(tmp_path: Path) -> None:
    text = """
import bignum
bignum.made.clear()
connection = bignum.get_connection()
connection.precision = 1
bignum.new().precision = 2
print(grid.submit(lambda: connection.precision).result(), len(bignum.made))
"""
    out, err = script(tmp_path, "", text, bignum=NUMBERS)
    assert out == "1 2\n"
    assert err.count("tasks don't see") == 1
    assert "assigns to bignum.new().precision. If they need it, assign it in a function" in err


UNLOADABLE = """
made = sys.modules["made"] = type(sys)("made")
exec("import logging\\nclass Odd(Warning): pass\\nclass Handler(logging.NullHandler): pass", vars(made))
warnings.simplefilter("ignore", made.Odd)
logging.root.addHandler(made.Handler())
print(list(grid.map(logging.warning, "ab")))
"""


def test_a_handler_or_filter_that_workers_cannot_load_stops_no_task(tmp_path: Path) -> None:
    out, err = script(tmp_path, "", UNLOADABLE)
    assert out == "[None, None]\n"
    assert err.count("handler Handler, which can't be loaded: No module named 'made'") == 1


CAPTURED = """
import abc, math
class Model(abc.ABC):
    size = 3
print(grid.submit(lambda: Model().size).result())

from formulas import fit
print(grid.submit(lambda: fit("y ~ math.sqrt(4)")).result())

sinks = []
def log(): return len(sinks)
grid.submit(log).result()
sinks.append(open("log", "a"))
try:
    grid.submit(log)
except TypeError as error:
    print("sinks" in str(error))
"""
FORMULAS = "import sys\ndef fit(text): return eval(text[4:], sys._getframe(1).f_globals)"


def test_functions_may_use_abstract_classes_and_formulas_and_are_told_of_open_files(
    tmp_path: Path,
) -> None:
    assert script(tmp_path, "", CAPTURED, formulas=FORMULAS)[0] == "3\n2.0\nTrue\n"


NO_WORKER = """
import grid, logging
class Factory:
    def __reduce__(self): return int, ("no worker",)
logging.setLogRecordFactory(Factory())
grid.submit(int).result()
"""
NO_PYTHON = """
import grid
from grid.api.session import launch
origin = launch.origin()
launch.origin = lambda: origin | {"flags": ["-c", "raise SystemExit('no worker')"]}
grid.submit(int).result()
"""


@pytest.mark.parametrize("text", [NO_WORKER, NO_PYTHON], ids=["worker", "fork server"])
def test_the_script_is_told_why_workers_cannot_start(tmp_path: Path, text: str) -> None:
    done = run(tmp_path, text)
    last = done.stderr.splitlines()[-1]
    assert (done.returncode, done.stderr.count("Traceback")) == (1, 1), done.stderr
    assert "GridError" in last
    assert "no worker" in last
