"""Answers questions about the jobs that this peer leads, replicates or has archived.

Commands such as `grid show`, `grid logs` and `grid cancel` become questions, which `queries.py`
sends to the peer that has the job. This module is the answering side, both for other peers
(`reply`) and for this peer itself (`answer`). An answer consists of JSON and an optional body of
raw bytes. `grid.protocol.answers` describes the shapes.

A job's log is replicated by a Raft group. What this peer can say depends on its part in that:

- As the leader, it has a `JobRun`, and answers every question.
- As a follower, it has a `HostedJob`, and knows less than the leader. It answers for a running job
  only if the question allows that with "replica": true.
- A job that waits in the queue may be *dormant*: its group is closed, and it has no leader. The
  questions in `DORMANT_METHODS` are answered from its stored state, and others wake the job.
- A job that has ended is answered in full from the archive, or from a replica that has its outcome.

The codes of errors guide the asker's search. For example, a follower answers `grid logs` with
"not-leader". If no leader can be reached, the asker tries again with "replica": true.

The most frequent question is "poll", a long poll for new output. It comes from an `OutputStream`,
the part of a peer that streams a job's output to a command. Its main parameters are:

- "stdout", "stderr" and "print": the positions from which to send the script's two streams and the
  text that tasks have printed. -1 skips a stream.
- "seen": the version of the job's progress that the client has. Any other version ends the wait.
- "history" and "shown": the source and the hashes of the output so far (`_verify_shown_output`).
"""

from __future__ import annotations

import json
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import msgspec
import trio

from dht.core.identity import PeerId, short_id
from grid.ipc.answers.following import File
from grid.ipc.answers.jobs import Cancelled, Description, Explanation, Reason
from grid.ipc.answers.values import Hash
from grid.ipc.control_client import ControlError
from grid.ipc.progress import notes_in
from grid.ipc.watching import task_notes
from grid.peer.archive import keeping
from grid.peer.archive.archive import REMOVED
from grid.peer.hosted_job import HostedJob
from grid.peer.job_registry import KnownJob
from grid.peer.jobs.job_rows import JobRows
from grid.peer.jobs.queue_reasons import may_start_anyway, why_queued
from grid.peer.jobs.row_reasons import RowReasons
from grid.peer.takeover.orderly_stop import running_script
from grid.peer.takeover.replicated_run import ReplicatedRun
from grid.peer.wiring import Wiring
from grid.protocol import answers, codec, limits, listing
from grid.protocol.answers import FinishedFiles, Poll, TaskLog
from grid.protocol.errors import RefusedError
from grid.protocol.job import CANCELLED, FINAL, RUNNING, JobId, JobSpec, Outcome, grace_of
from grid.protocol.lifecycle import ASLEEP, WAITING
from grid.protocol.messages import Announcement, Answer, Ask, Question
from grid.protocol.traits import Trait
from grid.protocol.transcript import digest as digest_of
from grid.scheduler.job_life import JobLife
from grid.scheduler.job_run import JobRun
from grid.scheduler.obstacles import Machines
from grid.scheduler.summary import STAGES_TOLD_MAX, machines_in, outcome_of
from grid.scheduler.waiting import concerns_machines, explain, leaderless, why_held
from grid.storage.job_output import JobOutput

CANCEL_S: Final = 8.0
"""The time to wait for a cancellation to be committed to the job's log. It is shorter than the
asking peer's timeout, so that the asker still gets an answer.
"""
FILES_BYTES_MAX: Final = 512 << 10
"""A long list of output files is sent in parts of about this size, which is half a message."""
FINISHED_FILES_MAX: Final = 256
"""The number of a running job's finished files that one answer lists."""
LIST_BYTES_MAX: Final = 1 << 20
"""The size limit of a list of jobs for another peer, which must fit into one message."""
LISTED_MAX: Final = 2_000
"""If `ListQuestion.older` is true, a list of jobs considers at most this many archived jobs."""
MATCHES_MAX: Final = 8
"""A search by name or id prefix returns at most this many archived jobs."""
REMOVED_HINT: Final = "to get the job's output and files, submit it again"
ANNOUNCED: Final = "announced"
"""The error code of a peer that doesn't keep a job, but has sent the announcement of its end."""
STOPPING: Final = "stopping"
"""The error code of a cancellation that waits for the job's programs to end."""
DORMANT_METHODS: Final = frozenset({"poll", "show", "explain", "files", "credentials"})
"""The questions that don't wake a dormant job. Workflow tools ask them about all their jobs, so
waking would open the Raft group of every job in a long queue.
"""
QueryParams: TypeAlias = dict[str, Any]
"""The parameters of a question about a job. `grid.protocol.messages.Question` lists them."""
Reply: TypeAlias = tuple[Any, bytes]
"""An answer: the value that is sent as JSON, and the body of raw bytes."""


class ListQuestion(msgspec.Struct, frozen=True):
    """The parameters of the method "jobs", which lists jobs."""

    older: bool = False
    """True to list as many jobs as fit into the answer, and not only the recent ones."""
    match: str = ""
    """A name or the start of an id. Matching jobs are listed however old they are."""
    only: tuple[Hash, ...] = ()
    """The ids of the only jobs to list, if there are any."""


@dataclass
class JobAnswers:
    """Answers questions about the jobs in this peer's registry.

    The fields after `rows` are functions that other parts of the peer supply.
    """

    rows: JobRows
    check_cancel: Callable[[KnownJob, PeerId, bool], None]
    """A function that raises ControlError unless a member may cancel a job. Its last argument is
    true if the user passed `--force`.
    """
    refusing: Callable[[JobSpec], list[Reason]]
    """A function that describes the machines that refuse to run a job, for `grid explain`."""
    for_owner: Callable[[JobId, str, PeerId, str], Awaitable[None]]
    """Handles two requests of the job's owner: "forget" deletes the job's data, and "fetched"
    reports that its files were downloaded (see `grid.peer.kept.owner_requests`).
    """
    reusable: Callable[[JobId, PeerId], Awaitable[bytes]]
    """Handles "reusable", by which a job with `--reuse` asks for this job's results."""
    machines: Callable[[JobRun | HostedJob, bool], Awaitable[Machines]]
    """A function that asks the grid's machines for their resources, for `grid explain`. Its last
    argument is true if the reasons are only for a progress line.
    """
    why_stalled: Callable[[JobRun, bool], Awaitable[list[Reason]]]
    """A function with the same arguments as `machines`. It names the shared folders, such as NFS
    mounts, that the job uses and that don't answer.
    """
    why_leaderless: Callable[[JobId], str]
    """A function that explains to the user why a hosted job has no leader, or returns ""."""
    awaits_other_replicas: Callable[[JobId], bool]
    """A function that returns True if a queued job must wait until another of its replicas answers,
    because this machine was off or asleep.
    """
    send_announcement: Callable[[PeerId, Announcement], None]
    wake: Callable[[JobId], Awaitable[None]]
    """A function that gives a dormant job a leader again."""
    may_be_behind: Callable[[HostedJob], bool]
    """A function that returns True if a dormant job may have gone on without this peer."""
    snapshot: Callable[[JobId], Awaitable[Reply]]
    """The handler of the method "snapshot" (see `grid.peer.jobs.snapshots`)."""
    awaited: Callable[[HostedJob], str]
    """A function that names the machines for which a job waits, if they are off or rest."""
    awaited_members: Callable[[HostedJob], str]
    """The same for a job that has begun, and whose tasks no running machine fits."""
    insist: Callable[[ReplicatedRun], Awaitable[bool]]
    """The handler of the method "start", which returns True if the job has left the queue."""

    def __post_init__(self) -> None:
        self.jobs = self.rows.jobs
        for_progress = True
        # `reasons` adds to each row of `grid jobs` the reason why that job waits.
        self.reasons = RowReasons(
            self.jobs,
            lambda run: self.machines(run, for_progress),
            self.why_leaderless,
            self.awaits_other_replicas,
            self.awaited,
        )

    def declare(self, wiring: Wiring) -> None:
        """Answer other peers' questions."""
        wiring.request(Ask, self.reply)

    async def answer(self, job: JobId, method: str, params: QueryParams, asker: PeerId) -> Reply:
        """Answer a question about a job from the member `asker`. `method` names the question.

        Raises ControlError. The error's code tells the asker whether another peer may have the
        answer.
        """
        if method == "snapshot":
            return await self.snapshot(job)
        # 1. Wake a dormant job, unless its stored state is current and suffices for this question.
        hosted = self.jobs.hosted_job(job)
        if (
            hosted
            and hosted.life.role in ASLEEP
            and (self.may_be_behind(hosted) or method not in DORMANT_METHODS)
        ):
            await self.wake(job)
        # `run` is set only if this peer leads the job. `known_job` is the best record here:
        # the run, or else the archived job, or else the replica (a `HostedJob`).
        run = self.jobs.running(job)
        known_job = self.jobs.get(job)
        # 2. Pass on the owner's requests. `notice` is a signed order to forget the job. It applies
        # even without a record of the job, because the job's inputs may be cached here.
        notice = params.get("notice", "") if method == "forget" else ""
        if method in ("forget", "fetched") and (known_job is not None or notice):
            await self.for_owner(job, method, asker, notice)
            return {}, b""
        if known_job is None:
            raise self._not_here(job, method, params, asker)
        # 3. Answer the questions that need no leader. The credentials are the job's signed spec and
        # the proof that this peer is or was one of its replicas.
        if method == "credentials":
            return None, self.jobs.folders.credentials(job)
        if method == "reusable":
            return None, await self.reusable(job, asker)
        # 4. Answer as a replica if the job has not ended and is not led here.
        if isinstance(known_job, HostedJob) and known_job.life.outcome is None:
            if not params.get("replica"):
                raise ControlError("not-leader", f"this peer does not run job {short_id(job, 12)}")
            # `replica` is the open Raft replica of the job's log. A dormant job has none.
            if method == "cancel" and known_job.replica is not None:
                self.check_cancel(known_job, asker, bool(params.get("force")))
                # The asker still gets "not-leader" below, but the replica remembers the request.
                # Its next leader cancels the job, even if it lacks a majority.
                known_job.replica.is_cancelled = True
            return await self._answer_as_replica(known_job, method, params)
        # 5. This peer leads the job or has its outcome, so it can answer in full.
        return await self._answer_in_full(job, method, params, asker, run, known_job, hosted)

    def _not_here(
        self, job: JobId, method: str, params: QueryParams, asker: PeerId
    ) -> ControlError:
        """Return the error for a job that is not here. Its code guides the asker's search."""
        if self.jobs.was_removed(job):
            error = removed_error(self.rows, job)
            # A replica may still have the job. Questions meant for a leader are therefore answered
            # with "unknown-job", which makes the asker try other peers.
            if not params.get("replica") and method not in ("cancel", "credentials", "forget"):
                return ControlError("unknown-job", error.message, error.hint)
            return error
        code = "unknown-job"
        entry = self.jobs.announced(job)
        if method == "credentials" and entry is not None and not entry.live:
            # The job has ended, and this peer knows it only from gossip (`board`). The end is
            # announced only once, so an asker that was off at the time has missed it. In a
            # large grid, that asker needs the announcement in order to find a replica.
            self.send_announcement(asker, entry.announcement)
            code = ANNOUNCED
        text = f"no job {short_id(job, 12)} is kept here"
        return ControlError(code, text, "list jobs with: grid jobs")

    async def _answer_in_full(
        self,
        job: JobId,
        method: str,
        params: QueryParams,
        asker: PeerId,
        run: JobRun | None,
        known_job: KnownJob,
        hosted: HostedJob | None,
    ) -> Reply:
        outcome = known_job.life.outcome
        match method:
            case "poll":
                return await self._poll(run, known_job, params)
            case "show":
                return self._show(job), b""
            case "files":
                return _files(outcome, int(params.get("index", 0)))
            case "finished_files":
                return _finished_files(run, int(params["index"])), b""
            case "task_log":
                return self._task_log(known_job, int(params["stage"]), int(params["index"]))
            case "cancel":
                if run is not None:
                    self.check_cancel(run, asker, bool(params.get("force")))
                    await self._cancel(run)
                return Cancelled(known_job.life.state), b""
            case "start":
                if run is not None:
                    self.check_cancel(run, asker, False)  # noqa: FBT003
                return isinstance(run, ReplicatedRun) and await self.insist(run), b""
            case "explain":
                for_progress = bool(params.get("for_progress"))
                if run is None or outcome is not None:
                    return Explanation([]), b""
                return Explanation(await self._explain(run, for_progress)), b""
            # A replica that missed the end of the job asks for the outcome.
            case "outcome" if outcome is not None:
                if params.get("without_files"):
                    outcome = msgspec.structs.replace(outcome, files=())
                return self.jobs.describe(job), codec.encode(outcome)
            # A job that has waited for this one asks where the snapshots of its programs are.
            case "programs":
                notes = hosted.notes if hosted else keeping.programs(self.jobs.folders.of(job))
                return None, codec.encode((known_job.spec.cwd, [*notes_in(notes).values()]))
        raise ControlError("unknown-method", f"{method!r} is not a known question about a job")

    def _show(self, job: JobId) -> Description:
        """Return a job's description, with names for the machines that the asker has never met."""
        description = self.jobs.describe(job)
        description.names = {
            peer.hex(): self.jobs.names([peer]) for peer in machines_in(description)
        }
        return description

    async def _why_queued(self, hosted: HostedJob, for_progress: bool) -> list[Reason]:
        if awaited := self.awaited(hosted):
            text = f"the job {awaited}"
            if may_start_anyway(hosted.spec):
                text += f". To run it anyway, type: grid start {short_id(hosted.job)}"
            return [Reason("absent-machine", text)]
        return why_queued(hosted, self.jobs, await self.machines(hosted, for_progress))

    async def _explain(self, run: JobRun, for_progress: bool) -> list[Reason]:
        """Return the reasons why a job that this peer leads, or its tasks, are waiting.

        Shared folders that don't answer are listed first, and machines that refuse the job last.
        """
        share_reasons = await self.why_stalled(run, for_progress)
        if isinstance(run, ReplicatedRun):
            reasons = run.why_waiting()
            hosted = self.jobs.hosted_job(run.job)
            if (
                hosted
                and hosted.life.phase in WAITING
                and not run.awaits_machine
                and not run.is_ending
            ):
                reasons += await self._why_queued(hosted, for_progress)
            if reasons:
                return share_reasons + reasons + self.refusing(run.spec)
        own_name = self.jobs.names([self.jobs.me])
        # Nothing holds up the job as a whole, so explain its tasks. Local facts come first, and the
        # machines are asked only if their resources could add something.
        reasons = explain(run, own_name, self.jobs.names)
        if concerns_machines(reasons, for_progress):
            machines = await self.machines(run, for_progress)
            # Tasks may have started or ended while the machines were asked.
            reasons = explain(run, own_name, self.jobs.names, machines)
        hosted = self.jobs.hosted_job(run.job)
        lacks_machine = any(reason.code == "no-machine" for reason in reasons)
        if hosted and lacks_machine and (awaited := self.awaited_members(hosted)):
            reasons.insert(0, Reason("absent-machine", f"the job {awaited}"))
        if (
            run.replica is not None
            and not for_progress
            and (text := run.replica.explain_takeovers())
        ):
            reasons.append(Reason("takeovers", text))
        return share_reasons + reasons + self.refusing(run.spec)

    async def reply(self, peer: PeerId, message: Ask) -> Answer:
        """Return the answer to another peer's message. Raises ControlError, RefusedError."""
        try:
            if message.method == "jobs":
                list_question = msgspec.json.decode(message.params, type=ListQuestion)
                return Answer(await self._list(list_question))
            question = msgspec.json.decode(message.params, type=Question)
            job = JobId(bytes.fromhex(question.job))
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise RefusedError(f"the question is malformed: {error}") from None
        result, body = await self.answer(
            job, message.method, msgspec.structs.asdict(question), peer
        )
        return Answer(answers.write(result), body)

    async def _list(self, question: ListQuestion) -> bytes:
        """Return as many rows of `grid jobs` as fit into a message.

        Running jobs and the jobs that match `question.match` come first. Ended jobs follow, newest
        first.
        """
        archive = self.rows.archive
        matches = archive.matching(question.match, MATCHES_MAX) if question.match else ()
        matching_jobs = dict.fromkeys(matches)
        newest = archive.newest(LISTED_MAX) if question.older else ()
        requested_jobs = [JobId(bytes.fromhex(job)) for job in question.only[:LISTED_MAX]]
        rows_by_job = (
            self.rows.rows(requested_jobs)
            if requested_jobs
            else self.rows.known([*matching_jobs, *newest])
        )
        await self.reasons.add(rows_by_job)
        rows = []
        remaining_bytes = LIST_BYTES_MAX
        # The rows begin newest first, and both sorts are stable. The first moves running jobs to
        # the front. The second moves ended jobs to the back, unless they match the search.
        ordered = sorted(rows_by_job, key=lambda job: rows_by_job[job].state != RUNNING)
        ordered.sort(
            key=lambda job: job not in matching_jobs and rows_by_job[job].state in (*FINAL, REMOVED)
        )
        for job in ordered:
            row = json.dumps(msgspec.to_builtins(rows_by_job[job]), separators=(",", ":"))
            if (remaining_bytes := remaining_bytes - len(row) - 1) < 0:
                break
            rows.append(row)
        return f"[{','.join(rows)}]".encode()

    async def _answer_as_replica(
        self, hosted: HostedJob, method: str, params: QueryParams
    ) -> Reply:
        """Answer a question about a running job from this peer's replica of its log."""
        match method:
            case "poll":
                if hosted.replica is not None and hosted.replica.empty:
                    raise ControlError("not-here", "this peer has not received the job's log yet")
                history = hosted.history.hex()
                params = await _verify_shown_output(hosted.life, history, params)
                # A replica overrides two parameters:
                # - "print": tasks' prints are not replicated, so they are skipped. `print_next`
                #   below gives the client its own position back.
                # - "seen": each peer numbers the versions of the progress itself. Another peer's
                #   number would look like news, and would end every wait at once.
                answer, body = await hosted.life.poll(
                    {**params, "print": -1, "seen": hosted.output.version}
                )
                answer.history = params.get("history", history)
                answer.state, answer.print_next = hosted.life.state, params.get("print", -1)
                # "history" remains in the parameters while the check of the shown output is
                # unfinished. The client must then poll again, so this answer is not the last.
                answer.final &= hosted.life.outcome is not None and "history" not in params
                return _with_outcome(answer, hosted.life), body
            case "show":
                return self._show(hosted.job), b""
            # A dormant job has no leader on purpose, so the reason is its place in the queue.
            case "explain" if hosted.life.role in ASLEEP and not self.why_leaderless(hosted.job):
                for_progress = bool(params.get("for_progress"))
                return Explanation(await self._why_queued(hosted, for_progress)), b""
            case "explain":
                job_state = hosted.replica.job_state if hosted.replica is not None else None
                return Explanation(leaderless(self.why_leaderless(hosted.job), job_state)), b""
            case "files":
                return [], b""
        raise ControlError(
            "not-leader",
            f"only the leader of job {short_id(hosted.job, 12)} can do that",
            "try again when the machine that runs its script can be reached (see: grid status)",
        )

    async def _poll(self, run: JobRun | None, known_job: KnownJob, params: QueryParams) -> Reply:
        """Return the new output and progress of a job that this peer leads or that has ended."""
        # Clients poll many times a second, so the cost must not grow with the number of stages. The
        # argument of `describe` limits how many stages a run describes.
        describe = (
            run.describe
            if run is not None and run is known_job
            else lambda _stages_max: known_job.describe()
        )
        # Name the branch (history after a network split) from which this peer's output comes.
        history = describe(0).branch or ""
        params = await _verify_shown_output(known_job.life, history, params)
        answer, body = await known_job.life.poll(params)
        answer.history = params.get("history", history)
        # "history" remains in the parameters if `_verify_shown_output` could not finish its check
        # yet. The client must then poll again, so this answer is not the last.
        answer.final &= "history" not in params
        # Output is held back while unreachable replicas may be running the job too. Say so.
        if known_job.output.held_from is not None and run is not None:
            answer.held = why_held(run, self.jobs.names)
        description = describe(STAGES_TOLD_MAX)
        # A run has no progress to report until it has a scheduler.
        if run is None or run.scheduler is not None:
            answer.stages = description.stages[-STAGES_TOLD_MAX:]
            answer.peers = sum(1 for tally in description.peers.values() if tally.executed)
        answer.leader = description.leader
        # The client detects a change of leader from `by`, which only the leader itself fills in.
        # The epoch is the leader's term.
        answer.by = (
            f"{description.leader}:{description.epoch}"
            if description.leader == self.jobs.me.hex()
            else ""
        )
        return _with_outcome(answer, known_job.life), body

    def _task_log(self, known_job: KnownJob, stage: int, index: int) -> Reply:
        """Return the text that a task printed, and its error.

        Raises ControlError if the job has no such task, or if only the job's leader could know.
        """
        description = known_job.describe()
        task = f"{stage}:{index}"
        prints = known_job.output.prints
        error = self.jobs.error_of(known_job.job, stage, index)
        if printed := prints.of_task(stage, index):
            return TaskLog(error), printed
        # No text is stored here. Only the leader can tell whether the task has printed any.
        if description.leader != self.jobs.me.hex():
            text = (
                "the tasks' output was stored only on the machine that ran the script, which "
                "can't be reached. Try again when it is back, or submit the job again"
            )
            lines = task_notes.split(error or "")[0].splitlines()
            raise ControlError(
                "not-here", text, f"task {task} failed: {lines[-1]}" if lines else ""
            )
        stage_info = next((each for each in description.stages if each.index == stage), None)
        if stage_info is None or index >= stage_info.total:
            problem = (
                f"no stage {stage}"
                if stage_info is None
                else f"no task {task}: that stage has {stage_info.total} tasks"
            )
            if stage_info is None and any(each.index > stage >= 0 for each in description.stages):
                problem += " any more: only its latest stages are kept"
            raise ControlError(
                "unknown-task",
                f"the job has {problem}",
                f"list its stages with: grid show {short_id(known_job.job)}",
            )
        if Trait.RESUMABLE in description.needs:
            command = f"grid logs {short_id(known_job.job)}"
            return TaskLog(error, f"a resumable program prints to the job's log: {command}"), b""
        # Prints are not replicated, so only the job's first leader (epoch 1) can have them all.
        has_all_prints = prints.whole and description.epoch == 1
        note = (
            f"task {task} has printed nothing"
            if has_all_prints
            else f"no output of task {task} is kept. To keep such output, have tasks write files"
        )
        return TaskLog(error, note), b""

    async def _cancel(self, run: JobRun) -> None:
        """Cancel a job, and wait until the cancellation is committed to its log.

        Until the commit, a new leader could take over without knowing of the cancellation. Raises
        ControlError if this peer loses the leadership, or if `CANCEL_S` passes.
        """
        run.end(CANCELLED, None, "")
        if run.replica is not None:
            run.replica.is_cancelled = True
        with trio.move_on_after(CANCEL_S):
            while run.life.outcome is None:
                if run.abandoned:
                    raise ControlError("not-leader", "another peer has become the job's leader")
                with trio.move_on_after(limits.HEARTBEAT_S):
                    await run.output.updated.park()
        hint = f"check the job's state with: grid show {short_id(run.job)}"
        if run.life.outcome is None and running_script(run):
            grace_s = grace_of(run.spec)
            text = (
                f"{run.spec.name} is being stopped. It has up to {grace_s:g} s to save its state, "
                "and what it has saved is then copied to another machine"
            )
            raise ControlError(STOPPING, text, hint)
        if run.life.outcome is None:
            text = "the job was stopped here, but its cancellation isn't final yet"
            raise ControlError("not-final", text, hint)


def removed_error(rows: JobRows, job: JobId) -> ControlError:
    """Return the error for a job that this peer has removed."""
    machine = rows.jobs.names([rows.jobs.me])
    tombstone = rows.archive.tombstone(job)
    text = f"job {short_id(job)} was removed from {machine}"
    if row := tombstone.row:
        when = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(row.removed_s or 0))
        # A peer that has missed the job's end doesn't know how it ended.
        about = f"{row.name}, {row.ended_as}" if row.ended_as in FINAL else row.name
        text = (
            f"job {short_id(job)} ({about}) was removed from {machine} at {when}: {tombstone.why}"
        )
    return ControlError(REMOVED, text, REMOVED_HINT)


def _with_outcome(answer: Poll, life: JobLife) -> Poll:
    if answer.state in FINAL:
        answer.outcome = outcome_of(life.outcome)
    return answer


async def _verify_shown_output(life: JobLife, history: str, params: QueryParams) -> QueryParams:
    """Check that a client has so far shown the same output as this peer has stored.

    Return the parameters with which to serve the client's poll.

    After a network split, a job can have several branches (separate histories) with different
    output. `history` names the branch that this peer has. If the poll names another branch, the
    hashes in the parameter "shown" are compared with this peer's output.

    - If the branch or the output matches, the parameters are returned without "history".
    - The client may have shown more output than this peer has so far. The returned parameters
      then keep "history" and request no output. The check is then repeated at the next poll.
    - If the output differs, or this peer lacks a part of it, ControlError is raised.
    """
    output = life.output
    _check_no_gap(output, params)
    verified = {key: value for key, value in params.items() if key != "history"}
    if params.get("history", history) == history:
        return verified
    # Each item is the hash of the bytes [lo, hi) of stdout or stderr, as the client showed them.
    for fd, lo, hi, digest in params.get("shown", ()):
        # `end` is the position up to which an ordinary poll may read the stream.
        if hi > output.end(fd, {}) and life.outcome is None:
            return {**params, "stdout": -1, "stderr": -1}
        data = await trio.to_thread.run_sync(output.log(fd).read, lo, hi - lo)
        if len(data) < hi - lo and hi <= output.log(fd).length:
            raise ControlError("not-here", "this peer lacks a part of the job's output")
        if digest_of(data) != digest:
            text = (
                "the output so far is not the job's: this machine was cut off, and the other "
                "machines continued the job without it"
            )
            raise ControlError("other-output", text, "for the whole output, type: grid result JOB")
    return verified


def _check_no_gap(output: JobOutput, params: QueryParams) -> None:
    """Raise ControlError if a requested position lies in a gap of this peer's output."""
    logs = ((output.stdout, params.get("stdout", -1)), (output.stderr, params.get("stderr", -1)))
    if any(0 <= offset < stream.length and not stream.readable(offset) for stream, offset in logs):
        raise ControlError(
            "not-here",
            "no reachable peer has that part of the job's output",
            "start the machines under 'copies on' in grid show JOB, or submit the job again",
        )


def _finished_files(run: JobRun | None, first: int) -> FinishedFiles:
    """Return the large files that a job's tasks have finished, from index `first` on.

    Once the job has ended, there are none, because its outcome says which files are output.
    """
    if run is None or run.life.outcome is not None:
        return FinishedFiles("", [])
    description = run.describe(0)
    files = run.execution.finished_files(max(first, 0), FINISHED_FILES_MAX)
    return FinishedFiles(
        f"{description.leader}:{description.epoch}",
        [(blob.hex(), size, [peer.hex() for peer in holders]) for blob, size, holders in files],
    )


def _files(outcome: Outcome | None, first: int) -> Reply:
    """Return the job's output files from index `first` on, as many as fit into a message.

    The body of the reply is b"more" if further files remain, and b"end" otherwise.
    """
    files = outcome.files if outcome else ()
    part: list[File] = []
    size = 0
    for file in files[first:]:
        if size > FILES_BYTES_MAX:
            return part, b"more"
        part.append(listing.entry_of(file))
        size += len(answers.write(part[-1]))
    return part, b"end"
