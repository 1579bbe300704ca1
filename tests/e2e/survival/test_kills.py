"""Kills some or all peers of a running job, including its leader.

The job's result must be exact, and recorded results must not be computed again. Most scenarios
share five peers, which are all running when each scenario starts.
"""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest

from tests.e2e.grids import Grid, Peer
from tests.e2e.survival.jobs import PART, can_come_back, grow, printed, revive, steady, submit

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

COUNT = 3 * PART
"""One part runs before a single loss, one during it, and one after it."""
OUT = printed(COUNT)
SOON = ("--alone-after", "1s")
"""Options that make the surviving peers show output soon, without waiting for the dead peers."""


@pytest.fixture(scope="module")
def grown(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Peer]]:
    """Five peers."""
    with Grid(tmp_path_factory.mktemp("five")) as grid:
        peers = grow(grid, 5)
        can_come_back(peers)
        yield peers
        assert not any("Traceback" in peer.log.read_text() for peer in peers), "\n".join(
            p.log.read_text() for p in peers
        )


@pytest.fixture
def five(grown: list[Peer]) -> list[Peer]:
    """Five peers, all of them running."""
    revive(grown)
    return grown


@pytest.fixture
def three_mortals(grid: Grid) -> Iterator[list[Peer]]:
    """Three new peers, which are enough for a single loss."""
    peers = grow(grid, 3)
    yield peers
    logs = "\n".join(peer.log.read_text() for peer in peers)
    assert "Traceback" not in logs, logs


def test_submitter_dies_as_soon_as_submit_returned(five: list[Peer]) -> None:
    job = submit(five[0], five, steady(PART))
    job.kill(five[0])
    shown = job.ends(printed(PART), PART)
    assert shown["epoch"] > 1
    assert shown["leader"] != five[0].id
    assert not shown["recovered"]  # four of five are a majority


def test_submitter_dies_at_any_moment(three_mortals: list[Peer]) -> None:
    submitter = three_mortals[0]
    job = submit(submitter, three_mortals, steady(COUNT))
    job.goes_on()
    job.is_amid()
    job.kill(submitter)
    job.ends(OUT, COUNT)
    job.spares_finished_work()


def test_leader_dies_three_times_in_a_row(five: list[Peer]) -> None:
    count = 7 * PART
    job = submit(five[2], five, steady(count), *SOON)
    leaders = [five[2]]
    for _ in range(3):
        job.goes_on()
        job.is_amid()
        job.kill(leaders[-1])
        leaders.append(job.leader())
        assert not job.over
    job.ends(printed(count), count)
    assert len(set(leaders)) == 4
    job.spares_finished_work()


def test_all_but_one_die_one_after_another(five: list[Peer]) -> None:
    count = 9 * PART
    job = submit(five[0], five, steady(count), *SOON)
    for victim in random.sample(five, 4):
        job.goes_on()
        job.is_amid()
        job.kill(victim)
    assert len(job.witnesses) == 1
    shown = job.ends(printed(count), count)
    assert shown["leader"] == job.witnesses[0].id
    job.spares_finished_work()


def test_power_fails_everywhere_and_the_submitter_does_not_come_back(five: list[Peer]) -> None:
    job = submit(five[3], five, steady(COUNT))
    job.goes_on()
    job.is_amid()
    released = job.stdout(five[0])
    job.kill(*five)
    returning = [peer for peer in five if peer is not five[3]]
    random.shuffle(returning)
    for peer in returning:
        peer.start()
    shown = job.ends(OUT, COUNT)
    assert OUT.startswith(released)
    assert not shown["recovered"]
    job.spares_finished_work()


def test_leader_leaves(three_mortals: list[Peer]) -> None:
    submitter = three_mortals[0]
    job = submit(submitter, three_mortals, steady(COUNT))
    job.goes_on()
    job.is_amid()
    job.lose()
    submitter.end(lambda process: submitter("leave"))
    job.lose()
    assert submitter.process is not None
    assert submitter.process.returncode == 0
    shown = job.ends(OUT, COUNT)
    assert shown["epoch"] > 1
    assert shown["leader"] != submitter.id
    job.spares_finished_work()
