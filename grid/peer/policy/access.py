"""Who may say what to this peer, and which peers run which jobs (`grid.protocol.policy`).

- The router asks `Access.check` before any handler. A message without a line in RULES is refused.
- A sender's roles are those of the certificate that it showed for its connection.
- Handlers check what depends on a job's state, such as who leads it.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

import trio

from dht.core.identity import PeerId
from dht.core.membership import Certificate, Membership, Role
from grid.filesystem.group import CATALOGUE
from grid.filesystem.peers import NoAnswer
from grid.ipc.control_client import ControlError
from grid.protocol import codec, limits, messages, policy
from grid.protocol.errors import RefusedError
from grid.protocol.gossip.needs import in_words
from grid.protocol.grant_chain import was_granted
from grid.protocol.job import JobId, JobSpec
from grid.protocol.policy import Policy, Refusal
from grid.protocol.signed import Completion, Signed
from grid.replication import placement
from grid.scheduler.waiting import some

if TYPE_CHECKING:
    from grid.peer.job_registry import JobRegistry
    from grid.scheduler.job_run import JobRun
    from grid.transport.hello import Hello
    from grid.transport.mesh import Mesh

LEFT_OUT_NAMED_MAX: Final = 16
"""`grid explain` names this many machines that lack the same features, and counts the others."""


class Who(enum.Enum):
    """Who may send a message."""

    MEMBER = "any member"
    WORKER = "a member with the role to work, or the job's submitter"
    RUNNER = "a peer that runs the job"


RULES: Final[dict[type[messages.Message], Who]] = {
    # anybody passes news on; `open_spec` checks the submitter's role
    messages.Announcement: Who.MEMBER,
    messages.JobsWanted: Who.MEMBER,
    messages.PolicyChanged: Who.MEMBER,
    messages.Ask: Who.MEMBER,  # reads, but for "cancel": see `check_cancel`
    messages.Survey: Who.MEMBER,  # anybody checks claims to lead a job
    messages.Renew: Who.MEMBER,
    messages.RosterDigest: Who.MEMBER,
    messages.RosterWanted: Who.MEMBER,
    messages.Evidence: Who.MEMBER,  # it is signed
    messages.Fetching: Who.MEMBER,  # who knows a blob's hash may read it
    messages.Files: Who.MEMBER,  # see `grid.filesystem.access`
    messages.Steal: Who.RUNNER,  # the answer has the job's key
    # What helpers say. Results still count that were made before a peer's policy changed.
    messages.GrantTaken: Who.WORKER,
    messages.GrantChain: Who.WORKER,
    messages.Claims: Who.WORKER,
    messages.Completed: Who.WORKER,
    messages.Printed: Who.WORKER,
    messages.Have: Who.WORKER,
    messages.FindBlob: Who.WORKER,
    messages.Relay: Who.WORKER,
    messages.RelayClosed: Who.WORKER,
    # What leaders say.
    messages.Poke: Who.WORKER,
    messages.Beat: Who.WORKER,
    messages.Accepted: Who.WORKER,
    messages.Drop: Who.WORKER,
    messages.Needs: Who.WORKER,
    messages.Keep: Who.WORKER,
    messages.Discard: Who.WORKER,
    messages.Release: Who.WORKER,
    # What replicas say.
    messages.Enlist: Who.WORKER,
    messages.Mail: Who.WORKER,
    messages.Dismissed: Who.WORKER,
    messages.Endorse: Who.WORKER,
    messages.Prepare: Who.WORKER,
}


@dataclass
class Access:
    """The roles and policies of this peer and the connected ones. own: returns this peer's
    policy.
    """

    membership: Membership
    own: Callable[[], Policy]
    mesh: Mesh
    jobs: JobRegistry
    _peers: dict[PeerId, tuple[Certificate, Policy]] = field(default_factory=dict, init=False)
    """Kept until a connection's last message is handled, which is longer than the mesh does."""

    def up(self, peer: PeerId, hello: Hello) -> None:
        """A connection stands."""
        self._peers[peer] = _told(hello)

    def down(self, peer: PeerId) -> None:
        """A connection has ended."""
        self._peers.pop(peer, None)

    def changed(self, peer: PeerId, message: messages.PolicyChanged) -> None:
        """A peer has another policy than when it connected."""
        self._peers[peer] = self._peers[peer][0], message.policy

    def _of(self, peer: PeerId) -> tuple[Certificate, Policy] | None:
        if peer == self.jobs.me:
            return self.membership.certificate, self.own()
        return self._peers.get(peer) or (_told(hello) if (hello := self.mesh.hello(peer)) else None)

    # ---- who runs what ----

    def features_of(self, peer: PeerId) -> Collection[str] | None:
        """Return the features of this peer or a connected one, and None for any other."""
        if peer == self.jobs.me:
            return self.jobs.board.needs.own
        return hello.features if (hello := self.mesh.hello(peer)) else None

    def missing(self, peer: PeerId, spec: JobSpec) -> tuple[str, ...]:
        """Return the features that a job needs and that a peer is not known to have."""
        needs = self.jobs.board.needs
        return needs.missing(spec, self.features_of(peer) or ()) if needs.of(spec) else ()

    def refusal(self, spec: JobSpec) -> Refusal | None:
        """Return why this peer doesn't run a job; None if it does."""
        refusal = policy.refusal(self.membership.certificate, self.own(), spec)
        return refusal or (Refusal.FEATURE if self.missing(self.jobs.me, spec) else None)

    def trusts(self, spec: JobSpec) -> bool:
        """Return whether this peer trusts a job's submitter."""
        return policy.trusts(self.membership.certificate, self.own(), spec)

    def runs(self, peer: PeerId, spec: JobSpec) -> bool:
        """Return whether a peer is this one or connected, and may run a job."""
        known = self._of(peer)
        return (
            known is not None
            and policy.refusal(*known, spec) is None
            and not self.missing(peer, spec)
        )

    def runners(self, peers: Iterable[PeerId], spec: JobSpec) -> list[PeerId]:
        """Return those of the peers that `runs` is true of."""
        return [peer for peer in peers if self.runs(peer, spec)]

    def explain(self, spec: JobSpec) -> list[dict[str, Any]]:
        """Return which machines don't run a job though they could be told to, as reasons of `grid
        explain`.
        """
        refusing: dict[Refusal, list[PeerId]] = {}
        for peer in (self.jobs.me, *sorted(self.mesh.connected())):
            if (
                (known := self._of(peer))
                and (why := policy.refusal(*known, spec))
                and why.remedy(spec)
            ):
                refusing.setdefault(why, []).append(peer)
        texts = {
            why: f"{some(peers, self.jobs.names)} won't run the job: {why.reason}. There, type: {why.remedy(spec)}"
            for why, peers in refusing.items()
        }
        return [
            {"code": why.value, "text": text, "tasks": 0} for why, text in texts.items()
        ] + self._left_out(spec)

    def _left_out(self, spec: JobSpec) -> list[dict[str, Any]]:
        """Return the machines that lack features of a job, as reasons of `grid explain`."""
        lacking: dict[tuple[str, ...], list[PeerId]] = {}
        for peer in (self.jobs.me, *sorted(self.mesh.connected())):
            if (
                (missing := self.missing(peer, spec))
                and (known := self._of(peer))
                and policy.has_role(known[0], spec)
            ):
                lacking.setdefault(missing, []).append(peer)
        reasons = []
        for missing, peers in lacking.items():
            more = len(peers) - LEFT_OUT_NAMED_MAX
            who = self.jobs.names(peers[:LEFT_OUT_NAMED_MAX]) + (
                f" (and {more} more)" if more > 0 else ""
            )
            text = (
                f"{who} can't run the job, which needs {in_words(missing)}: update peergrid there"
            )
            reasons.append({"code": Refusal.FEATURE.value, "text": text, "tasks": 0})
        return reasons

    # ---- who says what ----

    def check(self, peer: PeerId, message: messages.Message) -> None:
        """Raise RefusedError unless a peer may send this. Raises CodecError."""
        who, known = RULES.get(type(message)), self._of(peer)
        if who is None or known is None:
            raise RefusedError(f"{type(message).__name__} is not expected here")
        if (
            who is Who.MEMBER
            or (who is Who.WORKER and policy.has_role(known[0], None))
            or _is_storage(message)
        ):
            return
        spec = self._spec_of(message)
        if not policy.has_role(known[0], spec) or (
            who is Who.RUNNER and spec is not None and not self.runs(peer, spec)
        ):
            raise RefusedError(f"only {who.value} may send {type(message).__name__}")

    def _spec_of(self, message: Any) -> JobSpec | None:
        if isinstance(message, messages.Enlist):
            return codec.decode(message.spec.payload, JobSpec)  # its handler checks the signature
        about = (
            codec.decode(message.signed.payload, Completion)
            if isinstance(message, messages.Completed)
            else message
        )
        known = self.jobs.get(JobId(about.job))
        return known.spec if known is not None else self.jobs.board.spec(JobId(about.job))

    def may_submit(self, peer: PeerId) -> bool:
        """Return whether a peer is this one or connected, and has the role to submit."""
        known = self._of(peer)
        return known is not None and bool(known[0].roles & Role.SUBMIT)

    def works_for(self, peer: PeerId, job: bytes, grants: Sequence[Signed]) -> bool:
        """Return whether a peer leads a running job, or has shown a chain of grants from one of its
        leaders.

        Raises NoAnswer, on which a writer asks again, if news of the job or its leader may be on
        their way.
        """
        if not job:
            return False
        if (entry := self.jobs.board.get(JobId(job))) is None:
            raise NoAnswer("this peer has not heard of the job")
        if (
            not entry.live
            or self.membership.amendments.is_revoked(entry.chain)
            or not self.runs(peer, entry.spec)
        ):
            return False
        if peer != entry.leader and peer not in entry.helpers:
            leaders = *entry.announcement.leaders, (entry.leader, entry.announcement.epoch)
            if trio.current_time() - entry.heard_s > limits.JOB_FORGET_S or not was_granted(
                peer, grants, job, leaders
            ):
                raise NoAnswer("nothing shows that the asker works for the job")
            entry.helpers.add(peer)
        return True

    def check_cancel(self, run: JobRun, by: PeerId, force: bool) -> None:
        """Raise ControlError unless a job is the member's own, or it insists (force) and is an
        admin.
        """
        known = self._of(by)
        if known is None:
            raise ControlError("refused", "the peer that asks is not connected")
        if not known[0].roles & Role.SUBMIT:
            raise ControlError(
                "role",
                "this machine's membership doesn't let it cancel jobs",
                "cancel it where it was submitted",
            )
        if known[0].owner != run.spec.owner and not (force and known[0].roles & Role.ADMIN):
            owner = run.spec.owner_name or run.spec.owner.hex()[:8]
            mine = "if the machines are all yours, join them with what this prints: grid invite --same-owner"
            admin = (
                "this machine is no admin"
                if force
                else f"an admin may type: grid cancel --force {run.job.hex()[:8]}"
            )
            raise ControlError("not-owner", f"the job is {owner}'s", f"{admin}; {mine}")


def _told(hello: Hello) -> tuple[Certificate, Policy]:
    return hello.chain[-1], placement.policy(hello.info)


def _is_storage(message: messages.Message) -> bool:
    """Members of any role keep copies of blobs, and the catalogue of grid://."""
    if isinstance(message, messages.Have):
        return not (message.sizes or message.tasks)
    return isinstance(message, messages.Mail) and message.job == CATALOGUE
