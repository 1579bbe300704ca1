"""Maps a job's commands over the grid, counts their failures, and stops them if necessary.

This runs in the script of a batch job, such as `grid submit --each '*.txt' -- gzip {}`. The job's
plan (`plan.py`) has one line for each command. Its `Pace` says how many commands may run at once
(`--jobs`), and whether a failure stops the job (`--fail-fast`).

The base class `MapStage` implements `grid.map`. Its `results` calls `_take` for each batch of
results, unpickles the batch, and yields its values. We override `_take` to reorder the batches.

The problem: A failed command is an ordinary result, because an exception can't carry all of its
output and files. The leader never unpickles results, so only the script can tell that a command has
failed. An ordered map would show it the failure only after all earlier commands have ended.

The approach: The leader sends each result as soon as it has one (see `wire.CommandCounts`). The
script looks at it, and then holds it until its turn. Output and files thus keep the items' order.

For example, command 1 fails while command 0 is still running. The failure is counted at once, but
its output is shown after that of command 0. With `--fail-fast`, command 0 is cancelled instead, and
`_take` skips the gap.

- With `--jobs`, a command is sent only after another's result has been looked at. The leader and
  its successors therefore never have more commands than the limit, and none starts after a failure
  that stops the job.
- With `--fail-fast`, the job's output depends on the order in which results arrive. We then declare
  the stage as unordered, because the job's log records the order of arrival only for such stages. A
  replay, which is the script's rerun after a failover, thus gets the results in the same order.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterator
from functools import partial
from itertools import groupby
from typing import Final

from grid.api.call_types import Deadline
from grid.api.commands import plan, records, task
from grid.api.pickling import serialize
from grid.api.session.current import current
from grid.api.stages import feed
from grid.api.stages.map_stage import Arrived, MapStage
from grid.ipc import segment_format, wire
from grid.ipc.job_numbers import ARRAY_RUNS_MAX
from grid.ipc.units import STOP_S

TIMEOUT_GRACE_S: Final = 60.0
"""A task stops its command at the time limit by itself, so that the output up to then is kept. The
peer kills the task only this much later, which also leaves time to fetch the command's inputs.
Whatever the job's `--grace` adds to the usual `STOP_S` comes on top.
"""
RESUMABLE_GRACE_S: Final = 7200.0
"""The same for a resumable command, which also restores a snapshot and takes a last one."""
GRID_FAILED: Final = 125
"""The status of a command that the grid could not run to its end, as for lack of memory."""
HELD_BYTES_MAX: Final = 64 << 20
"""Results wait for their turn in memory up to this total size, and in files beyond it."""


class CommandStage(MapStage):
    """Runs the commands in the `lines` of a plan."""

    asks_for_inputs = True
    """Tells the base class that these tasks fetch their input files by name."""

    def __init__(self, settings: plan.Settings, pace: plan.Pace, lines: list[str]) -> None:
        self._fails_fast = pace.fails_fast
        self._total = len(lines)
        # `returned` counts the commands whose task has given a result, whatever its exit status.
        self._failures = self.returned = self._unfinished = 0
        self._is_stopped = False
        """True once a failure, or the end of the job, has cancelled the other commands."""
        self._permits = threading.Semaphore(pace.limit)
        """Under `--jobs`, sending a command takes one permit, and its result returns it."""
        self._early_results: dict[int, Arrived] = {}
        """The results that wait for their turn, by their first task."""
        # `_early_bytes` is the memory that those results take. `_next_position` is the position in
        # the plan of the result whose turn it is.
        self._early_bytes = self._next_position = 0
        self._positions: deque[int] = deque()
        """The position in the plan of each result that `outcomes` is about to yield."""
        grace_s = RESUMABLE_GRACE_S if current().setup.is_resumable else TIMEOUT_GRACE_S
        grace_s += current().setup.grace_s - STOP_S
        batch = plan.read_call(lines[0]).slurm if lines else ()
        may_requeue = batch and not current().setup.is_resumable
        runs_max = plan.REQUEUES_MAX + 1 if may_requeue else 1
        timeout_s = (settings.timeout_s + grace_s) * runs_max if settings.timeout_s else None
        is_listed = batch and settings.has_items and len(lines) <= ARRAY_RUNS_MAX
        self._statuses: list[int | None] = [None] * len(lines) if is_listed else []
        """The exit status of each run of a Slurm array that has ended."""
        options = wire.Options(task_timeout_s=timeout_s, pure=False)
        run = partial(task.run, settings)
        is_ordered = not pace.fails_fast
        # With `--in-place`, a command must not run twice, so `records.run` skips finished ones.
        if current().setup.keeps_records:
            run = partial(records.run, settings, pace.limit == 1)
        self._report()
        super().__init__(
            current(),
            run,
            (lines,),
            "run",
            is_ordered,
            options,
            segment_format.ONE,
            return_exceptions=True,
        )
        # `feed.start` sends the lines to the leader as the tasks' arguments. This generator blocks
        # before each line until a permit is free. A limit of 0 means that there is none.
        throttled_lines = (line for line in lines if self._permits.acquire())
        feed.start(self, (throttled_lines if pace.limit else lines,))

    def outcomes(self) -> Iterator[tuple[int, task.Result | Exception]]:
        """Yield the position and the outcome of each command that has ended, in order."""
        return ((self._positions.popleft(), result) for result in self.results())

    def add_failures(self, count: int) -> None:
        """Count results as failed, and stop all other commands if the job has `--fail-fast`.

        A `count` of 0 stops them too. It stands for a failure that the leader has counted itself.
        """
        self._failures += count
        if self._fails_fast:
            self._stop("a command has failed")
        self._report()

    def _stop(self, reason: str) -> None:
        self._is_stopped = True
        self.cancel(reason)
        # `cancel` has stored a CancelledError here, which would follow the last result.
        self.input_error = None

    def on_cancelled(self, lo: int, hi: int) -> None:
        # In a replay, an earlier leader may have stopped these commands already. Give them an empty
        # entry, which `_take` skips, so that we still reach the failure that stopped them.
        self._arrive(Arrived(lo, hi - lo))

    def _report(self) -> None:
        """Send the leader the counts to display. By itself, it would count no result as failed.

        `done_max` caps the number of successes, since results that arrive after a stop are ignored.
        """
        done_max = (
            self.returned if self._is_stopped else self._total - self._unfinished
        ) - self._failures
        current().send(wire.CommandCounts(self._total, self._failures, done_max, self._ranges()))

    def _ranges(self) -> tuple[tuple[int, int, int], ...]:
        """Return the value of `wire.CommandCounts.statuses`."""
        ranges = []
        end = 0
        for status, equal in groupby(self._statuses):
            start, end = end, end + len([*equal])
            if status is not None:
                ranges.append((start, end, status))
        return tuple(ranges)

    def _note_statuses(self, first: int, statuses: list[int | None]) -> None:
        if self._statuses:
            self._statuses[first : first + len(statuses)] = statuses

    def _take(self, deadline: Deadline) -> Arrived | None:
        """Return the next result in the order of the items, and hold those that arrive early.

        An `Arrived` is a batch: the results of `tasks` commands, from the position `lo` on. Return
        None if no result is left.
        """
        while self._next_position not in self._early_results and not self._is_stopped:
            if (arrived := super()._take(deadline)) is None:
                break
            # A real result is in memory, is in a file, or is an error. Skip cancelled commands.
            if arrived.body or arrived.path or arrived.error:
                self._hold(arrived)
            elif self.session.stop_order is not None:
                # The leader cancels the rest once it has sent the results of the stopped commands.
                self._stop("the job is being ended")
                self._report()
            if not self._is_stopped:
                self._permits.release(arrived.tasks)
        # After a stop, the commands that never ended leave gaps.
        while self._early_results and self._next_position not in self._early_results:
            self._next_position += 1
        if (arrived := self._early_results.pop(self._next_position, None)) is not None:
            self._early_bytes -= len(arrived.body)
            self._next_position += arrived.tasks
            self._positions += range(arrived.lo, self._next_position)
        return arrived

    def _hold(self, arrived: Arrived) -> None:
        """Count the failures among these results, and keep the results until their turn."""
        if arrived.error is not None:
            self._note_statuses(arrived.lo, [GRID_FAILED] * arrived.tasks)
            # The leader has counted this failure itself, but `--fail-fast` must still stop the job.
            self.add_failures(0)
        else:
            # The pickled results are in a file or in memory. The first `skip` aren't this batch's.
            data = serialize.map_file(arrived.path) if arrived.path else arrived.body
            results = serialize.load_results(data, arrived.skip, arrived.skip + arrived.tasks)
            all_statuses = [
                None if each.ended.is_unfinished else each.ended.status for each in results
            ]
            self._note_statuses(arrived.lo, all_statuses)
            statuses = [status for status in all_statuses if status is not None]
            self.returned += len(statuses)
            self._unfinished += arrived.tasks - len(statuses)
            failure_count = sum(status != 0 for status in statuses)
            # A shell that ends for idleness has a status too. The job's state tells the two apart.
            if failure_count and not self.session.setup.is_shell:
                self.add_failures(failure_count)
            elif self._unfinished or self._statuses:
                self._report()
            if arrived.body and self._early_bytes > HELD_BYTES_MAX:
                arrived = arrived._replace(body=b"", path=self.session.requests.spool([data]))
        self._early_results[arrived.lo] = arrived
        self._early_bytes += len(arrived.body)
