"""Sends and handles the requests that a job's owner makes to every machine that keeps the job.

The owner is the user who submitted the job. There are two requests, both about ended jobs:

- "forget" removes the job. `grid forget` sends it.
- "fetched" reports that the owner has downloaded the job's results. The job may then expire, and is
  evicted before other jobs when disk space is short.

Each request is an `Ask` message with that method name. Each receiver checks for itself that the
sender's certificate names the job's owner. "forget" comes with a signed order, which later reaches
the machines that are off (see `grid.peer.kept.removals`).
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from dht.core.identity import PeerId, peer_from_hex, short_id
from dht.core.membership import Membership, Role
from grid.ipc.answers.jobs import IS_UNREACHABLE, Forgotten, Holder
from grid.ipc.answers.values import Named
from grid.ipc.control_client import ControlError
from grid.peer.archive.archive import REMOVED
from grid.peer.asking import for_each
from grid.peer.kept.removals import INVALID, Removals
from grid.protocol import codec
from grid.protocol.job import FINAL, JobId
from grid.protocol.messages import Notice

if TYPE_CHECKING:
    from collections.abc import Callable, Container

    from dht.supervision import Nursery
    from grid.peer.job_registry import JobRegistry
    from grid.peer.jobs.queries import JobQueries

MACHINES_ASKED_MAX: Final = 64
"""The maximum number of machines that are asked to forget a job. The job's replicas (the machines
that store its log) are chosen first, and then other connected peers.
"""
IS_REVOKED: Final = "it is revoked, so only its owner can delete that copy"


@dataclass
class OwnerRequests:
    """Sends this machine's requests, and handles those of other machines."""

    jobs: JobRegistry
    queries: JobQueries
    membership: Membership
    removals: Removals
    nursery: Nursery
    revoked: Callable[[], Container[PeerId]]

    # ---- asking ----

    async def forget(self, job: JobId) -> Forgotten:
        """Remove a job from every reachable machine. Report which machines removed it or kept it.

        Raises ControlError if the job is unknown, has not ended, or belongs to another owner.
        """
        archive = self.removals.holdings.archive
        # A tombstone is the record of a job that was removed here. It lists the machines that may
        # still have the job. Without a tombstone, the list is empty.
        replicas = archive.tombstone(job).holders
        try:
            description = await self.queries.show(job)
        except ControlError as error:
            # The job is reported as removed, but we ask the machines anyway. A machine that was
            # switched off during the removal may still have the job.
            if error.code != REMOVED:
                raise
        else:
            self._check_owner(self.jobs.me, job, description.owner, description.owner_name)
            if description.state not in FINAL:
                raise ControlError(
                    "not-ended",
                    f"job {short_id(job)} is still running",
                    f"end it first: grid cancel {short_id(job)}",
                )
            replicas = description.replicas
        known_holders = [peer_from_hex(peer) for peer in replicas]
        if not archive.was_removed(job):
            known_holders += self.queries.replicas(job)
        await self.removals.holdings.connect(known_holders)
        order = codec.encode(await self.removals.order(job)).hex()
        # These jobs have yet to start, and depend on this one. They are only reported.
        dependent_jobs = self.jobs.awaited().get(job, {})
        # `queries.holders` adds all connected peers, since any of them may have the job's data.
        peers = list(dict.fromkeys((self.jobs.me, *known_holders, *self.queries.holders(job))))[
            :MACHINES_ASKED_MAX
        ]
        removed_from: list[PeerId] = []
        why_kept: dict[PeerId, str] = {}

        async def ask(peer: PeerId) -> None:
            try:
                await self.queries.ask_peer(peer, job, "forget", {"notice": order})
                removed_from.append(peer)
            except ControlError as error:
                # Despite its name, this code says that `peer` can't be reached.
                if error.code == "leader-unreachable":
                    # The other peers were asked only in case they have the job.
                    if peer in known_holders:
                        why_kept[peer] = IS_REVOKED if peer in self.revoked() else IS_UNREACHABLE
                elif error.code not in (REMOVED, "unknown-job"):
                    why_kept[peer] = error.message

        await for_each(ask, peers)
        if archive.was_removed(job):
            # Strike the machines that have removed the job from the tombstone (`bury` saves it). If
            # one of them is off later, a repeated command would report it as unreachable.
            holders = [peer.hex() for peer in why_kept]
            archive.bury(job, replace(archive.tombstone(job), holders=holders))
        names = self.jobs.names
        return Forgotten(
            job.hex(),
            [Named(peer.hex(), names([peer])) for peer in peers if peer in removed_from],
            [
                Holder(peer.hex(), names([peer]), why_kept[peer])
                for peer in peers
                if peer in why_kept
            ],
            [Named(job_id.hex(), spec.name) for job_id, spec in dependent_jobs.items()],
        )

    def report_fetched(self, job: JobId) -> None:
        """Tell the job's holders, in the background, that the user has all of its results."""
        # Large output files are also kept by machines that are not replicas.
        holders = self.queries.holders(job)[:MACHINES_ASKED_MAX]
        for peer in (self.jobs.me, *filter(self.queries.mesh.hello, holders)):
            self.nursery.start_soon(self._send_fetched, peer, job)

    async def _send_fetched(self, peer: PeerId, job: JobId) -> None:
        # A machine that misses this request learns of the download later (see `holdings.py`).
        with contextlib.suppress(ControlError):
            await self.queries.ask_peer(peer, job, "fetched", {})

    # ---- answering ----

    async def answer(self, job: JobId, method: str, asker: PeerId, notice: str) -> None:
        """Carry out "forget" or "fetched". Raises ControlError.

        "forget" comes with the owner's order in `notice`. "fetched" needs the job to be here.
        """
        if method == "forget":
            try:
                await self.removals.obey(codec.decode(bytes.fromhex(notice), Notice))
            except (ValueError, *INVALID) as error:
                raise ControlError("not-owner", str(error)) from None
            return
        known_job = self.jobs.get(job)
        assert known_job is not None
        self._check_owner(asker, job, known_job.spec.owner.hex(), known_job.spec.owner_name)
        # A minority failure may yet give way to the job's real outcome, which nobody has.
        outcome = known_job.life.outcome
        if outcome is None or not outcome.is_minority_failure:
            self.removals.holdings.archive.mark_fetched(job, is_recent=True)

    def _check_owner(self, asker: PeerId, job: JobId, owner: str, owner_name: str) -> None:
        """Raise ControlError unless `asker` is a machine of `owner` that may submit jobs."""
        certificate = self.membership.certificate
        if asker != self.jobs.me:
            if (hello := self.queries.mesh.hello(asker)) is None:
                raise ControlError("refused", "the requesting peer is not connected", "try again")
            certificate = hello.chain[-1]
        if certificate.owner.hex() != owner:
            label = self.jobs.owners.label(owner, owner_name)
            text = f"job {short_id(job)} belongs to {label}, and only its owner can forget it"
            raise ControlError("not-owner", text, "type this on a machine of that owner")
        if not certificate.roles & Role.SUBMIT:
            text = "this machine's membership doesn't let it forget jobs"
            raise ControlError("role", text, "type this on the machine where the job was submitted")
