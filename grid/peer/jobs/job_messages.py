"""Routes other peers' messages about jobs to the objects that handle them.

- A *run* (`JobRun`) schedules a job that this peer leads. It gets, for example, tasks' results.
- The *helper* (`Helper`) runs tasks for jobs that other peers lead. It gets their messages.
- The *replicas* store Raft logs, and get Raft's messages.

These objects belong to lower layers, which know nothing of `grid.peer.wiring`. The two classes in
this module therefore register the handlers for them.

Note that `self.helper` and `run.helpers` are opposite ends. The first works for other leaders. The
second is a run's link to the peers that work for it, and is None until its workspace is ready.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, get_args

import trio
from msgspec.structs import replace

from dht.core.identity import PeerId
from grid.filesystem.group import CATALOGUE, Group
from grid.peer.job_registry import JobRegistry
from grid.peer.jobs.hosted_jobs import HostedJobs
from grid.peer.jobs.hubs import Hubs
from grid.peer.wiring import Wiring
from grid.protocol import codec
from grid.protocol.errors import PeerError
from grid.protocol.job import JobId
from grid.protocol.messages import (
    Claims,
    Completed,
    Discard,
    Dismissed,
    Endorse,
    Enlist,
    FindBlob,
    Give,
    Have,
    Holders,
    Mail,
    Message,
    Needs,
    Nothing,
    Ordered,
    Poke,
    Steal,
    StopCommands,
    Survey,
)
from grid.protocol.signed import Completion
from grid.replication.replicas import ReplicaManager
from grid.worker import stopping
from grid.worker.runner import stop_commands
from grid.worker.stealing.helper import Helper


@dataclass
class JobMessages:
    """Delivers messages about a job to the part of this peer that works on the job.

    If this peer leads the job, messages go to the job's `JobRun`. If this peer only runs tasks for
    another leader, they go to the `Helper`.
    """

    jobs: JobRegistry
    helper: Helper
    hosted: HostedJobs
    hubs: Hubs

    def declare(self, wiring: Wiring) -> None:
        """Handle the messages about tasks, and tell the helper of connections."""
        for kind in get_args(Ordered):
            wiring.message(kind, self.deliver)
        wiring.message(Discard, self._discard)
        wiring.message(Poke, lambda peer, poke: self.helper.on_wake_up(JobId(poke.job), peer))
        wiring.request(Steal, self.steal)
        wiring.request(FindBlob, self.find_blob)
        wiring.request(StopCommands, self._stop_commands)
        wiring.on_up.append(lambda peer, hello: self.helper.up(peer))
        wiring.on_down.append(self.helper.down)
        self.helper.find_here = partial(self.find_blob, self.jobs.me)
        self.helper.loopback.receive = self._to_own_run
        self.hosted.led.loopback.receive = self._from_own_run

    def _to_own_run(self, message: Message) -> None:
        """Pass a message from this peer's helper to this peer's run of the same job.

        Both exist if this peer was elected while it was running tasks for the previous leader. The
        message is queued if the run is not ready, or if earlier messages are still queued.
        """
        if (run := self.jobs.run_of(_job_of(message))) is None or run.abandoned:
            return
        if run.helpers is None or run.early:
            run.hold(self.jobs.me, message)
            return
        # The message may be from before a change of leader.
        with suppress(PeerError):
            run.helpers.handle(self.jobs.me, message)

    def _from_own_run(self, message: Message) -> None:
        """Pass a message from this peer's run to its own helper. See `_to_own_run`."""
        with suppress(PeerError):
            self.helper.handle(_job_of(message), self.jobs.me, message)

    def _discard(self, peer: PeerId, message: Discard) -> None:
        """Discard the copies that this peer keeps of some blobs, and deliver the message too."""
        self.hosted.copy_requests.keep(peer, message)
        self.deliver(peer, message)

    def deliver(self, peer: PeerId, message: Any) -> None:
        """Deliver a one-way message. Exceptions from the run or the helper propagate.

        The receiver depends on this peer's part in the job:

        1. If it leads the job, the run gets the message, or queues it until it is ready.
        2. If it runs tasks for the job, the helper gets the message.
        3. Otherwise the message is dropped.
        """
        job = _job_of(message)
        run = self.jobs.run_of(job)
        # A job's needs are recorded even if this peer has no workspace for the job.
        if isinstance(message, Needs):
            self.helper.needed(peer, message)
            return
        if run is not None and not run.abandoned:
            # `Have` reports stored blobs. Copies are counted even before the workspace is ready.
            if isinstance(message, Have):
                run.copies.have(peer, message.blobs, message.refused, message.sizes)
            if run.helpers is not None:
                run.helpers.handle(peer, message)
                # `Claims` is a helper's heartbeat. If the job has very many helpers, offer the
                # sender a hub, which combines their messages (see `hubs.py`).
                claims = run.helpers.scheduler.claims
                if isinstance(message, Claims) and claims.is_crowded:
                    self.hubs.offer(peer, claims.peers)
            else:
                run.hold(peer, message)
            return
        # A *remote* is the helper's link to a job's leader. It exists while the helper has an open
        # workspace for the job.
        if self.helper.remotes(job):
            self.helper.handle(job, peer, message)
        elif isinstance(message, Claims | Completed) and self.jobs.is_archived(job):
            entry = self.jobs.announced(job)
            if entry is not None:
                # The sender doesn't know yet that the job has ended, so send it the announcement
                # that says so.
                self.hosted.led.gossip.send(peer, entry.announcement)

    async def steal(self, peer: PeerId, message: Steal) -> Message:
        """Answer an idle peer's request for tasks. The answer holds tasks, or names peers that may
        have some.

        The tasks are wrapped in a `Needs` message, with the job's traits and its release.
        """
        job = JobId(message.job)
        job_record = self.jobs.run_of(job) or self.jobs.announced(job)
        if job_record is None and job in self.helper.jobs:
            # Without the job's description, we can't check that the peer may run the job.
            return Nothing()
        answer = await self._steal(job, peer, message)
        helpers = run.helpers if (run := self.jobs.run_of(job)) else None
        if isinstance(answer, Nothing) and helpers and await helpers.hold(peer, message, answer):
            # The job may have ended or got another leader meanwhile, so all is checked again.
            answer = await self._steal(job, peer, message)
            if isinstance(answer, Nothing):
                return replace(answer, was_held=True)
        needs = self.jobs.needs.of(job_record.spec) if job_record is not None else ()
        # A `bare` request asks only for the tasks' numbers, without their arguments. It comes from
        # the leader, which is taking tasks back. The leader already knows the needs.
        return (
            Needs(job, needs, answer)
            if needs and isinstance(answer, Give) and not message.bare
            else answer
        )

    async def _steal(self, job: JobId, peer: PeerId, message: Steal) -> Message:
        """Give `peer` tasks from this peer's run, or else from those that it holds as a helper."""
        run = self.jobs.run_of(job)
        workspace = self.helper.jobs.get(job)
        if run is not None and run.is_ending:
            return Nothing()
        if run is not None and run.helpers is not None:
            return _with_key(await run.helpers.steal(peer, message), run.key)
        if workspace is not None and workspace.remote is not None and workspace.ready.is_set():
            return _with_key(await workspace.remote.steal(peer, message), workspace.key)
        return Nothing(state="final" if self.jobs.is_archived(job) else "")

    async def _stop_commands(self, peer: PeerId, message: StopCommands) -> Nothing:
        """Stop the commands that run here for the sender, and deliver what they have left."""
        remotes = [each for each in self.helper.remotes(JobId(message.job)) if each.leader == peer]
        await stop_commands([remote.runner for remote in remotes], keeps_output=True)
        with trio.move_on_after(stopping.DELIVERY_S):
            for remote in remotes:
                await remote.settled()
        return Nothing()

    async def find_blob(self, peer: PeerId, message: FindBlob) -> Holders:
        """Return the peers that may store a blob of a job that this peer leads.

        `again` in the answer tells the asker to retry the task that lacks the blob, instead of
        letting it fail. It is True if the job is not led here, since only the leader can know that
        a blob is lost.
        """
        run = self.jobs.run_of(JobId(message.job))
        if run is None:
            return Holders((), again=True)
        again = message.task is not None and run.request_retry(message.task, message.blob)
        return Holders(tuple(await run.execution.find(message.blob)), again)


def _job_of(message: Any) -> JobId:
    if isinstance(message, Completed):
        return JobId(codec.decode(message.signed.payload, Completion).job)
    return JobId(message.job)


def _with_key(answer: Message, key: bytes) -> Message:
    """If `answer` contains tasks, add the key that decrypts the job's environment variables."""
    return replace(answer, key=key) if key and isinstance(answer, Give) else answer


@dataclass
class LogMessages:
    """Delivers the messages about replicated logs: those of jobs, and the catalogue of grid://."""

    replicas: ReplicaManager
    catalogue: Group

    def declare(self, wiring: Wiring) -> None:
        """Handle Raft's messages, and those that form and dissolve groups of replicas."""
        wiring.message(Mail, self._mail)
        wiring.message(Dismissed, self.replicas.handle)
        for kind in (Enlist, Survey, Endorse):
            wiring.request(kind, self.replicas.request)
        wiring.on_lost.append(self.replicas.down)

    def _mail(self, peer: PeerId, mail: Mail) -> object:
        return (self.catalogue.mail if mail.job == CATALOGUE else self.replicas.handle)(peer, mail)
