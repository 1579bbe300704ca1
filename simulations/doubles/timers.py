"""Cheaper forms of trio's timers, in which a simulation would otherwise spend much of its time.

trio builds every sleep from a cancel scope and an exception. A world sleeps once for each message
that it delivers. The forms here wake the same tasks at the same steps of trio's scheduler. They
rely on trio's private table of deadlines, so a test compares a world's trace with and without them.
"""

from __future__ import annotations

from math import inf
from typing import Any

import trio
from outcome import Value
from trio._core._run import GLOBAL_RUN_CONTEXT, TheIOManager  # type: ignore[attr-defined]


def _register(timer: Any, deadline_s: float) -> None:
    """Make trio call `timer._cancel` at `deadline_s`, and forget its previous deadline."""
    before_s = timer._registered_deadline
    if deadline_s != before_s:
        timer._registered_deadline = deadline_s
        deadlines = GLOBAL_RUN_CONTEXT.runner.deadlines
        if before_s != inf:
            deadlines.remove(before_s, timer)
        if deadline_s != inf:
            deadlines.add(deadline_s, timer)


class Alarm:
    """The sleep of one task, which other tasks can shorten or end."""

    __slots__ = ("_registered_deadline", "_task")

    def __init__(self) -> None:
        self._registered_deadline = inf
        self._task: trio.lowlevel.Task | None = None

    async def sleep_until(self, deadline_s: float) -> None:
        """Sleep until `deadline_s`, or until `wake` is called. This is always a checkpoint."""
        if deadline_s <= trio.current_time():
            await trio.lowlevel.checkpoint()
            return
        task = self._task = GLOBAL_RUN_CONTEXT.task
        _register(self, deadline_s)
        expired = await trio.lowlevel.wait_task_rescheduled(self._abort)
        # As in `trio.sleep`, a cancellation wins if it arrives before the task has run again.
        if expired and task._cancel_status.effectively_cancelled:
            raise trio.Cancelled._create(source="deadline")

    def advance(self, deadline_s: float) -> None:
        """End the current sleep, if there is one, no later than `deadline_s`."""
        if self._task is not None and deadline_s < self._registered_deadline:
            _register(self, deadline_s)

    def wake(self, expired: bool = False) -> None:
        """End the current sleep, if there is one."""
        if (task := self._task) is not None:
            self._abort(None)
            GLOBAL_RUN_CONTEXT.runner.reschedule(task, Value(expired))

    def _cancel(self, reason: object) -> None:
        self.wake(expired=True)

    def _abort(self, raise_cancel: object) -> trio.lowlevel.Abort:
        self._task = None
        _register(self, inf)
        return trio.lowlevel.Abort.SUCCEEDED


async def _sleep_until(deadline: float) -> None:
    await Alarm().sleep_until(deadline)


class _DeadlineUpdate:
    """Registers a cancel scope's deadline at the end of a block. trio uses a generator for this."""

    __slots__ = ("_scope",)

    def __init__(self, scope: Any) -> None:
        self._scope = scope

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        scope = self._scope
        over = scope._cancel_status is None or scope._cancel_called
        _register(scope, inf if over else scope._deadline)


_real_get_events = TheIOManager.get_events


def _get_events(manager: Any, timeout: float) -> Any:
    """Poll for I/O. If nothing can run, advance the clock without a further turn of trio's loop."""
    events = _real_get_events(manager, timeout)
    runner = GLOBAL_RUN_CONTEXT.runner
    if not (events or runner.runq or runner.waiting_for_idle):
        runner.clock._autojump()  # type: ignore[attr-defined]
    return events


SHORTCUTS: list[tuple[Any, str, Any]] = [
    (trio._timeouts, "sleep_until", _sleep_until),
    (trio.CancelScope, "_might_change_registered_deadline", lambda scope: _DeadlineUpdate(scope)),
    (TheIOManager, "get_events", _get_events),
]
"""The parts of trio that are replaced while a world runs on a `WorldClock`."""
