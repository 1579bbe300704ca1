"""Provides the fixture `run_on_one`."""

from __future__ import annotations

import sys

import pytest

from tests.e2e.grids import Peer, Run


@pytest.fixture(params=["python", "submit"])
def run_on_one(request: pytest.FixtureRequest, one: Peer) -> Run:
    """The cheaper form of the fixture `run`, for scripts whose tasks need no other machine."""
    if request.param == "submit":
        return one.job
    return lambda text: one._command([sys.executable, one.script(text)], GRID_SLOTS="1").finish()
