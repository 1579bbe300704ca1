"""Gives the simulator's shortcuts to the tests on trio's mock clock, in folders that import this.

The shortcuts change neither a result nor the order of tasks, as `test_worlds.py` checks. Work for
threads runs inline, or the clock would jump past deadlines for as long as a thread happens to take.
"""

import pytest
import trio

from simulations.doubles import signatures, sources, timers


@pytest.fixture(autouse=True)
def shortcuts(request: pytest.FixtureRequest) -> None:
    if "autojump_clock" in request.fixturenames:
        patch = request.getfixturevalue("monkeypatch")
        patch.setattr(trio.to_thread, "run_sync", sources.inline)
        for owner, name, value in (*signatures.SHORTCUTS, *timers.SHORTCUTS):
            # That one would advance the clock of a test that has turned its jumps off.
            if name != "get_events":
                patch.setattr(owner, name, value)
