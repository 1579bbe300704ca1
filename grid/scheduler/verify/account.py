"""What a job's checks have found: kept in its log for later leaders, and told to its user.

On whose word a result was used enters the log before the result does. So whichever leader catches a
liar knows whether the script has had anything from liars alone, and then fails the job.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from dht.core.identity import PeerId
from grid.protocol import codec
from grid.replication.state.events import Noted
from grid.scheduler.verify.ruling import DOUBTS, Basis
from grid.scheduler.verify.trust import Trust

if TYPE_CHECKING:
    from grid.scheduler.recorder import EventRecorder
    from grid.scheduler.verify.validator import Decision

COUNTS, TRUST, RELIED = "verify counts", "verify trust", "verify relied "
"""Keys of notes in the log."""
GROUPS_MAX: Final = 4096
"""Groups of peers on whose agreement results were used. Beyond that, one peer of each stands for
it.
"""
TOLD_MAX: Final = 20
"""Lines about functions that one leader writes: a script may have thousands."""


class Account:
    """One job's. notes: of earlier leaders. names: what people call machines. fail: ends the
    job.
    """

    def __init__(
        self,
        notes: Mapping[str, bytes],
        recorder: EventRecorder,
        names: Callable[[Iterable[PeerId]], str],
        fail: Callable[[str], None],
    ) -> None:
        self.trust = codec.decode(notes[TRUST], Trust) if TRUST in notes else Trust()
        self.counts = Counter(
            codec.decode(notes[COUNTS], dict[str, int]) if COUNTS in notes else {}
        )
        self.failed = False
        self._relied = {
            codec.decode(data, tuple[PeerId, ...]): None
            for key, data in notes.items()
            if key.startswith(RELIED)
        }
        self._saved = notes.get(TRUST, b"")
        self._told: set[str] = set()
        self._recorder = recorder
        self._names = names
        self._fail = fail

    def enter(self, function: str, decisions: Sequence[Decision]) -> bool:
        """Take decisions on tasks of this function. Return whether their results may be used."""
        for task, ruling, _, liars in decisions:
            witnesses = tuple(sorted({vote.peer for vote in ruling.witnesses}))
            if ruling.basis is Basis.CONTRADICTED:
                others = self._names(dict.fromkeys(vote.peer for vote, _ in ruling.dissent))
                leader = f"{self._names(witnesses)}, which runs the script,"
                self.fail(
                    f"{leader} has another result for task {task} of {function} than {others}: check these machines"
                )
                return False
            self._rely(witnesses)
            if not ruling.witnesses[0].failed:
                self.counts[ruling.basis.value] += 1
                self.counts["outvoted"] += ruling.basis is Basis.AGREED and any(
                    not vote.failed for vote, _ in ruling.dissent
                )
            for vote, cause in ruling.dissent:
                if vote.peer in liars:
                    what = f"{self._names([vote.peer])} returned a wrong result for task {task} of {function}"
                    text = f"{what}, as {self._names(witnesses)} have shown; it is quarantined"
                    self._recorder.tell(f"verify liar {vote.peer.hex()}", text)
                elif not vote.failed and vote.peer not in self.trust.quarantined:
                    self._differs(function, task, vote.peer, cause, witnesses, ruling.basis)
        self._recorder.again(Noted(COUNTS, codec.encode(dict(self.counts))))
        if any(decision.ruling.dissent for decision in decisions):
            self.save()
        return not self.failed

    def _rely(self, group: tuple[PeerId, ...]) -> None:
        if group not in self._relied and len(self._relied) >= GROUPS_MAX:
            group = group[:1]
        if group not in self._relied:
            self._relied[group] = None
            self._recorder.again(Noted(f"{RELIED}{len(self._relied)}", codec.encode(group)))

    def _differs(
        self,
        function: str,
        task: int,
        peer: PeerId,
        cause: str,
        used: Sequence[PeerId],
        basis: Basis,
    ) -> None:
        if basis is Basis.VARIES and cause not in DOUBTS:
            self.tell(
                f"varies {function}",
                f"results of {function} differ between machines and can't be verified: {cause}",
            )
            return
        what = f"{self._names([peer])} has another result for task {task} of {function} than {self._names(used)}"
        why = f"which may be honest: {cause}" if cause else "for no reason that can be seen"
        if cause in DOUBTS and (peer,) in self._relied:
            again = "To check all, submit it again with --verify spot:100%"
            self.fail(
                f"the job's output may be wrong: {what}, {why}. Earlier ones were used unchecked. {again}"
            )
            return
        before = "; some earlier ones were used unchecked" * ((peer,) in self._relied)
        text = f"{what}, {why}. It isn't used, and the next ones are all checked{before}"
        self._recorder.tell(f"verify differs {peer.hex()} {cause} {bool(before)}", text)

    def tell(self, key: str, text: str, always: bool = False) -> None:
        """Write a line to the script's stderr, once for each key. always: even after many other
        lines.
        """
        if always or len(self._told) < TOLD_MAX:
            self._told.add(key)
            self._recorder.tell(f"verify {key}", text)

    def fail(self, why: str) -> None:
        """End the job. No result is to be used from now on."""
        self.failed = True
        self._fail(why)

    def save(self) -> None:
        """Note what has changed of the peers' trust, and fail the job if it has relied on liars."""
        if (data := msgspec.msgpack.encode(self.trust)) != self._saved:
            self._saved = data
            self._recorder.again(Noted(TRUST, data))
        liars = {*self.trust.quarantined}
        if liars and (group := next(filter(liars.issuperset, self._relied), None)):
            what = f"the job's output may be wrong: it has used results of {self._names(group)}, since caught at a wrong one"
            self.fail(f"{what}. Submit it again; to keep a machine out for good: grid revoke NAME")

    def describe(self) -> dict[str, Any]:
        """Return what `grid show --json` has under "verify", but for the mode."""
        counts = {
            key: self.counts[key]
            for key in ("checked", "trusted", "own", "varying", "outvoted", "runs")
        }
        return {**counts, "quarantined": [peer.hex() for peer in self.trust.quarantined]}
