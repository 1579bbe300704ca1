"""Answers the requests that `grid top` and an open page of `grid ui` repeat every second or two.

A *pulse* returns the machines' loads and the rows of the jobs that may have changed. A *tail*
returns the end of a job's output. These requests change nothing, and their cost hardly grows with
the size of the grid, the number of its jobs, or the length of a job's output.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio
from msgspec import UNSET
from msgspec.structs import asdict, replace

from grid.ipc.answers.jobs import JobRow
from grid.ipc.answers.watching import MachineLoad, Pulse, Tail
from grid.ipc.control_client import ControlError
from grid.ipc.progress_bars import collapsed
from grid.peer.control import job_in
from grid.peer.jobs.queries import recently_live
from grid.peer.members.inventory import Inventory, change_of, held_by_job
from grid.protocol import answers
from grid.protocol.job import RUNNING, JobId
from grid.protocol.occupancy import Holder
from grid.scheduler.summary import summary
from grid.storage.job_output import CHUNK_BYTES_MAX

if TYPE_CHECKING:
    from dht.core.identity import PeerId
    from grid.peer.control import Call
    from grid.peer.job_registry import JobRegistry
    from grid.peer.jobs.job_list import JobList
    from grid.peer.jobs.queries import JobQueries
    from grid.peer.wiring import Wiring

SEARCHED_BYTES_MAX: Final = 32 << 20
"""A tail reads back at most this far for the lines before a progress bar."""
REQUESTS_PER_S: Final = 5.0
"""The average rate at which machines are asked for their load."""
JOBS_MAX: Final = 24
"""One pulse reports on this many new or ended jobs, and on as many others."""
JOB_S: Final = 1.0
"""The time that a job's leader has to report its progress."""


@dataclass
class Polls:
    """The handlers of the requests `pulse` and `tail`."""

    jobs: JobRegistry
    job_list: JobList
    queries: JobQueries
    inventory: Inventory
    is_paused: Callable[[], bool]

    def declare(self, wiring: Wiring) -> None:
        """Handle the requests that clients repeat."""
        wiring.methods(self.pulse, self.tail)

    async def pulse(self, call: Call) -> Pulse:
        """Return the machines' loads, and those parts of `grid status` that change quickly.

        The answer has only the job rows that may have changed. The client therefore describes its
        list of jobs: "unfinished" has the ids of those that had not ended, least recently refreshed
        first, and "newest_s" is the latest time of submission.
        """
        jobs_by_peer = self._due(
            call.params.get("unfinished", ()), call.params.get("newest_s", math.inf)
        )
        rows: list[JobRow] = []
        gone_peers = {peer.hex() for peer in self.job_list.presence.gone()}

        async def ask(peer: PeerId) -> None:
            with trio.move_on_after(JOB_S), suppress(ControlError):
                peer_rows = await self._rows(peer, jobs_by_peer[peer])
                wanted = (row for row in peer_rows if bytes.fromhex(row.id) in jobs_by_peer[peer])
                rows.extend(self.job_list.name_machines(row, gone_peers) for row in wanted)

        async with trio.open_nursery() as nursery:
            for peer in jobs_by_peer:
                nursery.start_soon(ask, peer)
            # An occupancy says how busy a machine is, and which jobs hold its slots (`holders`). It
            # is None if the machine has not answered yet.
            occupancies = await self.inventory.survey(REQUESTS_PER_S)
        loads = {}
        changes = {}
        holders: list[Holder] = []
        for peer, occupancy in occupancies.items():
            # The last figures of a suspended machine must not pass for current ones.
            if occupancy is None or self.inventory.is_silent(peer):
                continue
            holders += occupancy.holders
            # `change_of` picks the parts of the machine's row in `grid status` that change quickly.
            changes[peer.hex()] = change_of(occupancy)
            if occupancy.load:
                slots_by_job: Counter[str] = Counter()
                for holder in occupancy.holders:
                    slots_by_job[holder.job.hex()] += holder.slots
                # The unary plus drops the jobs with no slots.
                loads[peer.hex()] = MachineLoad(**asdict(occupancy.load), runs=dict(+slots_by_job))
        held = held_by_job(holders)
        rows = [replace(row, held=held.get(row.id, UNSET)) for row in rows]
        return Pulse(loads, changes, rows, self.is_paused(), sorted(gone_peers))

    def _due(self, unfinished: list[str], newest_s: float) -> dict[PeerId, list[JobId]]:
        """Choose the jobs whose rows one pulse refreshes, grouped by the peer to ask.

        Up to `JOBS_MAX` are new to the client or have just ended. Up to as many more are its
        unfinished jobs, stalest first. Queued jobs that no leader is announcing are not refreshed.
        """
        positions = {job: position for position, job in enumerate(unfinished)}
        # Both lists hold (sort key, job, peer to ask). A job has a position only if the client
        # believes it to be unfinished, and `entry.live` says whether it still is.
        new_or_ended = []
        active = []
        # The board has the latest announcement from each job's leader.
        for job, entry in self.jobs.announcements():
            position = positions.get(job.hex())
            is_announced = recently_live(entry)
            # If a live job's announcements have stopped, its leader may be gone. This peer then
            # builds the row itself.
            source = self.jobs.me if entry.live and not is_announced else entry.leader
            if position is not None and entry.live:
                if is_announced or entry.announcement.state == RUNNING:
                    active.append((position, job, source))
            elif position is not None or is_announced or entry.spec.created_s > newest_s:
                new_or_ended.append((entry.spec.created_s, job, source))
        jobs_by_peer: dict[PeerId, list[JobId]] = {}
        for _, job, source in sorted(new_or_ended)[:JOBS_MAX] + sorted(active)[:JOBS_MAX]:
            jobs_by_peer.setdefault(source, []).append(job)
        return jobs_by_peer

    async def _rows(self, peer: PeerId, jobs: list[JobId]) -> Iterable[JobRow]:
        """Ask a peer for the rows of some jobs. Raises ControlError."""
        if peer == self.jobs.me:
            local_rows = self.job_list.local.rows(jobs)
            # Add to each waiting job's row why it waits, and its position in the queue.
            await self.queries.local.reasons.add(local_rows)
            return local_rows.values()
        if self.queries.mesh.hello(peer) is None:
            # `show` connects to the leader, and also reaches a job's replicas if that is lost.
            return filter(
                answers.valid_row, [summary(await self.queries.show(job)) for job in jobs]
            )
        job_ids = [job.hex() for job in jobs]
        # The request needs some job's id, but "only" selects the rows. "Unproved" means that the
        # peer need not show that it has a replica of that job.
        rows, _ = await self.queries.request_unproved(peer, jobs[0], "jobs", {"only": job_ids})
        return list(rows)

    async def tail(self, call: Call) -> Tail:
        """Return the last "size" bytes of a job's "stream" (stdout or stderr), and their offset.

        The client has the stream up to the offset "start", and those bytes are left out.
        """
        job = job_in(call.params)
        stream = call.params["stream"]
        client_offset = call.params["start"]
        size = call.params["size"]

        async def read(at: int) -> bytes:
            return (await self.queries.ask(job, "poll", {stream: at}))[1]

        length = await length_of(read, client_offset)
        # If the stream is shorter than the client believes, the client's offset is ignored.
        first = max(length - SEARCHED_BYTES_MAX, client_offset if client_offset <= length else 0)
        offset, data = length, b""
        while offset > first and len(data) < size:
            step = min(offset - first, CHUNK_BYTES_MAX if data else size)
            offset -= step
            data = collapsed((await read(offset))[:step] + data)
        excess = max(len(data) - size, 0)
        return Tail(offset + excess, data[excess:], length)


async def length_of(read: Callable[[int], Awaitable[bytes]], guess: int) -> int:
    """Return the length of a stream, which is probably `guess` or a little more.

    The protocol has no request for the length. `read` only returns up to `CHUNK_BYTES_MAX` bytes
    from an offset. An exponential search finds the end of a gigabyte in about 25 reads.

    A partial chunk reveals the exact end. A full chunk gives only a lower bound, and an empty one
    an upper bound. The search starts one byte before `guess`, so that a stream that has not grown
    returns a partial chunk at once.
    """
    first_offset = offset = max(guess - 1, 0)
    low, high = 0, 1 << 62  # low <= length <= high
    while low < high:
        size = len(await read(offset))
        if 0 < size < CHUNK_BYTES_MAX:
            return offset + size
        low, high = (offset + size, high) if size else (low, offset)
        # Double the distance from the guess until a read is past the end, and then bisect.
        offset = (
            (low + high) // 2
            if low <= first_offset
            else min(2 * low - first_offset, (low + high) // 2)
        )
    return low
