"""Checks that the oracle knows every type of the standard library, and changes each for real."""

from __future__ import annotations

import fnmatch
import itertools
import subprocess
import sys
import types
from pathlib import Path

import cloudpickle
import pytest

from tests.e2e.scripts.oracle import exclusions, tables
from tests.e2e.scripts.oracle.library_types import NUMPY, PANDAS, STANDARD
from tests.e2e.scripts.oracle.programs import fill
from tests.e2e.scripts.oracle.references import HASHED, WEAK
from tests.e2e.scripts.oracle.runs import is_available

pytestmark = pytest.mark.slow

CHANGES_IN_A_PROGRAM_MAX = 8
"""A program has four rounds, and in each both the script and an import may change a table."""
LOSSY = "collections.Counter", "argparse.ArgumentParser"
"""Pickle drops a counter's attributes, and a parser's copy no longer recognizes `SUPPRESS`."""


@pytest.mark.skipif(
    sys.version_info[:2] > exclusions.NEWEST_PYTHON, reason="exclusions.py is for older Pythons"
)
def test_each_picklable_standard_type_is_drawn_or_excluded_for_a_reason() -> None:
    command = [sys.executable, "-IS", str(Path(__file__).with_name("census.py"))]
    census = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    found = [line.split() for line in census.splitlines()]
    assert any("decimal.Context" in names for names in found)
    known = [kind.name.partition("/")[0] for kind in [*STANDARD, *WEAK]] + exclusions.patterns()
    unknown = [names[0] for names in found if not any(fnmatch.filter(names, p) for p in known)]
    assert not unknown, f"add these to library_types.py or exclusions.py: {' '.join(unknown)}"


@pytest.mark.filterwarnings("ignore:Pickle, copy, and deepcopy support:DeprecationWarning")
@pytest.mark.parametrize(
    "kind", [*STANDARD, *NUMPY, *PANDAS, *HASHED, *WEAK], ids=lambda kind: kind.variable
)
def test_each_change_shows_in_what_a_task_reads(
    kind: tables.Kind, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not is_available(kind.needs):
        pytest.skip(f"needs {kind.needs}")
    module = types.ModuleType("drawn")
    monkeypatch.setitem(sys.modules, "drawn", module)
    names, numbers = vars(module), itertools.count(101)

    def run(template: str) -> None:
        exec(fill(template, T="TABLE", m="", i=0, v=next(numbers)), names)

    exec(f"{tables.HEADER}\nCOUNT = 4\n{kind.support}", names)
    read = eval(f"lambda table, i=0: {kind.read}", names)
    run(f"<T> = {kind.value}")
    for change in kind.changes * CHANGES_IN_A_PROGRAM_MAX:
        before = read(module.TABLE)
        assert read(module.TABLE) == before
        run(change)
        assert read(module.TABLE) != before, change
    if kind not in WEAK:
        copy = cloudpickle.loads(cloudpickle.dumps(module.TABLE))
        assert read(copy) == read(module.TABLE) or kind.name in LOSSY
