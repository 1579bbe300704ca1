"""Tests which slow tests CI chooses for a change, and that its tables are complete."""

import json
import os
import random
import re
import shutil
import subprocess
from collections import Counter

import pytest

from tests import ci
from tests.program import ROOT

DURATIONS = ci.durations_in(ROOT)
FIXED = {file for file in DURATIONS if file.startswith(ci.FIXED)}
SOURCES = [f"{package}/changed.py" for package in ci.PACKAGES]
COMMIT = "git -c user.name=A -c user.email=a@example.org commit -q --allow-empty -m change"
FILES = {
    f"tests/{name}/test_{n}.py": ci.CHANGE_S * (1 + n) / 4000
    for name in ("peer", "large", "small", "other")
    for n in range(100 if name == "large" else 50)
}


def seconds(files, durations=DURATIONS):
    return sum(durations[file] for file in files)


def test_each_package_is_listed_and_each_listed_one_exists():
    patterns = "*/__init__.py", "grid/*/__init__.py", "grid/api/*/__init__.py"
    packages = {str(path.parent.relative_to(ROOT)) for p in patterns for path in ROOT.glob(p)}
    installed = {each for each in packages if each.startswith(("cli", "dht", "grid"))}
    assert installed - ci.PACKAGES.keys() == set(), "add these to tests/packages.toml"
    assert [each for each in ci.PACKAGES if not (ROOT / each / "__init__.py").exists()] == []


def test_each_end_to_end_test_belongs_to_a_package_and_each_pattern_matches():
    patterns = sorted({pattern for each in ci.PACKAGES.values() for pattern in each})
    assert [pattern for pattern in patterns if not ci.matching(DURATIONS, [pattern])] == []
    unlisted = {*ci.matching(DURATIONS, ["e2e/*"])} - {*ci.matching(DURATIONS, patterns)}
    assert unlisted == set(), "add these to tests/packages.toml"


def test_change_of_everything_keeps_the_time_limit_and_runs_the_first_tests_of_each_package():
    # The guess for a file without a recorded duration must not fail anything.
    recorded = json.loads(ci.DURATIONS.read_text())
    durations = {file: recorded.get(file, 0) for file in DURATIONS}
    files = ci.share(durations, "0", [*durations, *SOURCES])
    first = ci.matching(durations, [patterns[0] for patterns in ci.PACKAGES.values()])
    assert {*FIXED, *first} <= files
    limit_s = ci.CHANGE_S + ci.ROTATION_S
    assert seconds(files, durations) <= limit_s, "begin packages.toml's lists with shorter tests"


def test_new_files_without_durations_crowd_out_no_first_test_of_a_package():
    new = {f"tests/peer/test_new_{n}.py": ci.UNMEASURED_S for n in range(100)}
    first = ci.matching(DURATIONS, [patterns[0] for patterns in ci.PACKAGES.values()])
    assert {*new, *first} <= ci.share(DURATIONS | new, "0", SOURCES)


@pytest.mark.parametrize("package", ["grid/api/settings", "grid/api/pickling"])
def test_change_of_what_a_script_means_runs_its_oracle(package):
    oracle = ci.matching(DURATIONS, ["e2e/scripts/oracle/*"])
    others = [path for path in SOURCES if ci.package_of(path) != package]
    assert {*oracle} <= ci.share(DURATIONS, "0", [*others, f"{package}/deeper/changed.py"])


def test_fixed_files_exist_and_any_other_file_fits_into_the_rotation():
    assert all((ROOT / path).exists() for path in ci.FIXED)
    assert [file for file in DURATIONS.keys() - FIXED if DURATIONS[file] > ci.ROTATION_S] == []


@pytest.fixture
def two_packages(monkeypatch):
    """Two made-up packages, whose tests in `FILES` exceed the budget."""
    packages = {name: [f"{name}/test_0.py", f"{name}/*"] for name in ("large", "small")}
    monkeypatch.setattr(ci, "PACKAGES", packages)


@pytest.mark.slow
def test_changed_package_runs_all_its_tests_that_fit_and_all_others_get_a_turn(two_packages):
    changed = ["tests/other/test_9.py", "small/changed.py", "README.md"]
    shares = [ci.share(FILES, str(commit), changed) for commit in range(300)]
    always = ci.matching(FILES, ["peer/*", "small/*", "other/test_9.py"])
    assert set.intersection(*shares) == {*always}
    assert set.union(*shares) == FILES.keys()


def test_changed_packages_get_equal_time_however_many_tests_or_changes_they_have(
    two_packages, monkeypatch
):
    monkeypatch.setattr(ci, "ROTATION_S", 0)
    changed_tests = ci.matching(reversed(FILES), ["other/*"])
    changed = [*changed_tests, *(f"large/{n}.py" for n in range(99)), "small/changed.py"]
    files, spent_s = ci.share(FILES, "0", changed), Counter()
    for file in files:
        spent_s[file.split("/")[1]] += FILES[file]
    assert abs(spent_s["large"] - spent_s["small"]) <= max(FILES.values())
    assert spent_s["large"] + spent_s["small"] >= spent_s["other"]
    assert changed_tests[0] in files


def test_fresh_clone_sees_all_commits_of_a_long_landing_and_none_of_the_day_before(tmp_path):
    now_s = 1_800_000_000
    commits = [("old.py", now_s - 86_400)]
    commits += [(f"new{n}.py", now_s + 60 * n) for n in range(150)]
    stream = "".join(
        f"commit refs/heads/main\ncommitter A <a@example.org> {time_s} +0000\ndata 0\n"
        f"M 644 inline {name}\ndata 0\n"
        for name, time_s in commits
    )
    environment = os.environ | {"GIT_CONFIG_GLOBAL": os.devnull}
    for words in "init -q -b main origin", "-C origin fast-import --quiet", "clone -q origin clone":
        command = ["git", *words.split()]
        subprocess.run(command, cwd=tmp_path, env=environment, input=stream.encode(), check=True)
    (tmp_path / "clone/untracked.py").touch()
    expected = ["untracked.py", *(name for name, _ in reversed(commits[1:]))]
    assert ci.changed_files(tmp_path / "clone") == expected


def test_the_parts_hold_each_file_once_and_take_about_as_long():
    files = {name: random.Random(name).uniform(0, 20) for name in FILES}
    parts = ci.divide(files, 6)
    assert sorted(file for part in parts for file in part) == sorted(files)
    loads = [sum(map(files.get, part)) for part in parts]
    assert max(loads) - min(loads) < 20


def test_the_workflow_runs_all_that_everything_does_but_guests_and_measurements():
    script = (ROOT / ".ci" / "run").read_text()
    environments = re.search(r"^environments=\((.*)\)", script, re.M)[1].split()
    matrix = (ROOT / ".github/workflows/ci.yml").read_text().partition("parts:")[2]
    parts = matrix.partition("steps:")[0].replace("-", "").split()
    tests = [part for part in parts if part.startswith("tests:")]
    assert tests == [f"tests:{number}/{len(tests)}" for number in range(1, len(tests) + 1)]
    everything = re.search(r"^all=\((.*)\)", (ROOT / ".ci/everything").read_text(), re.M)[1].split()
    named = {part for part in everything if part.isalpha()} - {"guests", "compare", "benchmarks"}
    assert {*parts} - {*tests} == named >= {*environments}


@pytest.fixture
def release(tmp_path):
    """A repository with the real `.ci/everything`, whose parts do what files in `tmp_path` say."""
    root = tmp_path / "clone"
    for name in ".ci/everything", "tests/skips.py", "tests/skips.toml":
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, root / name)
    (root / ".gitignore").write_text(".uv\n")
    (root / ".ci/run").write_text(
        f"#!/bin/sh\nmkdir -p .uv; echo $1 >>{tmp_path}/ran\n"
        f"cat {tmp_path}/skips-$1 >.uv/omissions 2>/dev/null; test ! -e {tmp_path}/fails-$1\n"
    )
    (tmp_path / "id").write_text("#!/bin/sh\necho 0\n")
    for program in root / ".ci/run", tmp_path / "id":
        program.chmod(0o755)
    environment = os.environ | {
        "GIT_CONFIG_GLOBAL": os.devnull,
        "XDG_STATE_HOME": str(tmp_path / "state"),
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
    }

    def run(line):
        (tmp_path / "ran").write_text("")
        done = subprocess.run(
            line, shell=True, cwd=root, env=environment, text=True, capture_output=True
        )
        return done.returncode, (tmp_path / "ran").read_text().split(), done.stdout + done.stderr

    run(f"git init -q && git add . && {COMMIT}")
    return run


@pytest.mark.slow
def test_everything_goes_on_after_a_failure_and_repeats_only_what_has_not_passed(release, tmp_path):
    (tmp_path / "fails-readme").touch()
    (tmp_path / "skips-conda").write_text("tests/test_a.py::test_b: frob is not installed\n")
    status, ran, said = release(".ci/everything")
    assert (status, ran[0], ran[-1]) == (1, "checks", "benchmarks")
    assert "frob is not installed" in said
    assert release(".ci/everything")[:2] == (1, ["readme", "conda"])
    (tmp_path / "fails-readme").unlink()
    (tmp_path / "skips-conda").write_text("tests/test_a.py::test_b: it needs Python 3.15\n")
    assert release(".ci/everything")[:2] == (0, ["readme", "conda"])
    assert release(".ci/everything")[:2] == (0, [])
    assert release("git status --porcelain")[2] == ""


@pytest.mark.slow
def test_everything_notes_the_commit_of_each_part_and_forgets_a_pass_that_a_failure_follows(
    release, tmp_path
):
    release(".ci/everything checks readme")
    first = release("git rev-parse --short=9 HEAD")[2].strip()
    release(COMMIT)
    second = release("git rev-parse --short=9 HEAD")[2].strip()
    status, ran, said = release(".ci/everything readme")
    assert (status, ran) == (0, ["readme"])
    assert re.search(f"checks +passed on {first}.*\nreadme +passed on {second}", said)
    (tmp_path / "fails-readme").touch()
    assert re.search(f"readme +failed on {second}", release(".ci/everything readme")[2])
    assert release("touch new.py; .ci/everything")[:2] == (2, [])
