"""Imitations of RDKit's functions, and of its setting for pickles, reach another process."""

import pickle
import sys
import types

from grid.api.pickling.pickler import cloud_dumps
from grid.api.settings.switches import SWITCHES


def test_functions_and_methods_travel_by_name(monkeypatch):
    members = {"__module__": "Boost.Python", "__call__": abs, "__reduce__": None}
    kind = type("function", (), {"__class__": types.BuiltinFunctionType, **members})
    function, method = kind(), kind()
    function.__name__ = method.__name__ = "parse"
    module = types.ModuleType("boosted")
    module.__file__, module.parse = f"{sys.prefix}/lib/site-packages/boosted.so", function
    module.Mol = type("Mol", (), {"__module__": "boosted", "parse": method})
    monkeypatch.setitem(sys.modules, "boosted", module)
    assert pickle.loads(cloud_dumps([function, method])) == [function, method]


def test_setting_is_applied_and_undone(monkeypatch):
    flags = [65535]
    chem = types.ModuleType("rdkit.Chem")
    chem.GetDefaultPickleProperties = lambda: flags[-1]
    chem.SetDefaultPickleProperties = flags.append
    monkeypatch.setitem(sys.modules, "rdkit.Chem", chem)
    sent = SWITCHES.read()
    flags[:] = [0]
    SWITCHES.apply(sent)
    SWITCHES.apply({})
    assert flags == [0, 65535, 0]
