"""Tests a peer that finds damaged job folders when it starts.

The peer must start anyway, report the damage once, and ignore those folders afterwards.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path

import pytest

from grid.protocol import codec
from grid.protocol.job import FINISHED, Outcome, job_id
from grid.replication import aside
from tests.doubles.material import LEADER, signed_spec
from tests.doubles.registry import Registry

SIGNED = signed_spec()
JOB = job_id(SIGNED.payload)


def load(home: Path) -> Registry:
    """Load the jobs in `home`, as a starting peer does."""
    jobs = Registry(home / "jobs", LEADER.id)
    jobs.load()
    return jobs


def whole(folder: Path) -> None:
    folder.mkdir(parents=True)
    (folder / "spec").write_bytes(codec.encode(SIGNED))
    (folder / "outcome").write_bytes(codec.encode(Outcome(FINISHED, 0)))


DAMAGE: dict[str, Callable[[Path], object]] = {
    "garbage for a spec": lambda folder: (folder / "spec").write_bytes(b"\xff" * 100),
    "an empty spec": lambda folder: (folder / "spec").write_bytes(b""),
    "half an outcome": lambda folder: (folder / "outcome").write_bytes(b"\x93\xa8finished"),
    "another type for an outcome": lambda folder: (folder / "outcome").write_bytes(
        codec.encode([1, 2, 3])
    ),
}


@pytest.mark.parametrize("damage", DAMAGE)
async def test_a_damaged_job_is_set_aside_the_second_time(
    damage: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folder = tmp_path / "jobs" / JOB.hex()
    whole(folder)
    DAMAGE[damage](folder)
    files = {path.name: path.read_bytes() for path in folder.iterdir()}
    told = []
    for _ in range(3):
        caplog.clear()
        assert load(tmp_path).archived == {}
        told.append(
            [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
        )
    assert [len(lines) for lines in told] == [1, 2, 0]
    kept = tmp_path / "aside" / JOB.hex()
    assert str(kept) in told[1][1]
    assert {
        path.name: path.read_bytes() for path in kept.iterdir() if path.name != aside.FAILED
    } == files


@pytest.mark.parametrize("shown", [b"[]", b"{", b'{"leader": 5}', b"\xff", b"null"])
async def test_a_damaged_summary_costs_the_summary_only(shown: bytes, tmp_path: Path) -> None:
    whole(tmp_path / "jobs" / JOB.hex())
    (tmp_path / "jobs" / JOB.hex() / "shown.json").write_bytes(shown)
    jobs = load(tmp_path)
    assert jobs.rows.known()[JOB].state == FINISHED
    assert not (tmp_path / "aside").exists()


async def test_what_is_no_job_is_left_alone(tmp_path: Path) -> None:
    jobs = tmp_path / "jobs"
    whole(jobs / JOB.hex())
    (jobs / "a file").write_bytes(b"x")
    (jobs / "nowhere").symlink_to(tmp_path / "nothing")
    (jobs / "caf\udce9").mkdir()
    assert list(load(tmp_path).archived) == [JOB]
    assert (jobs / "a file").exists()
