"""Reads what `grid top` and `grid ui` show from this machine's peer, asking mostly for changes.

An open view polls every second or two, and may cost each peer at most 3 % of a core. The full lists
of machines and jobs are too expensive for that, so they are cached. Each poll makes the cheap
request *pulse*, which returns the machines' loads and the rows that may have changed, and merges
its answer into the cache.

All methods block, raise ControlError, and may be called from several threads at once.
"""

from __future__ import annotations

import math
import stat
import threading
import time
from collections import Counter
from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec.structs import asdict, replace

from cli.display.jobs import retries_by_job
from cli.job_files import FileList
from cli.options import job_rows
from cli.records import TaskRun
from cli.trace.reading import JobTrace, TraceReader
from cli.ui.grid_view import JsonObject, job_lists
from cli.ui.job_view import job_view
from grid.ipc.answers.following import File
from grid.ipc.answers.jobs import Explanation, JobRow
from grid.ipc.answers.machines import Machine, MachineChange
from grid.ipc.answers.status import Status
from grid.ipc.answers.watching import MachineLoad, Pulse, Tail
from grid.ipc.control_client import Client, ControlError, plain
from grid.ipc.progress_bars import collapsed
from grid.protocol.job import FINAL, PENDING, RUNNING
from grid.protocol.queueing import places
from grid.protocol.reports.trace import RUNNING as RUNNING_TASK
from grid.protocol.traits import Trait

STATUS_S: Final = 5.0
STATUS_S_PER_MACHINE: Final = 0.5
"""The request `status` crawls the DHT and asks every machine. Its answer is therefore cached for
`STATUS_S` plus this time for each machine, unless a machine comes or goes.
"""
LIST_S_PER_JOB: Final = 0.1
LIST_S_MAX: Final = 180.0
"""The list of jobs is cached for as long as `status`, plus `LIST_S_PER_JOB` for each job. That
extra time is at most `LIST_S_MAX`.
"""
JOBS_MAX: Final = 10_000
"""The most jobs in a snapshot."""
FILES_LISTED_MAX: Final = 1_000
TAIL_BYTES: Final = 64 << 10
"""The amount that is shown of the end of a job's stdout, and of its stderr."""
COMMANDS_SHOWN_MAX: Final = 4
"""The most running commands whose output a page shows. Each costs a request to its machine."""
NO_PULSE: Final = Pulse({}, {}, [], paused=False)


class GridView(NamedTuple):
    """The grid at one moment. Nothing changes it or its rows after it was returned."""

    status: Status
    loads: dict[str, MachineLoad]
    paused: bool


class GridReader:
    """Reads the grid's machines and jobs: all of them rarely, and their changes always."""

    def __init__(self, older: bool = False) -> None:
        """With `older`, the list has all ended jobs, and not only the recent ones."""
        self._older = older
        self._lock = threading.Lock()
        self._status = Status("", "")
        self._pulse = NO_PULSE
        self._jobs: dict[str, JobRow] = {}
        """The rows by their ids, with the one that was read longest ago first."""
        # True if `_jobs` has every queued job, so that their positions can be computed here.
        self._has_whole_queue = False
        self._is_expired = True

    def expire(self) -> None:
        """Make the next snapshot fetch everything, because something is known to have changed."""
        self._is_expired = True

    def read(self, client: Client) -> JsonObject:
        """Return the answer to GET /api/grid."""
        status, loads, paused = self.snapshot(client)
        return {
            "status": plain(replace(status, jobs=[])),
            "loads": plain(loads),
            "paused": paused,
            **job_lists(status),
        }

    def describe(self, client: Client, trace: JobTrace) -> JsonObject:
        """Return a job's page. An unfinished job gets its state from the list of all jobs."""
        rows = self.snapshot(client).status.jobs
        if trace.job.state in FINAL:
            return job_view(trace, retry=retries_by_job(rows).get(trace.job.id))
        row = next((row for row in rows if row.id == trace.job.id), None)
        return job_view(trace, row, client.ask(Explanation, "explain", job=trace.job.id))

    def snapshot(self, client: Client) -> GridView:
        """Return the grid's machines, their loads and its jobs."""
        with self._lock:
            # `expire` only sets a flag. If it reset the times itself, a thread that is in this
            # block could overwrite them.
            if self._is_expired:
                self._is_expired = False
                self._status_s = self._listed_s = -math.inf
                self._status = Status("", "")
            now_s = time.monotonic()
            max_age_s = STATUS_S + STATUS_S_PER_MACHINE * len(self._status.peers)
            previous_rows = self._jobs.copy()
            # 1. Fetch the whole list of jobs if it is too old. `_listed_s` and `_status_s` are the
            # times at which the jobs and the machines were last fetched.
            extra_age_s = min(LIST_S_PER_JOB * len(previous_rows), LIST_S_MAX)
            if now_s >= self._listed_s + max_age_s + extra_age_s:
                self._read_jobs(client)
                self._listed_s = now_s
            # 2. Always fetch the pulse, which also updates `_jobs`.
            previous_pulse = self._pulse
            pulse = self._read_pulse(client)
            # 3. Fetch the machines if their list is too old, or if one has come or gone.
            machines_changed = (
                pulse.gone != previous_pulse.gone
                or pulse.peers.keys() != previous_pulse.peers.keys()
            )
            if machines_changed or now_s >= self._status_s + max_age_s:
                self._read_machines(client, pulse)
                self._status_s = now_s
            self._pulse = pulse
            if self._has_whole_queue:
                self._renumber()
            # 4. Build the snapshot. A row that is unchanged keeps its old object, because a view
            # redraws only the rows that are new objects.
            self._jobs |= {
                job: row for job, row in previous_rows.items() if row == self._jobs.get(job)
            }
            rows = [row for row in self._jobs.values() if row.state != "removed"]
            # Running jobs come first, then queued ones, then ended ones, each newest first.
            rows.sort(key=lambda row: (row.state in FINAL, row.state == PENDING, -row.submitted_s))
            status = replace(
                self._status,
                peers=[_updated(each, pulse.peers.get(each.id)) for each in self._status.peers],
                jobs=rows[:JOBS_MAX],
                jobs_known=max(len(rows), self._status.jobs_known),
            )
            return GridView(status, pulse.loads, pulse.paused)

    def _read_machines(self, client: Client, pulse: Pulse) -> None:
        """Fetch the machines, and keep as silent those that have dropped out of the list.

        The peer's list lacks a machine that has stopped answering but doesn't count as gone yet.
        """
        status = client.ask(Status, "status", without_jobs=True)
        accounted_for = {*pulse.gone, *(each.id for each in status.peers)}
        missing = [
            Machine(each.id, each.name, each.address, state="silent")
            for each in self._status.peers
            if each.id not in accounted_for and each.state != "gone"
        ]
        self._status = replace(status, peers=status.peers + missing)

    def _read_jobs(self, client: Client) -> None:
        # The reply (`stream.result`) has the usual list. With `older`, the peer first streams its
        # older ended jobs in batches, because they may not fit into one reply.
        stream = client.stream("jobs", older=self._older)
        older_rows = [row for _, batch, _ in stream for row in batch["jobs"]]
        rows = job_rows(stream.result + older_rows)
        # Only a pulse says what a job holds, and one pulse may not cover all running jobs.
        for row in rows:
            if row.state == RUNNING and row.id in self._jobs:
                row.held = self._jobs[row.id].held
        self._jobs = {row.id: row for row in rows}
        # `place` is a queued job's position among its owner's, from 1, and is unset for other jobs.
        # Another machine's list may lack the front of a queue of thousands. A place above the
        # number of its owner's queued rows reveals such a gap, and `_renumber` must then not run.
        queued_by_owner = Counter(row.owner for row in rows if row.place)
        self._has_whole_queue = all(
            row.place <= queued_by_owner[row.owner] for row in rows if row.place
        )

    def _read_pulse(self, client: Client) -> Pulse:
        """Apply the changes to the jobs, and return the pulse."""
        # The rows that may have changed are those of unfinished jobs, and of jobs that were
        # submitted after the newest that we know.
        pulse = client.ask(
            Pulse,
            "pulse",
            unfinished=[job for job, row in self._jobs.items() if row.state in (PENDING, RUNNING)],
            newest_s=max((row.submitted_s for row in self._jobs.values()), default=0.0),
        )
        # Move each refreshed row to the end, because the peer expects the stalest jobs first.
        for row in pulse.jobs:
            self._jobs.pop(row.id, None)
            self._jobs[row.id] = row
        return pulse

    def _renumber(self) -> None:
        """Recompute each queued job's position in the queue.

        A pulse leaves out the dormant jobs, which are far back in the queue and have closed their
        replicas. Their cached positions would otherwise go stale as the queue advances.
        """
        # Each entry is (rank, owner, job id). Each owner's jobs are numbered separately.
        queued = [
            ((-(row.priority or 0), row.submitted_s), row.owner, job)
            for job, row in self._jobs.items()
            if row.place
        ]
        for job, place in places(queued).items():
            self._jobs[job] = replace(self._jobs[job], place=place)


def _updated(machine: Machine, change: MachineChange | None) -> Machine:
    """Return a machine's row with the known values of `change`."""
    if change is None or machine.state in ("gone", "silent"):
        return machine
    new_values = {key: value for key, value in asdict(change).items() if value is not None}
    return replace(machine, **new_values)


def task_output(client: Client, job: str, task: TaskRun) -> str:
    """Return the end of what a task has printed so far."""
    data = b""
    for _, _, body in client.stream("logs", job=job, stage=task.stage, index=task.index):
        data = collapsed(data + body)[-TAIL_BYTES:]
    return data.decode(errors="replace")


class JobReader:
    """Reads one job's trace, output and files."""

    def __init__(self, job: str) -> None:
        """`job` is the job's full id."""
        self._job = job
        self._trace = TraceReader(job)
        self._trace_lock = threading.Lock()
        self._tails = dict.fromkeys(("stdout", "stderr"), (0, b"", 0))
        """Maps each stream to the offset and bytes of its latest output, and its total length."""
        self._running_commands: list[TaskRun] = []
        self._files: FileList | None = None

    def trace(self, client: Client) -> JobTrace:
        """Return the job's trace as it is now."""
        with self._trace_lock:
            trace = self._trace.read(client)
        tasks = trace.tasks() if Trait.COMMANDS in trace.job.needs else ()
        running = [task for task in tasks if task.state == RUNNING_TASK]
        self._running_commands = running[:COMMANDS_SHOWN_MAX]
        return trace

    def output(self, client: Client) -> JsonObject:
        """Return the ends of the script's stdout and stderr, and the bytes skipped before them."""
        answer: JsonObject = {}
        for name, (skipped, data, old_length) in list(self._tails.items()):
            tail = client.ask(
                Tail, "tail", job=self._job, stream=name, start=old_length, size=TAIL_BYTES
            )
            # If the new bytes don't continue where the old ones end, the old ones are dropped.
            if tail.offset != old_length:
                skipped, data = tail.offset, b""
            data = collapsed(data + tail.data)
            skipped += max(len(data) - TAIL_BYTES, 0)
            data = data[-TAIL_BYTES:]
            self._tails[name] = skipped, data, tail.end
            answer |= {name: data.decode(errors="replace"), f"{name}_skipped": skipped}
        return answer

    def page_output(self, client: Client) -> JsonObject:
        """Return the `output`, and that of the commands which the last trace has shown running.

        A command's output joins the job's only when it has ended.
        """
        commands = [
            {"name": f"{task.stage}:{task.index}", "text": text, "arguments": task.arguments}
            for task in self._running_commands
            if (text := task_output(client, self._job, task))
        ]
        return self.output(client) | {"commands": commands}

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
        raise ControlError(
            "unknown-file",
            f"the job has no output file {name!r}",
            "choose a file on the job's page",
        )

    def _entries(self, client: Client) -> Iterator[File]:
        if self._files is None and (
            entries := client.ask(list[File], "output_files", job=self._job)
        ):
            self._files = FileList(client, self._job, entries)
        return (file for file in self._files or () if not stat.S_ISDIR(file.mode or 0))
