"""Tests what `grid submit -d` tells the user while the job's files are being copied."""

from __future__ import annotations

import trio

from grid.storage.copies import CopyHolder
from tests.simulations.test_takeover import play


def test_detaching_ends_with_a_warning_if_the_leader_changes_before_the_files_are_copied(
    monkeypatch,
):
    released = trio.Event()
    answer_keep = CopyHolder.answer_keep

    async def answer_when_released(*arguments):
        await released.wait()
        await answer_keep(*arguments)

    monkeypatch.setattr(CopyHolder, "answer_keep", answer_when_released)

    async def resign_soon(laptop):
        await trio.sleep(3)
        (run,) = laptop.peer.jobs.led.values()
        run.replica.resign()

    async def plot(story, laptop, one, two):
        story.nursery.start_soon(resign_soon, laptop)
        with trio.fail_after(30):
            told = await story.detach()
        assert not told["can_close"]
        assert told["text"].startswith("leave this machine on")
        released.set()
        assert await story.finishes(one) != laptop.name

    play(plot, 3)
