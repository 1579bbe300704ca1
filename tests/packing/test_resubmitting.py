"""What packing remembers never makes a job stale, and a refusal doesn't wait for slow steps."""

import os
import random
import shutil
from pathlib import Path

import pytest

from grid.ipc.errors import PackError
from grid.packing import pack as packing
from grid.packing import path_literals, source_file
from grid.packing.packages.shipment import Shipment
from tests.packing.test_pack import desk, members, packed, refused, write

__all__ = ["desk"]

MODULES = "aa", "bb", "cc", "pk/__init__", "pk/aa", "vendor/aa", "vendor/dd", "csv"
DATA = "d1/x.txt", "d1/y.txt", "d2/x.txt", "x.txt"
LINES = (
    "import aa",
    "import bb",
    "import csv",
    "import pk.aa",
    "try: import dd\nexcept ImportError: pass",
    "import sys; sys.path.insert(0, 'vendor')",
    "open('d1' + '/x.txt')",
    "open('d2' + '/x.txt')",
    "import glob; glob.glob('d1/*.txt')",
    "import os; os.path.isdir('d2'); os.getenv('USER_SETTING')",
    "open('x.txt')",
    "broken(",
)


def edit(desk, rng):
    """Change, add or remove a file. A changed file keeps its size and its time."""
    name = rng.choice([*(f"{module}.py" for module in MODULES), *DATA])
    if rng.random() < 0.2:
        (desk / name).unlink(missing_ok=True)
        return
    weights = [*[5] * (len(LINES) - 1), 1]
    path = write(desk, name, "\n".join(rng.choices(LINES, weights, k=2)).ljust(200))
    os.utime(path, ns=(10**18, 10**18))


def outcome(desk, cache, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(cache))
    shutil.rmtree(desk.parent / "staging", ignore_errors=True)
    os.utime(script := desk / "job.py", ns=(10**18, 10**18))
    (desk.parent / "staging").mkdir()
    try:
        submission = packing.pack(script, [], {}, desk.parent / "staging")
    except PackError as error:
        return str(error)
    unsent = submission.unsent and Path(submission.unsent).read_text()
    return Path(submission.code).read_bytes(), submission.notes, unsent


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_random_edits_give_the_submission_that_an_empty_cache_gives(desk, monkeypatch, seed):
    # Every module is local or standard, so that no package is sought.
    monkeypatch.setattr(packing, "pack_packages", lambda *_, **__: Shipment("3.11"))
    monkeypatch.setenv("USER_SETTING", "1")
    rng = random.Random(seed)
    warm = desk.parent / "warm"
    write(desk, "job.py", "import aa, cc")
    packed_count = 0
    for step in range(60):
        edit(desk, rng)
        database = warm / "peergrid/hashes.sqlite"
        if rng.random() < 0.1 and database.exists():
            data = bytearray(database.read_bytes())
            for _ in range(200):
                data[rng.randrange(len(data))] ^= 0xFF
            database.write_bytes(data)
        expected = outcome(desk, desk.parent / f"cold{step}", monkeypatch)
        assert outcome(desk, warm, monkeypatch) == expected, step
        packed_count += not isinstance(expected, str)
    assert packed_count > 20


def test_only_changed_modules_are_parsed_until_peergrid_changes(desk, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(desk.parent / "cache"))
    parsed = []
    read = path_literals.read

    def counted(tree, path, finder):
        parsed.append(path.name)
        return read(tree, path, finder)

    monkeypatch.setattr(path_literals, "read", counted)

    def analysed():
        parsed.clear()
        packed(desk, "import aa, bb")
        return sorted(parsed)

    write(desk, "aa.py", "x = 1")
    write(desk, "bb.py", "open('x.txt')")
    assert analysed() == ["aa.py", "bb.py", "job.py"]
    assert analysed() == ["job.py"]
    write(desk, "aa.py", "x = 2")
    assert analysed() == ["aa.py", "job.py"]
    write(desk, "x.txt")
    assert analysed() == ["bb.py", "job.py"]
    monkeypatch.setattr(source_file, "_analysis_id", lambda: b"another release")
    assert analysed() == ["aa.py", "bb.py", "job.py"]


def test_a_variable_that_is_assigned_from_itself_is_followed_once(desk):
    write(desk, "a.txt")
    text = "names = ['a']\n" + "names = sorted(names)\n" * 30
    assert "a.txt" in members(packed(desk, text + "for name in names: open(name + '.txt')"))


def test_refusals_come_before_the_packages_are_chosen(desk, monkeypatch):
    monkeypatch.setattr(packing, "pack_packages", None)
    assert "no file matches" in str(refused(desk, "", files=["missing"]))
    assert "--verify can't" in str(refused(desk, "", cache=True, verify="quorum:2"))
