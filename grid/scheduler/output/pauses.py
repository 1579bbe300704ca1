"""Handles a job whose machines run out of room for output files, on the job's leader.

Each machine decides for itself when to stop starting tasks (`grid.worker.room`), and a helper says
so in its heartbeats. The leader then does two things:

- It frees the tasks' files that the job has since removed or overwritten. They are kept while there
  is room, because a replay or a queued task may still read them. If that happens after all, the
  script restarts and their tasks run again (`grid.scheduler.lost_blobs`).
- If no machine is left to run tasks, it tells the user that the job is paused.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from dht.ticks import next_tick
from grid.ipc import wire
from grid.protocol.errors import PeerError
from grid.scheduler.extension import Extension, Run
from grid.scheduler.output.output_files import blobs_by_name
from grid.storage import trees
from grid.worker.room import NO_ROOM

if TYPE_CHECKING:
    from pathlib import Path

    from grid.ipc.answers.jobs import Description
    from grid.scheduler.helpers.helpers import Helpers
    from grid.worker.workspace import Workspace

WHY: Final = "its machines have no room for more output files"
PAUSED: Final = (
    f"the job is paused, because {WHY}. Its finished work is kept, and it continues when there is "
    "room: free some disk space, remove old jobs with `grid forget JOB`, or add a machine"
)
CHECK_S: Final = 1.0
"""The interval between checks for a shortage."""
SLEEP_PER_SEARCH: Final = 10
"""After a search of the script's folder, the next check waits this multiple of its duration."""
NOTICE_S: Final = 60.0
"""A job that pauses again and again says so at most once in this time."""
ARRIVALS_MAX: Final = 1 << 16
"""This many of the latest files can be freed early. The others stay until the job ends."""
NAME_CHARS_MAX: Final = 1024


def is_paused(helpers: Helpers) -> bool:
    """Return True if tasks are waiting, and all machines that could run them lack disk space."""
    runner = helpers.scheduler.runner
    # A helper has a reason only if it can't run the job's tasks.
    reasons = [helpers.reasons.get(peer) for peer in helpers.machines]
    lacks_room = runner.room.is_short if runner.slots.working else NO_ROOM in reasons
    return lacks_room and all(reasons) and not helpers.scheduler.is_idle


class Pauses(Extension):
    """Watches the room of one job. `root` returns the script's own copy of the job's folder."""

    def __init__(
        self, run: Run, helpers: Helpers, place: Workspace, root: Callable[[], Path]
    ) -> None:
        self._run = run
        self._helpers = helpers
        self._place = place
        self._root = root
        self._delivered_files: deque[tuple[str, bytes]] = deque(maxlen=ARRIVALS_MAX)
        """The name and blob of each large file that a task has delivered to the script's folder."""
        self._is_script_running = True
        self.tasks = (self._watch,)
        self.requests = {wire.Arrived: self._note_delivery}

    async def _note_delivery(self, post: object, message: wire.Arrived, body: bytes) -> None:
        self._delivered_files.append((message.name[:NAME_CHARS_MAX], message.blob[:32]))

    def script_ended(self, is_clean: bool) -> None:
        # The files are about to be moved out of the folder, and must not be taken for removed ones.
        self._is_script_running = False

    def describe(self, known: Description) -> None:
        if is_paused(self._helpers):
            known.paused = WHY

    async def _watch(self) -> None:
        """Free removed files while a machine lacks room, and tell the user if the job pauses."""
        helpers = self._helpers
        room = self._place.runner.room
        is_pause_reported = False
        quiet_until_s = 0.0
        extra_sleep_s = 0.0
        while True:
            await trio.sleep(extra_sleep_s)
            await next_tick(CHECK_S)
            began_s = trio.current_time()
            if self._delivered_files and (room.is_short or NO_ROOM in helpers.reasons.values()):
                # These errors are expected, because the script is changing the folder meanwhile.
                with suppress(OSError, PeerError, trees.TooDeepError):
                    await self._free_removed_files()
            extra_sleep_s = SLEEP_PER_SEARCH * (trio.current_time() - began_s)
            room.look()
            if not is_paused(helpers):
                is_pause_reported = False
            elif not is_pause_reported and began_s >= quiet_until_s:
                is_pause_reported = True
                quiet_until_s = began_s + NOTICE_S
                helpers.scheduler.recorder.tell(f"paused {helpers.epoch} {began_s:.0f}", PAUSED)

    async def _free_removed_files(self) -> None:
        """Delete the files that have arrived in the script's folder and are not there any more."""
        # Copy the (name, blob) pairs first. The search may miss a file that arrives meanwhile, and
        # that file must not count as removed.
        arrived = dict.fromkeys(self._delivered_files)
        data = self._place.data
        blob_by_name = await trio.to_thread.run_sync(blobs_by_name, self._place, self._root())
        replica = self._run.replica
        copies = self._run.copies
        if replica is None or copies is None or not self._is_script_running:
            return
        # The tasks that wrote a checkpoint's files have left the log, and can't run again.
        checkpoint_blobs = (
            blob for each in replica.job_state.checkpoints.values() for blob, _ in each.blobs
        )
        needed_blobs = {*blob_by_name.values(), *checkpoint_blobs, *copies.inputs}
        # A task's file arrives as a stub (a placeholder for its blob), and becomes an ordinary
        # file, b"" in `blob_by_name`, when the script opens it. Such a file doesn't count as gone.
        removed_files = {
            (name, blob)
            for name, blob in arrived
            if blob not in needed_blobs and blob_by_name.get(name) != b""
        }
        blobs = [blob for name, blob in self._delivered_files if (name, blob) in removed_files]
        self._delivered_files = deque(
            (each for each in self._delivered_files if each not in removed_files), ARRIVALS_MAX
        )
        # Several tasks may have written the same bytes, so each file drops only one reference.
        freed = {blob: tasks for blob in blobs if (tasks := data.counts.discard(blob)) is not None}
        self._helpers.discard({blob: copies.remove(blob) for blob in freed})
        data.delete(data.discarded(freed))
        for blob in freed:
            # A blob in `counts.freed` is never recovered. The script has not discarded this one, so
            # it must be recomputed if a task asks for it.
            data.counts.freed.pop(blob, None)
