"""Runs a few seeds of the oracle for unsent files. See `__init__.py` for longer runs."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.files.oracle.runs import UMASK
from tests.e2e.files.oracle.unsent import referee, runs
from tests.e2e.files.oracle.unsent.generator import KINDS, generate
from tests.e2e.files.oracle.unsent.operations import C_PROGRAM, PREFIXES
from tests.e2e.files.oracle.unsent.runs import SETUPS

pytestmark = pytest.mark.slow

SEEDS = {
    "sandbox": range(1, 19),
    "no-sandbox": range(19, 28),
    "sandbox-share": range(28, 37),
    "no-sandbox-share": range(45, 54),
}
"""Each set-up gets every kind of job. The seeds 52 and 53 have steps in R."""


@pytest.fixture
def _umask() -> Iterator[None]:
    umask = os.umask(UMASK)
    yield
    os.umask(umask)


def test_short_run_has_every_reader_and_in_each_setup_every_kind_of_job() -> None:
    text = "\n".join(str(generate(seed)) for seeds in SEEDS.values() for seed in seeds)
    assert all(prefix in text for prefix in (">>> ", f"./{C_PROGRAM} ", *PREFIXES.values()))
    for name in SETUPS:
        programs = [generate(seed) for seed in SEEDS[name]]
        assert {program.kind for program in programs} == set(KINDS)
        assert {bool(program.needs) for program in programs} == {False, True}


@pytest.mark.usefixtures("_umask")
@pytest.mark.parametrize("name", SETUPS)
def test_job_gives_the_result_at_home_or_names_the_unsent_file(name: str, tmp_path: Path) -> None:
    if why := SETUPS[name].why_unavailable():
        pytest.skip(why)
    readers = runs.available_readers()
    with runs.started(SETUPS[name], tmp_path / name) as runner:
        for seed in SEEDS[name]:
            program = generate(seed, readers)
            home, job = runner.run(program)
            if faults := referee.judge(program.needs, home, job):
                pytest.fail(runs.report(name, program, job, faults), pytrace=False)
