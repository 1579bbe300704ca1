"""The commands about jobs that this machine's user can give the peer, over the control socket.

Results are plain data in the shapes that the commands print with --json. Each method works from any
member of the grid: it asks whoever leads or keeps the job.
"""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from dht.core.identity import PeerId
from grid.ipc.control_client import ControlError
from grid.ipc.secrets import tags as own_tags
from grid.peer.commands.follower import Follower
from grid.peer.control import Call, Handler
from grid.peer.takeover.standby import until_standby
from grid.protocol.errors import PeerError
from grid.protocol.job import FAILED, JobId
from grid.storage.blobs.blob import BlobMissing, BlobUnavailable

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.jobs.hosted_jobs import HostedJobs
    from grid.peer.jobs.job_list import JobList
    from grid.peer.jobs.led_jobs import LedJobs
    from grid.peer.jobs.owner_requests import OwnerRequests
    from grid.peer.jobs.queries import JobQueries
    from grid.peer.jobs.submission import Submissions
    from grid.peer.members.presence import Presence
    from grid.worker.workspace import Services

FILE_BYTES: Final = 1 << 20
FILE_PARTS_MAX: Final = 64
"""Answers that make up one list of files. An outcome has up to 4 MiB, which JSON may make 24."""
HOLDERS_ASKED_MAX: Final = 16
"""Peers asked for a file that a job left."""


@dataclass
class Commands:
    """The commands about jobs."""

    queries: JobQueries
    job_list: JobList
    submissions: Submissions
    hosted: HostedJobs
    led: LedJobs
    presence: Presence
    services: Services
    node: Node
    owner_requests: OwnerRequests

    def table(self) -> dict[str, Handler]:
        """Return the methods by the names that `grid.ipc.control_client` uses."""
        about_jobs = (self.jobs, self.show, self.resolve, self.explain, self.cancel, self.forget)
        following = (self.follow, self.logs, self.wait, self.result, self.result_file)
        return {
            method.__name__: method
            for method in (self.submit, self.attach, self.secrets_changed, *following, *about_jobs)
        }

    async def secrets_changed(self, call: Call | None = None) -> Any:
        """Let this peer take the tasks that need its machine, or one of the secrets that it has
        now.
        """
        slots = self.services.slots
        slots.tags = slots.given_tags | own_tags(self.services.jobs.parent, self.services.me.hex())
        return {}

    # ---- submitting ----

    async def submit(self, call: Call) -> Any:
        """Accept a packed script and follow it. detach: until this machine may be switched off."""
        pins = f"submit:{secrets.token_hex(8)}"
        try:
            spec, signed, blobs, key = await self.submissions.accept(
                call.params["submission"], pins
            )
            job = await self.hosted.found(spec, signed, blobs, pins, key)
        except OSError as error:
            raise ControlError(
                "disk", f"the job can't be kept on this peer's disk: {error.strerror}"
            ) from None
        except PeerError as error:
            raise ControlError(
                error.code, f"the job was not accepted: {error}", error.hint
            ) from None
        if not call.params.get("detach"):
            await call.event("accepted", {"job": job.hex()})
            for note in self.submissions.notes(spec):
                await call.event("note", {"text": note})
            await self._follow(call, job, {})
            return {}
        await call.event("submitted", {"job": job.hex()})

        async def tell(missing: int) -> None:
            await call.event("copying", {"missing": missing})

        warning, reasons = await self.hosted.durable(job, tell), list[str]()
        if not warning:
            await call.event("preparing", {})
            warning, reasons = await until_standby(self.led.candidates, job)
        if warning:
            await call.event("note", {"text": warning})
        copies = [] if warning else [self.presence.name(peer) for peer in self.hosted.copies(job)]
        notes = [*reasons, *self.submissions.notes(spec)]
        shown = self.hosted.jobs.describe(job)
        failure = shown["error"] if shown.get("state") == FAILED else ""
        accepted = {
            "job": job.hex(),
            "copies": copies,
            "notes": notes,
            "can_close": not warning,
            "failure": failure,
        }
        await call.event("accepted", accepted)
        return {}

    async def attach(self, call: Call) -> Any:
        """Make the client the driver of a job here (`grid.connect`)."""
        # Imported here because it would slow down each peer's start.
        from grid.peer.commands.attached import run_attached

        alone = not self.node.contacts()
        return await run_attached(call, self.submissions, self.led, self.services, alone=alone)

    # ---- following ----

    async def follow(self, call: Call) -> Any:
        """Send output and progress from the given positions to the end."""
        await self._follow(call, _job(call.params), call.params)
        return {}

    async def _follow(self, call: Call, job: JobId, params: dict[str, Any]) -> None:
        """params: from_stdout, from_stderr, prints (bool), from_print, by, shown (see
        `Follower`).
        """
        stdout, stderr = int(params.get("from_stdout", 0)), int(params.get("from_stderr", 0))
        prints = int(params.get("from_print", 0)) if params.get("prints", True) else -1
        by = str(params.get("by", ""))
        follower = self._follower(
            call,
            job,
            stdout=stdout,
            stderr=stderr,
            prints=prints,
            by=by,
            shown=params.get("shown", ()),
        )
        await call.event("final", (await follower.to_end())["outcome"])

    def _follower(self, call: Call, job: JobId, **positions: Any) -> Follower:
        return Follower(call, self.queries, self.presence.names, job, **positions)

    async def logs(self, call: Call) -> Any:
        """Send the script's stdout and stderr, and return the outcome if there is one; or send what
        one task printed.
        """
        params = call.params
        job = _job(params)
        if params.get("stage") is not None:
            told, body = await self.queries.ask(
                job, "task_log", {"stage": params["stage"], "index": params["index"]}
            )
            await call.event("stdout", {"offset": 0}, body)
            if error := str(told.get("error") or ""):
                await call.event(
                    "stderr", {"offset": 0}, f"{error.rstrip()}\n".encode(errors="replace")
                )
            elif note := str(told.get("note") or ""):
                await call.event("note", {"text": note})
            return {}
        follower = self._follower(call, job, stdout=0, stderr=0)
        answer = await (follower.to_end() if params.get("follow") else follower.now())
        return {"outcome": answer.get("outcome")}

    async def wait(self, call: Call) -> Any:
        """Return the outcome, once there is one or the time is up."""
        timeout_s = call.params.get("timeout_s")
        follower = self._follower(call, _job(call.params))
        answer = await follower.to_end(float("inf") if timeout_s is None else float(timeout_s))
        return answer.get("outcome") or {
            "state": answer["state"],
            "exit_code": None,
            "signal": None,
            "error": None,
        }

    async def result(self, call: Call) -> Any:
        """Wait for the end, sending stdout; return the outcome with the list of the job's files."""
        job = _job(call.params)
        answer = await self._follower(
            call, job, stdout=0 if call.params.get("stdout") else -1
        ).to_end()
        files = await self._files(job)
        self.owner_requests.result_sent(job, files)
        return {**answer["outcome"], "files": files}

    async def _files(self, job: JobId) -> list[dict[str, Any]]:
        """Return the entries of the job's outcome, which may take several answers."""
        files: list[dict[str, Any]] = []
        for _ in range(FILE_PARTS_MAX):
            part, state = await self.queries.ask(job, "files", {"index": len(files)})
            files = files + part if state else part
            if state != b"more":
                return files
        raise ControlError(
            "output", f"the job's list of files is damaged: it has more than {FILE_PARTS_MAX} parts"
        )

    async def result_file(self, call: Call) -> Any:
        """Send a file that the job left. Its entry from `result` spares a question."""
        job, name = _job(call.params), str(call.params["name"])
        found: dict[str, Any] | None = call.params if "blob" in call.params else None
        if found is None:
            found = next((file for file in await self._files(job) if file["name"] == name), None)
        if found is None:
            raise ControlError("unknown-file", f"the job left no file {name!r}")
        holders = self.queries.holders(job)[:HOLDERS_ASKED_MAX]
        store, fetcher = self.services.store, self.services.fetcher
        blob, start, size = bytes.fromhex(found["blob"]), int(found["start"]), int(found["size"])
        owner = f"file:{secrets.token_hex(8)}"
        try:
            assert fetcher is not None
            # This also replaces a damaged copy with another machine's.
            await fetcher.ensure(blob, int(found["whole"]), holders, owner=owner)  # type: ignore[arg-type]
            for at in range(0, size, FILE_BYTES):
                data = await store.read(blob, start + at, min(FILE_BYTES, size - at))  # type: ignore[arg-type]
                await call.event("data", {"offset": at}, data)
        except (BlobMissing, BlobUnavailable):
            text = f"no machine that can be reached has an intact copy of the file {name!r}"
            hint = f"start the machines under 'copies on' in grid show {job.hex()[:8]}, or submit the job again"
            raise ControlError("file-unavailable", text, hint) from None
        finally:
            store.unpin(owner)
        if start + size == int(found["whole"]):
            self.owner_requests.blob_sent(job, blob.hex())
        return {}

    # ---- about jobs ----

    async def jobs(self, call: Call) -> Any:
        """Return the running and recent jobs that this peer or any it can reach knows.

        older: also send the rest of this peer's archive, which may not fit one reply, as events.
        """
        older = bool(call.params.get("older"))
        rows = await self.job_list.rows(older=older)
        for batch in self.job_list.rest(rows) if older else ():
            await call.event("jobs", {"jobs": batch})
        return rows

    async def show(self, call: Call) -> Any:
        """Return what is known of a job, with the names of its machines."""
        shown = (await self.queries.ask(_job(call.params), "show", {}))[0]
        peers = {*shown.get("replicas", ()), *shown.get("peers", ()), shown.get("leader")} - {
            "",
            None,
        }
        return {
            "needs": [],
            **shown,
            "names": {
                peer: self.presence.name(PeerId(bytes.fromhex(peer))) for peer in sorted(peers)
            },
        }

    async def resolve(self, call: Call) -> Any:
        """Return {"id"} of the one job that an id's beginning or a name stands for."""
        return {"id": await self.job_list.resolve(str(call.params["prefix"]))}

    async def explain(self, call: Call) -> Any:
        """Return why tasks of a job wait."""
        return (await self.queries.ask(_job(call.params), "explain", {}))[0]

    async def cancel(self, call: Call) -> Any:
        """End a job of this user; with `force`, an admin ends anybody's."""
        return (
            await self.queries.ask(
                _job(call.params), "cancel", {"force": bool(call.params.get("force"))}
            )
        )[0]

    async def forget(self, call: Call) -> Any:
        """Remove an ended job of this user from all machines, and return which still keep it."""
        return await self.owner_requests.forget(_job(call.params))


def _job(params: dict[str, Any]) -> JobId:
    return JobId(bytes.fromhex(str(params["job"])))
