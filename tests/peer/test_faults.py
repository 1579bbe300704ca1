"""Tests that an internal error in a peer ends only the activity in which it happened."""

from __future__ import annotations

import logging

import pytest
import trio

from dht import supervision
from dht.supervision import Supervisor, contained


async def test_a_fault_in_one_task_leaves_the_others(caplog: pytest.LogCaptureFixture) -> None:
    done = trio.Event()

    async def fails() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            raise KeyError("x")

    async with trio.open_nursery() as nursery:
        supervisor = Supervisor(nursery)
        supervisor.start_soon(fails)
        await trio.testing.wait_all_tasks_blocked()
        supervisor.start_soon(trio.to_thread.run_sync, done.is_set)
        done.set()
    assert [record.levelno for record in caplog.records] == [logging.ERROR]
    assert "fails" in caplog.text
    assert "KeyError" in caplog.text


async def test_what_is_to_last_begins_anew(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun: list[float] = []

    async def lasts(limit: int) -> None:
        begun.append(trio.current_time())
        if len(begun) < limit:
            raise OSError("no luck")

    async with trio.open_nursery() as nursery:
        Supervisor(nursery).keep(lasts, 3)
    assert [round(at - begun[0], 3) for at in begun] == [
        0,
        supervision.AGAIN_S,
        2 * supervision.AGAIN_S,
    ]


async def test_cancellation_passes_whatever_else_happens() -> None:
    async def both() -> None:
        async with trio.open_nursery() as nursery:

            async def fails() -> None:
                try:
                    await trio.sleep_forever()
                finally:
                    raise ValueError("on the way out")

            nursery.start_soon(fails)
            await trio.sleep_forever()

    with trio.CancelScope() as scope:
        scope.cancel()
        with contained("it") as found:
            await both()
        pytest.fail("not reached")
    assert scope.cancelled_caught
    assert [str(error) for error in found] == ["on the way out"]
