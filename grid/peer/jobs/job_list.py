"""The list of all jobs that this peer knows, or any other that it can reach."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import trio

from dht.core.identity import PeerId
from grid.ipc.control_client import ControlError
from grid.peer.archive.archive import BATCH_JOBS, REMOVED
from grid.peer.jobs.job_answers import MATCHES_MAX
from grid.protocol import answers
from grid.protocol.codec import CodecError
from grid.protocol.job import FINAL, JobId
from grid.protocol.messages import Answer, Ask, decode, encode
from grid.transport.errors import TransportError

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.job_registry import JobRegistry
    from grid.peer.members.presence import Presence
    from grid.transport.mesh import Mesh

ASK_S: Final = 2.0
PEERS_ASKED_MAX: Final = 32
ID_CHARS: Final = 64
MACHINES_MAX: Final = 9
"""Named in a row: the leader, and those that did most."""
ROWS_BYTES_MAX: Final = 3 << 20
"""So that the list fits into a reply: about 6,000 jobs. `JobList.rest` has the others."""


@dataclass
class JobList:
    """Rows as `grid jobs --json` shows them."""

    jobs: JobRegistry
    node: Node
    mesh: Mesh
    presence: Presence

    async def rows(
        self, leaders: set[str] | None = None, older: bool = False
    ) -> list[dict[str, Any]]:
        """Return a row for each running or recent job, the newest first.

        leaders (hex): ask only these peers. older: ask them for as many jobs as they can send.
        """
        table = {row["id"]: row for row in await self._elsewhere(leaders, older=older)}
        me = self.jobs.me.hex()
        for job, row in self.jobs.known([JobId(bytes.fromhex(job)) for job in table]).items():
            known = table.get(job.hex())
            if known is None or _rank(row, me) >= _rank(known, known["told_by"]):
                table[job.hex()] = row
        gone = {peer.hex() for peer in self.presence.gone()}
        rows, room = [], ROWS_BYTES_MAX
        # no peer crowds out the others' jobs
        for row in sorted(table.values(), key=lambda row: row.pop("told_as", 0)):
            row.pop("told_by", None)
            self._name_machines(row, gone)
            if (room := room - len(json.dumps(row))) < 0:
                break
            rows.append(row)
        return sorted(rows, key=lambda row: -row["submitted_s"])

    def rest(self, listed: list[dict[str, Any]]) -> Iterator[list[dict[str, Any]]]:
        """Yield the rows of all other jobs of this peer's archive in batches, the newest first."""
        archive, gone = self.jobs.archived, {peer.hex() for peer in self.presence.gone()}
        seen = {row["id"] for row in listed}
        jobs = [job for job in archive.newest(archive.count_listed()) if job.hex() not in seen]
        for first in range(0, len(jobs), BATCH_JOBS):
            yield [
                self._name_machines(row, gone)
                for row in archive.rows(jobs[first : first + BATCH_JOBS]).values()
            ]

    def _name_machines(self, row: dict[str, Any], gone: set[str]) -> dict[str, Any]:
        machines = list(
            dict.fromkeys((*([row["leader"]] if row["leader"] else ()), *row.get("peers", ())))
        )[:MACHINES_MAX]
        row["machines"] = [
            self.presence.name(PeerId(bytes.fromhex(peer))) for peer in machines if peer not in gone
        ]
        return row

    async def resolve(self, text: str) -> str:
        """Return the full id of the newest job with that name, or of the one whose id begins so.

        Raises ControlError when there is none, or more than one id begins so.
        """
        if len(text) == ID_CHARS and not set(text) - set("0123456789abcdef"):
            return text
        here = self.jobs.known(self.jobs.archived.matching(text, MATCHES_MAX))
        # as `name_hash` does; JSON takes no lone surrogates
        match = text.encode(errors="backslashreplace").decode()
        for elsewhere in (False, True):
            rows = await self._elsewhere(match=match) if elsewhere else list(here.values())
            rows.sort(key=lambda row: -row["submitted_s"])
            named = [row["id"] for row in rows if row["name"] == text]
            found = named[:1] or [row["id"] for row in rows if row["id"].startswith(text.lower())]
            if len(found) > 1:
                some = " or ".join(job[:12] for job in found[:4])
                raise ControlError(
                    "ambiguous-job", f"{text!r} may be {some}", "type more of the id"
                )
            if found:
                return str(found[0])
        raise ControlError(
            "unknown-job", f"no job {text!r} is known to this grid", "list jobs with: grid jobs"
        )

    async def _elsewhere(
        self, leaders: set[str] | None = None, **question: Any
    ) -> list[dict[str, Any]]:
        """Return what other peers know, the best row of each job. question: see `ListQuestion`."""
        contacts = [contact for contact in self.node.contacts() if contact.id != self.jobs.me]
        if leaders is not None:
            contacts = [contact for contact in contacts if contact.id.hex() in leaders]
        found: dict[str, dict[str, Any]] = {}
        request = encode(
            Ask(
                "jobs",
                json.dumps({name: value for name, value in question.items() if value}).encode(),
            )
        )

        async def ask(peer: PeerId) -> None:
            try:
                answer = decode(await self.mesh.request(peer, request, ASK_S))
                rows = answers.read("jobs", answer.result) if isinstance(answer, Answer) else ()
            except (TransportError, CodecError, trio.TooSlowError) as error:
                self.mesh.counters["malformed"] += isinstance(error, CodecError)
                return
            for place, row in enumerate(rows):
                known = found.get(row["id"])
                if known is None or _rank(row, peer.hex()) > _rank(known, known["told_by"]):
                    found[row["id"]] = row | {"told_by": peer.hex(), "told_as": place}

        with trio.move_on_after(ASK_S):
            async with trio.open_nursery() as nursery:
                for contact in contacts[:PEERS_ASKED_MAX]:
                    nursery.start_soon(ask, contact.id)
        return list(found.values())


def _rank(row: dict[str, Any], told_by: str) -> tuple[bool, bool, bool, int, bool]:
    """Return a key by which the better of two rows of a job is greater.

    Best is the row of a peer that keeps the ended job, which only such a peer shows by knowing the
    time of the end. Then come a tombstone, hearsay of the end, a later epoch, and the leader's own
    row.
    """
    ended = row["state"] in FINAL
    kept = ended and row.get("ended_s") is not None
    return kept, row["state"] == REMOVED, ended, int(row.get("epoch", 1)), row["leader"] == told_by
