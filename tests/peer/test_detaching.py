"""Tests whether a job moves to the other machine of two when its user stops watching it."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest
import trio

from grid.peer.commands.detaching import Detaching
from grid.protocol.job import JobOptions


@pytest.mark.parametrize(("verify", "stays"), [("", False), ("quorum:2", True)])
async def test_verified_job_is_not_handed_over_unannounced(verify, stays):
    run = Mock()
    run.spec.options = JobOptions(replicas=2, verify=verify)
    async with trio.open_nursery() as nursery:
        detaching = Detaching(Mock(nursery=nursery), Mock(), Mock(), Mock(), Mock())
        detaching._pair, detaching.detach = lambda job: (run, b"other"), AsyncMock()
        detaching.later(b"job")
    assert detaching.detach.await_args.kwargs.get("stays", False) == stays
