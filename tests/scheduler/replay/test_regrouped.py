"""A restarted script submits its calls in other segments, and with other bytes for equal values."""

from __future__ import annotations

import random
from typing import Any

import pytest
import trio

from grid.api.pickling.compare import same_items
from grid.ipc import wire
from grid.replication.state.events import Told
from grid.scheduler.replay.replayer import GRACE_S, QUIET_SWEEPS_MAX
from tests.scheduler.replay.test_replay import cut, done, fold, opened, segment
from tests.scheduler.replay.test_replayer import Job, Led, job
from tests.scheduler.test_scheduler import DIGEST, values

__all__ = ["job"]
COUNT = 12


def submit(led: Led, arguments: list[Any], cuts: list[int]) -> None:
    led.open(ordered=False)
    for lo, hi in zip([0, *cuts], [*cuts, len(arguments)], strict=True):
        data = segment(*arguments[lo:hi])
        led.producer.handle(wire.Page(0, lo, (hi - lo,), (len(data),)), data)


async def repeats(led: Led) -> tuple[set[int], str]:
    """Answer the comparisons as a script does. Return the queued tasks and the final notices."""
    await trio.sleep(GRACE_S * 1.5)
    for message, body in list(led.driver.got):
        if isinstance(message, wire.Compare):
            led.producer.handle(wire.Same(message.id, same_items(message, body)), b"")
    led.scheduler.replayer.end()
    queued = led.scheduler.runner.queue.ranges()
    told = b"".join(event.data for event in led.log.events if isinstance(event, Told))
    return {task for work in queued for task in range(work.lo, work.hi)}, told.decode()


@pytest.mark.parametrize("seed", range(12))
async def test_exactly_the_changed_calls_run_and_are_counted(
    job: Job, autojump_clock: Any, seed: int
) -> None:
    rng, text = random.Random(seed), "text" * 30
    changed = set(rng.sample(range(COUNT), rng.choice([0, 2, 5])))

    def run(led: Led, changed: set[int]) -> None:
        arguments = [
            (n, n in changed, text, rng.choice([text, "".join(list(text))])) for n in range(COUNT)
        ]
        submit(led, arguments, sorted(rng.sample(range(1, COUNT), rng.randrange(COUNT))))

    run(first := job.lead(), set())
    for task in range(COUNT):
        first.done(task, task + 1)
    run(second := job.next(first), changed)
    queued, told = await repeats(second)
    assert queued == changed
    if changed:
        assert f"{len(changed)} results from the earlier run could not be used" in told
    else:
        assert (told, second.driver.values()) == ("", values(0, COUNT))


@pytest.mark.parametrize(("before", "after"), [(1, 24), (24, 1)])
async def test_full_segment_is_split_into_its_calls_without_any_blob(
    job: Job, autojump_clock: Any, before: int, after: int
) -> None:
    arguments = [bytes([n]) * 3000 for n in range(24)]
    submit(first := job.lead(), arguments, list(range(before, 24, before)))
    for task in range(24):
        first.done(task, task + 1)
    submit(second := job.next(first), arguments, list(range(after, 24, after)))
    assert await repeats(second) == (set(), "")
    assert second.driver.values() == values(0, 24)


async def test_results_that_were_not_kept_run_again(job: Job, autojump_clock: Any) -> None:
    job.job_state = fold(opened(0, DIGEST), cut(0, 0, 2, segment(0, 1)), done(0, 0, 2, None))
    submit(led := job.lead(), [0, 1], [])
    assert await repeats(led) == ({0, 1}, "")


async def test_threads_that_swap_equal_calls_get_their_results_without_a_rerun(
    job: Job, autojump_clock: Any
) -> None:
    # Thread A called f(4) and then f(16). Thread B's own f(4) finished last.
    submit(first := job.lead(), [4, 4, 16], [1, 2])
    for task in 0, 2, 1:
        first.done(task, task + 1)
    # This time B comes first, so A's f(4) waits for the turn of f(16), which A has yet to call.
    submit(second := job.next(first), [4, 4], [1])
    await trio.sleep(GRACE_S * 1.5)
    for _ in range(1 + QUIET_SWEEPS_MAX):
        assert second.driver.results() == [(0, 1)]
        second.scheduler.sweep(trio.current_time())
    assert second.driver.values() == values(0, 2)
    data = segment(16)
    second.producer.handle(wire.Page(0, 2, (1,), (len(data),)), data)
    assert await repeats(second) == (set(), "")
    assert second.driver.values() == values(0, 3)
