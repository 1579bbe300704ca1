"""Defines the interface through which every result and failure reaches a job's scheduler.

An ordinary job accepts the first result of each task, so a `ResultGate` passes results straight
on. A job that was submitted with `--verify` has the subclass in `grid.scheduler.verify.gate`. That
gate holds a result back until it has been checked. A check is a second run of the task, and the
gate chooses the machine for it. The gate therefore also decides which peer runs which task.

The gate runs on the job's leader. *Helpers* are the other peers that run the job's tasks. They get
the tasks in signed lists called *grants*. The rest of the scheduler knows only the methods of
`ResultGate`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from msgspec import UNSET, UnsetType

from grid.ipc.ranges import TaskRange
from grid.protocol.messages import Give, Steal

if TYPE_CHECKING:
    from dht.core.identity import PeerId
    from grid.ipc import wire
    from grid.ipc.answers.jobs import Verification
    from grid.protocol.job import Stored
    from grid.protocol.signed import ResultRange
    from grid.scheduler.tasks.dispatcher import Dispatcher
    from grid.scheduler.tasks.speculation import Speculator
    from grid.storage.payload import Payload
    from grid.worker.stealing.grants import Granter

Granting = Awaitable[tuple[Give, list[TaskRange]] | None]
"""Resolves to a grant and the tasks in it, or to None if there are no tasks for the peer."""


class GateContext(NamedTuple):
    """The parts of a running job from which its gate is built."""

    scheduler: Dispatcher
    speculator: Speculator
    requests: Mapping[PeerId, Steal]
    """Maps each connected peer that can run the job to its latest request for tasks. The mapping is
    updated as peers come and go.
    """
    wake_peer: Callable[[PeerId], None]
    """Tells a helper to ask for tasks again."""


class ResultGate:
    """Decides when the results of one job count, and which peers may produce them.

    This base class is the gate of a job without `--verify`, and passes everything on at once.
    """

    allows_referrals = True
    """True if helpers may take tasks from each other. Otherwise only the leader grants tasks."""
    shortage = ""
    """A sentence that says which kind of machine the job lacks for its checks, if any."""

    def __init__(self, scheduler: Dispatcher) -> None:
        self._scheduler = scheduler

    # ---- what tasks report ----

    def own_result(self, stage: int, lo: int, hi: int, body: Payload, elapsed_us: int) -> None:
        """Take the results of tasks [lo, hi) from one of the leader's own workers."""
        scheduler = self._scheduler
        function = scheduler.ledger.stage(stage).function
        scheduler.complete(scheduler.me, stage, function, lo, hi, lo, body, elapsed_us)

    def helper_result(
        self, peer: PeerId, key: bytes, result: ResultRange, body: Payload, stored: Stored | None
    ) -> None:
        """Take results from the helper `peer`, whose public key is `key`.

        `stored` names the blob that holds `body`, if there is one. Raises RefusedError if the
        results are invalid, and the caller then still owns `body`.
        """
        stage = result.stage
        lo = result.lo
        hi = result.hi
        elapsed_us = result.elapsed_us
        self._scheduler.complete(
            peer, stage, result.function, lo, hi, result.first, body, elapsed_us, stored
        )
        self._scheduler.runner.store.stages[stage].pace.hint(elapsed_us / 1e6 / (hi - lo))

    def failure(
        self, peer: PeerId, stage: int, function: bytes, failure: wire.Failed, exception: bytes
    ) -> None:
        """Take the failure of a task on any peer. Raises RefusedError if it is invalid."""
        self._scheduler.fail(peer, stage, function, failure, exception)

    def intercepts_print(self, data: bytes) -> bool:
        """Return True if a task's output is a notice for the gate, and must not be shown."""
        return False

    def admit_call(self, peer: PeerId, stage: int) -> bool:
        """Note that a task of `stage` makes grid calls. Return whether it may run on `peer`."""
        return True

    # ---- who runs which task ----

    def owner_of(self, peer: PeerId) -> bytes:
        """Return a name for the machines that may continue each other's runs of a task."""
        return b""

    def has_caught(self, peer: PeerId) -> bool:
        """Return True if the peer is excluded from the job for returning a wrong result."""
        return False

    def assign(
        self, granter: Granter, peer: PeerId, steal: Steal, by_stealing: Callable[[], Granting]
    ) -> Granting:
        """Choose tasks for a helper that asks for work.

        The gate may call `by_stealing`, which chooses the tasks as in a job without `--verify`.
        """
        return by_stealing()

    def declined(self, work: TaskRange) -> None:
        """Note that a helper has declined these tasks, and that they are in the queue again."""

    # ---- housekeeping ----

    def held(self) -> list[TaskRange]:
        """Return the tasks whose results are being held back."""
        return []

    def sweep(self, now_s: float, installing: bool) -> None:
        """Do the gate's periodic work. The leader calls this every
        `grid.protocol.limits.HEARTBEAT_S` seconds.

        `installing` is True while a machine is expected to take tasks later: a helper is installing
        the job's packages, or a helper or the leader is resting, as after `grid pause`.
        """

    def describe(self) -> Verification | UnsetType:
        """Return the counts that `grid show --json` has under the key "verify"."""
        return UNSET
