"""Tests which tests a command runs, in a small project that uses this project's plugins."""

import random
import re
import subprocess
import sys

import pytest

from tests import PATIENCE_S, ci, tiers
from tests.program import ROOT, shell

MIXED = """
import pytest
def test_new(): pass
@pytest.mark.slow
def test_long(): pass
@pytest.mark.full
def test_huge(): pass
"""
ALL_SLOW = """
import os, pytest
pytestmark = pytest.mark.slow
def test_kill(): assert not os.path.exists("broken")
def test_tool(): pytest.skip("frobnicate is not on PATH")
"""


@pytest.fixture
def passes(tmp_path):
    """A function that runs pytest in the small project, and returns the tests that have passed."""
    (tmp_path / "tests/part").mkdir(parents=True)
    (tmp_path / "tests/part/test_mixed.py").write_text(MIXED)
    (tmp_path / "tests/part/test_real.py").write_text(ALL_SLOW)
    (tmp_path / "pytest.ini").write_text("[pytest]\ntestpaths = tests\n")

    def run(words):
        options = "-pxdist.plugin", "-ptests.tiers", "-ptests.ci", "-rp"
        done = subprocess.run(
            [sys.executable, "-P", "-m", "pytest", *options, *words.split()],
            cwd=tmp_path,
            env=shell(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1"),
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
        )
        assert not done.stderr
        return set(re.findall(r"^PASSED .*::test_(\w+)", done.stdout, re.MULTILINE))

    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("", {"new"}),
        ("tests", {"new"}),
        ("tests/part", {"new"}),
        ("tests/part/test_real.py", {"kill"}),
        ("tests/part/test_mixed.py", {"new", "long", "huge"}),
        ("tests/part/test_mixed.py::test_huge", {"huge"}),
        ("tests tests/part/test_real.py", {"new", "kill"}),
        ("-k kill", {"kill"}),
        ("-k mixed", {"new", "long"}),
        ("-m slow", {"long", "huge", "kill"}),
        ("-m slow --part 2/2", {"kill"}),
    ],
)
def test_marks_and_names_decide_what_runs(passes, words, expected):
    assert passes(words) == expected


@pytest.mark.slow
def test_slow_test_that_has_failed_is_repeated(passes, tmp_path):
    (tmp_path / "broken").touch()
    assert passes("-k kill") == set()
    (tmp_path / "broken").unlink()
    assert passes("--last-failed") == {"kill"}


@pytest.mark.slow
def test_skipped_tests_are_noted_with_their_reason(passes, tmp_path):
    passes("-m slow --share --omissions=notes")
    expected = "tests/part/test_real.py::test_tool: frobnicate is not on PATH\n"
    assert (tmp_path / "notes").read_text() == expected


def test_default_run_has_files_of_every_package():
    packages = ["cli", "dht", *(path.parent.name for path in ROOT.glob("grid/*/__init__.py"))]
    for package in packages:
        files = (ROOT / "tests" / package).rglob("test_*.py")
        assert not all(tiers.SLOW_FILE.search(file.read_text()) for file in files), package


FILES = {
    f"tests/{name}/test_{n}.py": ci.SHARE_S * (1 + n) / 400
    for name in ("peer", "data", "cli")
    for n in range(20)
}


def test_each_share_has_the_core_and_the_changed_files_and_all_others_get_a_turn():
    always = {"tests/cli/test_19.py", *(file for file in FILES if "/peer/" in file)}
    shares = [ci.share(FILES, str(n), ["tests/cli/test_19.py"]) for n in range(50)]
    assert set.intersection(*shares) == always
    assert set.union(*shares) == FILES.keys()
    assert all(sum(map(FILES.get, files)) <= ci.SHARE_S for files in shares)


def test_change_of_all_files_keeps_the_time_limit_and_prefers_the_latest():
    files = ci.share(FILES, "0", list(reversed(FILES)))
    assert ci.SHARE_S < sum(map(FILES.get, files)) <= ci.SHARE_S_MAX
    assert "tests/cli/test_19.py" in files


def test_fixed_part_leaves_room_for_any_other_file():
    durations = ci.durations_in(ROOT)
    assert all((ROOT / path).exists() for path in ci.FIXED)
    fixed_s = sum(durations.pop(file) for file in list(durations) if file.startswith(ci.FIXED))
    assert fixed_s + max(durations.values()) <= ci.SHARE_S


def test_the_parts_hold_each_file_once_and_take_about_as_long():
    files = {name: random.Random(name).uniform(0, 20) for name in FILES}
    parts = ci.divide(files, 6)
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
