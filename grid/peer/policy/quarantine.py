"""Bars a peer from further jobs once it is proven to have returned a wrong result.

With `--verify`, several machines run the same task and sign the hash of their results. If one
machine disagrees with the others, the job's leader acts as the judge: it signs a verdict that
contains the conflicting signatures. The signed verdict is the *evidence*. A *finding* is what the
evidence proves: that a certain peer has returned a wrong result (see `grid.protocol.evidence`).

Each peer verifies new evidence and forwards it once to its connected peers. It also saves the
evidence, which thus survives a restart. A finding expires after a fixed time.

The accused peer is barred only from the jobs of the judge's owner (the user to whom the judge
belongs). The author of a script can make any machine's result differ on purpose, so a wider ban
would let members frame each other.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from dht.core.callbacks import Clock, ListPeers
from dht.core.identity import BadSignature, PeerId
from dht.core.membership import Membership, MembershipError
from grid.peer.wiring import Wiring
from grid.protocol import codec
from grid.protocol.errors import RefusedError
from grid.protocol.evidence import VERDICT_DOMAIN, Finding, Verdict, check_evidence
from grid.protocol.messages import Evidence
from grid.protocol.signed import Signed, sign
from grid.replication import aside
from grid.storage.disk import write_file
from grid.transport.hello import Hello

FINDINGS_MAX: Final = 32
"""The maximum number of findings that are kept for the jobs of this peer's owner. The jobs of all
other owners share a second allowance of the same size. In total, the findings typically take 100
KB, and at most 2.5 MB.
"""
log = logging.getLogger(__name__)


class Quarantine:
    """The findings that this peer knows, with their evidence."""

    def __init__(
        self,
        path: Path,
        membership: Membership,
        wall_s: Clock,
        post: Callable[[PeerId, Evidence], None],
        connected: ListPeers,
    ) -> None:
        """Load the evidence that is saved at `path`.

        `post` sends a message to a peer, and `connected` returns the peers to forward evidence to.
        """
        self._path = path
        self._membership = membership
        self._wall_s = wall_s
        self._post = post
        self._connected = connected
        self._kept: dict[tuple[bytes, PeerId], tuple[Finding, Evidence]] = {}
        """Maps (the judge's owner, the accused peer) to the finding and its evidence."""
        for evidence in (
            aside.read(path.parent, path, lambda data: codec.decode(data, list[Evidence])) or ()
        ):
            with suppress(RefusedError, BadSignature, MembershipError):
                self._keep(evidence)

    def declare(self, wiring: Wiring) -> None:
        """Exchange evidence with other peers."""
        wiring.message(Evidence, self.hear)
        wiring.on_up.append(self._up)

    def bars(self, owner: bytes, peer: PeerId) -> bool:
        """Return whether the peer is barred from this owner's jobs."""
        finding, _ = self._kept.get((owner, peer), (None, None))
        return finding is not None and self._wall_s() < finding.until_s

    def findings(self) -> list[Finding]:
        """Return the findings that have not expired."""
        self._kept = {key: kept for key, kept in self._kept.items() if self.bars(*key)}
        return [finding for finding, _ in self._kept.values()]

    def accuse(self, task: int, receipts: tuple[Signed, Signed, Signed]) -> None:
        """Sign a verdict about a task, and send it to all connected peers.

        `receipts` are the signed result hashes of the accused, of the judge, and of a third peer
        that ran the task.
        """
        identity = self._membership.identity
        verdict = sign(Verdict(task, receipts, int(self._wall_s())), VERDICT_DOMAIN, identity)
        # The evidence is invalid if this peer's own certificate has expired. It is then dropped.
        with suppress(MembershipError):
            self.hear(identity.id, Evidence(verdict, self._membership.chain))

    def hear(self, sender: PeerId, evidence: Evidence) -> None:
        """Verify new evidence, forward it and save it.

        Raises RefusedError, BadSignature, CodecError or MembershipError if the evidence is invalid.
        """
        if any(evidence == stored for _, stored in self._kept.values()) or not self._keep(evidence):
            return
        for peer in self._connected():
            if peer != sender:
                self._post(peer, evidence)
        try:
            write_file(self._path, codec.encode([stored for _, stored in self._kept.values()]))
        except OSError as error:
            log.warning(
                "evidence of a wrong result can't be saved: %s. "
                "It still counts while this peer runs. To check the disk: grid doctor",
                error,
            )

    def _up(self, peer: PeerId, hello: Hello) -> None:
        """Send all current evidence to a peer that has just connected and may have missed it."""
        for finding in self.findings():
            _, evidence = self._kept[finding.owner, finding.peer]
            self._post(peer, evidence)

    def _keep(self, evidence: Evidence) -> bool:
        """Verify evidence and store its finding. Return False for a duplicate or if out of room."""
        now_s = self._wall_s()
        owner = self._membership.owner
        finding = check_evidence(
            evidence, lambda chain: self._membership.check(chain, now_s), now_s
        )
        # Count the findings that share this one's allowance (see `FINDINGS_MAX`).
        allowance_used = sum(
            (stored.owner == owner) == (finding.owner == owner) for stored in self.findings()
        )
        if allowance_used >= FINDINGS_MAX or self.bars(finding.owner, finding.peer):
            return False
        self._kept[finding.owner, finding.peer] = finding, evidence
        return True
