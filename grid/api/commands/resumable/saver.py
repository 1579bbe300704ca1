"""Keeps a running program's `Progress` up to date, and saves it as the checkpoint of its task.

The record is saved every few seconds, which brings the program's output into the job's log. The
leader answers how much of the newest snapshot has yet to reach a second machine. No further
snapshot is taken while that copy makes progress.

A snapshot is followed by a pause of `COST_FACTOR` times the time that it cost, and by one as long
as its copy took. It thus uses at most 5 % of the program's time, and half of the link's.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from grid.api.commands.resumable import retention
from grid.api.commands.resumable.folder import Changes, ProgramFolder, overwritten
from grid.api.commands.resumable.outside_state import OutsideState
from grid.api.commands.resumable.pieces import Pieces, hand_over
from grid.api.commands.resumable.timing import Timing
from grid.api.commands.resumable.trial import Trial
from grid.api.errors import GridError, cause_of
from grid.api.folders import opens
from grid.api.scratch import scratch
from grid.api.session import interruptions
from grid.api.session.current import current
from grid.ipc import progress, wire
from grid.ipc.attempts import Cause
from grid.ipc.progress import ProgramSnapshot, Progress
from grid.platform import holding, open_log, signals

SAVE_S: Final = 2.0
RECORD_BYTES_PER_S: Final = 50e3
"""The record is saved again after `SAVE_S`, plus the time that it would take at this rate."""
LOOK_S: Final = 0.05
IDLE_LOOK_S: Final = 1.0
"""The intervals between looks at the folder while changes wait for a snapshot, and otherwise."""
PAUSE_S: Final = 5.0
"""The shortest time between two snapshots."""
COST_FACTOR: Final = 30
"""This is more than 20, because the peer spends further time on sending the snapshot."""
TRIES: Final = 200
"""Once a snapshot is due, this many instants are tried. That takes a few seconds."""
STALLED_S: Final = 20.0
"""The copy of a snapshot is not waited for once it has made no progress for this long."""
OPENS_MAX: Final = 256
"""The record has this many opens. For further files, the merge can't tell an append."""
DYING_S: Final = 0.25
"""A program that writes to a file later than this after a signal is evidently completing it."""
OUTSIDE_LOOK_S: Final = 2.0
"""The shortest interval between looks at what the program writes outside its folder."""


class Saver:
    """The record and the folder of one attempt. `root` is "" if there is no folder to copy."""

    def __init__(self, record: Progress, root: str) -> None:
        self._session = current()
        self.record = record
        self.pieces = Pieces(record.salt)
        self.output_paths = str(scratch()), str(scratch())
        """The files with the stdout and the stderr of all attempts."""
        self.pieces.write_file(self.output_paths[0], record.out)
        self.pieces.write_file(self.output_paths[1], record.err)
        self._folder = ProgramFolder(root, self.pieces) if root else None
        self._trial: Trial
        self._open_files: list[str] = []
        """The files that the program was overwriting at the latest look, or at the first signal."""
        self._open_at_kill: list[str] = []
        self._signalled_s: float | None = None
        """The Unix time at which the program was told to stop."""
        self._began_s = self._ended_s = self._save_at_s = self._look_at_s = 0.0
        self._uncopied_bytes = 0.0
        """The part of the newest snapshot that is on its way to a second machine."""
        self._copy_began_s = self._copy_advanced_s = 0.0

    def resume_from(self, snapshot: ProgramSnapshot | None) -> list[str]:
        """Put one of the record's snapshots into the folder, as `ProgramFolder.restore` does."""
        edited = []
        self._trial = Trial(self.record, snapshot)
        self.record.warning = ""
        if snapshot is not None and self._folder is not None:
            edited = self._folder.restore(snapshot, keeps_edits=snapshot.job != self.record.job)
            opens.repeat(map(open_log.Entry._make, self.record.opens))
        self._began_s = time.monotonic()
        return edited

    def run(self, has_ended: threading.Event) -> None:
        """Take snapshots and save the record, until the event is set."""
        signals.refuse()
        timing = Timing(self._folder) if self._folder is not None else None
        outside = OutsideState(self._session.setup)
        writers_at_s = outside_at_s = 0.0
        while not has_ended.wait(LOOK_S):
            now_s = time.monotonic()
            self._trial.review(now_s - self._began_s)
            if now_s >= self._save_at_s:
                self.save()
            elif timing is None:
                continue
            elif now_s >= writers_at_s:
                self._look_at_writers()
                writers_at_s = _next_look_s(now_s, IDLE_LOOK_S)
            elif now_s >= outside_at_s and not self.record.unsaved_path:
                open_paths = [f"/{name}" for name in holding.writers("")]
                self.record.unsaved_path = outside.look(open_paths)
                outside_at_s = _next_look_s(now_s, OUTSIDE_LOOK_S)
            elif now_s >= self._look_at_s and not self._is_copying():
                self._look(timing)
        self._ended_s = time.monotonic()

    def _look_at_writers(self) -> None:
        """Remember which files the program is overwriting, because a crash would close them."""
        names = self._overwritten()
        if self._signalled_s is None:
            self._open_files = names

    def note_signal(self) -> None:
        """Do the same just before the program is signalled. Any thread may call this."""
        if self._signalled_s is None:
            self._signalled_s = time.time()
            self._open_files = self._overwritten()
        else:
            self._open_at_kill = self._overwritten()

    def _overwritten(self) -> list[str]:
        return overwritten(holding.writers(self._folder.root)) if self._folder is not None else []

    def take_last_snapshot(self, *, was_killed: bool, was_disturbed: bool) -> None:
        """Take a snapshot of what the program has left. Its end may have cut a save short.

        `was_killed` says that the program has had no chance to complete the files that it was
        writing. For `was_disturbed`, see `ProgramSnapshot`.
        """
        if (folder := self._folder) is None:
            return
        with self._noting_errors():
            folder.copy(lambda changes: False, tries=1)
            folder.open_files = self._open_at_end(folder.changes())
            # Without a signal, the open files are those of a look up to a second before the end.
            may_be_closed = not was_killed or self._signalled_s is None
            if snapshot := self._snapshot(folder, is_quiet=False, may_be_closed=may_be_closed):
                self._add(replace(snapshot, was_disturbed=was_disturbed))

    def _open_at_end(self, found: Changes) -> list[str]:
        """Return the files that the program has left open. It may complete some after a signal."""
        until_ns = 1e9 * ((self._signalled_s or math.inf) + DYING_S)
        return sorted(
            name
            for name in {*self._open_files, *self._open_at_kill}
            if (state := found.get(name))
            if name in self._open_at_kill or state.mtime_ns < until_ns
        )

    def fail(self) -> bool:
        """Return True if the program, which has failed, is to run again without using a retry."""
        return self._trial.fail(self._ended_s - self._began_s)

    def finish(self) -> None:
        """Save the record, and wait for the snapshot's copy unless the program has succeeded."""
        self._expect_copy()
        self.save()
        while self._is_copying() and not self.record.has_succeeded:
            time.sleep(LOOK_S)
            self.save()

    def _look(self, timing: Timing) -> None:
        """Take a snapshot if one is due, and set the time of the next look."""
        began_s = time.monotonic()
        pause_s = PAUSE_S
        with self._noting_errors():
            is_due = timing.is_due()
            spent_s = time.monotonic() - began_s
            if is_due:
                spent_s += self._take_snapshot(timing)
                timing.waits_since_s = None
            else:
                pause_s = LOOK_S if timing.waits_since_s else IDLE_LOOK_S
            self._look_at_s = time.monotonic() + max(pause_s, COST_FACTOR * spent_s)

    @contextlib.contextmanager
    def _noting_errors(self) -> Iterator[None]:
        """Show an error in the job's status. The program must go on without the snapshot."""
        began_s = time.monotonic()
        try:
            yield
        except (GridError, OSError) as error:
            self.record.warning = f"{self._session.setup.name} can take no snapshot: {error}"
            self._look_at_s = _next_look_s(began_s, PAUSE_S)
            if cause_of(error) is Cause.NO_ROOM:
                retention.make_room(self.record)

    def _take_snapshot(self, timing: Timing) -> float:
        """Add a snapshot to the record if the folder has changed, and return the time spent."""
        folder = timing.folder
        was_quiet = folder.copy(timing.is_quiet, TRIES)
        if snapshot := self._snapshot(folder, is_quiet=was_quiet):
            self._add(snapshot)
        return folder.spent_s

    def _snapshot(
        self, folder: ProgramFolder, *, is_quiet: bool, may_be_closed: bool = False
    ) -> ProgramSnapshot | None:
        worked_s = self._trial.began_s + time.monotonic() - self._began_s
        last, machine = self.record.newest, self._session.setup.name
        snapshot = folder.snapshot(last, machine, worked_s, is_quiet, may_be_closed=may_be_closed)
        self.record.warning = ""
        return snapshot

    def _add(self, snapshot: ProgramSnapshot) -> None:
        retention.add(self.record, replace(snapshot, job=self._session.setup.job))
        self._expect_copy()

    def _expect_copy(self) -> None:
        self._uncopied_bytes = math.inf
        self._save_at_s = self._copy_began_s = self._copy_advanced_s = time.monotonic()

    def _is_copying(self) -> bool:
        return self._uncopied_bytes > 0 and time.monotonic() < self._copy_advanced_s + STALLED_S

    def save(self) -> None:
        """Save the record with the output so far. After a failure, the next call makes up for
        it.
        """
        # The program may have gone wrong after an interrupted call, so its files must not be kept.
        interruptions.exit_if_interrupted(self._session)
        record = self.record
        with self._noting_errors():
            for path, stream in zip(self.output_paths, (record.out, record.err), strict=True):
                stream[:] = self.pieces.store_file(
                    path, os.stat(path).st_size, stream, only_grows=True
                )
        logged = open_log.read(open_log.path_for(self._session.setup.code), remove=False)
        record.opens = [*dict.fromkeys([*record.opens, *logged])][:OPENS_MAX]
        self.pieces.forget_all_but(record.blobs())
        data = progress.encode(record)
        with contextlib.suppress(GridError):
            self._follow_copy(hand_over([data], is_piece=False))
        self._save_at_s = time.monotonic() + SAVE_S + len(data) / RECORD_BYTES_PER_S

    def _follow_copy(self, reply: wire.Reply) -> None:
        """Take the number of bytes that lack a copy. A warning means that none can be made."""
        now_s = time.monotonic()
        uncopied_bytes = int(reply.text)
        if not uncopied_bytes:
            retention.mark_safe(self.record)
        if uncopied_bytes < self._uncopied_bytes and not reply.warning:
            self._copy_advanced_s = now_s
            self._look_at_s = max(self._look_at_s, 2 * now_s - self._copy_began_s)
        self._uncopied_bytes = 0 if reply.warning else uncopied_bytes


def _next_look_s(began_s: float, pause_s: float) -> float:
    """Return the time of the next look, given that of the one which has just ended."""
    now_s = time.monotonic()
    return now_s + max(pause_s, COST_FACTOR * (now_s - began_s))
