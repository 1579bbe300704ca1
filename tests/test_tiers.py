"""Tests which tests a command runs, in a small project that uses this project's plugins."""

import re
import subprocess
import sys

import pytest

from tests import PATIENCE_S, tiers
from tests.program import ROOT, shell

MIXED = """
import pytest
def test_new(): pass
@pytest.mark.slow
def test_long(): pass
@pytest.mark.full
def test_huge(): pass
"""
# The mark doesn't begin a line here, or `tiers.SLOW_FILE` would hide this file's quick tests.
ALL_SLOW = """
import os, pytest\npytestmark = pytest.mark.slow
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


def test_no_file_looks_slow_because_of_a_line_in_a_string():
    for file in ROOT.glob("tests/**/test_*.py"):
        text = file.read_text()
        if mark := tiers.SLOW_FILE.search(text):
            assert text.count('"""', 0, mark.start()) % 2 == 0, file
