"""The tables in which a peer's parts declare their handlers and tasks."""

from functools import partial

import pytest
import trio

from dht.supervision import AGAIN_S, Supervisor
from grid.peer.policy.access import RULES
from grid.peer.wiring import Wiring
from grid.protocol import messages
from tests.security.lab import simulated


async def first(*arguments):
    pass


async def second(*arguments):
    pass


@pytest.mark.parametrize(
    ("method", "table", "key"),
    [
        ("message", "messages", messages.Poke),
        ("request", "requests", messages.Steal),
        ("command", "commands", "status"),
    ],
)
def test_a_second_handler_is_refused_and_the_error_names_both(method, table, key):
    wiring = Wiring()
    getattr(wiring, method)(key, first)
    with pytest.raises(ValueError, match=r"declared twice: by .*first.* and by .*second"):
        getattr(wiring, method)(key, second)
    assert getattr(wiring, table) == {key: first}


async def test_a_failed_task_starts_again_unless_it_is_declared_to_run_once(autojump_clock):
    wiring, runs = Wiring(), []

    async def fail(name):
        runs.append(name)
        raise RuntimeError(name)

    wiring.task(partial(fail, "kept"))
    wiring.task(partial(fail, "once"), restart=False)
    with trio.move_on_after(1.5 * AGAIN_S):
        async with trio.open_nursery() as nursery:
            wiring.start(Supervisor(nursery))
    assert sorted(runs) == ["kept", "kept", "once"]


@simulated
async def test_a_peer_handles_each_message_that_another_may_send(lab):
    router = (await lab.join()).peer.router
    assert {*router.messages, *router.requests, *router._wiring.streams} == set(RULES)
