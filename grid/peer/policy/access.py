"""Decides who may send each message to this peer, and which peers may run a job.

Two things about a peer determine what it may do. Its *roles* (such as work, submit and admin) are
in the certificate that it presented when it connected. Its *policy* says whether it has a sandbox,
whom it trusts, and whether it allows jobs to use the network. `Access` tracks both for every
connected peer, and applies the rules of `grid.protocol.policy` to them. It also tells those peers
when this peer's own policy changes.

This peer calls `Access.check` before it passes an incoming message to a handler. A message whose
type is not in `RULES` is refused. Conditions that depend on a job's state, such as whether the
sender is the job's leader, are checked by the handlers.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import trio

from dht.core.identity import PeerId, short_id
from dht.core.membership import Certificate, Membership, Role
from grid.filesystem.group import CATALOGUE
from grid.filesystem.peers import NoAnswer
from grid.ipc.answers.jobs import Reason
from grid.ipc.control_client import ControlError
from grid.ipc.release import upgrade_command
from grid.protocol import codec, limits, messages, policy
from grid.protocol.errors import RefusedError
from grid.protocol.grant_chain import was_granted
from grid.protocol.job import JobId, JobSpec
from grid.protocol.job_needs import release_in
from grid.protocol.policy import Policy, Refusal
from grid.protocol.signed import Completion, Signed
from grid.replication import placement
from grid.scheduler.waiting import names_or_count

if TYPE_CHECKING:
    from grid.peer.job_registry import JobRegistry, KnownJob
    from grid.peer.policy.trust import TrustList
    from grid.peer.wiring import Wiring
    from grid.transport.hello import Hello
    from grid.transport.mesh import Mesh
    from grid.transport.outgoing import OutgoingQueue


class Who(enum.Enum):
    """The classes of senders. Each value is the wording that an error message uses."""

    MEMBER = "any member"
    WORKER = "a member with the work role, or the job's submitter"
    RUNNER = "a peer that runs the job"


# The class of senders that may send each type of message. A heading covers all entries up to the
# next heading. Any other comment covers only the messages that it names.
OPEN_TO_MEMBERS: Final = (
    # Anyone may forward an `Announcement` or a `LoneFailure`, because `grid.protocol.job.open_spec`
    # separately checks the role of the job's submitter.
    messages.Announcement,
    messages.LoneFailure,
    messages.JobsWanted,
    messages.PolicyChanged,
    messages.Describe,
    messages.SharesWanted,
    messages.DiskWanted,
    messages.Resting,
    # `Reserve` gets resources only for a job with a valid signed spec, within its owner's share.
    messages.Reserve,
    messages.Insist,
    messages.Offer,
    messages.Capacity,
    # An `Ask` is a request about a job, and most kinds change nothing. The three kinds that do
    # ("cancel", "forget" and "fetched") are checked by their handlers.
    messages.Ask,
    # The handler of `UseHub` checks that the sender leads a job that runs here.
    messages.UseHub,
    # Any member may need a `Survey` to check a peer's claim to lead a job.
    messages.Survey,
    messages.Renew,
    messages.UsageWanted,
    messages.KeepUsage,
    # `TraceWanted` and `StacksWanted` are open to every member, as a job's output is.
    messages.TraceWanted,
    messages.StacksWanted,
    # `Locate` tells no more than `grid tasks` does. The handler of `Enter` checks the job's owner.
    messages.Locate,
    messages.Enter,
    messages.RosterDigest,
    messages.RosterWanted,
    # `Evidence` that a peer returned a wrong result is signed, so its sender doesn't matter.
    messages.Evidence,
    # `Fetching` needs no role, because any member that knows the hash of a blob may read it.
    messages.Fetching,
    # The job in `WheelsWanted` may be too new to be known here. The handler waits for it, and then
    # checks that the sender may run it.
    messages.WheelsWanted,
    # The file system checks the permissions for `Files` itself.
    messages.Files,
    # ---- envelopes for other messages, each of which is checked when it is unpacked ----
    messages.Numbered,
    messages.Bundle,
    # ---- about ended jobs (the handlers check the signatures that matter) ----
    messages.PartsWanted,
    messages.NoticesWanted,
)
OPEN_TO_WORKERS: Final = (
    # ---- from helpers, the peers that run a job's tasks ----
    messages.GrantTaken,
    messages.GrantChain,
    messages.Claims,
    messages.Completed,
    messages.Printed,
    messages.Have,
    messages.FindBlob,
    messages.InheritedWanted,
    messages.Relay,
    messages.RelayClosed,
    messages.TaskResume,
    messages.TaskCheckpoint,
    # ---- from a job's leader ----
    messages.Poke,
    messages.Beat,
    messages.Accepted,
    messages.Drop,
    messages.StopCommands,
    messages.TaskSaved,
    messages.Needs,
    messages.Keep,
    messages.Discard,
    messages.Release,
    # ---- from the peers that store a job's log ----
    messages.Enlist,
    messages.Mail,
    messages.Dismissed,
    messages.Endorse,
    messages.Prepare,
    # ---- from the holders of ended jobs (the handlers check the signatures that matter) ----
    messages.Adopt,
)
RULES: Final[dict[type[messages.Message], Who]] = {
    **dict.fromkeys(OPEN_TO_MEMBERS, Who.MEMBER),
    **dict.fromkeys(OPEN_TO_WORKERS, Who.WORKER),
    # `Steal` asks for tasks. It needs `Who.RUNNER`, because the answer contains the key that
    # decrypts the job's environment variables. A helper's other messages need only `Who.WORKER`,
    # which ignores the sender's policy. A helper can thus still deliver results that it computed
    # before its policy changed.
    messages.Steal: Who.RUNNER,
}


class _Rights(NamedTuple):
    """The two things that determine what a peer may do."""

    certificate: Certificate
    policy: Policy


@dataclass
class Access:
    """The roles and policies of this peer and of the connected peers."""

    membership: Membership
    trust: TrustList
    mesh: Mesh
    outgoing: OutgoingQueue
    jobs: JobRegistry
    """The jobs in which this peer takes part. `jobs.announcements` has all jobs that have been
    announced to it, and `jobs.me` is this peer's id.
    """
    _peers: dict[PeerId, _Rights] = field(default_factory=dict, init=False)
    """The certificate and policy of each connected peer. `mesh`, which manages the connections,
    forgets a connection as soon as it closes. An entry in this table stays until the connection's
    last message has been handled.
    """

    def declare(self, wiring: Wiring) -> None:
        """Keep track of the connected peers' roles and policies, and tell them this peer's."""
        wiring.message(messages.PolicyChanged, self.changed)
        wiring.on_up.append(self.up)
        wiring.on_down.append(lambda peer: self._peers.pop(peer, None))
        wiring.on_policy.append(self._announce)

    def up(self, peer: PeerId, hello: Hello) -> None:
        """Record the certificate and policy of a peer that has connected."""
        self._peers[peer] = _rights_in(hello)
        # The connection's handshake included our policy, but the policy may have changed since the
        # handshake was prepared.
        if self.trust.was_changed:
            self.outgoing.post(peer, messages.PolicyChanged(self.trust.policy))

    def _announce(self) -> None:
        for peer in self.mesh.connected():
            self.outgoing.post(peer, messages.PolicyChanged(self.trust.policy))

    def changed(self, peer: PeerId, message: messages.PolicyChanged) -> None:
        """Record the new policy of a connected peer."""
        self._peers[peer] = _Rights(self._peers[peer].certificate, message.policy)

    def _of(self, peer: PeerId) -> _Rights | None:
        """Return the rights of this peer or a connected one, or None for any other."""
        if peer == self.jobs.me:
            return _Rights(self.membership.certificate, self.trust.policy)
        return self._peers.get(peer) or (
            _rights_in(hello) if (hello := self.mesh.hello(peer)) else None
        )

    # ---- who runs what ----

    def is_too_old(self, peer: PeerId, spec: JobSpec) -> bool:
        """Return True unless this peer or a connected one has at least the job's release."""
        needs = self.jobs.needs
        if peer == self.jobs.me:
            return not needs.admits(needs.own_release, spec)
        hello = self.mesh.hello(peer)
        return not needs.admits(hello.version if hello else "", spec)

    def refusal(self, spec: JobSpec) -> Refusal | None:
        """Return the reason why this peer refuses to run a job, or None if it may run the job."""
        refusal = policy.refusal(self.membership.certificate, self.trust.policy, spec)
        return refusal or (Refusal.RELEASE if self.is_too_old(self.jobs.me, spec) else None)

    def trusts(self, spec: JobSpec) -> bool:
        """Return whether this peer trusts a job's submitter."""
        return policy.trusts(self.membership.certificate, self.trust.policy, spec)

    def runs(self, peer: PeerId, spec: JobSpec) -> bool:
        """Return whether a peer may run a job. A peer that isn't connected gets False."""
        rights = self._of(peer)
        return (
            rights is not None
            and policy.refusal(*rights, spec) is None
            and not self.is_too_old(peer, spec)
        )

    def runners(self, peers: Iterable[PeerId], spec: JobSpec) -> list[PeerId]:
        """Return those of `peers` that may run the job."""
        return [peer for peer in peers if self.runs(peer, spec)]

    def explain(self, spec: JobSpec) -> list[Reason]:
        """Return the lines of `grid explain` that say which machines won't run a job, and why.

        A machine is named only if its user can fix the cause, by changing a setting or by updating.
        """
        peers_by_refusal: dict[Refusal, list[PeerId]] = {}
        for peer in (self.jobs.me, *sorted(self.mesh.connected())):
            if rights := self._of(peer):
                if (refusal := policy.refusal(*rights, spec)) and refusal.remedy(spec):
                    peers_by_refusal.setdefault(refusal, []).append(peer)
                if refusal is not Refusal.ROLE and self.is_too_old(peer, spec):
                    peers_by_refusal.setdefault(Refusal.RELEASE, []).append(peer)
        reasons = []
        for refusal, peers in peers_by_refusal.items():
            if refusal is Refusal.RELEASE:
                command = upgrade_command(sorted(self.jobs.names([peer]) for peer in peers))
                release = release_in(self.jobs.needs.of(spec))
                why = f"it needs peergrid {release} or later. To upgrade, type: {command}"
            else:
                why = f"{refusal.reason}. There, type: {refusal.remedy(spec)}"
            text = f"{names_or_count(peers, self.jobs.names)} won't run the job: {why}"
            reasons.append(Reason(refusal.value, text))
        return reasons

    # ---- who may send what ----

    def check(self, peer: PeerId, message: messages.Message) -> None:
        """Raise RefusedError unless `peer` may send a message, or CodecError if it is malformed."""
        allowed = RULES.get(type(message))
        rights = self._of(peer)
        if allowed is None or rights is None:
            raise RefusedError(f"{type(message).__name__} is not expected from this sender")
        # `has_role` accepts the work role or the job's submitter. With None, only the role counts.
        if (
            allowed is Who.MEMBER
            or (allowed is Who.WORKER and policy.has_role(rights.certificate, None))
            or _is_storage(message)
        ):
            return
        # The remaining cases depend on the job: its submitter needs no work role, and a runner's
        # policy must accept it.
        spec = self._spec_of(message)
        if not policy.has_role(rights.certificate, spec) or (
            allowed is Who.RUNNER and spec is not None and not self.runs(peer, spec)
        ):
            raise RefusedError(f"only {allowed.value} may send {type(message).__name__}")

    def _spec_of(self, message: Any) -> JobSpec | None:
        """Return the spec of the job that a message is about, or None if the job is unknown."""
        if isinstance(message, messages.Enlist | messages.Adopt):
            # These two bring a job that may be new here. Their handlers check the spec's signature.
            return codec.decode(message.spec.payload, JobSpec)
        body = (
            codec.decode(message.signed.payload, Completion)
            if isinstance(message, messages.Completed)
            else message
        )
        local_job = self.jobs.get(JobId(body.job))
        return local_job.spec if local_job is not None else self.jobs.board.spec(JobId(body.job))

    def may_submit(self, peer: PeerId) -> bool:
        """Return whether `peer` may submit jobs. A peer that isn't connected gets False."""
        rights = self._of(peer)
        return rights is not None and bool(rights.certificate.roles & Role.SUBMIT)

    def works_for(self, peer: PeerId, job: bytes, grants: Sequence[Signed]) -> bool:
        """Return whether a peer works on a running job.

        Such a peer may write to the grid's shared file system (grid://) on the job's behalf.

        The peer must either be the job's leader or have been given tasks. In the second case,
        `grants` must be a chain of signed task assignments that starts at one of the job's leaders.
        Raises `NoAnswer` if this peer can't decide yet, because an announcement of the job or of a
        new leader may still be in transit. The requesting peer then asks again.
        """
        if not job:
            return False
        if (entry := self.jobs.announced(JobId(job))) is None:
            raise NoAnswer("this peer has not heard of the job")
        # Nobody works for a job that has ended, or whose submitter's certificates (`entry.chain`)
        # have been revoked.
        if (
            not entry.live
            or self.membership.amendments.is_revoked(entry.chain)
            or not self.runs(peer, entry.spec)
        ):
            return False
        # `entry.helpers` caches the peers whose proof was valid, so each is checked only once.
        if peer != entry.leader and peer not in entry.helpers:
            # The chain may start at an earlier leader or the current one. Each is (peer, epoch).
            leaders = *entry.announcement.leaders, (entry.leader, entry.announcement.epoch)
            # `heard_s` is when the job was last announced. If that is long ago, we don't know that
            # it still runs, and accept no new proof.
            if trio.current_time() - entry.heard_s > limits.JOB_FORGET_S or not was_granted(
                peer, grants, job, leaders
            ):
                raise NoAnswer("the requesting peer has not proved that it works for the job")
            entry.helpers.add(peer)
        return True

    def check_cancel(self, known_job: KnownJob, by: PeerId, force: bool) -> None:
        """Raise ControlError unless the member `by` may cancel the job.

        A member with the role to submit may cancel a job if the member and the job belong to the
        same user. With `force`, an admin may cancel any job.
        """
        rights = self._of(by)
        if rights is None:
            raise ControlError(
                "refused", "the peer that asked to cancel the job is not connected", "try again"
            )
        if not rights.certificate.roles & Role.SUBMIT:
            raise ControlError(
                "role",
                "this machine's membership doesn't let it cancel jobs",
                "cancel the job on the machine that submitted it",
            )
        is_forced_by_admin = force and rights.certificate.roles & Role.ADMIN
        if rights.certificate.owner != known_job.spec.owner and not is_forced_by_admin:
            owner = self.jobs.owners.label(known_job.spec.owner.hex(), known_job.spec.owner_name)
            same_owner_hint = (
                "if the machines are all yours, join them with an invite from: grid invite "
                "--same-owner"
            )
            admin_hint = (
                "this machine is not an admin, so type this on an admin's machine"
                if force
                else f"an admin may type: grid cancel --force {short_id(known_job.job)}"
            )
            raise ControlError(
                "not-owner",
                f"the job is {owner}'s, so this machine may not cancel it",
                f"{admin_hint}; {same_owner_hint}",
            )


def _rights_in(hello: Hello) -> _Rights:
    # A `Hello` is a peer's handshake. Its chain of certificates ends with that peer's own.
    return _Rights(hello.chain[-1], placement.policy(hello.info))


def _is_storage(message: messages.Message) -> bool:
    """Return whether a message only concerns storage, for which a member needs no special role.

    Members of every role store copies of files. They also store replicas of the catalogue, which
    lists the files in the grid's shared file system (grid://).
    """
    if isinstance(message, messages.Have):
        # Without these fields, `Have` only answers a request to keep copies. With them, it reports
        # blobs that tasks have created.
        return not (message.sizes or message.tasks)
    return isinstance(message, messages.Mail) and message.job == CATALOGUE
