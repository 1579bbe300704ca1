"""Records the findings of `--verify` in the job's log, and reports them to the user.

`--verify` runs tasks on several peers and compares the results. A peer that is proven to have
returned a wrong result is a *liar*. It is *quarantined*, which means that it gets no more tasks.
The peers that returned an accepted result are said to *vouch* for it.

If the job's leader dies, another peer continues from the log. That peer needs to know which peers
are trusted, and on which peers the job has relied. `Findings` therefore logs which group of peers
vouched for a result, before the result itself enters the log. A leader may later catch a liar. That
leader then fails the job if the script has used a result for which only liars vouched.

For example, a trusted peer's result is used unchecked, so the log gets the group (A,). If A is
later caught, the job fails. If the only group with A had been (A, B), B's run would still confirm
those results, and the job would go on.

The findings are logged as *notes*, which are named values. `recorder.record` appends such a note to
the log, and `recorder.tell` writes a notice to the script's stderr, once per key and job.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from dht.core.callbacks import NamesOf
from dht.core.identity import PeerId
from grid.protocol import codec
from grid.replication.state.events import Noted, Notes
from grid.scheduler.verify.decision import DOUBTS, Basis, Vote
from grid.scheduler.verify.trust import Trust

if TYPE_CHECKING:
    from grid.ipc.answers.jobs import Verification
    from grid.scheduler.recorder import EventRecorder
    from grid.scheduler.verify.validator import DecidedTask

COUNTS, TRUST, RELIED = "verify counts", "verify trust", "verify relied "
"""The keys of the findings' notes in the log. `RELIED` is followed by a group's number."""
FAILING: Final = "verify failing "
"""This prefix and a peer's id form the key of the note with that peer's first error. The same key
in `Findings.counts` counts the tasks that failed on the peer and succeeded on another.
"""
FAILING_SHOWN_MAX: Final = 8
ERROR_BYTES_MAX: Final = 200
"""These two limits keep the failing peers and their errors within a row of `grid jobs`."""
GROUPS_MAX: Final = 4096
"""At most this many groups of vouching peers are recorded in full.

For any further group, only its first peer is recorded. This errs on the safe side: the job fails as
soon as that one peer is caught lying, whereas normally all peers of the group must be caught.
"""
TOLD_MAX: Final = 20
"""One leader writes at most this many notices about functions. The limit is needed because a script
may have thousands of functions.
"""


class Findings:
    """The findings of verification in one job.

    `notes` holds the notes that earlier leaders wrote to the log. `names` returns the names of
    machines for the user. `fail` ends the job with an error message.
    """

    def __init__(
        self,
        notes: Notes,
        recorder: EventRecorder,
        names: NamesOf,
        fail: Callable[[str], None],
    ) -> None:
        self.trust = codec.decode(notes[TRUST], Trust) if TRUST in notes else Trust()
        self.counts = Counter(
            codec.decode(notes[COUNTS], dict[str, int]) if COUNTS in notes else {}
        )
        """The number of tasks for each value of `Basis`, and the other counts of `describe`."""
        self.failed = False
        self._vouching_groups = {
            codec.decode(data, tuple[PeerId, ...]): None
            for key, data in notes.items()
            if key.startswith(RELIED)
        }
        """The groups of peers that have vouched for a result which was used."""
        self._errors = {
            key: data.decode(errors="replace")
            for key, data in notes.items()
            if key.startswith(FAILING)
        }
        """The first error of each failing peer, by its `FAILING` key."""
        self._logged_trust = notes.get(TRUST, b"")
        self._told: set[str] = set()
        self._recorder = recorder
        self._names = names
        self._fail = fail

    def record_decisions(self, function: str, decisions: Sequence[DecidedTask]) -> bool:
        """Record the outcomes of verifying tasks of `function`. Return False if the results of
        those tasks must not be used.

        A *vote* is one run of a task. A decision's `witnesses` are the votes for the accepted
        result. Its `dissent` pairs each other vote with a possible honest cause, or "". Its `basis`
        says why the result was accepted, for example because a quorum `AGREED`, or because results
        differ and one is used unverified (`VARIES`).

        If a quorum has `CONTRADICTED` the leader, the job fails, because the leader also runs the
        script, whose own work nobody checks.
        """
        for task, decision, _, liars in decisions:
            vouchers = tuple(sorted({vote.peer for vote in decision.witnesses}))
            if decision.basis is Basis.CONTRADICTED:
                others = self._names(dict.fromkeys(vote.peer for vote, _ in decision.dissent))
                leader = f"{self._names(vouchers)}, which runs the script,"
                self.fail(
                    f"{leader} got a different result for task {task} of {function} "
                    f"than {others}: check these machines. Type `grid doctor` on each, and "
                    "compare their hardware and libraries. Then submit the job again"
                )
                return False
            self._log_vouching_group(vouchers)
            # The accepted result may itself be an exception. Such a task is not counted.
            if not decision.witnesses[0].failed:
                self.counts[decision.basis.value] += 1
                dissenters = [vote for vote, _ in decision.dissent]
                has_other_result = any(not vote.failed for vote in dissenters)
                self.counts["outvoted"] += decision.basis is Basis.AGREED and has_other_result
                failures = {vote.peer: vote for vote in dissenters if vote.failed}
                for vote in failures.values():
                    self._report_failing_peer(function, task, vote, vouchers)
            for vote, cause in decision.dissent:
                if vote.peer in liars:
                    liar = self._names([vote.peer])
                    what = f"{liar} returned a wrong result for task {task} of {function}"
                    text = (
                        f"{what}, as {self._names(vouchers)} have shown; {liar} is quarantined, "
                        "so it gets no more tasks of this job. Tell its owner"
                    )
                    self._recorder.tell(f"verify liar {vote.peer.hex()}", text)
                elif not vote.failed and vote.peer not in self.trust.quarantined:
                    self._report_difference(
                        function, task, vote.peer, cause, vouchers, decision.basis
                    )
        self._recorder.record(Noted(COUNTS, codec.encode(dict(self.counts))))
        if any(decided.decision.dissent for decided in decisions):
            self.save()
        return not self.failed

    def _log_vouching_group(self, group: tuple[PeerId, ...]) -> None:
        """Log that the job uses a result for which this group of peers vouches."""
        if group not in self._vouching_groups and len(self._vouching_groups) >= GROUPS_MAX:
            group = group[:1]
        if group not in self._vouching_groups:
            self._vouching_groups[group] = None
            self._recorder.record(
                Noted(f"{RELIED}{len(self._vouching_groups)}", codec.encode(group))
            )

    def _report_failing_peer(
        self, function: str, task: int, vote: Vote, used: Sequence[PeerId]
    ) -> None:
        """Count a failure of a task that succeeded on the peers `used`. Report each peer's first.

        The peer goes on getting tasks. A failure is no proof of a lie, every failure is checked,
        and the job may need the peer's votes on tasks that do work there.
        """
        key = FAILING + vote.peer.hex()
        self.counts[key] += 1
        if key in self._errors:
            return
        failure = vote.item.failure
        name = self._names([vote.peer])
        raw_error = ": ".join(filter(None, [failure.type_name, failure.message[:ERROR_BYTES_MAX]]))
        data = "".join(char if char.isprintable() else " " for char in raw_error).encode()
        error = self._errors[key] = data[:ERROR_BYTES_MAX].decode(errors="ignore")
        self._recorder.record(Noted(key, error.encode()))
        self._recorder.tell(
            key,
            f"task {task} of {function} failed on {name} but not on {self._names(used)}: {error}. "
            f"Tasks that fail on {name} run again elsewhere, which slows the job. "
            "Repair that machine, or type `grid pause` there",
        )

    def _report_difference(
        self,
        function: str,
        task: int,
        peer: PeerId,
        cause: str,
        used: Sequence[PeerId],
        basis: Basis,
    ) -> None:
        """Report that `peer` disagrees with the peers in `used`, although it is no proven liar.

        `used` lists the peers whose result was accepted. `cause` is a possible honest explanation
        of the difference, or "" if none was found. `DOUBTS` contains "" and the explanations that
        are too weak to rule out a lie. The job fails if `cause` is in `DOUBTS` and the job has
        already used unchecked results of `peer`.
        """
        if basis is Basis.VARIES and cause not in DOUBTS:
            self.tell(
                f"varies {function}",
                f"results of {function} differ between machines and can't be verified: {cause}. "
                "If they are meant to vary, no action is needed",
            )
            return
        what = (
            f"{self._names([peer])} got a different result for task {task} of {function} "
            f"than {self._names(used)}"
        )
        why = f"which may have an honest cause: {cause}" if cause else "for no apparent reason"
        if cause in DOUBTS and (peer,) in self._vouching_groups:
            remedy = "To check all results, submit the job again with --verify spot:100%"
            self.fail(
                f"the job's output may be wrong: {what}, {why}. "
                f"Earlier results from that machine were used unchecked. {remedy}"
            )
            return
        # A group of one means that the job has used a result which no other peer confirmed.
        was_used_unchecked = (peer,) in self._vouching_groups
        advice = ". If the results should be identical, check that machine"
        if was_used_unchecked:
            advice = (
                "; some of its earlier results were used unchecked. "
                "To check all results, submit the job again with --verify spot:100%"
            )
        text = (
            f"{what}, {why}. The differing result isn't used, "
            f"and that machine's next results are all checked{advice}"
        )
        self._recorder.tell(f"verify differs {peer.hex()} {cause} {was_used_unchecked}", text)

    def tell(self, key: str, text: str, always: bool = False) -> None:
        """Write a notice to the script's stderr, once for each key.

        Notices beyond `TOLD_MAX` are dropped, unless `always` is True.
        """
        if always or len(self._told) < TOLD_MAX:
            self._told.add(key)
            self._recorder.tell(f"verify {key}", text)

    def fail(self, why: str) -> None:
        """End the job with the error `why`. No further result is used."""
        self.failed = True
        self._fail(why)

    def save(self) -> None:
        """Log any change in which peers are trusted. Fail the job if it has relied on liars."""
        if (data := msgspec.msgpack.encode(self.trust)) != self._logged_trust:
            self._logged_trust = data
            self._recorder.record(Noted(TRUST, data))
        liars = {*self.trust.quarantined}
        if liars and (group := next(filter(liars.issuperset, self._vouching_groups), None)):
            what = (
                f"the job's output may be wrong: it has used results of {self._names(group)}, "
                "which later returned a wrong result"
            )
            self.fail(
                f"{what}. Submit the job again; to keep a machine out for good: grid revoke NAME"
            )

    def describe(self) -> Verification:
        """Return the statistics of `grid show`, without their `mode`."""
        # Imported here because `python job.py` loads this module, but never describes a job.
        from grid.ipc.answers.jobs import Failing, Verification

        counts = self.counts
        failing = [
            Failing(key.removeprefix(FAILING), counts[key], error)
            for key, error in sorted(self._errors.items(), key=lambda item: -counts[item[0]])
        ]
        return Verification(
            checked=counts["checked"],
            trusted=counts["trusted"],
            own=counts["own"],
            varying=counts["varying"],
            outvoted=counts["outvoted"],
            runs=counts["runs"],
            quarantined=[peer.hex() for peer in self.trust.quarantined],
            failing=failing[:FAILING_SHOWN_MAX] or msgspec.UNSET,
        )
