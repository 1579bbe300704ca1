"""Opens and closes the workspaces in which this peer helps with jobs that other peers lead.

A workspace is a job's folder, packages and processes. Each has a `HelpedJob`, and a
`RemoteScheduler` (`remote`) that queues the granted tasks and reports to the leader. A workspace
lives in these nested calls:

    open        starts a trio task when the first grant arrives
    _help       handles the workspace's failure, and forgets it at the end
    _serve      opens the workspace
    _report     sends heartbeats and results to the leader
    _watch      returns when the workspace should close

- A workspace is opened when the job's first grant arrives. It stays open until the job ends, or
  until no leader has been heard from for `JOB_FORGET_S`. It survives a change of leader.
- The packages of a job with `--as-is` are installed as soon as it starts. Its first pool often
  comes late, and may end before an installation that began only then. That installation stops if
  the job ends, or if this machine ceases to accept it.
- A job may be unable to run here, for example because its packages can't be installed. The cause
  may be temporary, so the job is retried with exponential backoff. Each leader receives the reason
  once for each attempt.
- A *retired* workspace only finishes the tasks that its workers have (see `helper.py`).
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import trio

from dht.core.backoff import Backoff
from dht.core.bounded import BoundedTable
from dht.core.identity import Identity, PeerId, short_id
from dht.supervision import Nursery
from dht.ticks import next_tick
from grid.protocol import limits
from grid.protocol.codec import CodecError
from grid.protocol.env_encryption import decrypt_env
from grid.protocol.errors import BlobLostError, PeerError, RefusedError, cause_of, in_one_line
from grid.protocol.gossip.job_board import Entry, JobBoard
from grid.protocol.job import JobId, JobSpec, first_leader
from grid.protocol.messages import (
    Claims,
    FindBlob,
    Holders,
    Inherited,
    InheritedWanted,
    Message,
    decode,
    encode,
)
from grid.storage.blobs.blob import StoreFull
from grid.storage.disk_health import blame_disk, require_room
from grid.storage.job_blobs import JobData, Task
from grid.transport.errors import TransportError
from grid.worker.in_place.marker import Interruption
from grid.worker.processes.watch import LimitError
from grid.worker.stealing.loopback import Loopback
from grid.worker.stealing.remote_scheduler import RemoteScheduler
from grid.worker.tenancy import Tenancy
from grid.worker.workspace import Services, Workspace
from grid.worker.workspace_builder import check_runnable, install_packages, open_workspace

if TYPE_CHECKING:
    from grid.transport.mesh import Mesh
    from grid.transport.outgoing import OutgoingQueue

GRANT_AGE_S_MAX = 1.0
"""The longest time that a grant waits for its workspace before it is declined. Other peers can then
run its tasks while this peer is still downloading files or packages.
"""
RETRY_LIMIT_S = 4.0
"""The first pause after a job has exceeded a resource limit on this machine.

Another machine may take the task that exceeded the limit. If none does, the task fails for good
only after four tries here. The pause is short so that the user does not wait long for that failure.
"""
RETRY_S_MIN = 30.0
"""The first pause after a job has failed to run on this machine for any other reason."""
RETRY_S_MAX = 3600.0
"""The longest pause before a job is tried again. The pause doubles with each failure."""
LEADERLESS_S = 150.0
"""A retired workspace, or a script without calls, waits this long for a leader. That is more than
the longest election timeout.
"""
INSTALLING_REPORT_S = limits.LEASE_S - GRANT_AGE_S_MAX
"""The interval at which a leader is notified that its job's packages are still being installed."""
log = logging.getLogger(__name__)


class Term(NamedTuple):
    """A leader, the name of its branch of the job's history, and its epoch in that branch."""

    leader: PeerId
    branch: bytes
    epoch: int

    @classmethod
    def of(cls, entry: Entry) -> Term:
        """Return the term that an announcement names."""
        return cls(entry.leader, entry.announcement.branch.name, entry.announcement.epoch)


class Unfit(NamedTuple):
    """The reason why a job can't run on this machine, and the time at which to try again."""

    reason: str
    backoff: Backoff
    until_s: float
    reported_to: Term | None = None
    """The last leader that was notified."""


class HelpedJob:
    """The state of one workspace in which this peer helps with a job."""

    def __init__(self, spec: JobSpec, term: Term, key: bytes = b"") -> None:
        self.spec = spec
        self.key = key
        """The key that decrypts the job's secret variables."""
        self.remote: RemoteScheduler | None = None
        """The workspace's link to the leader, or None until the workspace is open."""
        self.follow(term)
        self.scope = trio.CancelScope()
        self.ready = trio.Event()
        """Set when the workspace has opened, and also if it fails to. `remote` tells which."""
        self.closed = trio.Event()
        self.no_requests_until_s = -math.inf
        self.granted_s = -math.inf
        """The time of the last grant that this workspace took."""

    def follow(self, term: Term) -> None:
        """Switch to another leader."""
        self.leader, self.branch, self.epoch = term
        if self.remote is not None:
            self.remote.follow(*term)


@dataclass
class Workspaces:
    """The workspaces of the jobs that this peer helps with, and the jobs that can't run here."""

    services: Services
    identity: Identity
    board: JobBoard
    mesh: Mesh
    outgoing: OutgoingQueue
    loopback: Loopback
    nursery: Nursery
    find_here: Callable[[FindBlob], Awaitable[Holders]]
    stop_asking: Callable[[JobId], None]

    def __post_init__(self) -> None:
        self.jobs: dict[JobId, HelpedJob] = {}
        """The one workspace of each job that takes new tasks."""
        self.retired: dict[HelpedJob, JobId] = {}
        """The workspaces that only finish their running tasks. A job may have several."""
        self.unfit = BoundedTable[JobId, Unfit](limits.JOBS_KNOWN_MAX)
        """The jobs that have failed to run on this machine, and when to try each again."""

    def of_job(self, job: JobId) -> list[HelpedJob]:
        """Return the job's retired workspaces, and then the one that takes new tasks, if any."""
        retired = [helped for helped, its_job in self.retired.items() if its_job == job]
        return [*retired, self.jobs[job]] if job in self.jobs else retired

    def remotes(self, job: JobId) -> list[RemoteScheduler]:
        """Return the links to the leader of the job's workspaces that are open."""
        return [helped.remote for helped in self.of_job(job) if helped.remote is not None]

    def open(self, job: JobId, entry: Entry, key: bytes) -> HelpedJob:
        """Return the job's state, and start to open its workspace if the job is new here."""
        helped = self.jobs.get(job)
        if helped is None:
            # Check the job's encryption key before the workspace is opened. A wrong key is the
            # sender's fault, and must not mark the job as unable to run here.
            decrypt_env(entry.spec, key)
            helped = self.jobs[job] = HelpedJob(entry.spec, Term.of(entry), key)
            serve = partial(self._serve, job, helped)
            self.nursery.start_soon(self._help, job, entry, helped, serve)
        return helped

    async def install_early(self, job: JobId, entry: Entry) -> None:
        """Put a job's packages into the cache, before this peer has any of its tasks."""
        from grid.worker.processes.environment import run_while

        services = self.services

        async def holders(blob: bytes) -> list[PeerId]:
            peers = dict.fromkeys([entry.leader, *entry.holders[: limits.HOLDERS_MAX]])
            return [peer for peer in peers if peer != services.me]

        data = JobData(job, services.store, services.fetcher, holders, services.count_slots)
        # Blobs are released by their owner's name, and the job's workspace may open meanwhile.
        data.owner = f"install:{job.hex()}"

        async def install() -> None:
            require_room(services.store)
            await check_runnable(job, entry.spec, services)
            await install_packages(entry.spec, services, data)

        try:
            await run_while(partial(services.may_help, job, entry.spec), install)
        # The job's workspace tries again if there are tasks, and then reports its error.
        except Exception as error:
            reason = in_one_line(error)
            log.debug("job %s: its packages can't be installed early: %s", short_id(job), reason)
        finally:
            data.close()

    def retire(self, job: JobId) -> None:
        """Let the job's workspace finish the tasks that its workers have, and take no others."""
        helped = self.jobs.pop(job)
        self.retired[helped] = job
        if (remote := helped.remote) is not None:
            remote.runner.retire()
            # Forget the tasks that we passed on to other peers without an acknowledgement yet, so
            # that they never come back to this workspace.
            remote.granter.forget(remote.granter.held())

    def inherit(self, spec: JobSpec, term: Term, tenancy: Tenancy) -> RemoteScheduler:
        """Take over the workspace in which this peer has led a job during `term`, and retire it.

        Its running tasks finish, and their results go to the next leader.

        `tenancy` keeps the workspace open while it passes from the trio task that led the job to a
        new one. Only one of them may use it at a time. Before the caller awaits anything, it must
        therefore leave its `tenancy.enter` block, and call `inherit` on the returned object.
        """
        workspace = tenancy.place
        helped = HelpedJob(spec, term)
        remote = helped.remote = self._new_remote(helped, workspace.data)
        remote.attach(workspace.runner)
        workspace.runner.retire()
        # With `--in-place`, exchange the leader's lease on the user's folder for a helper's.
        if workspace.lease is not None:
            workspace.lease.step_down()

        async def serve() -> None:
            async with tenancy.enter(partial(self._find, workspace.job, helped)):
                await self._report(helped, remote, workspace)

        tenancy.pass_on()
        self.retired[helped] = workspace.job
        self.nursery.start_soon(self._help, workspace.job, None, helped, serve)
        return remote

    async def until_ready(self, job: JobId, helped: HelpedJob) -> None:
        """Wait for the workspace, and keep the leader informed while packages are installed."""
        while not helped.ready.is_set():
            with trio.move_on_after(INSTALLING_REPORT_S):
                await helped.ready.wait()
            if job in self.services.installing:
                heartbeat = Claims(job, helped.epoch, (), 0, 0, installing=True)
                self.outgoing.post(helped.leader, heartbeat)

    async def _help(
        self,
        job: JobId,
        entry: Entry | None,
        helped: HelpedJob,
        serve: Callable[[], Awaitable[None]],
    ) -> None:
        """Keep a workspace open until the job ends, and schedule a retry if the workspace fails.

        `entry` is None for a workspace from `inherit`. The failure of such a workspace, or of any
        other retired one, is only logged. So is an `Interruption` of work in the user's folder.
        Other failures are reported to the leader, and start a pause unless they are transient.
        """
        try:
            with helped.scope:
                await serve()
        # An error in one job must not stop the peer. It is reported to the job's leader instead.
        except Exception as error:
            reason = in_one_line(error)
            if isinstance(cause_of(error), Interruption):
                log.info("job %s: %s", short_id(job), reason)
                return
            log.warning(
                "job %s can't run here: %s. "
                "No action is needed unless the job needs this machine. See: grid explain",
                short_id(job),
                reason,
                exc_info=not isinstance(cause_of(error), PeerError),
            )
            if entry is None or helped in self.retired:
                return
            if _is_transient(error):
                self.refuse(job, entry, reason)
            else:
                self.set_unfit(job, entry, error)
        finally:
            helped.ready.set()
            helped.closed.set()
            if not self.retired.pop(helped, None):
                del self.jobs[job]
            self.services.slots.fill()

    def set_unfit(self, job: JobId, entry: Entry, error: Exception) -> None:
        """Leave a job alone for a while, and tell its leader why."""
        previous_failure = self.unfit.pop(job, None)
        first_s = RETRY_LIMIT_S if isinstance(cause_of(error), LimitError) else RETRY_S_MIN
        backoff = (
            previous_failure.backoff
            if previous_failure is not None
            else Backoff(first_s, RETRY_S_MAX)
        )
        # Every failure is reported, because the leader may have heard meanwhile that this
        # peer is installing the job's packages, and would keep waiting for it.
        self.unfit[job] = Unfit(in_one_line(error), backoff, trio.current_time() + backoff.take())
        self.stop_asking(job)
        self.report_unfit(job, entry)

    def report_unfit(self, job: JobId, entry: Entry) -> None:
        """Tell the job's leader why the job can't run here, unless this leader knows already."""
        unfit = self.unfit[job]
        term = Term.of(entry)
        if unfit.reported_to != term:
            self.unfit[job] = unfit._replace(reported_to=term)
            self.refuse(job, entry, unfit.reason)

    def refuse(self, job: JobId, entry: Entry, reason: str) -> None:
        """Send the leader a heartbeat with no tasks, and the reason why the job can't run here."""
        self.outgoing.post(
            entry.leader,
            Claims(job, entry.announcement.epoch, (), 0, 0, (), reason[: limits.TEXT_MAX]),
        )

    async def _serve(self, job: JobId, helped: HelpedJob) -> None:
        """Open the job's workspace, connect it to the leader, and run it until `_watch` returns."""
        services = self.services
        require_room(services.store)
        find = partial(self._find, job, helped)
        data = JobData(job, services.store, services.fetcher, find, services.count_slots)
        remote = self._new_remote(helped, data)
        inherited = await self._fetch_inherited(job, helped)
        async with (
            trio.open_nursery() as nursery,
            open_workspace(
                job,
                helped.spec,
                services,
                remote,
                data,
                remote.epoch,
                nursery,
                key=helped.key,
                inherited=inherited,
            ) as workspace,
        ):
            self.unfit.pop(job, None)
            # A task's failure counts as this machine's fault if a full or broken disk explains it.
            workspace.runner.supervisor.blame_machine = partial(
                blame_disk, workspace.folder, services.store
            )
            remote.attach(workspace.runner)
            # A chain of grants may start at the submitter, which led epoch 1, even if this peer has
            # heard of the job only under a later leader.
            remote.intake.leaders.append((first_leader(helped.spec), 1))
            # The leader may have changed while the workspace was being opened.
            remote.follow(helped.leader, helped.branch, helped.epoch)
            helped.remote = remote
            helped.ready.set()
            await self._report(helped, remote, workspace)
            nursery.cancel_scope.cancel()

    def _new_remote(self, helped: HelpedJob, data: JobData) -> RemoteScheduler:
        async def recover(task: Task | None, blob: bytes) -> None:
            """Tell the leader that a task can't get a blob, and hand the task back if it asks."""
            if task and (await self._holders(helped, FindBlob(data.job, blob, task))).again:
                remote.give_back(task)

        data.recover = recover
        remote = RemoteScheduler(
            data.job,
            helped.epoch,
            helped.leader,
            data,
            self.identity,
            self.services.me,
            self.loopback,
            helped.branch,
            helped.spec.options.compares_results,
            partial(self.remotes, data.job),
            self._is_connected,
        )
        return remote

    async def _holders(self, helped: HelpedJob, question: FindBlob) -> Holders:
        """Ask the leader which peers hold a blob.

        Without an answer, return no peers and `again`, so that the task reruns instead of failing.
        """
        if helped.leader == self.services.me:
            return await self.find_here(question)
        try:
            answer = await request(self.mesh, helped.leader, question)
        except (TransportError, CodecError, trio.TooSlowError):
            answer = None
        return answer if isinstance(answer, Holders) else Holders((), again=True)

    async def _find(self, job: JobId, helped: HelpedJob, blob: bytes) -> list[PeerId]:
        """Return the peers from which to try downloading a blob, the most likely ones first."""
        named_by_leader = map(
            PeerId, (await self._holders(helped, FindBlob(job, blob, None))).peers
        )
        entry = self.board.get(job)
        replicas = entry.holders[: limits.HOLDERS_MAX] if entry is not None else ()
        peers = dict.fromkeys([*named_by_leader, helped.leader, *replicas])
        return [peer for peer in peers if peer != self.services.me]

    async def _report(
        self, helped: HelpedJob, remote: RemoteScheduler, workspace: Workspace
    ) -> None:
        """Send the workspace's claims and results to the leader, until `_watch` returns."""
        try:
            async with trio.open_nursery() as sending:
                sending.start_soon(remote.run)
                await self._watch(helped, remote)
                sending.cancel_scope.cancel()
        except BaseException:
            # A job with `--in-place` runs here under a lease on the user's folder. If that was
            # lost, the tasks may be running elsewhere already, so nothing more is sent.
            if workspace.lease is not None:
                helped.remote = None
            raise

    async def _fetch_inherited(self, job: JobId, helped: HelpedJob) -> Inherited | None:
        """Ask the leader for the files that the job has from earlier jobs, if it has any."""
        if not helped.spec.after or helped.spec.in_place:
            return None
        answer = await request(self.mesh, helped.leader, InheritedWanted(job))
        if not isinstance(answer, Inherited):
            raise RefusedError(f"the job's leader has answered with {type(answer).__name__}")
        return answer

    def _is_connected(self, peer: PeerId) -> bool:
        return peer == self.services.me or self.mesh.hello(peer) is not None

    async def _watch(self, helped: HelpedJob, remote: RemoteScheduler) -> None:
        """Return when the workspace is not needed any more, or has had no leader for too long."""
        while True:
            await next_tick(limits.HEARTBEAT_S)
            entry = self.board.get(remote.job)
            is_retired = helped in self.retired
            if is_retired:
                remote.runner.end_workers(busy_too=False)
                if not remote.held():
                    return
            elif entry is None:
                return
            if entry is not None:
                if not entry.live:
                    return
                remote.heard_s = max(remote.heard_s, entry.heard_s)
            # A retired workspace waits out an election, so that its results aren't lost. A `strict`
            # job, which must pause without a majority of its replicas, gets the ordinary limit.
            is_patient = is_retired and not helped.spec.options.strict
            patience_s = LEADERLESS_S if is_patient else limits.JOB_FORGET_S
            if trio.current_time() - remote.heard_s > patience_s:
                self.stop_asking(remote.job)
                return


async def request(mesh: Mesh, peer: PeerId, message: Message) -> Message:
    """Return a peer's answer. Raises TransportError, CodecError or trio.TooSlowError."""
    return decode(await mesh.request(peer, encode(message), limits.STEAL_TIMEOUT_S))


def _is_transient(error: BaseException) -> bool:
    """Return True if the error only means that a file or a peer could not be reached."""
    if isinstance(error, BaseExceptionGroup):
        return all(_is_transient(each) for each in error.exceptions)
    is_local = isinstance(error.__cause__, StoreFull)
    return isinstance(error, TransportError | BlobLostError | trio.TooSlowError) and not is_local
