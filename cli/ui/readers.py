"""Reads what the page shows from this machine's peer, and asks only for what may have changed.

An open page polls every second or two, and may cost the peer at most 2 % of a core. All methods
block, raise ControlError, and may be called from several threads at once.
"""

from __future__ import annotations

import math
import stat
import threading
import time
from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec import UNSET
from msgspec.structs import asdict, replace

from cli.download import FileList
from cli.trace.reading import JobTrace, TraceReader
from cli.ui.job_view import JsonObject, job_view
from grid.ipc.answers.following import File
from grid.ipc.answers.jobs import JobRow
from grid.ipc.answers.status import Status
from grid.ipc.answers.watching import MachineLoad, Pulse, Tail
from grid.ipc.control_client import Client, ControlError, plain
from grid.protocol.job import FINAL

STATUS_S: Final = 3.0
STATUS_S_PER_MACHINE: Final = 0.5
STATUS_S_PER_JOB: Final = 0.2
"""The request `status` crawls the DHT, and asks every machine and every job's leader. Its answer is
therefore used for the sum of these times.
"""
JOBS_LISTED_MAX: Final = 100
FILES_LISTED_MAX: Final = 1_000
TAIL_BYTES: Final = 64 << 10
"""The amount that is shown of the end of a job's stdout, and of its stderr."""


class Snapshot(NamedTuple):
    """The grid at one moment. Nothing changes it or its rows after it was returned."""

    status: Status
    loads: dict[str, MachineLoad]
    paused: bool


class GridReader:
    """Reads the grid's machines and jobs: `status` rarely, and the cheap request `pulse` always."""

    def __init__(self, jobs_max: int = JOBS_LISTED_MAX) -> None:
        self._jobs_max = jobs_max
        self._lock = threading.Lock()
        self._status = Status("", "")
        self._expires_s = -math.inf

    def expire(self) -> None:
        """Make the next `read` fetch everything, because something is known to have changed."""
        self._expires_s = -math.inf

    def read(self, client: Client) -> JsonObject:
        """Return the answer to GET /api/grid."""
        found = self.snapshot(client)
        status = plain(found.status)
        loads = plain(found.loads)
        return {"status": status, "jobs": status["jobs"], "loads": loads, "paused": found.paused}

    def snapshot(self, client: Client) -> Snapshot:
        """Return the grid's machines, their loads and its jobs."""
        with self._lock:
            if time.monotonic() >= self._expires_s:
                self._status = client.ask(Status, "status")
                self._expires_s = time.monotonic() + STATUS_S
                self._expires_s += STATUS_S_PER_MACHINE * len(self._status.peers)
                self._expires_s += STATUS_S_PER_JOB * len(self._status.jobs)
            jobs = {row.id: row for row in self._status.jobs}
            pulse = client.ask(
                Pulse,
                "pulse",
                unfinished=[job for job, row in jobs.items() if row.state not in FINAL],
                newest_s=max((row.submitted_s for row in jobs.values()), default=0.0),
            )
            jobs |= {row.id: _updated(jobs.get(row.id, row), row) for row in pulse.jobs}
            rows = sorted(jobs.values(), key=lambda row: (row.state in FINAL, -row.submitted_s))
            self._status.jobs = rows[: self._jobs_max]
            peers = [
                replace(machine, slots=pulse.peers.get(machine.id, machine).slots)
                for machine in self._status.peers
            ]
            return Snapshot(replace(self._status, peers=peers), pulse.loads, pulse.paused)


def _updated(old: JobRow, new: JobRow) -> JobRow:
    """Return `new`, with the values of `old` for the keys that it lacks."""
    return replace(old, **{key: value for key, value in asdict(new).items() if value is not UNSET})


class JobReader:
    """Reads one job's trace, output and files."""

    def __init__(self, job: str) -> None:
        """`job` is the job's full id."""
        self._job = job
        self._trace, self._trace_lock = TraceReader(job), threading.Lock()
        self._tails = dict.fromkeys(("stdout", "stderr"), (0, b""))
        """The length of each stream, and its last bytes."""
        self._files: FileList | None = None

    def trace(self, client: Client) -> JobTrace:
        """Return the job's trace as it is now."""
        with self._trace_lock:
            return self._trace.read(client)

    def view(self, client: Client) -> JsonObject:
        """Return the job's description, advice, lanes and tasks."""
        return job_view(self.trace(client))

    def output(self, client: Client) -> JsonObject:
        """Return the ends of the script's stdout and stderr, and the bytes skipped before them."""
        found: JsonObject = {}
        for name, (known, data) in list(self._tails.items()):
            new = client.ask(Tail, "tail", job=self._job, stream=name, start=known, size=TAIL_BYTES)
            data = ((data if new.offset == known else b"") + new.data)[-TAIL_BYTES:]
            length = new.offset + len(new.data)
            self._tails[name] = length, data
            found |= {name: data.decode(errors="replace"), f"{name}_skipped": length - len(data)}
        return found

    def files(self, client: Client) -> JsonObject:
        """Return the first of the job's files, and their total number. A running job has none."""
        listed: list[JsonObject] = []
        total = 0
        for total, file in enumerate(self._entries(client), 1):
            if total <= FILES_LISTED_MAX:
                listed.append({"name": file.name, "size": file.size})
        return {"files": listed, "total": total}

    def file(self, client: Client, name: str) -> File:
        """Return the description of the job's file `name`."""
        for file in self._entries(client):
            if file.name == name:
                return file
        raise ControlError("unknown-file", f"the job has no output file {name!r}")

    def _entries(self, client: Client) -> Iterator[File]:
        if self._files is None and (
            entries := client.ask(list[File], "output_files", job=self._job)
        ):
            self._files = FileList(client, self._job, entries)
        return (file for file in self._files or () if not stat.S_ISDIR(file.mode or 0))
