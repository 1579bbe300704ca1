"""Runs the benchmarks with tiny sizes, to check that they work. No timing is asserted."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from benchmarks import everyday, ordinary
from benchmarks.limits import main as limits
from benchmarks.many_slots.program import main as many_slots
from benchmarks.rivals.program import main as rivals
from benchmarks.rivals.session import Failed, Session
from benchmarks.shapes import main as shapes
from tests import clocks

pytestmark = pytest.mark.slow


def run(folder: Path, *words: str) -> dict[str, Any]:
    """Run one round with small sizes, and return the measurements by row and engine."""
    path = folder / "found.json"
    rivals([*words, "--small", "--rounds", "1", "--json", str(path)])
    told = json.loads(path.read_text())
    assert told["disagreements"] == []
    assert {row["row"]: row["failures"] for row in told["rows"]} == {
        row["row"]: {} for row in told["rows"]
    }
    return {row["row"]: row["rounds"][0] for row in told["rows"]}


def test_engines_of_the_standard_library(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    corpus = tmp_path / "texts"
    corpus.mkdir()
    for i in range(20):
        (corpus / f"{i}.txt").write_text(f"one two two {i}\n" * 50)
    (corpus / "binary.txt").write_bytes(b"\xff\xfe")
    only = ["--only", "round_trip", "map", "eff_10ms", "words", "--corpus", str(corpus)]
    found = run(tmp_path, "--engines", "pool", "bare", "serial", *only)
    assert {row: sorted(engines) for row, engines in found.items()} == {
        "round_trip": ["pool"],
        "map": ["pool"],
        "eff_10ms": ["bare", "pool"],
        "words": ["pool", "serial"],
    }
    assert found["words"]["serial"]["check"].startswith("4000 22 two=2000 one=1000 ")
    assert found["map"]["pool"]["best"].startswith("chunksize")
    assert "grid / best of all" in capsys.readouterr().out


def test_ours_in_both_ways(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Another process starts the peers, and it rejects a measurement if the leader changes.
    monkeypatch.setenv(clocks.VARIABLE, clocks.variables(clocks.stopped)[clocks.VARIABLE])
    found = run(tmp_path, "--engines", "grid,embedded", "--only", "round_trip")
    assert sorted(found["round_trip"]) == ["embedded", "grid"]
    assert found["round_trip"]["grid"]["replicas"] == 3


def test_an_engine_that_breaks_is_told_and_ended() -> None:
    with Session("pool", 2) as session:
        assert "error" in session.ask("killed", "killed", {"seconds": 0.4, "task_s": 0.02}, 60.0)
        assert "unsupported" in session.ask(
            "peers", "many_workers", {"nodes": 2, "slots": 1, "seconds": 1, "task_s": 0.1}, 60.0
        )
    with pytest.raises(Failed, match="no result within"), Session("pool", 2) as session:
        session.ask("round_trip", "round_trip", {"count": 10**9, "budget_s": 1e6}, 0.2)


def test_limits_of_this_machine(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "limits.json"
    limits(["--only", "hashing", "disk", "--seconds", "0.02", "--json", str(path)])
    assert all(
        sample > 0
        for limit in json.loads(path.read_text())["limits"]
        for sample in limit["samples"]
    )
    assert "BLAKE3, 1 MiB" in capsys.readouterr().out


def test_work_of_some_shape(tmp_path: Path) -> None:
    path = tmp_path / "shapes.json"
    shapes(["--peers", "2", "--slots", "1", "--only", "nested", "--json", str(path)])
    found = json.loads(path.read_text())["shapes"]["nested"]
    assert 0 < found["efficiency"] <= 1
    # The terms are the warm-up tasks, the tasks that call `map`, and their subtasks.
    assert sum(found["peers"].values()) == 40 + 20 + 400


@pytest.mark.full
def test_many_slots(capsys: pytest.CaptureFixture[str]) -> None:
    sizes = ["--helpers", "1", "--slots", "2", "--seconds", "1", "--failures", "20"]
    many_slots([*sizes, "--rounds", "1", "--no-rivals"])
    rows = [line.split() for line in capsys.readouterr().out.splitlines()[1:]]
    assert [row[0] for row in rows] == ["sleep", "commands", "raise"]
    assert all(0 < float(row[2].rstrip("%")) <= 100 for row in rows[:2])


@pytest.mark.full
def test_ordinary_program(monkeypatch, capsys) -> None:
    program = "import multiprocessing, iniconfig\nif __name__ == '__main__': print(multiprocessing.Pool(2).map(abs, [-1]))"
    monkeypatch.setattr(ordinary, "PROGRAMS", {"tiny": program})
    ordinary.main(["--rounds", "1"])
    row = dict(
        zip(
            ordinary.COLUMNS,
            map(float, capsys.readouterr().out.splitlines()[-1].split()[1:]),
            strict=True,
        )
    )
    # Each figure is rounded to a hundredth.
    assert sum(row[phase] for phase in ordinary.PHASES) == pytest.approx(row["grid"], abs=0.04)


def test_everyday_work_prints_the_same_on_both_sides(capsys: pytest.CaptureFixture[str]) -> None:
    everyday.main(["tasks that write", "--rounds", "1", "--scale", "0.01"])
    assert "| submit: tasks that write | Pool | 5 |" in capsys.readouterr().out
