"""Lets a job continue after most of the machines that hold its log are lost.

The problem: each job's log is replicated by a Raft group, which cannot elect a leader without a
majority. The survivors can continue in a branch, which is a new group that starts from a copy of
the log. But the missing machines may merely be cut off, and may still be running the job. Two
histories of one job would then exist, and the user should not be shown output from both.

The approach: each peer runs one `QuorumRecovery` task for each replica (its copy of a job's
log). When the replica has heard no leader for `RECOVERY_S`, the task asks the other members about
their logs, and `survey.py` picks the survivor that opens the branch. The branch is provisional at
first: it runs tasks, but its output is held back. It is confirmed once most of the old voters have
joined it, or after the waiting time that the submitter chose (see `repair.py`). If two histories
meet, `branch_choice.py` ends one of them.

The invariant: a replica opens a branch only if it hears from no leader and cannot reach a majority.
Silence while the machine was suspended says nothing about the leader, so the wait starts again when
the machine wakes up. A job with the `strict` option waits for its majority instead, unless it was
cancelled, or it or its missing replicas belong to revoked machines (see `survey.judge`). Any job
that was not cancelled waits while a missing voter is running an incompatible release.

For example, a job has replicas on A, B and C, and A and B lose power. After `RECOVERY_S` (six
seconds), C's survey gets no answer, so C opens a branch and restarts the script from its own log.
When B returns, it joins the branch. Two of the three old voters are then in the branch, so the old
group cannot have a majority, and the branch is confirmed.

A silent leader has other explanations too, which `_check` and `_survey` rule out first:

- The job has ended. The replica then fetches its *outcome*, the record of how it ended, and stops.
- The others have moved to a confirmed branch. The replica is *superseded*, and stops.
- The job has a leader that this replica doesn't hear. That leader's *announcements*, the numbered
  status messages that it gossips to the whole grid, still arrive. The replica then waits.

A *survey* is the request that asks another member about its log. A *history* is the original log or
one of its branches, and an *epoch* is a Raft term.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Final, Protocol

import trio

from dht.core.callbacks import Clock, NameOf
from dht.core.identity import PeerId, short_id
from dht.ticks import next_tick
from grid.ipc.release import upgrade_command
from grid.protocol import codec
from grid.protocol.branches import Branch, Position, Standing, path, precedes
from grid.protocol.job import JobId
from grid.protocol.messages import Survey
from grid.replication.absence import awaited_voters
from grid.replication.client import ReplicaClient
from grid.replication.replica import Replica
from grid.replication.state.snapshot import encode_state
from grid.replication.stop_reason import StopReason
from grid.replication.survey import ANNOUNCEMENT_SLACK, RECOVERY_S, Step, Verdict, judge

CHECK_S: Final = 0.5
"""The interval between checks of how long the leader has been silent."""
SLEPT_S: Final = 2.0
"""If a check is late by more than this, the machine was suspended or the process was stopped, and
its connections may be dead.
"""
RESTART_S: Final = 15.0
"""The time after a peer's start during which its old replicas open no branch. After a power cut,
the other machines are probably restarting too, and will soon be back.
"""
SURVEY_TIMEOUT_S: Final = 2.0
"""The time that another peer has to answer a survey, which asks for the state of its log."""
SURVEY_S: Final = 1.0
"""The pause after a survey that changed nothing."""
EMPTY_S: Final = 45.0
"""A new replica that receives nothing for this long is deleted. Either its Raft group was never
created, or the group is continuing without this replica.
"""
STEADY_S: Final = 60.0
"""The time for which a replica must have had a leader before it objects to another peer's claim to
have taken over the job.

Before then, the claim could be true. A branch may have been opened while the replica had no leader,
and the news of that branch may not have reached this peer yet.
"""
log = logging.getLogger(__name__)


class Knowledge(Protocol):
    """The information about jobs that this peer has from sources other than its own replicas.

    It comes mostly from announcements, which each job's leader regularly sends to the whole grid.
    """

    def standing(self, job: JobId) -> tuple[Standing, PeerId, float] | None:
        """Return the job's announced `Standing`, its leader, and the announcement's age in seconds.

        A `Standing` holds the branch, the Raft term, the announcement's sequence number and whether
        the job has ended.

        If there are rival announcements, the highest-ranking one is used. Returns None if no
        announcement of the job is known.
        """

    def is_final(self, job: JobId, position: Position | None = None) -> bool:
        """Return whether this peer has stored the job's outcome, which says how the job ended.

        An announcement that the job has ended is not enough, because its sender may be gone. If
        `position` is given, a failure in a minority partition (see `minority.py`) counts only if
        its history includes that position.
        """

    async def learn_outcome(self, replica: Replica, peers: Sequence[PeerId]) -> bool:
        """Fetch the job's outcome from one of `peers`. Return False if `replica` must go on."""


class QuorumRecovery:
    """Watches one replica, and acts when that replica has heard no leader for too long."""

    def __init__(
        self,
        replica: Replica,
        clock: Clock,
        client: ReplicaClient,
        open_branch: Callable[
            [Replica, Branch, bytes, tuple[bytes, ...], list[PeerId]], Awaitable[Replica | None]
        ],
        knowledge: Knowledge,
        was_on_disk: bool,
        name: NameOf,
        started_s: float,
        must_wait: Callable[[], bool],
    ) -> None:
        """Prepare to watch `replica`. `was_on_disk` is true if the replica was loaded from disk.

        `client` sends the surveys. `open_branch` founds a branch. It is called with the replica,
        the new branch, the encoded state of the job, the log entries after that state, and the
        surviving peers, and returns the new replica if there is one. `name` returns a machine's
        name for a message to the user. `started_s` is the time at which this peer started, and
        `must_wait` returns True while the job may not go on here alone, because other machines may
        have run or cancelled it while this one was off.
        """
        self._must_wait = must_wait
        self._name = name
        self.waiting = ""
        """A message for users that says why the job has no leader, or "" if none is needed."""
        self.may_be_superseded = was_on_disk
        """True if a branch may have been opened without this replica's knowledge. That is possible
        after a restart, a suspension or a period without a leader.
        """
        self._replica = replica
        self._clock = clock
        self._client = client
        self._open_branch = open_branch
        self._knowledge = knowledge
        self._awake_since_s = self._last_check_s = clock()
        """The end of the last suspension (or this task's start), and the end of the last check."""
        self._last_leaderless_s = clock() if was_on_disk else -math.inf
        """The last time at which the replica counted as leaderless, as it does after a restart."""
        self._open_after_s = started_s + (RESTART_S if was_on_disk else 0.0)
        """The earliest time at which a branch may be opened (see `RESTART_S`)."""

    @property
    def steady(self) -> bool:
        """True if the job is running and this replica has had a leader throughout the last
        `STEADY_S`.

        Periods without a leader are ignored if they were shorter than `RECOVERY_S`, which is too
        short to justify a branch. A steady replica objects when another peer claims to have taken
        over the job.
        """
        replica = self._replica
        now_s = self._clock()
        is_running = not replica.empty and replica.job_state.outcome is None
        return (
            is_running
            and not self._is_leaderless(now_s)
            and now_s - self._last_leaderless_s > STEADY_S
        )

    def _is_leaderless(self, now_s: float) -> bool:
        """Return True if no leader was heard, or no check has run, for `RECOVERY_S`."""
        return now_s - min(self._replica.loop.heard_s, self._last_check_s) >= RECOVERY_S

    async def run(self) -> None:
        """Check the replica regularly, until cancelled."""
        while True:
            await next_tick(CHECK_S)
            now_s = self._clock()
            # A check that comes much too late means that the machine has just woken up.
            if now_s - self._last_check_s > CHECK_S + SLEPT_S:
                self._awake_since_s = now_s
                self.may_be_superseded = True
            if self._is_leaderless(now_s):
                self._last_leaderless_s = now_s
            await self._check(now_s)
            self._last_check_s = self._clock()

    async def _check(self, now_s: float) -> None:
        """Stop a replica that has no purpose left, or start a survey if its leader is silent."""
        replica = self._replica
        # `heard_s` is when a leader was last heard. Time spent suspended is not silence. Below, an
        # `empty` replica is one that has received nothing from its group yet, and `grace_s` is the
        # extra patience that Raft has derived from recent delays.
        silent_s = now_s - max(replica.loop.heard_s, self._awake_since_s)
        if replica.empty:
            if silent_s > EMPTY_S:
                replica.stop(StopReason.EMPTY)
        elif (
            silent_s < RECOVERY_S + replica.raft.grace_s
            or replica.job_state.outcome is not None
            or replica.loop.hears_leader()
        ):
            # No recovery is needed. Hearing another peer lead also shows that this history is
            # current. Leading it here doesn't, as the others may have moved on to a branch.
            self.waiting = ""
            if replica.leader != replica.node.peer and replica.loop.hears_leader():
                self.may_be_superseded = False
            await self._look_for_missed_end()
        elif (
            self._knowledge.is_final(replica.job, replica.position)
            or await self._fetch_announced_outcome()
        ):
            # The leader is silent because the job has ended, and this peer has the outcome.
            replica.stop(StopReason.FINAL)
        else:
            self.may_be_superseded = True
            await self._survey()

    async def _look_for_missed_end(self) -> None:
        """End a branch that was opened on waking up, if the job ended while this machine was off.

        For example, a laptop sleeps, and the job then fails on the only other machine. That is a
        failure in a minority partition, which a running branch normally overrides. The laptop wakes
        before its network does, hears no leader, and opens a branch. This branch was not running
        when the job failed, so it must accept the failure and end.

        `replica.resumed_at` is set only for a branch that was opened on waking up. `provisional`
        lists the old groups of voters, and is None once the branch is confirmed.
        """
        replica = self._replica
        provisional = replica.job_state.provisional
        if replica.resumed_at is None or provisional is None or replica.closed.is_set():
            return
        old_voters = dict.fromkeys(PeerId(peer) for group in provisional.groups for peer in group)
        for peer in old_voters:
            # Ask the old voters that have not joined this branch. `ages` lists the connected peers.
            if peer not in replica.members and peer in self._client.ages():
                # `position` is a (branch, term, index). Here it is `resumed_at`, the point that the
                # old history had reached. `answer.final` means that the peer has the outcome.
                survey = Survey(replica.job, *replica.position)
                answer = await self._client.survey(peer, survey, SURVEY_TIMEOUT_S)
                if answer and answer.final and await self._knowledge.learn_outcome(replica, [peer]):
                    self._client.end_group(replica, StopReason.FINAL)
                    return

    async def _fetch_announced_outcome(self) -> bool:
        """Fetch the outcome if the job was announced as ended, and return whether that succeeded.

        The request goes to the peer that sent the announcement, and then to any other holder.
        Asking only the members in this replica's log would not do, because they may all be gone.
        """
        replica = self._replica
        if (announcement := self._knowledge.standing(replica.job)) is None:
            return False
        (*_, has_ended), leader, _ = announcement
        if not has_ended:
            return False
        if await self._knowledge.learn_outcome(replica, [leader]):
            return True
        holders = await self._client.holders(replica, SURVEY_TIMEOUT_S)
        return await self._knowledge.learn_outcome(replica, holders)

    async def _survey(self) -> None:
        """Ask the other members about their logs, and act on the answers.

        1. Stop the replica if a member is in a confirmed branch that has replaced this history
           (`answer.overtaken`), or can supply the job's outcome (`answer.final`).
        2. Otherwise `judge` decides whether a branch is needed, and which survivor opens it.
        3. Open the branch if that falls to this replica, or else pause before the next survey.
        """
        replica = self._replica
        # `final_end` is the term and index of the last entry that may have been committed.
        surveys = {
            node: Survey(replica.job, replica.branch.name, *replica.final_end, node.incarnation)
            for node in replica.raft.log.config.members
            if node != replica.node
        }
        answers = await self._client.survey_all(surveys, SURVEY_TIMEOUT_S + replica.raft.grace_s)
        if replica.loop.hears_leader() or replica.closed.is_set():
            return
        if any(answer.overtaken for answer in answers.values()):
            replica.stop(StopReason.SUPERSEDED)
            return
        outcome_holders = [PeerId(node.peer) for node, answer in answers.items() if answer.final]
        if outcome_holders and await self._knowledge.learn_outcome(replica, outcome_holders):
            replica.stop(StopReason.FINAL)
            return
        # `is_ending` means that the job needs a leader only to record its cancellation, so a branch
        # must be possible. We therefore ignore `strict` and incompatible machines, and also the
        # members that claim to know the outcome, since we have just failed to get it from them.
        strict = replica.spec.options.strict and not replica.is_ending
        incompatible = {} if replica.is_ending else self._client.incompatible()
        if replica.is_ending:
            answers = {node: answer for node, answer in answers.items() if not answer.final}
        raft_log = replica.raft.log
        log_end = raft_log.last_term, raft_log.last_index
        verdict = judge(
            replica.node, log_end, raft_log.config, answers, strict, replica.revoked(), incompatible
        )
        # `explain_takeovers` adds a line if the leader has kept changing without progress.
        reason = _waiting_message(replica, verdict, self._name, incompatible)
        self.waiting = "; ".join(filter(None, (reason, replica.explain_takeovers())))
        log.debug(
            "job %s has no leader (recovery step: %s): %s",
            short_id(replica.job),
            verdict.step.value,
            self.waiting,
        )
        if (
            verdict.step is Step.OPEN
            and self._clock() >= self._open_after_s
            and not self._has_live_leader_elsewhere()
            and not self._must_wait()
        ):
            # The survivors are the members that still have a usable copy of the log, which an
            # `incarnation` other than 0 shows.
            await self._branch(
                [PeerId(node.peer) for node, answer in answers.items() if answer.incarnation],
                awaited_voters(replica, verdict.missing, answers),
            )
        else:
            await trio.sleep(SURVEY_S)

    def _has_live_leader_elsewhere(self) -> bool:
        """Return whether a leader recently announced the job and has all of this replica's
        committed entries.

        If so, the job is alive, and this replica was merely replaced or is cut off.
        """
        if (announcement := self._knowledge.standing(self._replica.job)) is None:
            return False
        (branch, *_), _, age_s = announcement
        return age_s < RECOVERY_S and not may_lack(branch, self._replica)

    async def _branch(self, survivors: list[PeerId], awaited: tuple[bytes, ...]) -> None:
        """Open a branch from this replica's log, with the `survivors` as further members.

        The branch is confirmed once most of the old voters in `awaited` have joined it.
        """
        replica = self._replica
        raft_log = replica.raft.log
        # The branch's log starts with the applied state, marked as provisional. The entries that
        # are not applied yet follow, because the old leader may have committed them.
        provisional = replica.job_state.branched(awaited)
        state = encode_state(replica.job_state, provisional)
        unapplied_entries = replica.uncommitted()
        # The branch records the term (`epoch`) and sequence number (`version`) of the old group's
        # last announcement. A later one would prove that the old group still has a majority, and
        # the branch would then lose. The slack allows for a dead leader's messages in transit.
        epoch, version = base(replica, self._knowledge)
        branch = replica.standing_branch.child(
            raft_log.last_term,
            raft_log.last_index,
            codec.encode((state, unapplied_entries)),
            replica.node.peer,
            epoch,
            version + ANNOUNCEMENT_SLACK,
        )
        log.warning(
            "job %s: a majority of its replicas is gone; the job continues from this machine's "
            "replica (entry %d of epoch %d). No action is needed",
            short_id(replica.job),
            raft_log.last_index,
            raft_log.last_term,
        )
        position = replica.position
        # No leader was heard since this machine started or woke up (see `_look_for_missed_end`).
        was_off = self._awake_since_s >= replica.loop.heard_s
        if opened := await self._open_branch(replica, branch, state, unapplied_entries, survivors):
            opened.is_cancelled = replica.is_cancelled
            opened.resumed_at = position if was_off else None


def may_lack(branch: Branch, replica: Replica) -> bool:
    """Return whether `branch` may lack entries of `replica` whose output a user has seen.

    For example, the replica's log ends at entry 9, which may be committed. A branch that forked
    from this log at entry 7 lacks two entries, so the replica must not yield to it.

    Two branches may also be rivals, of which neither continues the other. The replica's branch then
    stands in for its parent, whose log the replica has deleted. `precedes` ranks rivals: it prefers
    a confirmed one, and then the one that copied more of the common ancestor's log.
    """
    # `standing_branch` is the replica's branch, marked with whether users may have seen its output.
    return may_lack_log(branch, replica.standing_branch, replica.final_end)


def may_lack_log(branch: Branch, own: Branch, end: tuple[int, int]) -> bool:
    """Do what `may_lack` does, for a log of the branch `own` that ends with this term and index."""
    # `path` lists a branch's ancestors and the branch itself. If one history continues the other,
    # only the point of the fork matters. Otherwise they are rivals, and `branch` counts as lacking
    # entries if `own` ranks higher.
    if own.name in path(branch) or branch.name in own.ancestors:
        return branch.lacks(own.name, *end)
    return precedes(own, branch)


def base(replica: Replica, knowledge: Knowledge) -> tuple[int, int]:
    """Return the Raft term and the sequence number of the latest known announcement for the
    replica's branch.

    If the replica knows of a leader in a later term, return that term and 0.
    """
    announcement = knowledge.standing(replica.job)
    # `led_term` is the latest term that this replica knows to have had a leader.
    local_base = replica.loop.led_term, 0
    if announcement is not None:
        (branch, term, sequence_number, _), _, _ = announcement
        if branch.name == replica.branch.name:
            return max(local_base, (term, sequence_number))
    return local_base


def standing(replica: Replica, knowledge: Knowledge) -> Standing:
    """Return the replica's `Standing`, the tuple by which branches are compared."""
    return replica.standing_branch, *base(replica, knowledge), replica.job_state.outcome is not None


def _waiting_message(
    replica: Replica, verdict: Verdict, name: NameOf, incompatible: Collection[bytes]
) -> str:
    """Return a line that tells users why the job is waiting."""
    voters = replica.raft.log.config.voters
    revoked = replica.revoked()
    names = ", ".join(
        sorted("revoked" if n.peer in revoked else name(PeerId(n.peer)) for n in verdict.missing)
    )
    # `next_step` ends a sentence such as "3 of 5 replicas can't be reached (<peers>): ...".
    match verdict.step:
        case Step.STRICT if 2 * sum(node.peer in revoked for node in voters) > len(voters):
            next_step = "a strict job can't continue without them, so submit it again"
        case Step.STRICT:
            next_step = (
                "a strict job waits for a majority of them, so switch them on or reconnect them"
            )
        case Step.UPGRADE:
            hosts = [name(PeerId(n.peer)) for n in verdict.missing if n.peer in incompatible]
            next_step = (
                "the job may still be running on machines with an incompatible release, so it "
                f"waits here. On a machine with the newer release, type: {upgrade_command(hosts)}"
            )
        case Step.FOLLOW:
            next_step = (
                f"{name(PeerId(verdict.opener.peer))} has the newest copy and will take over"
            )
        case Step.OPEN:
            next_step = "the job will continue from this machine's copy"
        case _:
            return "a new leader is being elected"
    return (
        f"{len(verdict.missing)} of {len(voters)} replicas can't be reached ({names}): {next_step}"
    )
