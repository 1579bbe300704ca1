"""This peer's record of a job of whose log it has a replica, and its role in that job.

The log is the Raft-replicated record of the job's calls, results and output. The record tells the
job's `JobLife` what happens to the replica, and what the log says about the job's progress.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec import UNSET
from msgspec.structs import replace

from dht.core.identity import PeerId
from grid.ipc.answers.jobs import Description, JobRow
from grid.peer.archive import folders
from grid.peer.archive.folders import HISTORY
from grid.protocol import answers, queueing, remarks
from grid.protocol.gossip.job_board import JobBoard
from grid.protocol.job import (
    RUNNING,
    JobId,
    JobSpec,
    SignedSpec,
    Step,
)
from grid.protocol.lifecycle import ASLEEP, WAITING, Event, Phase, Role
from grid.scheduler.job_life import JobLife
from grid.scheduler.summary import describe, logged_progress, summary
from grid.storage.disk import write_file

if TYPE_CHECKING:
    from grid.replication.dormant import Dormant
    from grid.replication.replica import Replica

DEPENDENCIES_SHOWN_MAX: Final = 8
"""A description names at most this many of the jobs for which a job still waits."""


class HostedJob:
    """A job whose log has a replica on this peer, or is about to have one.

    The replica of a waiting job may be *dormant*: it is closed and exists only on disk, so that a
    long queue needs no heartbeats. `replica` is then None, and `closed_replica` summarizes it.
    """

    def __init__(
        self,
        job: JobId,
        signed: SignedSpec,
        spec: JobSpec,
        folder: Path,
        me: PeerId,
        board: JobBoard,
        has_ended: Callable[[JobId], bool],
    ) -> None:
        self.job = job
        self.signed = signed
        self.spec = spec
        self.folder = folder
        self.life = JobLife(folder)
        self.output = self.life.output
        self.replica: Replica | None = None
        self.closed_replica: Dormant | None = None
        """The record of the replica while that is closed."""
        self.waits_for = list(reversed(spec.after))
        """The dependencies that no leader on this peer has seen end, the latest first."""
        self._row: JobRow | None = None
        self.history = folders.read(folder / HISTORY, optional=True)
        """The name of the branch that wrote the contents of this job's stdout and stderr files.

        A branch is a separate history of the job. If a majority of the replicas is lost, the
        survivors begin a new branch. The original history has the empty name.
        """
        self.shown: Description | None = None
        """The leader's final description of the job, or None if the job has not ended."""
        self._me = me
        self._board = board
        self._has_ended = has_ended

    def attach(self, replica: Replica | None, dormant: Dormant | None) -> None:
        """Record that the job's replica is open, or that it is dormant."""
        self.replica = replica
        self.closed_replica = dormant
        self._row = None
        self.life.advance(Event.OPENED if dormant is None else Event.CLOSED)
        if dormant is not None:
            self.follow()
            # A dormant job is in a waiting phase, which `follow` normally finds in the log. Release
            # 0.11.0 doesn't record the phase there. It closes only the replicas of queued jobs.
            if self.life.phase not in WAITING:
                self.life.advance(Event.NO_ROOM)

    def woken(self) -> None:
        """Record that the dormant replica is being opened."""
        self.life.advance(Event.WOKEN)

    def closing(self) -> None:
        """Record that the replica is becoming dormant, and will miss further events."""
        self.life.advance(Event.PUT_TO_SLEEP)

    def elected(self) -> None:
        """Record that this peer begins a run of the job, from the phase that the log shows."""
        self.follow()
        self.life.advance(Event.ELECTED)

    def deposed(self) -> None:
        """Record that this peer's run of the job is over."""
        self.life.advance(Event.DEPOSED)

    def queued(self, phase: Phase) -> None:
        """Record a decision of this peer's queue that can't be written to the job's log yet."""
        self.life.advance(queueing.EVENTS[phase])

    @property
    def notes(self) -> queueing.Notes:
        """The key-value records in the job's log, such as its state in the queue.

        On the leader, these are only the committed ones.
        """
        if self.replica is None:
            return self.closed_replica.notes if self.closed_replica is not None else {}
        return (
            self.replica.job_state.notes
            if self.replica.has_lease()
            else self.replica.latest_notes()
        )

    def follow(self) -> None:
        """Take the job's phase from its log and its announcement, unless this peer leads it."""
        if self.life.role is Role.LEADER:
            return
        is_running = False
        if self.replica is not None:
            job_state = self.replica.job_state
            board_entry = self._board.get(self.job)
            is_announced = board_entry is not None and board_entry.announcement.state == RUNNING
            # Output shows that the script runs, unless the job goes through the queue. Such a job
            # may be waiting again, with the output of an earlier start.
            has_output = any(job_state.output_length.values()) and not self.spec.queues
            is_running = is_announced or has_output or job_state.has_calls
        event = Event.SCRIPT_STARTED if is_running else queueing.noted_event(self.spec, self.notes)
        self.life.advance(event)

    def pending_dependencies(self, most: int | None = DEPENDENCIES_SHOWN_MAX) -> list[Step]:
        """Return the first `most` jobs of `--after` for which this one still waits, or all."""
        dependencies = self.waits_for if self.life.phase is Phase.AWAITING_DEPENDENCIES else []
        pending = (
            dependency for dependency in dependencies if not self._has_ended(JobId(dependency.job))
        )
        return list(islice(pending, most))

    @property
    def dormant_row(self) -> JobRow | None:
        """The job's row of `grid jobs` if the job is dormant, and otherwise None.

        The row is cached, because thousands of jobs may be queued.
        """
        if self.life.role not in ASLEEP:
            return None
        # A dependency can end without a change of phase, so a row that names one is rebuilt.
        if self._row is None or self._row.phase != self.life.phase or self._row.waits_for:
            row = summary(self.describe())
            self._row = row if answers.valid_row(row) else None
        return self._row

    def enter(self, branch: bytes, common_lengths: tuple[int, int]) -> None:
        """Switch the output files to another branch of the job.

        The output of the two branches has a common prefix. `common_lengths` gives its length in
        bytes for stdout and for stderr. The files are truncated to those lengths.
        """
        self.output.filling = None
        for fd, length in enumerate(common_lengths, start=1):
            self.output.log(fd).shorten(length)
        self.history = branch
        # If this write fails, the output is fetched from other peers again after a restart.
        with contextlib.suppress(OSError):
            write_file(self.folder / HISTORY, branch)

    def describe(self) -> Description:
        """Return the job's description, built from its log."""
        # A description's `epoch` is the Raft term.
        description = Description(epoch=0, replicas=[self._me.hex()])
        if (replica := self.replica) is not None:
            description = logged_progress(replica.job_state)
            description.epoch, description.leader = replica.term, (replica.leader or b"").hex()
            description.replicas = [peer.hex() for peer in replica.voters]
            description.branch, description.needs = (
                replica.branch.name.hex(),
                list(replica.job_state.needs),
            )
        elif (dormant := self.closed_replica) is not None:
            description.epoch, description.leader = dormant.term, (dormant.leader or b"").hex()
            description.replicas = [peer.hex() for peer in dormant.members]
        description.phase = self.life.phase.value
        description.remarks = remarks.of(self.notes)
        description.started_s = queueing.started_s(self.notes) or UNSET
        description.waits_for = [dependency.label for dependency in self.pending_dependencies()]
        if (final_description := self.shown) is not None:
            description = replace(
                final_description,
                needs=final_description.needs or description.needs,
                branch=final_description.branch or description.branch,
            )
        return describe(self.job, self.spec, self.life.state, self.life.outcome, description)
