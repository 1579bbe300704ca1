"""Tests helpers that report tasks which they were not granted, or that pass tasks on.

A helper is a peer that runs tasks for a job's leader. A grant is its permission to run those tasks.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

import pytest
import trio
from blake3 import blake3
from msgspec.structs import replace

from dht.core.identity import BadSignature, Identity
from grid.ipc import wire
from grid.protocol import codec
from grid.protocol.errors import RefusedError
from grid.protocol.messages import (
    Claims,
    Completed,
    Drop,
    Give,
    GrantChain,
    Printed,
    Relay,
    RelayClosed,
)
from grid.protocol.signed import (
    COMPLETION_DOMAIN,
    GRANT_DOMAIN,
    Completion,
    Grant,
    ResultRange,
    SegmentRef,
    Signed,
    TaskFailure,
    sign,
)
from grid.scheduler.helpers.reclaim import Reclaimer
from grid.scheduler.tasks.granted import UNPROVEN_HEARTBEATS_MAX, Granted
from tests.doubles.fakes import DIGEST, FUNCTION, JOB, result_bytes
from tests.doubles.material import LEADER, OTHER, THIEF
from tests.doubles.team import IDENTITIES, Team


@pytest.fixture
async def team(tmp_path: Path, nursery: trio.Nursery) -> Team:
    """Return a team in which THIEF was granted the tasks [20, 40) of a 40-task stage."""
    made = Team(nursery, tmp_path, thieves=3)
    made.open()
    made.page(20, 20)
    await made.steal(made.thieves[0])
    await made.deliver()
    return made


def report(
    team: Team, who: Identity, *ranges: tuple[int, int], failed: tuple[int, ...] = ()
) -> list[tuple[int, int]]:
    """Deliver a report of results, and return the tasks that count as finished afterwards."""
    results = tuple(
        ResultRange(0, DIGEST, lo, hi, lo, result_bytes(lo, hi), b"", 1, 1) for lo, hi in ranges
    )
    failures = tuple(
        TaskFailure(0, DIGEST, task, "raised", "E", "", "", b"pickle", 1) for task in failed
    )
    team.helpers.handle(
        who.id, Completed(sign(Completion(JOB, 1, 1, results, failures), COMPLETION_DOMAIN, who))
    )
    return list(team.scheduler.ledger.stage(0).settled)


def grant(
    giver: Identity, to: Identity, lo: int, hi: int, stage: int = 0, epoch: int = 1
) -> Signed:
    segments = (SegmentRef(stage, lo, hi - lo, b"", 0),)
    return sign(Grant(JOB, epoch, to.id, 1, ((stage, lo, hi),), segments), GRANT_DOMAIN, giver)


async def test_results_and_failures_count_only_for_granted_tasks(team: Team) -> None:
    assert report(team, OTHER, (20, 40), failed=(25,)) == []
    assert report(team, THIEF, (0, 40), (19, 21), (30, 40), failed=(3, 20)) == [(20, 21), (30, 40)]


async def test_of_a_stage_that_is_claimed_twice_only_the_last_claim_is_read(team: Team) -> None:
    team.helpers.handle(THIEF.id, Claims(JOB, 1, ((0, ((9, 0),)), (0, ((20, 40),))), 1, 1))
    assert list(team.scheduler.claims.held(THIEF.id, 0)) == [(20, 40)]


async def test_claims_prints_calls_and_give_backs_count_only_for_granted_tasks(team: Team) -> None:
    for _ in range(UNPROVEN_HEARTBEATS_MAX):
        team.helpers.handle(THIEF.id, Claims(JOB, 1, ((0, ((0, 40),)),), 1, 1))
    assert list(team.scheduler.claims.held(THIEF.id, 0)) == [(20, 40)]
    assert [drop.ranges for drop in team.outgoing.take(Drop)] == [((0, ((0, 20),)),)]

    printed: list[int] = []
    team.scheduler.print_from = lambda peer, stage, task, fd, data: printed.append(task)
    team.helpers.handle(THIEF.id, Printed(JOB, ((0, 5, 1, b"no"), (0, 25, 1, b"yes"))))
    assert printed == [25]

    for who, task in ((OTHER, 25), (THIEF, 5), (THIEF, -1), (THIEF, 26)):
        for frame in (
            wire.Define(0, "f"),
            wire.Stage(
                0, 0, "f", ordered=True, options=wire.Options(), parent_stage=0, parent_index=task
            ),
        ):
            team.helpers.handle(who.id, Relay(JOB, task, codec.encode(frame), FUNCTION))
    assert [stage.parent for stage in team.scheduler.ledger.stages] == [None, (0, 26)]
    assert {closed.token for closed in team.outgoing.take(RelayClosed)} == {25, 5, -1}

    reclaimer = Reclaimer(
        team.scheduler, team.helpers.hints, 1, cast(Any, team.outgoing), cast(Any, None)
    )
    assert not reclaimer._take(OTHER.id, Give(grant(OTHER, LEADER, 20, 40), (), (), ()))


async def test_tasks_count_after_two_steals_between_helpers(team: Team) -> None:
    first, second, third = team.thieves
    await team.steal(second, first)
    # The leader never learns that the second helper held the tasks.
    second.outgoing.sent.clear()
    await team.steal(third, second)
    await team.deliver()
    ((_, lo, hi),) = third.runner.queue.ranges()
    assert report(team, IDENTITIES[2], (lo - 1, lo), (lo, hi)) == [(lo, hi)]


async def test_nobody_grants_what_it_was_not_granted(team: Team) -> None:
    team.helpers.handle(
        OTHER.id, GrantChain(JOB, (grant(OTHER, THIEF, 0, 40), grant(THIEF, OTHER, 0, 30)))
    )
    with pytest.raises(BadSignature):
        team.helpers.handle(
            OTHER.id, GrantChain(JOB, (replace(grant(OTHER, OTHER, 30, 40), key=THIEF.public),))
        )
    assert report(team, OTHER, (0, 20), (20, 30), (30, 40)) == [(20, 30)]


async def test_helper_runs_no_tasks_or_arguments_that_another_helper_made_up(team: Team) -> None:
    giver, taker, _ = team.thieves
    give = await giver.remote.steal(taker.id, taker.remote.ask(1))
    assert isinstance(give, Give)
    honest = codec.decode(give.grant.payload, Grant)
    forged = replace(honest, segments=(replace(honest.segments[0], blob=blake3(b"evil").digest()),))
    with pytest.raises(RefusedError, match="no leader has named"):
        await taker.remote.take(
            giver.id, replace(give, grant=sign(forged, GRANT_DOMAIN, THIEF), inline=(b"evil",))
        )
    with pytest.raises(RefusedError, match="was not granted"):
        await taker.remote.take(giver.id, replace(give, chain=(grant(THIEF, THIEF, 0, 40),)))
    assert not taker.runner.queue


def test_earlier_leader_grants_only_in_its_epoch_and_its_stages() -> None:
    granted = Granted(JOB, OTHER.id, recorded_stages=1)
    granted.leaders = [(LEADER.id, 1)]
    granted.show(
        THIEF.id,
        [
            grant(LEADER, THIEF, 0, 5),
            grant(LEADER, THIEF, 5, 9, epoch=2),
            grant(LEADER, THIEF, 0, 9, stage=1),
        ],
    )
    assert [granted.parts(THIEF.id, stage, 0, 9) for stage in (0, 1)] == [[(0, 5)], []]
