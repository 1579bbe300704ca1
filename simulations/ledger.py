"""Checks the jobs' replicated logs, by observing every step of every Raft member in a simulation.

- Raft's own guarantees are checked by `simulations.raft_check`. A term has at most one leader, and
  a member votes at most once in it. A committed entry is on a majority's disks, and is never lost
  or replaced. A power cut may preserve any prefix of an unfinished write, and the checker
  determines that prefix when the member restarts.
- A branch is one history of a job's log. All members of a branch apply the same events in the same
  order. A new leader knows every event that any member has applied. A branch has at most one leader
  in each epoch (Raft term), and one outcome.
- If no majority joins a newly founded group, the group is abandoned and founded again with other
  members. The abandoned group must never have a leader or apply an event.

Each simulation has one `Groups` object. A failed check is recorded as a violation, and is never
raised into the code under test.
"""

from __future__ import annotations

import bisect
import contextlib
import copy
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from grid.replication.raft import effects as fx
from grid.replication.raft.log import Durable
from grid.replication.raft.messages import Appended, NodeId, Record
from grid.replication.state.events import Ended, JobEvent, Output, Told, encode
from grid.replication.state.job_state import JobState
from grid.replication.state.snapshot import decode_state, encode_state
from simulations.raft_check import Checker, Violation
from simulations.setting import Setting

if TYPE_CHECKING:
    from grid.replication.replica import Replica


class Group:
    """The observed state of the Raft group for one branch of one job."""

    def __init__(self) -> None:
        self.checker = Checker()
        self.events: list[JobEvent] = []
        # This has the index of the log's entry that holds each event.
        self.indexes: list[int] = []
        self.leaders: dict[int, str] = {}
        self.output: dict[int, int] = {1: 0, 2: 0}
        self.outcome: bytes | None = None
        # This is the job's state at the start of the branch, or None for the root branch.
        self.base: bytes | None = None
        self.writing: dict[NodeId, list[Record]] = {}
        self.founder: NodeId | None = None
        # These members had an empty log when they started.
        self.empty: dict[NodeId, tuple[Any, Durable]] = {}


class Groups:
    """Checks the Raft groups of all jobs in one simulation."""

    def __init__(self, setting: Setting) -> None:
        self.all: dict[tuple[bytes, bytes], Group] = {}
        self._setting = setting
        # This maps `id(replica)` to the replica and the number of events that it has applied.
        self._at: dict[int, tuple[Any, int]] = {}
        # This maps `id(raft)` to the Raft state machine and its group.
        self._group_of: dict[int, tuple[Any, Group]] = {}
        # A member that was down when its group was abandoned returns with that group's journal.
        self._joined: dict[NodeId, Group] = {}

    def group(self, replica: Replica) -> Group:
        """Return the group of the replica's job and branch."""
        return self.all.setdefault((bytes(replica.job), bytes(replica.branch.name)), Group())

    def _bad(self, what: object) -> None:
        self._setting.violation(f"the ledger: {what}")

    # ---- the consensus core ----

    def began(self, replica: Replica, durable: Durable, founds: bool) -> None:
        """Record that a member has started, either from its journal or as a group's founder."""
        group = self.group(replica)
        if founds and group.founder is not None:
            group = self._founded_anew(replica, group)
        own = self._joined.setdefault(replica.node, group)
        self._group_of[id(replica.raft)] = replica.raft, own
        self._at[id(replica)] = replica, 0
        if founds:
            group.founder = replica.node
            return
        self._settle(own, replica.node, own.writing.pop(replica.node, []), durable)
        try:
            own.checker.started(replica.node, durable)
        except Violation as violation:
            self._bad(violation)
        self._join_if_empty(group, replica.raft, durable)

    def _join_if_empty(self, group: Group, raft: Any, durable: Durable) -> None:
        """Add a member with an empty log to the newest group, which may still enlist it."""
        if not (raft.log.last_index or raft.term):
            self._group_of[id(raft)], self._joined[raft.node] = (raft, group), group
            group.empty[raft.node] = raft, durable
            with contextlib.suppress(Violation):
                # `began` has reported any violation already.
                group.checker.started(raft.node, durable)

    def _founded_anew(self, replica: Replica, before: Group) -> Group:
        """Return the group that replaces the abandoned group `before`."""
        if before.leaders or before.events:
            self._bad(f"{replica!r} is founded again, although its group has had a leader")
        group = self.all[bytes(replica.job), bytes(replica.branch.name)] = Group()
        for raft, durable in before.empty.values():
            self._join_if_empty(group, raft, durable)
        return group

    def _settle(self, group: Group, node: NodeId, pending: list[Record], durable: Durable) -> None:
        """Tell the checker how much of a write, interrupted by the member's death, reached the
        disk.
        """
        pieces: list[Record] = []
        for record in pending:
            if isinstance(record, Appended):
                pieces += [Appended((entry,)) for entry in record.entries]
            else:
                pieces.append(record)
        for count in range(len(pieces), -1, -1):
            trial = copy.deepcopy(group.checker)
            try:
                trial.torn(node, pieces[:count])
                trial.started(node, durable)
            except Violation:
                continue
            group.checker.torn(node, pieces[:count])
            return

    def decided(self, raft: Any, event: fx.Event, effects: Sequence[fx.Effect]) -> None:
        """Check the effects that a Raft state machine returned for an event."""
        known = self._group_of.get(id(raft))
        if known is not None:
            try:
                known[1].checker.decided(raft, event, effects)
            except Violation as violation:
                self._bad(violation)

    def writes(self, replica_raft: Any, node: NodeId, persists: Sequence[fx.Persist]) -> None:
        """Record that a member has begun to write `persists` to its disk."""
        known = self._group_of.get(id(replica_raft))
        if known is not None:
            known[1].writing[node] = [record for effect in persists for record in effect.records]

    def did(self, raft: Any, effect: fx.Effect) -> None:
        """Record that an effect was carried out. For a `Persist`, the data is then on the disk."""
        known = self._group_of.get(id(raft))
        if known is None:
            return
        if isinstance(effect, fx.Persist):
            known[1].writing.pop(raft.node, None)
        try:
            known[1].checker.did(raft, effect)
        except Violation as violation:
            self._bad(violation)

    # ---- events ----

    def applied(self, replica: Replica, host: str, event: JobEvent) -> None:
        """Check an event that a member has applied against the events that other members
        applied.
        """
        group = self.group(replica)
        _, at = self._at.get(id(replica), (replica, 0))
        if at < len(group.events):
            if encode((group.events[at],)) != encode((event,)):
                self._bad(
                    f"{host} applied {event!r} as event {at}, "
                    f"but others applied {group.events[at]!r}"
                )
        else:
            group.events.append(event)
            group.indexes.append(replica.applied_index + 1)
            self._new(group, host, event)
        self._at[id(replica)] = replica, at + 1

    def _new(self, group: Group, host: str, event: JobEvent) -> None:
        if isinstance(event, Told):
            event = Output(2, event.at, event.data)
        if isinstance(event, Output):
            if event.at == group.output[event.fd]:
                group.output[event.fd] += len(event.data)
            elif event.at > group.output[event.fd]:
                has = group.output[event.fd]
                self._bad(
                    f"output is missing: fd {event.fd} has {has} bytes, "
                    f"but {host} applied output at offset {event.at}"
                )
        elif isinstance(event, Ended) and group.outcome is None:
            group.outcome = event.outcome

    def restored(self, replica: Replica, host: str) -> None:
        """Check that a snapshot which a member loaded is the result of the events before it."""
        group = self.group(replica)
        wanted = encode_state(replica.job_state)
        if replica.branch.name and group.base is None:
            group.base = wanted
            group.output = dict(replica.job_state.output_length)
            group.outcome = replica.job_state.outcome
        state = decode_state(group.base) if group.base is not None else JobState()
        at = bisect.bisect_right(group.indexes, replica.applied_index)
        for event in group.events[:at]:
            state.apply(event)
        self._at[id(replica)] = replica, at
        if encode_state(state) != wanted:
            self._bad(f"{host} loaded a snapshot that is not the result of the first {at} events")

    def took_over(self, replica: Replica, host: str, term: int) -> None:
        """Check a member that has just become the leader."""
        group = self.group(replica)
        if self._group_of[id(replica.raft)][1] is not group:
            self._bad(f"{host} leads epoch {term} of an abandoned group")
        first = group.leaders.setdefault(term, host)
        if first != host:
            self._bad(f"{host} and {first} lead epoch {term}")
        if self._setting.scenario.steady and (term > 1 or replica.branch.name):
            self._bad(f"{host} leads epoch {term}, although the first leader had no fault")
        _, at = self._at.get(id(replica), (replica, 0))
        if at < len(group.events) and term == max(group.leaders):
            self._bad(f"{host} leads epoch {term} and knows {at} of {len(group.events)} events")
        self._setting.count("leaderships")

    def branches(self, job: str) -> int:
        """Return the number of branches that a job has."""
        return sum(1 for name, _ in self.all if name.hex() == job)

    def is_final(self, job: bytes, fd: int, end: int) -> bool:
        """Return whether some branch has committed the output of `fd` up to the offset `end`."""
        groups = [group for (name, _), group in self.all.items() if name == job]
        return not groups or any(group.output[fd] >= end for group in groups)
