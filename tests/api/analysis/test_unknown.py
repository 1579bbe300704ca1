"""An object that can't be inspected fails no analysis, and never counts as pure or unchanged."""

import random
import types

import pytest

from grid.api.analysis import lost_updates
from grid.api.analysis.captures import Captures
from grid.api.analysis.guard import Guard
from grid.api.analysis.uses import uses_of
from grid.api.folders import outside_writes


def refuse(*_):
    raise RuntimeError("not initialized")


def imitation(**members):
    return type("function", (), {"__call__": abs, "__reduce__": lambda _: (int, ()), **members})()


def using(thing):
    values = {"__name__": "__main__", "thing": thing, "rng": random.Random(1)}
    return eval("lambda x: (thing, rng, x)[-1]", values)


KINDS = {
    "claims to be built in, as in Boost.Python": {"__class__": types.BuiltinFunctionType},
    "claims to be a function": {"__class__": types.FunctionType},
    "claims to be a module, as in cffi": {"__class__": types.ModuleType},
    "has no module": {"__module__": None},
    "refuses unknown attributes": {"__getattr__": refuse},
    "refuses to name its class": {"__class__": property(refuse)},
}


@pytest.mark.parametrize("kind", KINDS)
def test_call_runs_and_its_generator_is_still_reseeded(kind):
    function = using(imitation(**KINDS[kind]))
    states = lost_updates.watched(function)
    assert states[lost_updates.NAME][1] == ("rng",)
    assert Guard(function, states).around(function, 1)(7) == 7
    assert not Captures(function).closed


def test_failed_analysis_counts_as_unknown(monkeypatch, capsys):
    monkeypatch.setattr(outside_writes, "current", outside_writes.Outside())
    function = using(imitation(__class__=property(refuse)))
    assert not uses_of(function).is_complete
    assert Captures(function).changed(function)
    lost_updates.watched(function)
    assert "can't be inspected" in capsys.readouterr().err


def test_built_in_method_changes_with_its_collection():
    table = {}
    function = using(table.get)
    captures = Captures(function)
    assert not captures.changed(function)
    table[1] = 2
    assert captures.changed(function)
