"""Builds the gate through which all results of a job reach its scheduler.

This is the only module of `grid.scheduler.verify` that other packages import. The peer that leads a
job calls `open_gate` once, before the script has made any call. A job without `--verify` gets a
gate that passes every result on at once. For a job with `--verify`, the gate hands results to a
`Verifier`, which holds them until they are checked. Other peers ask the leader for tasks, and the
gate hands their requests to an `Assignment`. The `Assignment` decides which machine runs which
task.

The `Verifier` checks a result by comparing it with another run of the task. `Findings` records the
outcome in the job's log, including the peers that were caught returning wrong results.

`grid.scheduler.tasks.result_gate` defines the gate's interface.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from dht.core.identity import short_id
from grid.ipc.ranges import TaskRange
from grid.ipc.verification import LEFT_BEHIND, Mode, parse_mode
from grid.protocol.errors import RefusedError
from grid.protocol.job import FAILED, Stored
from grid.scheduler.extension import Extension, Run
from grid.scheduler.recorder import EventRecorder
from grid.scheduler.tasks.result_gate import GateContext, Granting, ResultGate
from grid.scheduler.verify.assignment import Assignment
from grid.scheduler.verify.findings import Findings
from grid.scheduler.verify.owners import Owners
from grid.scheduler.verify.verifier import Members, Verifier

if TYPE_CHECKING:
    from dht.core.identity import PeerId
    from dht.core.membership import Chain
    from grid.ipc import wire
    from grid.ipc.answers.jobs import Description, Verification
    from grid.protocol.messages import Steal
    from grid.protocol.signed import ResultRange
    from grid.storage.payload import Payload
    from grid.worker.stealing.grants import Granter

__all__ = ["Members", "VerifyReport", "count_independent_owners", "open_gate"]


def open_gate(run: Run, members: Members, context: GateContext) -> ResultGate:
    """Return the gate that the job's `--verify` option asks for."""
    options = run.spec.options
    mode = parse_mode(options.verify)
    if mode is None:
        return ResultGate(context.scheduler)
    recorder = context.scheduler.recorder
    assert run.replica is not None, f"job {short_id(run.job)} has --verify but no log"
    assert isinstance(recorder, EventRecorder), (
        f"a job with --verify needs an EventRecorder, but has a {type(recorder).__name__}"
    )
    findings = Findings(
        run.replica.job_state.notes,
        recorder,
        members.names,
        lambda why: run.end(FAILED, None, why, "verify"),
    )
    # `alone_after_s` also serves as the time for which the job waits for a machine that can check
    # its results, before it fails.
    gate = _VerifyingGate(mode, context, members, findings, options.alone_after_s)
    # A liar is a peer that is proven to have returned a wrong result. The job must fail if it has
    # used a result that only liars vouched for. `findings.save` makes that check. We call it at
    # once, because an earlier leader may have recorded a liar and then died before it could fail
    # the job.
    findings.save()
    return gate


def count_independent_owners(chains: Iterable[Chain], trusted_owner: bytes) -> int:
    """Return how many independent owners the machines with these certificate chains have.

    `--verify` needs different owners to agree on a result. `Owners` decides which machines count as
    one owner.
    """
    owners = Owners({trusted_owner})
    return len({owners.of(chain) for chain in chains})


class VerifyReport(Extension):
    """The extension that adds the findings of the job's `gate` to the job's description."""

    def __init__(self, gate: Callable[[], ResultGate]) -> None:
        self._gate = gate

    def describe(self, known: Description) -> None:
        known.verify = self._gate().describe()


class _VerifyingGate(ResultGate):
    """The gate of a job with `--verify`. It overrides every method of `ResultGate`."""

    allows_referrals = False
    """Helpers may not take tasks from each other, because the leader decides who runs which."""

    def __init__(
        self, mode: Mode, context: GateContext, members: Members, findings: Findings, wait_s: float
    ) -> None:
        super().__init__(context.scheduler)
        self._findings = findings
        # These two refer to each other, so the lambda looks up `_assignment` only when it's called.
        self._verifier = Verifier(
            mode, context, members, findings, lambda: self._assignment.hand_out()
        )
        self._assignment: Assignment = Assignment(context, self._verifier, wait_s)

    def own_result(self, stage: int, lo: int, hi: int, body: Payload, elapsed_us: int) -> None:
        """Pass the results of tasks [lo, hi) from the leader's own worker to the verifier."""
        scheduler = self._scheduler
        work = TaskRange(stage, lo, hi)
        try:
            function = scheduler.ledger.stage(stage).function
            self._verifier.result(scheduler.me, function, work, body, elapsed_us)
        except RefusedError as error:
            self._findings.fail(
                f"a worker broke the protocol: {error}. Please report this as a bug of peergrid"
            )

    def helper_result(
        self, peer: PeerId, key: bytes, result: ResultRange, body: Payload, stored: Stored | None
    ) -> None:
        """Pass on a helper's results, with its public `key` and its signature of their hashes."""
        work = TaskRange(result.stage, result.lo, result.hi)
        signed = (key, result.receipt)
        self._verifier.result(peer, result.function, work, body, result.elapsed_us, signed)

    def failure(
        self, peer: PeerId, stage: int, function: bytes, failure: wire.Failed, exception: bytes
    ) -> None:
        self._verifier.failure(peer, stage, function, failure, exception)

    def intercepts_print(self, data: bytes) -> bool:
        """Return True if a task's output is the worker's warning about files left in /tmp or ~.

        Any number of tasks may print that warning, so it is shown once as a notice instead.
        """
        if data != LEFT_BEHIND:
            return False
        self._findings.tell("left", data.decode(), always=True)
        return True

    def admit_call(self, peer: PeerId, stage: int) -> bool:
        """Note that a task of `stage` makes calls of its own. Return whether `peer` may run it.

        Two runs of such a task can't be compared, so only the leader and the machines of the job's
        owner may run the stage.
        """
        self._verifier.nesting.add(stage)
        return self._verifier.is_own(peer)

    def owner_of(self, peer: PeerId) -> bytes:
        """Return the id of the peer's owner. A peer whose owner is unknown stands for itself."""
        return self._verifier.owner_of(peer) or peer

    def has_caught(self, peer: PeerId) -> bool:
        """Return True if the peer is excluded from the job for returning a wrong result."""
        return peer in self._findings.trust.quarantined

    def assign(
        self, granter: Granter, peer: PeerId, steal: Steal, by_stealing: Callable[[], Granting]
    ) -> Granting:
        """Answer a helper's request for tasks. The ordinary choice, `by_stealing`, is not used."""
        return self._assignment.give(granter, peer, steal)

    def declined(self, work: TaskRange) -> None:
        self._assignment.put_back([work])

    def held(self) -> list[TaskRange]:
        """Return the tasks whose results are held back until they are checked."""
        unchecked = self._verifier.validator.open
        return [TaskRange(stage, *part) for stage, tasks in unchecked.items() for part in tasks]

    def sweep(self, now_s: float, installing: bool) -> None:
        """Do the periodic work, and note which kind of machine the checks lack, if any.

        `installing` is True while a machine is expected to take tasks later, because it is
        installing the job's packages or is paused.
        """
        self.shortage = self._assignment.sweep(now_s, installing)

    def describe(self) -> Verification:
        return self._findings.describe()
