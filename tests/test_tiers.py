"""Tests that no test falls between the tiers, and that the selections keep their budgets."""

import json
import random
import re
import subprocess
import sys

import pytest

from tests import PATIENCE_S, budgets
from tests.costs import HEAVY, JOURNEY, PLAIN, Row, row_of
from tests.program import ROOT, shell
from tests.tiers import COSTS, QUICK, TIERS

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
    always = {name for name, marks in everything.items() if {"quick", "essential"} & {*marks}}
    cheapest = budgets.quick_rows(COSTS, budgets.ALWAYS_S)
    assert {name for name in everything if row_of(name, {*everything[name]}) in cheapest} <= always
    files = {str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/test_*.py")}
    assert files == {name.partition("::")[0] for name in everything}
    late = [name for name, marks in everything.items() if "journey" in marks and "slow" in marks]
    assert late == [], "measure the files of these journeys: pytest --record-costs FILE"


def test_the_quick_tier_is_within_its_budget():
    assert sum(COSTS[row] for row in QUICK) <= budgets.QUICK_S


def test_the_quick_tier_takes_the_journeys_first_and_then_the_cheapest_plain_tests():
    seconds = {
        (JOURNEY, "a"): 6,
        (PLAIN, "b"): 3,
        (PLAIN, "c"): 1,
        (PLAIN, "d"): 2,
        (HEAVY, "e"): 0,
    }
    costs = {Row("file", *key): cost for key, cost in seconds.items()}
    assert {row.function for row in budgets.quick_rows(costs, 10)} == {"a", "c", "d"}


FILES = {
    f"tests/{name}/test_{n}.py": 1.0 + n for name in ("peer", "data", "cli") for n in range(20)
}


def test_shares_keep_their_budget_and_reach_every_file_whatever_has_changed():
    shares = [budgets.share(FILES, 100, str(n), {"grid/peer/peer.py"}) for n in range(300)]
    assert all(80 < sum(map(FILES.get, files)) <= 100 for files in shares)
    assert set().union(*shares) == FILES.keys()
    assert budgets.share(FILES, 100, "0", {"grid/peer/peer.py"}) == shares[0]


@pytest.mark.parametrize("commit", range(20))
def test_a_share_prefers_changed_tests_and_changed_packages(commit):
    files = budgets.share(FILES, 100, str(commit), {"cli/main.py", "tests/cli/test_19.py"})
    assert "tests/cli/test_19.py" in files
    assert sum(FILES[file] for file in files if "/cli/" in file) > 50


def test_the_parts_hold_each_file_once_and_cost_about_the_same():
    files = {name: random.Random(name).uniform(0, 20) for name in FILES}
    parts = [[*budgets.in_part(files, part, 6)] for part in range(1, 7)]
    assert sorted(file for part in parts for file in part) == sorted(files)
    loads = [sum(map(files.get, part)) for part in parts]
    assert max(loads) - min(loads) < 20


def test_the_workflow_runs_all_that_everything_does_but_guests_and_benchmarks():
    script = (ROOT / ".ci" / "run").read_text()
    environments = re.search(r"^environments=\((.*)\)", script, re.M)[1].split()
    matrix = (ROOT / ".github/workflows/ci.yml").read_text().partition("parts:")[2]
    parts = matrix.partition("steps:")[0].replace("-", "").split()
    tests = [part for part in parts if part.startswith("tests:")]
    assert tests == [f"tests:{number}/{len(tests)}" for number in range(1, len(tests) + 1)]
    assert {*parts} - {*tests} == {"checks", "readme", "training", *environments}


def test_no_slow_file_is_too_costly_for_a_share():
    files = {row.file: 0.0 for row in COSTS}
    for row, seconds in COSTS.items():
        files[row.file] += seconds if row.kind in (PLAIN, HEAVY) else 0
    assert [file for file, seconds in files.items() if seconds > budgets.CI_S / 2] == []


def test_the_table_of_costs_names_only_files_that_exist():
    assert {row.file for row in COSTS if not (ROOT / row.file).is_file()} == set()
