"""Tests the rule that says which releases may work on a job."""

import pytest
from msgspec.structs import replace

import grid
from grid.protocol import job_needs
from grid.protocol.job import BlobRef, JobKind, JobOptions, JobSpec
from grid.protocol.job_needs import NeedTable, can_help_older_leader, suffices
from grid.protocol.traits import Trait

BLOB = BlobRef(bytes(32), 1)
SPEC = JobSpec(
    nonce=bytes(16),
    grid=bytes(32),
    submitter=bytes(32),
    owner=bytes(20),
    name="job",
    script="job.py",
    argv=(),
    code=BLOB,
    python="3.12",
    seed=1,
    created_s=0.0,
    options=JobOptions(),
)


@pytest.mark.parametrize(
    ("release", "needs", "expected"),
    [
        ("0.15.0", ["release-0.15.0"], True),
        ("0.16.0", ["release-0.15.0"], True),
        ("0.100.0", ["release-0.99.0"], True),
        ("0.14.0", ["actors", "release-0.15.0"], False),
        ("0.15.0", ["release-0.16.0", "release-0.15.0"], False),
        ("", ["release-0.15.0"], False),
        ("0.14.0", ["keeping", "late-inputs"], True),
    ],
)
def test_a_machine_needs_at_least_the_release_of_the_job(release, needs, expected):
    assert suffices(release, needs) is expected


def test_a_release_is_raised_but_never_lowered():
    table = NeedTable()
    assert table.admits("0.14.0", SPEC)
    table.add(SPEC, [table.own_name])
    table.add(SPEC, ["release-0.1.0"])
    assert not table.admits("0.14.0", SPEC)
    assert table.admits(grid.__version__, SPEC)
    assert table.admits("0.14.0", replace(SPEC, nonce=b"x" * 16))


def test_only_traits_and_one_release_are_kept():
    table = NeedTable()
    for number in range(100):
        table.add(SPEC, [f"junk{number}", f"release-0.{number}.0", "actors"])
    assert table.of(SPEC) == (Trait.ACTORS, "release-0.99.0")


def test_a_job_that_is_looked_up_stays_in_a_full_table(monkeypatch):
    monkeypatch.setattr(job_needs, "JOBS_MAX", 2)
    table = NeedTable()
    table.add(SPEC, [Trait.ACTORS])
    for number in range(1, 5):
        table.add(replace(SPEC, nonce=bytes([number]) * 16), [Trait.FUTURES])
        assert table.of(SPEC) == (Trait.ACTORS,)


def test_an_older_leader_gets_help_with_all_but_queries_and_shells():
    helped = {kind for kind in JobKind if can_help_older_leader(replace(SPEC, kind=kind))}
    assert helped == {JobKind.SCRIPT, JobKind.SESSION, JobKind.COMMANDS}
    assert not can_help_older_leader(replace(SPEC, kind=JobKind.COMMANDS, needs=(Trait.SHELLS,)))
