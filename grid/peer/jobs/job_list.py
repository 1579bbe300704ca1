"""Builds the list for `grid jobs`, and finds the job that a name or a short id stands for.

No single peer knows every job. This module asks other peers for their lists and merges them with
this peer's own. If several peers report the same job, the most reliable row is used.
"""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import trio

from dht.core.identity import PeerId, peer_from_hex
from dht.core.membership import Membership
from grid.ipc.answers.jobs import JobRow, Resolved
from grid.ipc.control_client import ControlError
from grid.ipc.job_numbers import id_start
from grid.ipc.sweeps import rest_of_sweep
from grid.peer.archive.archive import BATCH_JOBS, REMOVED
from grid.peer.asking import for_each, request
from grid.peer.jobs.job_answers import LIST_BYTES_MAX, LISTED_MAX, MATCHES_MAX
from grid.peer.jobs.job_rows import JobRows
from grid.protocol import answers
from grid.protocol.codec import CodecError
from grid.protocol.job import FINAL, JobId
from grid.protocol.messages import Answer, Ask
from grid.transport.errors import TransportError

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.members.presence import Presence
    from grid.transport.mesh import Mesh

ASK_S: Final = 2.0
PEERS_ASKED_MAX: Final = 32
ID_CHARS: Final = 64
ID_START: Final = re.compile("[0-9a-f]{8,}")
"""Matches the start of an id that is too long to be a name by chance."""
MACHINES_MAX: Final = 9
"""The most machines in a job's row, which lists the job's leader and the busiest other peers."""
ROWS_BYTES_MAX: Final = 3 << 20
"""The maximum size of the list, chosen so that the list fits into one reply. This is enough for
about 6,000 jobs. `JobList.rest` yields the archived jobs that do not fit.
"""
FULL_LIST_BYTES: Final = LIST_BYTES_MAX - 32_768
"""A peer's list of at least this size may have been cut short to fit into its reply."""


class _Report(NamedTuple):
    """One peer's row about a job."""

    row: JobRow
    sender: str
    position: int = 0
    """The row's index in the sender's list."""

    def rank(self) -> tuple[bool, bool, bool, int, bool]:
        """Return a sort key that is greater for the more reliable of two reports about one job.

        The criteria are, with the most important first:

        1. The sender has archived the job. Only such a peer knows when the job ended.
        2. The sender has deleted the job from its archive.
        3. The sender has heard that the job has ended.
        4. The row has a later epoch (term of leadership).
        5. The sender is the job's leader.
        """
        row = self.row
        has_ended = row.state in FINAL
        is_archived = has_ended and row.ended_s is not None
        return is_archived, row.state == REMOVED, has_ended, row.epoch, row.leader == self.sender


@dataclass
class JobList:
    """Produces the rows that `grid jobs --json` prints."""

    local: JobRows
    node: Node
    mesh: Mesh
    presence: Presence
    membership: Membership
    count_members: Callable[[], int]
    """A function that returns the number of the grid's machines that should answer. It includes
    those that are off, unless they have announced that to this peer.
    """
    add_reasons: Callable[[dict[JobId, JobRow]], Awaitable[None]]
    """A function that adds to each waiting job's row why it waits, and its place in the queue."""

    async def rows(
        self,
        leaders: set[str] | None = None,
        older: bool = False,
        answered: list[PeerId] | None = None,
        room: float = ROWS_BYTES_MAX,
    ) -> list[JobRow]:
        """Return a row for each running or recent job, newest first.

        - If `leaders` is given, only the peers with those ids (in hex) are asked.
        - If `older` is true, the peers are asked for as many jobs as they can send.
        - The peers that answer are appended to `answered`, so that the caller can tell how complete
          the list is. With `older`, a peer whose list was cut short doesn't count.
        - The rows take at most `room` bytes.
        """
        reports = await self._ask_other_peers(leaders, answered, older=older)
        # `known` returns this peer's rows of running and recent jobs. Its argument adds older
        # archived jobs, here those that other peers have reported.
        local_rows = self.local.known([JobId(bytes.fromhex(job)) for job in reports])
        await self.add_reasons(local_rows)
        for row in local_rows.values():
            local_report = _Report(row, self.local.jobs.me.hex())
            # This peer's own row wins a tie, and is also taken if no other peer has sent one.
            if local_report.rank() >= reports.get(row.id, local_report).rank():
                reports[row.id] = local_report
        gone = {peer.hex() for peer in self.presence.gone()}
        rows = []
        # Take the first row of each peer's list, then the second row, and so on. If the reply
        # fills up, one peer's long list then can't crowd out the jobs of the other peers.
        for row, _, _ in sorted(reports.values(), key=lambda report: report.position):
            self.name_machines(row, gone)
            if (room := room - len(answers.write(row))) < 0:
                break
            rows.append(row)
        return sorted(rows, key=lambda row: -row.submitted_s)

    def rest(self, listed: list[JobRow]) -> Iterator[list[JobRow]]:
        """Yield the rows of the archived jobs that `listed` lacks, in batches, newest first."""
        archive = self.local.archive
        gone = {peer.hex() for peer in self.presence.gone()}
        seen = {row.id for row in listed}
        jobs = [job for job in archive.newest(archive.count_listed()) if job.hex() not in seen]
        for first in range(0, len(jobs), BATCH_JOBS):
            yield [
                self.name_machines(row, gone)
                for row in archive.rows(jobs[first : first + BATCH_JOBS]).values()
            ]

    def name_machines(self, row: JobRow, gone: set[str]) -> JobRow:
        """Fill in the `machines` of a row, without those whose ids are in `gone`, and its
        `owner_label`. Return the row.
        """
        row.owner_label = self.local.jobs.owners.label(row.owner, row.owner_name)
        machines = list(dict.fromkeys(filter(None, (row.leader, *row.peers))))[:MACHINES_MAX]
        row.machines = [
            self.presence.name(peer_from_hex(peer)) for peer in machines if peer not in gone
        ]
        return row

    async def resolve(self, text: str) -> Resolved:
        """Return the full id of the job that `text` refers to.

        This is the user's newest job named `text`, or else another owner's, or else the job whose
        id starts with `text`, or whose number it is.
        Raises ControlError if no job matches, or if several ids do.
        """
        if len(text) == ID_CHARS and ID_START.fullmatch(text):
            return Resolved(text)
        rows = self._local_rows(text)
        # A long prefix of an id that we know needs no search. A name does, because another peer may
        # know a newer job of that name.
        is_known_id = ID_START.fullmatch(text) and any(row.id.startswith(text) for row in rows)
        answered: list[PeerId] = []
        if not is_known_id:
            rows = await self.matching(text, answered)
        if name_matches := [row for row in rows if row.name == text]:
            return self._by_name(name_matches, len(answered))
        id_matches = [row.id for row in rows if row.id.startswith(text.lower())]
        if not id_matches and (start := id_start(text)):
            id_matches = [row.id for row in await self.matching(start) if row.id.startswith(start)]
        if len(id_matches) > 1:
            examples = " or ".join(job[:12] for job in id_matches[:4])
            raise ControlError(
                "ambiguous-job",
                f"{text!r} is ambiguous: it may be {examples}",
                "type more of the id",
            )
        if id_matches:
            return Resolved(id_matches[0])
        raise ControlError(
            "unknown-job", f"no job {text!r} is known to this grid", "list jobs with: grid jobs"
        )

    def _local_rows(self, text: str) -> list[JobRow]:
        """Return this peer's own rows: its recent jobs, and archived ones that match `text`."""
        return [*self.local.known(self.local.archive.matching(text, MATCHES_MAX)).values()]

    async def matching(self, text: str, answered: list[PeerId] | None = None) -> list[JobRow]:
        """Return the recent jobs and those that match `text`, newest first, from all peers.

        This peer's own list is not enough, because it lacks the jobs that ran while it was off. The
        peers that have answered are added to `answered`.
        """
        # JSON can't hold lone surrogates, so we escape them with backslashes. The archive's index
        # of job names escapes them in the same way.
        match = text.encode(errors="backslashreplace").decode()
        reports = await self._ask_other_peers(answered=answered, match=match)
        rows = [report.row for report in reports.values()]
        rows += [row for row in self._local_rows(text) if row.id not in reports]
        return sorted(rows, key=lambda row: -row.submitted_s)

    def _by_name(self, named: list[JobRow], answer_count: int) -> Resolved:
        """Choose this user's newest job in `named`, or else the newest. `named` is newest first.

        The result has a warning if the job is another user's, or if so few peers have answered
        (`answer_count`) that a newer job may have been missed.
        """
        owner = self.membership.owner.hex()
        row = next((row for row in named if row.owner == owner), named[0])
        job = f"{row.name} ({row.id[:8]})"
        warnings = []
        if row.owner != owner:
            label = self.local.jobs.owners.label(row.owner, row.owner_name)
            warnings.append(
                f"you have no job of that name, and {job} is {label}'s. "
                "If you meant another job, look for it with: grid jobs"
            )
        # A job's replicas are on several machines, so the answers of most machines are enough.
        # The added 1 is this machine.
        if 2 * (answer_count + 1) <= min(self.count_members(), PEERS_ASKED_MAX):
            warnings.append(
                f"too few machines answer to tell whether {job} is the newest job of that name. "
                "To be sure of the job, give its id"
            )
        return Resolved(row.id, "; ".join(warnings), rest_of_sweep(row, named), row.owner == owner)

    async def _ask_other_peers(
        self, leaders: set[str] | None = None, answered: list[PeerId] | None = None, **question: Any
    ) -> dict[str, _Report]:
        """Ask other peers for their lists, and return the best report for each job, by its id.

        `question` holds the fields of a `ListQuestion`, and `answered` is as in `matching`.
        """
        contacts = [contact for contact in self.node.contacts() if contact.id != self.local.jobs.me]
        if leaders is not None:
            contacts = [contact for contact in contacts if contact.id.hex() in leaders]
        best_reports: dict[str, _Report] = {}
        message = Ask(
            "jobs", json.dumps({name: value for name, value in question.items() if value}).encode()
        )

        async def ask(peer: PeerId) -> None:
            try:
                answer = await request(self.mesh, peer, message, ASK_S)
                if not isinstance(answer, Answer):
                    return
                rows = answers.read("jobs", answer.result)
            except (TransportError, CodecError, trio.TooSlowError) as error:
                self.mesh.counters["malformed"] += isinstance(error, CodecError)
                return
            # A list that reaches the sender's limit on rows or on bytes may lack some jobs.
            is_cut = len(rows) >= LISTED_MAX or len(answer.result) >= FULL_LIST_BYTES
            if answered is not None and not (is_cut and question.get("older")):
                answered.append(peer)
            for position, row in enumerate(rows):
                report = _Report(row, peer.hex(), position)
                if row.id not in best_reports or report.rank() > best_reports[row.id].rank():
                    best_reports[row.id] = report

        await for_each(ask, [contact.id for contact in contacts[:PEERS_ASKED_MAX]], ASK_S)
        return best_reports
