"""Tests the read hints for the input files that a task's arguments name."""

from __future__ import annotations

from pathlib import Path

import pytest

from grid.api import files
from grid.api.stages import input_reads
from grid.api.stages.input_reads import InputReads

LARGE = 40 << 20
ROWS = [
    ("scans/a.bin", LARGE, "a"),
    ("scans/b.bin", LARGE, "b"),
    ("scans-old/1.txt", 100, "small"),
    ("scans-old/2.txt", 200, "small"),
]
A, B = (7, "a", LARGE, True, ()), (7, "b", LARGE, True, ())


@pytest.fixture
def reads(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(files, "_manifest", lambda session: ROWS)
    monkeypatch.setattr(files, "script_folder", lambda: str(Path.cwd()))
    return InputReads(object())


@pytest.mark.parametrize(
    ("arguments", "hints"),
    [
        ("scans/a.bin", [A]),
        (Path("./scans/../scans/b.bin"), [B]),
        ((3, {"pair": ["scans/a.bin", Path("scans/b.bin")]}), [A, B]),
        ("scans", [A, B]),
        ("scans-old", [(7, "small", 300, False, ())]),
        (("scans/a", "", "\0", b"scans/a.bin", 5), []),
    ],
)
def test_paths_in_the_arguments_become_hints(reads, arguments, hints):
    assert reads.of(7, arguments) == hints


def test_a_small_file_that_all_tasks_share_places_only_the_first(reads):
    assert reads.of(7, ("scans-old/1.txt", "scans/a.bin")) == [(7, "small", 100, False, ()), A]
    assert reads.of(7, ("scans-old/1.txt", "scans/b.bin")) == [B]


def test_small_inputs_get_no_hints(reads, monkeypatch):
    monkeypatch.setattr(input_reads, "SMALL_INPUTS_BYTES_MAX", 3 * LARGE)
    assert reads.of(7, "scans/a.bin") == []
