"""Tests the grace period of a stopped command, with fake workers on a mock clock."""

from __future__ import annotations

from unittest import mock

import pytest
import trio

from grid.ipc import wire
from grid.worker import stopping
from grid.worker.runner import TaskRunner
from grid.worker.slots import Slots


class Stopped:
    """A command that ignores SIGTERM, and whose job asks for ten minutes."""

    def __init__(self) -> None:
        self.slots = Slots(mock.Mock(), 1)
        self.wanted_back = mock.Mock(return_value=None)
        self.slots.gpus = mock.Mock(wanted_back=self.wanted_back)
        self.worker = mock.Mock(bundles={1: None})

    async def run(self, event=lambda: None, at_s: float = 0) -> tuple[list[float], int]:
        """Stop it, call `event` at `at_s`, and return the orders' periods and the time to kill."""
        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            runner = mock.Mock(slots=self.slots, grace_s=600, is_resumable=False, _nursery=nursery)
            TaskRunner._stop_command(runner, self.worker, keeps_output=False)
            await trio.sleep(at_s)
            event()
        self.worker.end.assert_called_once()
        orders = [call.args[0] for call in self.worker.post.call_args_list]
        assert all(order == wire.Stop(False, order.grace_s) for order in orders)  # noqa: FBT003
        return [order.grace_s for order in orders], round(trio.current_time() - began_s)


async def test_job_gets_the_time_that_it_asks_for(autojump_clock) -> None:
    assert await Stopped().run() == ([600], 600)


@pytest.mark.parametrize("allowed_s", [None, 120])
async def test_rest_cuts_it_to_what_the_machine_allows(autojump_clock, allowed_s) -> None:
    command = Stopped()
    command.slots.grace_s = allowed_s or command.slots.grace_s
    command.slots.rest("paused")
    assert await command.run() == ([allowed_s or 30], allowed_s or 30)


async def test_rest_that_lets_tasks_finish_cuts_nothing(autojump_clock) -> None:
    command = Stopped()
    command.slots.rest("paused", lets_tasks_finish=True)
    assert await command.run() == ([600], 600)


@pytest.mark.parametrize(("at_s", "expected"), [(100, ([600, 30], 130)), (590, ([600], 600))])
async def test_rest_during_a_stop_only_ever_shortens_it(autojump_clock, at_s, expected) -> None:
    command = Stopped()
    assert await command.run(lambda: command.slots.rest("paused"), at_s) == expected


async def test_owner_takes_the_gpu_back_during_a_stop(autojump_clock) -> None:
    command = Stopped()

    def take_back() -> None:
        command.wanted_back.return_value = "GPU 0"

    assert await command.run(take_back, 100) == ([600, 30], 130)


async def test_borrowed_machine_keeps_its_limit(autojump_clock) -> None:
    command = Stopped()
    command.slots.grace_s, command.slots.closes_s = 600, trio.current_time()
    assert await command.run() == ([stopping.DEPARTURE_S], stopping.DEPARTURE_S)
