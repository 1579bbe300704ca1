"""Tests that the clocks which `tests/clocks.py` names are the ones that the product reads."""

import json
import subprocess
import sys

import pytest

from tests import PATIENCE_S, clocks
from tests.program import STOP_CLOCKS, shell

pytestmark = pytest.mark.slow


REPORT = """
import json
from cli.display import progress
from grid.platform import priority
from grid.replication import repair
from grid.replication.raft import base
from grid.scheduler.replay import replayer
from grid.scheduler.tasks.speculation import Speculator
from grid.transport import link
from grid.worker.sharing import reservations
silences = base.ELECTION_S, repair.LOST_S, link.DEAD_S
print(json.dumps({
    "failures": min(silences) < tests.clocks.SILENCE_S,
    "order": replayer.QUIET_SWEEPS_MAX < tests.clocks.SILENCE_S,
    "speculation": Speculator.sweep.__module__ == Speculator.__module__,
    "lending": reservations.LEND_TO_TASKS_S < tests.clocks.NEVER_S,
    "priority": priority.lower.__module__ == priority.__name__,
    "progress": max(progress.LINE_INTERVAL_S, progress.LONG_S) < tests.clocks.NEVER_S,
}))
"""


def running_clocks():
    """Return the clocks that a peer of the current test would have."""
    command = [sys.executable, "-c", STOP_CLOCKS + REPORT, "join"]
    out = subprocess.check_output(command, env=shell(), timeout=PATIENCE_S)
    return {name for name, runs in json.loads(out).items() if runs}


def test_peer_has_no_clock_unless_the_users_clocks_are_asked_for(request):
    wanted = set(clocks.CLOCKS) if request.config.getoption("users_clocks") else set()
    assert running_clocks() == wanted


@pytest.mark.clocks("failures", "progress")
def test_mark_turns_its_clocks_on():
    assert running_clocks() == set(clocks.CLOCKS) - clocks.stopped >= {"failures", "progress"}
