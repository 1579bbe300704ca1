"""Answers the requests that an open page of `grid ui` repeats every second or two.

These requests change nothing, and their cost hardly grows with the size of the grid, the number of
its jobs, or the length of a job's output.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio
from msgspec import UNSET
from msgspec.structs import asdict

from grid.ipc.answers.jobs import JobRow
from grid.ipc.answers.machines import SlotUse
from grid.ipc.answers.watching import MachineChange, MachineLoad, Pulse, Tail
from grid.ipc.control_client import ControlError
from grid.peer.control import job_in
from grid.protocol import answers
from grid.protocol.job import JobId
from grid.scheduler.summary import summary
from grid.storage.job_output import CHUNK_BYTES_MAX

if TYPE_CHECKING:
    from grid.peer.control import Call
    from grid.peer.job_registry import JobRegistry
    from grid.peer.jobs.job_list import JobList
    from grid.peer.jobs.queries import JobQueries
    from grid.peer.members.inventory import Inventory
    from grid.peer.wiring import Wiring

REQUESTS_PER_S: Final = 5.0
"""The average rate at which machines are asked for their load."""
JOBS_MAX: Final = 8
"""The number of jobs whose progress one pulse reports. Those submitted last are chosen."""
JOB_S: Final = 1.0
"""The time that a job's leader has to report its progress."""


@dataclass
class Polls:
    """The handlers of the page's requests."""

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

        The client describes its list of jobs by "unfinished", the ids of those that had not ended,
        and "newest_s", the latest time of submission. It gets the rows that may have changed.
        """
        unfinished = call.params.get("unfinished", ())
        newest_s = call.params.get("newest_s", math.inf)
        changing = [
            (entry.spec.created_s, job)
            for job, entry in self.jobs.board.entries()
            if entry.live or job.hex() in unfinished or entry.spec.created_s > newest_s
        ]
        rows: list[JobRow] = []
        gone = {peer.hex() for peer in self.job_list.presence.gone()}

        async def ask(job: JobId) -> None:
            # A faulty peer's description may make no valid row. The job's row then stays as it was.
            with trio.move_on_after(JOB_S), suppress(ControlError):
                row = summary(await self.queries.show(job))
                if answers.valid_row(row) and row.id == job.hex():
                    row.conflict = UNSET  # Only the full list of jobs tells that.
                    rows.append(self.job_list.name_machines(row, gone))

        async with trio.open_nursery() as nursery:
            for _, job in sorted(changing)[-JOBS_MAX:]:
                nursery.start_soon(ask, job)
            accounts = await self.inventory.survey(REQUESTS_PER_S)
        loads, changes = {}, {}
        for peer, each in accounts.items():
            if each and each.load:
                slots = SlotUse(0 if each.rests_because else each.slots, each.busy)
                loads[peer.hex()] = MachineLoad(**asdict(each.load))
                changes[peer.hex()] = MachineChange(slots)
        return Pulse(loads, changes, rows, self.is_paused())

    async def tail(self, call: Call) -> Tail:
        """Return the last "size" bytes of a job's "stream" (stdout or stderr), and their offset.

        The client has the stream up to the offset "start", and those bytes are left out.
        """
        job, stream = job_in(call.params), call.params["stream"]
        known, size = call.params["start"], call.params["size"]

        async def read(at: int) -> bytes:
            return (await self.queries.ask(job, "poll", {stream: at}))[1]

        length = await length_of(read, known)
        offset = max(length - size, known if known <= length else 0)
        data = await read(offset) if offset < length else b""
        return Tail(offset, data[: length - offset])


async def length_of(read: Callable[[int], Awaitable[bytes]], guess: int) -> int:
    """Return the length of a stream, which is probably `guess` or a little more.

    No release tells the length, but each answers `read` with up to `CHUNK_BYTES_MAX` bytes from an
    offset. An exponential search finds the end of a gigabyte in about 25 reads.
    """
    first = at = max(guess - 1, 0)
    low, high = 0, 1 << 62
    while low < high:
        size = len(await read(at))
        if 0 < size < CHUNK_BYTES_MAX:
            return at + size
        low, high = (at + size, high) if size else (low, at)
        at = (low + high) // 2 if low <= first else min(2 * low - first, (low + high) // 2)
    return low
