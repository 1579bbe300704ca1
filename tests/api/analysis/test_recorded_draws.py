"""Tests that a module's import draws the recorded values again, and that no others are recorded."""

from __future__ import annotations

import types
from importlib.machinery import SourceFileLoader

import pytest

from grid.api.analysis import drawn_values, recorded_draws


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Provide a function that imports a source, and returns its variables and the saved record."""

    def run(source, record=b"", used=None):
        saved = [record]
        draws = recorded_draws.Draws(record, saved.append)
        monkeypatch.setattr(recorded_draws, "current", draws)
        monkeypatch.setattr(drawn_values, "text_behind", lambda _: used or source)
        (tmp_path / "drawing.py").write_text(source)
        loader = recorded_draws.loader_for(SourceFileLoader("drawing", f"{tmp_path}/drawing.py"))
        module = types.ModuleType("drawing")
        exec(loader.get_code("drawing"), vars(module))
        draws.record([("drawing", "VALUE")])
        return module, saved[-1]

    return run


@pytest.mark.parametrize(
    "source",
    [
        "from time import time_ns\nVALUE = time_ns()  # The start.",
        "import uuid\nVALUE = [uuid.uuid4().hex for _ in range(3)], uuid.uuid4()",
        "import random\nVALUE = random.Random().sample(range(10**9), 3)",
        "import numpy as np\nVALUE = np.random.default_rng().permutation(99).tolist()",
        "import secrets\nVALUE = f'''run-{\n  secrets.token_hex(8)}'''",
        "import datetime as dt\nclass A:\n    day = dt.datetime.now(\n dt.UTC)\nVALUE = A.day",
    ],
)
def test_a_second_run_draws_the_recorded_values(run, source):
    first, record = run(source)
    second, same_record = run(source, record)
    assert (second.VALUE, same_record) == (first.VALUE, record)
    assert vars(second).keys() == vars(first).keys()
    assert run(source)[0].VALUE != first.VALUE


def test_a_key_that_no_call_uses_stays_out_of_the_record(run):
    source = "import secrets\nKEY = secrets.token_hex(16)\nVALUE = secrets.token_hex(4)"
    module, record = run(source, used="VALUE = secrets.token_hex(4)")
    assert module.VALUE.encode() in record
    assert module.KEY.encode() not in record


def test_functions_and_other_objects_draw_anew(run):
    source = """
import random, uuid
class Clock:
    def now(self): return self
VALUE = uuid.uuid4(), Clock().now(), random.SystemRandom()
def new(): return uuid.uuid4()
"""
    module, record = run(source)
    again, _ = run(source, record)
    assert type(again.VALUE[1]) is again.Clock
    assert again.new.__code__.co_names == ("uuid", "uuid4")
    assert again.VALUE[0] == module.VALUE[0]


def test_the_record_is_bounded(run):
    module, record = run("import uuid\nVALUE = [uuid.uuid4() for _ in range(5000)]")
    assert len(set(module.VALUE)) == 5000
    assert len(record) < 2 * recorded_draws.RECORD_BYTES_MAX
