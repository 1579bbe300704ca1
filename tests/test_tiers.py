"""Tests that no test falls between the tiers, and that CI runs the tiers that it should."""

import json
import re
import subprocess
import sys

import pytest

from tests import PATIENCE_S
from tests.program import ROOT, shell
from tests.tiers import COSTS, DEFERRED, TIERS

COLLECT = """
import json, sys, pytest

marks = {}

class Plugin:
    def pytest_collection_finish(self, session):
        marks.update({item.nodeid: [mark.name for mark in item.iter_markers()] for item in session.items})

status = pytest.main(["--collect-only", "-qqq", "-n", "0", *sys.argv[1:]], [Plugin()])
print(json.dumps(marks))
sys.exit(status)
"""


def collect(*options):
    """Return the marks of each test that pytest selects with these options."""
    command = [sys.executable, "-c", COLLECT, *options]
    out = subprocess.check_output(command, cwd=ROOT, env=shell(), timeout=4 * PATIENCE_S)
    return json.loads(out.splitlines()[-1])


@pytest.mark.long
def test_the_tiers_together_contain_every_test_once():
    everything = collect("-m", "quick or not quick")
    assert [name for name, marks in everything.items() if len({*marks} & {*TIERS}) != 1] == []
    assert set(collect()) == {name for name, marks in everything.items() if "quick" in marks}
    files = {str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/test_*.py")}
    assert files == {name.partition("::")[0] for name in everything}
    functions = {name.partition("[")[0] for name in everything}
    assert DEFERRED - everything.keys() - functions == set()
    late = [name for name, marks in everything.items() if "journey" in marks and "slow" in marks]
    assert late == [], "measure the files of these journeys: pytest --record-costs FILE"


def test_ci_runs_the_whole_of_the_quick_and_the_slow_tier():
    script = (ROOT / ".ci" / "run").read_text()
    selections = re.findall(r'^"\$uv" run --quiet pytest "\$\{options\[@\]\}" ?(.*)$', script, re.M)
    assert selections == ["", "-m slow"]
    assert '.uv/oldest/bin:$PATH pytest "${options[@]}" -m journey --users-clocks' in script


def test_the_table_of_costs_names_only_files_that_exist():
    assert [file for file in COSTS if not (ROOT / file).is_file()] == []
