"""Gives the simulator's shortcuts to the tests on trio's mock clock, in folders that import this.

The shortcuts change neither a result nor the order of tasks, as `test_worlds.py` checks.
"""

import pytest

from simulations.doubles import signatures, timers


@pytest.fixture(autouse=True)
def shortcuts(request: pytest.FixtureRequest) -> None:
    if "autojump_clock" in request.fixturenames:
        patch = request.getfixturevalue("monkeypatch")
        for owner, name, value in (*signatures.SHORTCUTS, *timers.SHORTCUTS):
            # That one would advance the clock of a test that has turned its jumps off.
            if name != "get_events":
                patch.setattr(owner, name, value)
