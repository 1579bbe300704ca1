"""The handlers for commands about jobs, such as `grid submit`, `logs` and `cancel`.

The command line sends these requests over the control socket, and the handlers return the structs
of `grid.ipc.answers`. The commands can be run on any member of the grid. `JobQueries` forwards each
question to the job's leader, or to a peer that stores the job.

A handler's name is that of its request. It reads `call.params`, may stream events and notes to the
command with `call.event` and `call.note`, and returns the reply.
"""

from __future__ import annotations

import math
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from dht.core.identity import PeerId, short_id
from grid.ipc.answers.following import (
    Accepted,
    Copying,
    Ending,
    File,
    FolderPage,
    Logs,
    Note,
    PackageIndex,
    Piece,
    Result,
)
from grid.ipc.answers.jobs import (
    Cancelled,
    Description,
    Explanation,
    Forgotten,
    JobBatch,
    JobRow,
    Resolved,
    Started,
)
from grid.ipc.answers.values import Count
from grid.ipc.control_client import ControlError, plain
from grid.ipc.phrases import WarningNote
from grid.peer.archive.archive import BATCH_JOBS
from grid.peer.commands.detaching import Detaching
from grid.peer.commands.downloads import Download, Holders
from grid.peer.commands.output_stream import OutputStream
from grid.peer.commands.saved_files import SavedFiles, page_of, set_aside
from grid.peer.control import Call, job_in
from grid.peer.jobs import snapshots
from grid.peer.jobs.job_answers import STOPPING
from grid.peer.jobs.queries import HAS_ENDED
from grid.peer.jobs.submission import script_on
from grid.peer.kept.reach import add_reach
from grid.peer.params import bad_request
from grid.peer.queue import watched
from grid.peer.queue.report import placement_notes, report
from grid.protocol import codec
from grid.protocol.errors import PeerError
from grid.protocol.job import FAILED, FINAL, JobId, JobSpec, Outcome, job_id
from grid.protocol.lifecycle import Phase
from grid.scheduler.summary import machines_in
from grid.storage.blobs.blob import BlobId, BlobMissing, BlobUnavailable, StoreFull

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.jobs.cancellations import Cancellations
    from grid.peer.jobs.hosted_jobs import HostedJobs
    from grid.peer.jobs.job_list import JobList
    from grid.peer.jobs.led_jobs import LedJobs
    from grid.peer.jobs.queries import JobQueries
    from grid.peer.jobs.submission import Submissions
    from grid.peer.kept.holdings import Holdings
    from grid.peer.kept.owner_requests import OwnerRequests
    from grid.peer.members.presence import Presence
    from grid.peer.members.releases import Releases
    from grid.peer.wiring import Wiring
    from grid.worker.workspace import Services

FILE_BYTES: Final = 1 << 20
"""The size of the pieces in which `result_file` sends a file."""
FILE_PARTS_MAX: Final = 64
"""The maximum number of parts in which another peer may send a job's list of output files. The list
is sent as JSON, and takes up to 24 MiB in that form (4 MiB when stored). A part holds about 512 KiB
of JSON, so 48 parts would be enough.
"""


@dataclass
class Commands:
    """The handlers of the commands about jobs."""

    queries: JobQueries
    job_list: JobList
    submissions: Submissions
    hosted: HostedJobs
    led: LedJobs
    presence: Presence
    services: Services
    node: Node
    owner_requests: OwnerRequests
    cancellations: Cancellations
    holdings: Holdings
    releases: Releases
    detaching: Detaching
    _early: dict[Download, JobId] = field(default_factory=dict, init=False)
    """The running downloads of `download_early`, each with its job."""

    def declare(self, wiring: Wiring) -> None:
        """Handle the commands that start, follow and manage jobs."""
        wiring.methods(self.index, self.submit, self.attach, self.start)
        wiring.methods(self.follow, self.logs, self.wait)
        wiring.methods(self.result, self.result_file, self.output_files, self.snapshots)
        wiring.methods(self.removals)
        wiring.methods(self.download_early, self.download, self.downloaded)
        wiring.methods(self.jobs, self.show, self.resolve, self.explain, self.cancel, self.forget)
        wiring.methods(self.all_jobs, self.begin_cancel)

    # ---- submitting ----

    async def index(self, call: Call) -> PackageIndex:
        """Return the fingerprint of this peer's default package index.

        `grid submit` sends packages with the job if they come from an index that this peer lacks.
        """
        from grid.worker.processes import indexes, tools

        env = tools.uv_variables()
        configuration = await trio.to_thread.run_sync(indexes.configured, tools.uv_program(), env)
        return PackageIndex(configuration.fingerprint(env))

    async def submit(self, call: Call) -> None:
        """Create a job from the script and files that `grid submit` has prepared, and stream the
        job's output until it ends.

        If the parameter "detach" is set, don't stream. Return as soon as another machine could take
        the job over, so that the user may switch this machine off. If no other machine can, warn
        the user.

        Some watched scripts queue like detached ones (see `grid.peer.queue.watched`).
        """
        if call.params.get("detach"):
            await self._submit_detached(call)
            return
        submission = call.params["submission"]
        with _submission_errors():
            # `accept` stores the job's files as `blobs`, pinned under the name `pin_owner`, and
            # signs its description (the spec). `env_key` decrypts its environment variables.
            # `found` then creates (founds) the job's Raft group.
            pin_owner = f"submit:{secrets.token_hex(8)}"
            spec, signed_spec, blobs, env_key = await self.submissions.accept(submission, pin_owner)
            job = await self.hosted.found(spec, signed_spec, blobs, pin_owner, env_key)
        # A script that queues may move to another machine. Only its leader can prepare it for the
        # loss of this one, so that can't wait until the user stops watching.
        if spec.placement is not None:
            self.detaching.later(job)
        await call.event("accepted", Accepted(job.hex()))
        placer = self.detaching.queue.starts.placer
        notes = self.submissions.notes(spec, submission) + watched.notes(placer, spec, submission)
        if spec.is_placed_script and (hosted_job := self.hosted.jobs.hosted_job(job)):
            notes += placement_notes(placer, hosted_job, script_on(submission))
        if spec.placement and spec.options.distrusts_leaders:
            notes += self._leader_warning(job, spec)
        for note in notes:
            await call.note(note)
        try:
            await self._follow(call, job, {})
        finally:
            # If the job is still running, the user has stopped watching it. Prepare it in the
            # background for the loss of this machine, unless `--script-on here` was given.
            if script_on(submission) != "here":
                self.detaching.later(job)

    async def _submit_detached(self, call: Call) -> None:
        """Create a job for `grid submit -d`, and report whether this machine may be switched off.

        The event "submitted" is sent once the job exists. "copying" and "preparing" report the
        steps of `detaching.py`, and "accepted" has the result. With the parameter "hurries", those
        steps are taken in the background, and the first event is the only one.
        """

        async def progress(missing: int | None) -> None:
            if missing is None:
                others = [PeerId(peer) for peer in spec.replicas if peer != self.services.me]
                await call.event("preparing", Note(", ".join(map(self.services.name_of, others))))
            else:
                await call.event("copying", Copying(missing))

        submission = call.params["submission"]
        pin_owner = f"submit:{secrets.token_hex(8)}"
        script_machine = script_on(submission)
        queue = self.detaching.queue
        with _submission_errors():
            spec, signed_spec, blobs, env_key = await self.submissions.accept(
                submission, pin_owner, is_detached=True
            )
        # Until the steps are done, the queue of waiting jobs must neither move this one nor close
        # its replica. The id is computed from the spec, so that this holds from the moment that
        # `found` creates the job.
        with queue.detaching(job_id(signed_spec.payload)):
            with _submission_errors():
                job = await self.hosted.found(spec, signed_spec, blobs, pin_owner, env_key)
            # This is this peer's record of the job, or None if it doesn't host the job.
            hosted_job = self.hosted.jobs.hosted_job(job)
            await call.event("submitted", Accepted(job.hex()))
            if call.params.get("hurries"):
                self.detaching.later(job)
                return
            warning, reasons = await self.detaching.detach(
                job, progress, stays=script_machine == "here"
            )
        if warning:
            await call.note(warning)
        # A warning means that this machine must stay on. Otherwise the answer names the other
        # machines that keep the job. `report` adds whether the job has started or is queued.
        other_holders = (
            [] if warning else [self.presence.name(peer) for peer in self.hosted.copies(job)]
        )
        notes = [*reasons, *self.submissions.notes(spec, submission)]
        if other_holders and script_machine == "here":
            notes.append("if you close this machine, the script starts again on another one")
        # `--verify` and `--replicas 1` show that the user doesn't trust every machine.
        if spec.options.distrusts_leaders:
            notes += self._leader_warning(job, spec)
        accepted = Accepted(job.hex(), other_holders, notes, not warning)
        if hosted_job is not None:
            accepted.status, queue_notes = await report(
                hosted_job, script_machine, queue.starts.placer, self.queries
            )
            accepted.state, accepted.notes = hosted_job.life.state, [*plain(queue_notes), *notes]
            accepted.warnings = [str(note) for note in queue_notes if isinstance(note, WarningNote)]
        # The job may have failed while `report` waited for its start.
        description = self.hosted.jobs.describe(job)
        accepted.failure = description.error if description.state == FAILED else ""
        await call.event("accepted", accepted)

    def _leader_warning(self, job: JobId, spec: JobSpec) -> list[str]:
        """Return a warning if the job has gone to another owner's machine, or may go there."""
        # A placement lets a detached job move before it starts: to the machine `on`, or to any.
        if spec.placement and not spec.placement.on:
            return [
                "warning: with --script-on any, another owner's machine may lead this job, and no "
                "check can stop that owner from cheating. To keep it here, use --replicas 1"
            ]
        # The board has the newest announcement that this peer has heard about each job.
        entry = self.hosted.jobs.announced(job)
        announced_leader = entry.leader if entry else None
        # A job with a placement will move to the machine `on`, which will then lead it.
        leader = PeerId(spec.placement.on) if spec.placement else announced_leader
        if not leader or self.queries.mesh.owner_of(leader) == spec.owner:
            return []
        text = (
            f"warning: {self.presence.name(leader)} leads this job, so no check can stop its "
            "owner from cheating. To keep the job here, submit it with --replicas 1"
        )
        return [text]

    async def start(self, call: Call) -> Started:
        """Handle `grid start`, which runs a job that waits for other machines.

        After this machine was off or asleep, a job waits to hear from its other replicas, because
        it may have continued elsewhere. A job also waits while no working machine fits it.
        """
        job = job_in(call.params)
        replicas = self.hosted.replicas
        was_held = replicas.awaits_other_replicas(job)
        if was_held:
            replicas.absences.dismiss(job)
            return Started(job.hex(), was_held)
        phase = (await self.queries.show(job)).phase
        if phase not in (Phase.QUEUED, Phase.AWAITING_MACHINE):
            return Started(job.hex(), was_held)
        is_started, _ = await self.queries.ask(job, "start", {})
        return Started(job.hex(), was_held, is_started)

    async def attach(self, call: Call) -> None:
        """Start a job whose script runs in the client's own process, for `grid.connect()`."""
        # Imported here because it would slow down each peer's start.
        from grid.peer.commands.attached import run_attached

        alone = not self.node.contacts()
        await run_attached(call, self.submissions, self.led, self.services, alone=alone)

    # ---- following ----

    async def follow(self, call: Call) -> None:
        """Stream a job's output and progress, from the given positions until the job ends."""
        await self._follow(call, job_in(call.params), call.params)

    async def _follow(self, call: Call, job: JobId, params: dict[str, Any]) -> None:
        """Stream a job's events, and then its outcome.

        `params` may have the starting positions "from_stdout", "from_stderr" and "from_print". If
        its "prints" is false, the text that tasks print is omitted: `OutputStream` skips a stream
        whose position is -1. A command that resumes following also passes "by", the leader that
        numbered the prints, and "shown", the hashes of the output that the user has seen.
        """
        stream = OutputStream(
            call,
            self.queries,
            job,
            stdout=params.get("from_stdout", 0),
            stderr=params.get("from_stderr", 0),
            prints=params.get("from_print", 0) if params.get("prints", True) else -1,
            by=params.get("by", ""),
            shown=params.get("shown", ()),
        )
        await call.event("final", await stream.to_end())

    async def logs(self, call: Call) -> Logs:
        """Send the script's stdout and stderr, and return the job's outcome if it has one.

        If "stage" and "index" name a task, send that task's printed text and its error instead.
        """
        params = call.params
        job = job_in(params)
        if params.get("stage") is not None:
            task_log, body = await self.queries.ask(
                job, "task_log", {"stage": params["stage"], "index": params["index"]}
            )
            await call.event("stdout", Piece(0), body)
            if error := task_log.error:
                await call.event("stderr", Piece(0), f"{error.rstrip()}\n".encode(errors="replace"))
            elif note := task_log.note:
                await call.note(note)
            return Logs()
        start = params.get("from_stdout", 0)  # With -1, only stderr is sent.
        stream = OutputStream(call, self.queries, job, stdout=start, stderr=0)
        return Logs(await (stream.to_end() if params.get("follow") else stream.now()))

    async def wait(self, call: Call) -> Ending:
        """Wait for the job to end and return its outcome. On a timeout, return only its state."""
        timeout_s = call.params.get("timeout_s")
        stream = OutputStream(call, self.queries, job_in(call.params))
        return await stream.to_end(float("inf") if timeout_s is None else float(timeout_s))

    async def result(self, call: Call) -> Result:
        """Wait for the job to end, and return its outcome with the list of its output files.

        If "stdout" is set, the script's stdout is streamed in the meantime. If "saved" is set, the
        list includes the files that only a resumable program's snapshot has. With the value
        "names", those can't be downloaded, which saves fetching the snapshot.
        """
        job = job_in(call.params)
        ending = await OutputStream(
            call, self.queries, job, stdout=0 if call.params.get("stdout") else -1
        ).to_end()
        files = await self._files(job, has_ended=True)
        if wanted := call.params.get("saved"):
            holders = Holders(self.queries, self.node, job)
            saved = SavedFiles(holders, self.services, names_only=wanted == "names")
            for file in await saved.besides(call, await self.queries.show(job), files):
                files.append(set_aside(file, job.hex()))
        # A job with files counts as fetched only once the command has written them (`downloaded`).
        if not files:
            self.owner_requests.report_fetched(job)
        # The command is about to empty its staging folder, so nothing more may be put there.
        # Cancelling `listing` keeps an early download from beginning further files.
        for download, download_job in self._early.items():
            if download_job == job:
                download.listing.cancel()
        return Result(**msgspec.structs.asdict(ending), files=files)

    async def output_files(self, call: Call) -> list[File]:
        """Return the list of a job's output files. Unlike `result`, this neither waits for the job,
        nor lets it count as fetched, which would make it an early candidate for removal.
        """
        return await self._files(job_in(call.params), has_ended=False)

    async def removals(self, call: Call) -> dict[str, int]:
        """Send an ended job's `Outcome.removed` as an event's body, and return its receipts."""
        _, data = await self.queries.ask(job_in(call.params), "outcome", {"without_files": True})
        outcome = codec.decode(data, Outcome)
        await call.event("removed", body=outcome.removed)
        # The job's own processes have written them, and may have been stopped halfway.
        with suppress(msgspec.DecodeError):
            return msgspec.json.decode(outcome.receipts, type=dict[str, Count])
        return {}

    async def snapshots(self, call: Call) -> None:
        """Send lists of the files that a running job has written so far."""
        job = job_in(call.params)
        shown = await self.queries.show(job)
        current = await snapshots.send_all(call, self.queries, job, shown)
        saved = SavedFiles(Holders(self.queries, self.node, job), self.services)
        if files := await saved.besides(call, shown, current):
            await call.event("snapshot", FolderPage(), page_of(files))

    async def _files(self, job: JobId, has_ended: bool) -> list[File]:
        """Return the list of the job's output files, which may arrive in several parts.

        Pass `has_ended` if the job is known to have ended. `ask` then rejects the empty answer of a
        replica that has missed the end.
        """
        files: list[File] = []
        for _ in range(FILE_PARTS_MAX):
            params = {"index": len(files), HAS_ENDED: has_ended or bool(files)}
            part, continuation = await self.queries.ask(job, "files", params)
            files += part
            if continuation != b"more":
                return files
        raise ControlError(
            "output",
            f"the job's list of files is damaged: it has more than {FILE_PARTS_MAX} parts",
            "try again. If this persists, report it as a bug of peergrid",
        )

    async def result_file(self, call: Call) -> None:
        """Send the content of one of the job's output files.

        The reply to `result` has an entry for each file. The client may pass the fields of that
        entry as parameters. This handler then doesn't have to fetch the list of files again.
        """
        job = job_in(call.params)
        name = str(call.params["name"])
        try:
            files = (
                [msgspec.convert(call.params, File)]
                if "blob" in call.params
                else await self._files(job, has_ended=True)
            )
        except msgspec.ValidationError as error:
            raise bad_request(str(error)) from None
        entry = next((file for file in files if file.name == name), None)
        if entry is None:
            raise ControlError(
                "unknown-file",
                f"the job has no output file {name!r}",
                f"to get all of its files: grid result {short_id(job)} -o DIR",
            )
        holders = Holders(self.queries, self.node, job)
        store = self.services.store
        fetcher = self.services.fetcher
        blob = BlobId(bytes.fromhex(entry.blob))
        # The file is the `size` bytes at `start` in a blob of `entry.whole` bytes.
        start = entry.start
        size = entry.size
        pin_owner = f"file:{secrets.token_hex(8)}"
        try:
            assert fetcher is not None
            # If the local copy is damaged, `ensure` replaces it with another machine's copy.
            await fetcher.ensure(
                blob, entry.whole, holders.connected(), more_holders=holders.search, owner=pin_owner
            )
            for offset in range(0, size, FILE_BYTES):
                data = await store.read(blob, start + offset, min(FILE_BYTES, size - offset))
                await call.event("data", Piece(offset), data)
        except (BlobMissing, BlobUnavailable):
            text = f"no machine that can be reached has an intact copy of the file {name!r}"
            hint = (
                f"start the machines that grid show {short_id(job)} lists as 'copies on', or "
                "submit the job again"
            )
            raise ControlError("file-unavailable", text, hint) from None
        except StoreFull as error:
            text = f"the file {name!r} can't pass through this machine's peer: {error}"
            hint = f"download it directly: grid result {short_id(job)} -o DIR"
            raise ControlError("disk", text, hint) from None
        finally:
            store.unpin(pin_owner)

    async def download_early(self, call: Call) -> None:
        """Download a running job's large files into "folder" as its tasks finish them."""
        download = self._download(call.params)
        self._early[download] = job_in(call.params)
        try:
            await download.early()
        finally:
            del self._early[download]

    async def download(self, call: Call) -> list[str]:
        """Download "blobs" into "folder", and return those that no machine could provide."""
        return await self._download(call.params).rest(call, call.params["blobs"])

    async def downloaded(self, call: Call) -> None:
        """Record that the user has all of a job's files, so that the job counts as fetched."""
        self.owner_requests.report_fetched(job_in(call.params))

    def _download(self, params: dict[str, Any]) -> Download:
        assert self.services.fetcher is not None
        holders = Holders(self.queries, self.node, job_in(params))
        return Download(self.services.fetcher, holders, Path(os.fsdecode(params["folder"])))

    # ---- about jobs ----

    async def jobs(self, call: Call) -> list[JobRow]:
        """Return the running and recent jobs that are known to this peer or any reachable peer.

        If the parameter "older" is set, this peer's older ended jobs are sent too. There can be too
        many of them for one reply, so they are streamed in batches before the reply.
        """
        older = bool(call.params.get("older"))
        rows = await self.job_list.rows(older=older)
        for batch in self.job_list.rest(rows) if older else ():
            await call.event("jobs", JobBatch(batch))
        return rows

    async def all_jobs(self, call: Call) -> str:
        """Stream all known jobs, with a note if some may be missing. Return this owner's id."""
        job_list = self.job_list
        answered = list[PeerId]()
        # `rows` appends to `answered` the other peers that sent complete lists. `room` lifts the
        # limit on the rows' total size, and `rest` yields the archived jobs that `rows` lacks.
        rows = await job_list.rows(older=True, answered=answered, room=math.inf)
        for first in range(0, len(rows), BATCH_JOBS):
            await call.event("jobs", JobBatch(rows[first : first + BATCH_JOBS]))
        for batch in job_list.rest(rows):
            await call.event("jobs", JobBatch(batch))
        if (replies := len(answered) + 1) < (members := job_list.count_members()):
            await call.note(
                f"the selection may be incomplete, because only {replies} of {members} machines "
                "listed all of their jobs. "
                "To see which machines answer: grid status"
            )
        return job_list.membership.owner.hex()

    async def show(self, call: Call) -> Description:
        """Return a job's description for `grid show`, with the names of its machines.

        With the parameter "reach", also find out which machines keep an ended job and its files.
        """
        description = await self.queries.show(job_in(call.params))
        if call.params.get("reach") and description.state in FINAL:
            await add_reach(description, self.holdings, self.hosted.held_files)
        # A machine that this one has never met keeps the name that the answering machine gave it.
        remote_names = description.names or {}
        description.names = {}
        for peer in machines_in(description):
            name = self.presence.name(peer)
            id_ = peer.hex()
            # Without a name for a machine, `presence.name` gives the start of its id.
            is_unnamed_here = name == id_[:8]
            description.names[id_] = remote_names.get(id_, name) if is_unnamed_here else name
        return description

    async def resolve(self, call: Call) -> Resolved:
        """Return the full id of the job whose name, or the start of whose id, is "prefix"."""
        return await self.job_list.resolve(str(call.params["prefix"]))

    async def explain(self, call: Call) -> Explanation:
        """Return the reasons why a job's tasks are waiting, and the outdated machines."""
        answer, _ = await self.queries.ask(job_in(call.params), "explain", {})
        return Explanation(answer.reasons, await self.releases.outdated())

    async def cancel(self, call: Call) -> Cancelled:
        """Cancel a job of this user. With "force", an admin can cancel any user's job."""
        is_told = False
        while True:
            try:
                force = bool(call.params.get("force"))
                return await self.cancellations.cancel(job_in(call.params), force)
            # The leader says so only while the job's programs have time left to save their state.
            except ControlError as error:
                if error.code != STOPPING:
                    raise
                if not is_told:
                    await call.note(error.message)
                is_told = True

    async def begin_cancel(self, call: Call) -> None:
        """Begin to cancel a job, so that its programs are stopped at the same time as others."""
        self.cancellations.begin(job_in(call.params), bool(call.params.get("force")))

    async def forget(self, call: Call) -> Forgotten:
        """Remove this user's ended job from all machines, and report any that still have a copy."""
        return await self.owner_requests.forget(job_in(call.params))


@contextmanager
def _submission_errors() -> Iterator[None]:
    """Turn the errors of accepting a job into ControlError."""
    try:
        yield
    except OSError as error:
        text = f"the job can't be stored on this peer's disk: {error.strerror}"
        raise ControlError(
            "disk", text, "check the disk's free space and permissions, and submit again"
        ) from None
    except PeerError as error:
        raise ControlError(error.code, f"the job was not accepted: {error}", error.hint) from None
