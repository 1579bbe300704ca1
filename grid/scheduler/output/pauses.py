"""Handles a job whose machines run out of room for output files, on the job's leader.

A large file that a task writes is stored as a blob. The script's folder gets only a *stub*, a
placeholder that is filled with the blob's content when the script opens it. The blob normally stays
even if the script removes the file, because a queued task or a restarted script may still read it.
A job that writes and removes a thousand large files thus fills the disks with all of them.

A machine that is short of room stops starting tasks (`grid.worker.room`). A *helper*, which is any
other machine that runs the job's tasks, reports that in its heartbeats. The leader then does two
things:

- It deletes the blobs of the files that the job has removed or overwritten. If one is needed after
  all, the script restarts and the file's task runs again (`grid.scheduler.lost_blobs`).
- If no machine is left to run tasks, it tells the user that the job is paused.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio

from dht.ticks import next_tick
from grid.ipc import wire
from grid.protocol.errors import PeerError
from grid.scheduler.extension import Extension, Run
from grid.scheduler.output.output_files import blobs_by_name
from grid.storage import trees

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
"""File names come from the job's own code, and are cut to this length to bound memory."""


def is_paused(helpers: Helpers) -> bool:
    """Return True if tasks are waiting, and all machines that could run them lack disk space."""
    runner = helpers.scheduler.runner
    # `reasons` says why each helper can't run the job's tasks, and has None for one that can.
    reasons = [helpers.reasons.get(peer) for peer in helpers.machines]
    # If the leader runs tasks itself, its own disk must be short. If it has no working slots, some
    # helper must be stopped by its disk. In both cases, no helper may be able to work.
    lacks_room = runner.room.is_short if runner.slots.working else bool(helpers.lacking_room)
    return lacks_room and all(reasons) and not helpers.scheduler.is_idle


@dataclass(eq=False)
class Pauses(Extension):
    """Watches the room of one job.

    `place` is the job's workspace on this machine, and `root` returns the script's own copy of the
    job's folder. As an `Extension` of the job's run, this object declares a background task in
    `tasks`, and a handler for a message from the script in `requests`.
    """

    _run: Run
    _helpers: Helpers
    _place: Workspace
    _root: Callable[[], Path]

    def __post_init__(self) -> None:
        self._delivered_files: deque[tuple[str, bytes]] = deque(maxlen=ARRIVALS_MAX)
        """The name and blob of each large file that a task has delivered to the script's folder."""
        self._is_script_running = True
        self.tasks = (self._watch,)
        self.requests = {wire.Arrived: self._note_delivery}

    async def _note_delivery(self, post: object, message: wire.Arrived, body: bytes) -> None:
        """Remember a task's file in the script's folder. A blob's id has 32 bytes."""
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
            if self._delivered_files and (room.is_short or helpers.lacking_room):
                # These errors are expected, because the script is changing the folder meanwhile.
                with suppress(OSError, PeerError, trees.TooDeepError):
                    await self._free_removed_files()
            extra_sleep_s = SLEEP_PER_SEARCH * (trio.current_time() - began_s)
            # Let this machine start tasks again if it has room by now.
            room.look()
            if not is_paused(helpers):
                is_pause_reported = False
            elif not is_pause_reported and began_s >= quiet_until_s:
                is_pause_reported = True
                quiet_until_s = began_s + NOTICE_S
                # `tell` shows only one message for each key, its first argument. The leader's term
                # (`epoch`) and the time give each pause a key of its own.
                helpers.scheduler.recorder.tell(f"paused {helpers.epoch} {began_s:.0f}", PAUSED)

    async def _free_removed_files(self) -> None:
        """Delete the blobs of the delivered files that are no longer in the script's folder."""
        # 1. List the folder. Copy the (name, blob) pairs first: the search may miss a file that
        # arrives meanwhile, and that file must not count as removed.
        delivered = dict.fromkeys(self._delivered_files)
        # `data` manages the job's blobs, and `data.counts` counts the references to them.
        data = self._place.data
        # This maps each stub's name to its blob, and each ordinary file's name to b"".
        blob_by_name = await trio.to_thread.run_sync(blobs_by_name, self._place, self._root())
        replica = self._run.replica
        # `replica` has the job's log, and `copies` replicates its blobs to other machines.
        copies = self._run.copies
        if replica is None or not self._is_script_running:
            return
        # 2. Find the files that are gone. A blob is still needed if any stub stands for it, or if
        # it holds input files or a checkpoint's files. The tasks that wrote the latter have left
        # the log, and can't run again.
        checkpoint_blobs = (
            blob for each in replica.job_state.checkpoints.values() for blob, _ in each.blobs
        )
        needed_blobs = {*blob_by_name.values(), *checkpoint_blobs, *copies.inputs}
        # A stub that the script has opened has become an ordinary file, and is not gone.
        removed_files = {
            (name, blob)
            for name, blob in delivered
            if blob not in needed_blobs and blob_by_name.get(name) != b""
        }
        blobs = [blob for name, blob in self._delivered_files if (name, blob) in removed_files]
        self._delivered_files = deque(
            (each for each in self._delivered_files if each not in removed_files), ARRIVALS_MAX
        )
        # 3. Drop one reference for each file, since several tasks may have written the same bytes.
        # `freed` maps each blob that has lost its last reference to the tasks that wrote it.
        freed = {blob: tasks for blob in blobs if (tasks := data.counts.discard(blob)) is not None}
        # 4. Delete those blobs. `copies.remove` ends a blob's replication and returns its holders,
        # which are told to delete it. `data.discarded` records the deletion in the job's log, and
        # returns the blobs for this machine to delete.
        self._helpers.discard({blob: copies.remove(blob) for blob in freed})
        data.delete(data.discarded(freed))
        for blob in freed:
            # Step 3 has also listed the blob in `counts.freed`, as if the script had given it up
            # with `grid.discard`. Such a blob is never recomputed, but this one must be if a task
            # asks for it.
            data.counts.freed.pop(blob, None)
