"""The peers that were caught at a wrong result, each with the evidence, which outlasts a restart.

Rules:
- a peer checks evidence before it keeps it, and passes it on once;
- it bars the accused from the jobs of the judge's owner, and from nobody else's: whoever writes a
  script can make any machine's result differ, so a wider ban would let members frame each other.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from dht.core.identity import BadSignature, PeerId
from dht.core.membership import Membership, MembershipError
from grid.protocol import codec
from grid.protocol.errors import RefusedError
from grid.protocol.evidence import VERDICT_DOMAIN, Finding, Verdict, check_evidence
from grid.protocol.messages import Evidence
from grid.protocol.signed import Signed, sign
from grid.replication import aside
from grid.storage.disk import write_file

FINDINGS_MAX: Final = 32
"""Of this peer's owner, and as many of all others together: at most 2.5 MB, as a rule 100 KB."""
log = logging.getLogger(__name__)


class Quarantine:
    """One peer's. post: sends a message; connected: who is there to be told."""

    def __init__(
        self,
        path: Path,
        membership: Membership,
        wall_s: Callable[[], float],
        post: Callable[[PeerId, Evidence], None],
        connected: Callable[[], Iterable[PeerId]],
    ) -> None:
        self._path = path
        self._membership = membership
        self._wall_s = wall_s
        self._post = post
        self._connected = connected
        self._kept: dict[tuple[bytes, PeerId], tuple[Finding, Evidence]] = {}
        for evidence in (
            aside.read(path.parent, path, lambda data: codec.decode(data, list[Evidence])) or ()
        ):
            with suppress(RefusedError, BadSignature, MembershipError):
                self._keep(evidence)

    def bars(self, owner: bytes, peer: PeerId) -> bool:
        """Return whether the peer is barred from this owner's jobs."""
        kept = self._kept.get((owner, peer))
        return kept is not None and self._wall_s() < kept[0].until_s

    def findings(self) -> list[Finding]:
        """Return those that are in force."""
        self._kept = {key: kept for key, kept in self._kept.items() if self.bars(*key)}
        return [finding for finding, _ in self._kept.values()]

    def accuse(self, task: int, receipts: tuple[Signed, Signed, Signed]) -> None:
        """Sign a verdict, and tell all. See `Verdict`."""
        identity = self._membership.identity
        verdict = sign(Verdict(task, receipts, int(self._wall_s())), VERDICT_DOMAIN, identity)
        with suppress(MembershipError):  # this peer's certificate has run out
            self.hear(identity.id, Evidence(verdict, self._membership.chain))

    def hear(self, sender: PeerId, evidence: Evidence) -> None:
        """Take evidence. Raises RefusedError, BadSignature, CodecError, MembershipError."""
        if any(evidence == known for _, known in self._kept.values()) or not self._keep(evidence):
            return
        for peer in self._connected():
            if peer != sender:
                self._post(peer, evidence)
        try:
            write_file(self._path, codec.encode([known for _, known in self._kept.values()]))
        except OSError as error:
            log.warning("evidence of a wrong result can't be saved: %s", error)

    def up(self, peer: PeerId) -> None:
        """A peer has connected: it may have missed some."""
        for finding in self.findings():
            self._post(peer, self._kept[finding.owner, finding.peer][1])

    def _keep(self, evidence: Evidence) -> bool:
        now_s, owner = self._wall_s(), self._membership.owner
        finding = check_evidence(
            evidence, lambda chain: self._membership.check(chain, now_s), now_s
        )
        alike = sum((known.owner == owner) == (finding.owner == owner) for known in self.findings())
        if alike >= FINDINGS_MAX or self.bars(finding.owner, finding.peer):
            return False
        self._kept[finding.owner, finding.peer] = finding, evidence
        return True
