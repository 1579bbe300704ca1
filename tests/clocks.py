"""Stops the product's clocks that would make a test's outcome depend on the machine's speed.

A peer acts by itself when something takes too long: it replaces a silent leader, gives up the
recorded order of a replay that stands still, starts a second copy of a late task, gives a slow
helper fewer tasks, lends the slot of a waiting script, and prints the progress of a slow job. On a
busy machine all of this happens to healthy jobs too. The real peers and commands of a test
therefore run without these clocks, unless the test asks for them with a mark:

    @pytest.mark.clocks("failures")
    def test_job_outlives_its_leader(grid): ...

The low priority of a peer's workers is stopped in the same way, although it is no clock. It leaves
them a tenth of a busy machine, so their tests would take ten times as long as all others. So
is the look for a user of the machine, because another test's terminal would make a peer with
`--when-idle` rest.

A grid keeps the clocks of the test that created it, so a module with a shared grid is marked as a
whole. `pytest --users-clocks` turns all clocks on for all tests. Outside the tests, as in the
benchmarks, all clocks run.

`tests.program.PROGRAM` calls `stop` before it imports the command line. The values that the product
derives from these limits thus follow them. This module imports nothing else, because every command
of every test pays for it.
"""

import importlib
import os

VARIABLE = "TEST_STOPPED_CLOCKS"
"""The environment variable that names the clocks to stop, separated by commas."""
SILENCE_S = 60.0
"""The silence after which a peer counts as failed. It is shorter than `tests.PATIENCE_S`, so a test
that forgot its mark is slow and does not hang.
"""
NEVER_S = float("inf")

CLOCKS = {
    "failures": {
        "grid.replication.raft.limits:ELECTION_S": SILENCE_S,
        "grid.protocol.limits:LEASE_HEARTBEATS": int(2 * SILENCE_S),
        "grid.transport.limits:DEAD_S": SILENCE_S,
        "grid.worker.in_place.lease:LEASE_S": SILENCE_S,
    },
    "order": {"grid.scheduler.replay.replayer:QUIET_SWEEPS_MAX": int(2 * SILENCE_S)},
    "speculation": {
        "grid.scheduler.tasks.speculation:Speculator.sweep": lambda *_: False,
        "grid.scheduler.helpers.forecast:Forecast.quotas": lambda *_: {},
    },
    "lending": {
        "grid.worker.sharing.reservations:LEND_TO_TASKS_S": NEVER_S,
        "grid.worker.sharing.reservations:LEND_TO_JOBS_S": NEVER_S,
    },
    "priority": {"grid.platform.priority:lower": lambda pid: True},
    "activity": {
        "grid.platform.activity:was_typed_at": lambda *_: False,
        "grid.platform.activity:has_active_desktop": lambda *_: False,
        "grid.platform.activity:is_on_battery": lambda: False,
    },
    "progress": {
        "cli.display.progress:LINE_INTERVAL_S": NEVER_S,
        "cli.display.progress:LONG_S": NEVER_S,
    },
}
"""For each clock, the names in the product and the values that stop it."""
PARTS = {
    "claims": {
        "grid.protocol.limits:LEASE_HEARTBEATS": int(2 * SILENCE_S),
        "grid.peer.takeover.late_claims:LEASE_S": SILENCE_S,
        "grid.peer.takeover.late_claims:CLAIMS_S": SILENCE_S,
    },
    "git": {"grid.packing.checkout:PATIENCE_S": SILENCE_S},
}
"""A test that needs elections can still stop "claims", by adding it to `Grid.stopped_clocks`. One
that needs Git's answers stops "git" in the same way.
"""

stopped = frozenset(filter(None, os.environ.get(VARIABLE, "").split(",")))
"""The clocks that are stopped in the current test. `tests/conftest.py` sets this, and a program
that a test starts gets it from its environment.
"""
stoppable: frozenset[str] = frozenset()
"""The clocks that are stopped in a test without a mark, and in the grids that all tests share."""


def variables(names: frozenset[str]) -> dict[str, str]:
    """Return the environment variables that make a command stop these clocks."""
    return {VARIABLE: ",".join(sorted(names))}


def stop(is_peer: bool) -> None:
    """Stop the clocks that this process's environment names.

    Other commands than `grid join` don't import the peer, and this function doesn't make them.
    Raises AttributeError if the product no longer has one of the names in `CLOCKS`.
    """
    for clock in sorted(stopped):
        for target, value in (CLOCKS | PARTS)[clock].items():
            module, _, path = target.partition(":")
            if module.startswith("grid.") and not is_peer and clock != "git":
                continue
            *owners, name = path.split(".")
            found = importlib.import_module(module)
            for owner in owners:
                found = getattr(found, owner)
            getattr(found, name)
            setattr(found, name, value)
