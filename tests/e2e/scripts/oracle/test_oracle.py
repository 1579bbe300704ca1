"""Runs a seeded sample of the oracle. See `__init__.py` for longer runs."""

from __future__ import annotations

import contextlib
import zlib

import pytest

from tests.e2e.scripts.oracle.generator import COPIES
from tests.e2e.scripts.oracle.python_315 import PYTHON_315
from tests.e2e.scripts.oracle.runs import CURRENT, MODES, installed, is_available, run_serially
from tests.e2e.scripts.oracle.search import WARNED_SHARE_MAX, Search
from tests.e2e.scripts.oracle.seeds import generate

pytestmark = pytest.mark.slow

SEEDS = [*range(1, 65), 110, 165]
"""In 40 and 110, a look-up adds a key to a table that is keyed by another table's objects. In 165,
a `cached_property` changes a large table that can't be unpickled.
"""
NEVER_RIGHT = {
    *(1, 3, 4, 5, 10, 16, 19, 21, 23, 24, 25, 26, 27, 28, 30, 32),
    *(33, 35, 36, 37, 42, 44, 45, 46, 49, 50, 51, 54, 58, 59, 63),
}
"""The `SEEDS` that neither 0.11.0 nor 0.12.0 gets right. Only these may be told.

To find them, run the oracle with `--verbose --per-job 1`, one of those releases as `--bin`, and the
other as `--earlier`. They are the told and wrong ones without "but right on".
"""
PROGRAMS_CRC = 0xA5D911B8
"""The checksum of the programs for which `NEVER_RIGHT` was recorded."""
WIDE_SEEDS = [*range(201, 233), 528, 828]
"""Most of these have library types, hashed fields, weak references or relative imports. A call
reaches a differing value in 528 through a module that only tasks import, and in 828 by a default.
"""
NEW_SEEDS = [*range(233, 265, 4), 281, 409, 417, 669]
"""These need Python 3.15. In 281, 409 and 417, a class has a forward reference, which must not lead
to the script's other globals. In 669, a changed table holds a sentinel that has no name.
"""


def test_sample_has_the_programs_that_earlier_releases_were_tried_on() -> None:
    text = "".join(str(generate(seed)) for seed in SEEDS)
    assert zlib.crc32(text.encode()) == PROGRAMS_CRC, "record NEVER_RIGHT again"


def test_no_program_depends_on_the_side_effects_of_its_tasks() -> None:
    # A fork returns a copy of its result.
    programs = [generate(seed).without(["identity of a result"]) for seed in [*SEEDS, *WIDE_SEEDS]]
    programs = [each for each in programs if all(map(is_available, each.needs))]
    plain, forked = run_serially(programs), run_serially(programs, forks=True)
    assert plain.status == 0, plain.err
    assert forked.results == plain.results


def test_both_peers_run_tasks_of_a_program() -> None:
    with installed(CURRENT) as installation:
        run = installation.run([generate(2)], "peers")
        assert [count > 0 for count in installation.tasks_by_peer()] == [True, True], run.err


@pytest.mark.parametrize("mode", MODES)
def test_random_scripts_mean_the_same_as_in_a_serial_run(mode: str) -> None:
    right, warned = [], []
    programs = [generate(seed).without(COPIES) for seed in SEEDS]
    with (
        installed(CURRENT) as installation,
        contextlib.closing(Search(installation, mode).check(programs)) as results,
    ):
        for result in results:
            if result.judgement.differences:
                if result.verdict != "told" or result.program.seed not in NEVER_RIGHT:
                    pytest.fail(f"{result}\n{result.program}", pytrace=False)
            # Whether a large value gets a note about its cost depends on the machine's speed.
            elif not result.program.is_large:
                (warned if result.verdict == "warned" else right).append(str(result))
    assert len(warned) <= WARNED_SHARE_MAX * len(right + warned), "\n".join(warned)


def test_no_kind_of_value_differs_in_silence() -> None:
    programs = [generate(seed).without(COPIES) for seed in WIDE_SEEDS]
    programs = [each for each in programs if all(map(is_available, each.needs))]
    with installed(CURRENT) as installation:
        results = list(Search(installation, "python").check(programs))
    wrong = [str(result) for result in results if result.verdict == "wrong"]
    assert not wrong, "\n".join(wrong)


@pytest.mark.skipif(not is_available(PYTHON_315), reason="it needs Python 3.15")
@pytest.mark.parametrize("mode", MODES)
def test_new_types_and_annotations_mean_the_same_as_in_a_serial_run(mode: str) -> None:
    programs = [generate(seed).without(COPIES) for seed in NEW_SEEDS]
    programs = [each for each in programs if all(map(is_available, each.needs))]
    with installed(CURRENT) as installation:
        results = list(Search(installation, mode).check(programs))
    wrong = [str(result) for result in results if result.verdict == "wrong"]
    assert not wrong, "\n".join(wrong)
