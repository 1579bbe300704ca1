"""Builds a `JobAnswers` without the other parts of a peer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dht.core.identity import PeerId
from grid.peer.job_registry import KnownJob
from grid.peer.jobs.job_answers import JobAnswers
from tests.doubles.registry import Registry


async def _absent(*arguments: object) -> Any:
    raise AssertionError(f"a part of the peer that this test lacks was called with {arguments}")


def answers_of(
    jobs: Registry,
    check_cancel: Callable[[KnownJob, PeerId, bool], None] = lambda run, by, force: None,
) -> JobAnswers:
    return JobAnswers(
        jobs.rows,
        check_cancel,
        refusing=lambda spec: [],
        for_owner=_absent,
        reusable=_absent,
        machines=_absent,
        why_stalled=_no_reasons,
        send_announcement=lambda peer, announcement: None,
        why_leaderless=lambda job: "",
        awaits_other_replicas=lambda job: False,
        wake=_absent,
        may_be_behind=lambda held: False,
        snapshot=_absent,
        awaited=lambda held: "",
        awaited_members=lambda held: "",
        insist=_absent,
    )


async def _no_reasons(run, for_progress):
    return []
