"""The roster: one peer's copy of all signed statements about the grid's membership.

A certificate cannot be changed once it is signed, and a grid has no central server that could
record later events. Members therefore sign statements (`dht.core.statements`): admissions,
revocations, extensions of certificates, and withdrawals of invites. Peers exchange statements in
batches called pages. Each peer applies the same rules to its statements to compute `Amendments`,
which say which certificates are still valid.

- A revocation is never dropped. It is accepted only while its signer is still a member, so a
  revoked admin cannot retaliate. Revocations are passed on in the order in which they were
  accepted, so those that an admin signed before its own revocation stay in force.
- Each admission names a sponsor, and the admitted certificate is void if the sponsor is revoked.
  The sponsor is the inviter's certificate chain or, for a renewal, the member's previous chain. A
  revoked member might renew, or use its invite, at a peer that has not yet heard of the revocation.
  The new certificate is still void.
- Peers that cannot reach each other may admit more machines than an invite allows. The admissions
  are then ranked, and those beyond the invite's limit are void. Admissions that the inviter signed
  rank first. Among the rest, earlier ones rank first, and the lower key breaks a tie. For example,
  suppose that a single-use invite is used on both sides of a partition. A joins at 10:00 and B at
  10:05, and the inviter signs neither admission. B's certificate then becomes void when the sides
  meet.
- A new member must be able to learn a statement even if the signer's certificate has since expired.
  Such a statement is accepted only from a sender that has the `INVITE` role (see the `vouched`
  argument of `Roster.take`).
- Each kind of statement has its own size quota, and this peer's own statements have separate
  quotas. A flood of other statements therefore cannot keep out a revocation or the machines that
  this peer invites.

In the code, `chain[-1]` is a member's own certificate, and `chain[:-1]` is its signer's chain. An
admission's `claim` is the new machine's signed request, so `claim.key` identifies that machine. Its
`grant` has the invite's terms, or is None if no invite was used, as in a renewal.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Iterator
from typing import TypeVar

from dht.core.codec import decode, encode
from dht.core.invite import digest
from dht.core.membership import (
    ANY_TIME,
    CERTIFICATE_LIFETIME_S,
    Amendments,
    Certificate,
    Chain,
    MembershipError,
    Role,
)
from dht.core.statements import (
    Admitted,
    Extension,
    Revocation,
    Statement,
    Withdrawal,
    signer,
    verify_statement,
)

ROOM_BYTES = 4 << 20
"""The quota for each kind of statement. It holds about 3,000 admissions or 10,000 revocations."""
PAGE_BYTES = 128 << 10
"""The size at which a page is full. The statement that crosses this size is still included.
Verifying a page takes about 0.1 s.
"""
DISPUTE_S = 7 * 86_400
"""An admission can be disputed for this long after its invite has expired. Until then, a
conflicting statement can void the admission. The period gives a network partition time to heal.
"""
CLOCK_SKEW_S = 86_400

T = TypeVar("T")


def name_of(statement: Statement) -> bytes:
    """Return the hash that identifies a statement when peers compare their rosters.

    An admission is identified by its certificate, so that each certificate has at most one
    admission.
    """
    return digest(statement.chain[-1:] if isinstance(statement, Admitted) else statement)


def _rank(admitted: Admitted) -> tuple[bool, int, bytes]:
    """Return the sort key for the admissions that used one invite. If the invite was used too
    often, the admissions that sort first stay valid.
    """
    return signer(admitted) != admitted.sponsor[-1].key, admitted.at_s, admitted.claim.key


def _page(statements: Iterable[Statement]) -> Iterator[Statement]:
    size = 0
    for statement in statements:
        yield statement
        size += len(encode(statement))
        if size >= PAGE_BYTES:
            return


class Roster:
    """One peer's statements. `me` is the peer's public key. `amendments` is updated in place."""

    def __init__(self, grid: bytes, me: bytes, amendments: Amendments | None = None) -> None:
        self.amendments = amendments or Amendments()
        self.statements: dict[bytes, Statement] = {}
        """The statements by `name_of`, in the order in which they were accepted."""
        self.digest = b""
        """A hash that is equal on peers with the same statements. It is empty for an empty
        roster.
        """
        self._grid = grid
        self._me = me
        self._bytes_by_quota: Counter[object] = Counter()
        """The bytes in use of each quota."""
        self._uses: dict[tuple[bytes, bytes], list[Admitted]] = {}
        """The admissions by (the invite's public key, the hash of its terms). Unlike the result of
        the method `uses`, a list is unsorted and may have several admissions of one machine.
        """
        self._withdrawals: dict[bytes, list[Withdrawal]] = {}
        """The withdrawals by the invite's public key."""

    def all(self, kind: type[T]) -> list[T]:
        """Return the statements of one kind, in the order in which they were accepted."""
        return [each for each in self.statements.values() if isinstance(each, kind)]

    def origin(self, chain: Chain) -> Chain:
        """Return the certificates of a member's line of inviters, ending with the member's own.

        The result can differ from `chain`, which shows who signed each certificate. The signer may
        be another member that acted for the inviter, or that renewed the certificate later.

        Return () if the line cannot be determined, which happens in two cases:

        - The admissions form a cycle, so at least one of them is false.
        - A certificate's admission is missing, although the grid has recorded admissions from its
          start. The certificate might be a renewal, so its signer might not be the inviter. This
          case applies only if the member and the signer have different owners (belong to different
          people).
        """
        lineage: list[Certificate] = []
        visited_names: set[bytes] = set()
        # Walk from the member towards the founder. Each step goes to the sponsor in the
        # certificate's admission, or to the signer if there is no admission.
        while chain:
            # This is the `name_of` the certificate's admission.
            name = digest(chain[-1:])
            if name in visited_names:
                return ()
            visited_names.add(name)
            # A renewal leads to the same member's previous certificate, which is not listed again.
            # Both have the same `subject`: the key, the roles and the owner.
            if not lineage or lineage[-1].subject != chain[-1].subject:
                lineage.append(chain[-1])
            admitted = self.statements.get(name)
            # If the founder's certificate (`chain[:1]`) has an admission, the grid has recorded
            # admissions from its start. A missing one is then the second case above.
            if not isinstance(admitted, Admitted):
                if (
                    len(chain) > 1
                    and chain[-1].owner != chain[-2].owner
                    and digest(chain[:1]) in self.statements
                ):
                    return ()
                chain = chain[:-1]
                continue
            # The founder and recovery keys are their own sponsors, so their signer comes next.
            chain = admitted.sponsor if admitted.sponsor[-1] != chain[-1] else chain[:-1]
        return tuple(reversed(lineage))

    # ---- invites ----

    def uses(self, invite: bytes, terms: bytes) -> list[Admitted]:
        """Return one admission for each machine that used an invite, sorted by `_rank`.

        `invite` is the invite's public key, and `terms` is the hash of the invite's terms.
        """
        best: dict[bytes, Admitted] = {}
        for admitted in sorted(self._uses.get((invite, terms), ()), key=_rank):
            best.setdefault(admitted.claim.key, admitted)
        return list(best.values())

    def withdrawals(self, invite: bytes, inviter: bytes) -> list[Withdrawal]:
        """Return the withdrawals of an invite that were signed by `inviter` or by an admin."""
        candidates = self._withdrawals.get(invite, ())
        return [
            each
            for each in candidates
            if signer(each) == inviter or each.chain[-1].roles & Role.ADMIN
        ]

    def _losers(self, invite: bytes, terms: bytes) -> list[Admitted]:
        """Return the admissions that exceed the invite's limit on uses, or that a withdrawal of the
        invite makes void.
        """
        ranked_uses = self.uses(invite, terms)
        assert ranked_uses[0].grant is not None
        inviter = ranked_uses[0].sponsor[-1].key
        # The winners are the best-ranked machines up to the invite's limit (`grant.uses`), and all
        # that the inviter admitted itself.
        signed_by_inviter = {use.claim.key for use in ranked_uses if signer(use) == inviter}
        winners = signed_by_inviter | {
            use.claim.key for use in ranked_uses[: ranked_uses[0].grant.uses]
        }
        # A withdrawal spares only the machines that it lists as joined. The inviter's own
        # withdrawal also spares those that it admitted itself, since it cannot retract that.
        for withdrawal in self.withdrawals(invite, inviter):
            spared = set(withdrawal.joined)
            if signer(withdrawal) == inviter:
                spared |= signed_by_inviter
            winners &= spared
        return [use for use in self._uses[invite, terms] if use.claim.key not in winners]

    # ---- accepting statements ----

    def add(self, statement: Statement, now_s: float) -> None:
        """Add a statement that was made on this peer. Raises `MembershipError` if it is refused."""
        if name_of(statement) not in self.statements:
            self._check(statement, now_s, vouched=False)
            self._keep(statement)
            self._settle(now_s)

    def take(self, page: bytes, now_s: float, *, vouched: bool) -> list[bytes]:
        """Add the valid statements of another peer's page, and skip the invalid ones.

        Return the names of all statements on the page. If `vouched` is true, statements by expired
        signers are accepted too. Raises `CodecError` if the page is malformed.
        """
        names = []
        count_before = len(self.statements)
        for statement in _page(decode(page, tuple[Statement, ...])):
            names.append(name_of(statement))
            if names[-1] not in self.statements:
                try:
                    self._check(statement, now_s, vouched)
                except MembershipError:
                    continue
                self._keep(statement)
        if len(self.statements) != count_before:
            self._settle(now_s)
        return names

    def overruled(self, page: bytes) -> list[bytes]:
        """Return the signers of the revocations on `page` that this peer rejects.

        This peer rejects a revocation if it considers the signer to be revoked. A revocation is
        left out of the result if all the keys that it revokes are already revoked on this peer. A
        non-empty result therefore means that this peer and the page's sender disagree about who is
        a member.
        """
        amendments = self.amendments
        return [
            signer(statement)
            for statement in _page(decode(page, tuple[Statement, ...]))
            if isinstance(statement, Revocation)
            and amendments.is_revoked(statement.chain)
            and not amendments.revoked.issuperset(statement.keys)
        ]

    def restore(self, saved: bytes) -> None:
        """Load the output of `dump` without verifying it again. Raises `CodecError`."""
        for statement in decode(saved, tuple[Statement, ...]):
            self._keep(statement)
        self._settle(ANY_TIME)

    def _check(self, statement: Statement, now_s: float, vouched: bool) -> None:
        """Raise `MembershipError` if a statement is invalid, too late, or over its quota."""
        verify_statement(self._grid, statement)
        # The signer must still be a member. An admission is exempt: its chain is the new member's,
        # and peers need even a void admission in order to know that its certificate is void.
        # `ANY_TIME` skips the check for expiry, but not that for revocation.
        if not isinstance(statement, Admitted):
            self.amendments.check(statement.chain, ANY_TIME if vouched else now_s)
        if isinstance(statement, Extension):
            leaf = statement.chain[-1]
            # An extension normally reaches at most one standard certificate lifetime into the
            # future. Recovery keys need an exception. They are admins' keys that are kept offline,
            # so they cannot renew themselves, and they get a much longer certificate. The other
            # certificates in such a key's chain expire sooner, and one extension must cover the
            # whole time. An admin's extension may therefore reach as far as the expiry in the
            # admin's own certificate.
            recovery_s = leaf.expires_s if leaf.roles & Role.ADMIN else 0
            latest_expiry_s = max(now_s + CERTIFICATE_LIFETIME_S + CLOCK_SKEW_S, recovery_s)
            extended_s = self.amendments.extended.get(leaf.subject, 0)
            if not extended_s < statement.until_s <= latest_expiry_s:
                raise MembershipError(
                    "the extension is outdated or reaches too far into the future"
                )
            if (
                leaf.subject in self.amendments.extended
                and self._bytes_by_quota[self._quota_of(statement)] < 2 * ROOM_BYTES
            ):
                return  # It replaces an older extension, so it may exceed the quota.
        # A late statement must not remove a machine whose admission can no longer be disputed.
        if any(
            admission.grant and admission.grant.expires_s + DISPUTE_S < now_s
            for admission in self._displaced(statement)
        ):
            raise MembershipError(
                "it is too late to dispute the uses of that invite: "
                "an admin can remove a machine with grid revoke"
            )
        if self._bytes_by_quota[self._quota_of(statement)] >= ROOM_BYTES:
            raise MembershipError("the list of members is full: revoke the member that filled it")

    def _displaced(self, new: Statement) -> list[Admitted]:
        """Return the admissions that would become void if `new` were accepted."""
        if isinstance(new, Withdrawal):
            uses = [
                admission
                for (invite, _), admissions in self._uses.items()
                if invite == new.invite
                for admission in admissions
            ]
            return [admission for admission in uses if admission.claim.key not in new.joined]
        if isinstance(new, Admitted) and new.grant is not None:
            # If the invite allows n uses, a better-ranked admission pushes out the n-th. The slice
            # holds that one, and is empty while the invite has uses left.
            ranked_uses = self.uses(new.grant.key, new.claim.terms)
            last_valid_use = ranked_uses[new.grant.uses - 1 : new.grant.uses]
            return [admission for admission in last_valid_use if _rank(new) < _rank(admission)]
        return []

    def _quota_of(self, statement: Statement) -> object:
        """Return the statement's quota, as (kind, whether the statement is this peer's own)."""
        is_signed_here = signer(statement) == self._me
        if isinstance(statement, Admitted) and statement.grant is not None:
            return "invited", is_signed_here and statement.sponsor[-1].key == self._me
        return type(statement), is_signed_here

    def _keep(self, statement: Statement, name: bytes = b"") -> None:
        """Store and index an accepted statement. `_settle` must follow, to find what it voids."""
        self.statements[name or name_of(statement)] = statement
        self._bytes_by_quota[self._quota_of(statement)] += len(encode(statement))
        match statement:
            case Revocation():
                self.amendments.revoked.update(statement.keys)
                # The admin has chosen to keep these members, although their chains may pass through
                # a revoked key.
                self.amendments.kept.update(statement.kept)
            case Extension():
                self.amendments.extended[statement.chain[-1].subject] = statement.until_s
            case Withdrawal():
                self._withdrawals.setdefault(statement.invite, []).append(statement)
            case Admitted() if statement.grant is not None:
                self._uses.setdefault((statement.grant.key, statement.claim.terms), []).append(
                    statement
                )

    # ---- computing the amendments ----

    def _settle(self, now_s: float) -> None:
        """Recompute the set of void certificates and the roster's digest."""
        self._prune(now_s)
        # Start afresh, with the admissions whose invite was used up or withdrawn.
        void = self.amendments.void = {
            loser.chain[-1].signature
            for invite_and_terms in self._uses
            for loser in self._losers(*invite_and_terms)
        }
        # Add those whose sponsor is revoked or void. `is_revoked` reads the same set `void`, so
        # each addition can void the admissions that it sponsored, and those are checked again.
        unchecked = self.all(Admitted)
        admissions_by_sponsor = defaultdict(list)
        for admitted in unchecked:
            for certificate in admitted.sponsor:
                admissions_by_sponsor[certificate.signature].append(admitted)
        while unchecked:
            admitted = unchecked.pop()
            signature = admitted.chain[-1].signature
            if signature not in void and self.amendments.is_revoked(admitted.sponsor):
                void.add(signature)
                unchecked += admissions_by_sponsor[signature]
        self.digest = digest(sorted(self.statements)) if self.statements else b""

    def _prune(self, now_s: float) -> None:
        """Drop the extensions that newer ones have replaced.

        If a quota is at least half full, also drop its statements about expired or revoked
        machines. Revocations are never dropped.
        """
        amendments = self.amendments
        # `holds` is true for a chain that is neither expired, revoked nor void. This copy leaves
        # out `void`: a void admission must stay, because its certificate would be valid again
        # without it.
        ignoring_void = Amendments(
            revoked=amendments.revoked, kept=amendments.kept, extended=amendments.extended
        )

        def is_needed(each: Statement) -> bool:
            if (
                isinstance(each, Extension)
                and each.until_s < amendments.extended[each.chain[-1].subject]
            ):
                return False
            if (
                isinstance(each, Revocation)
                or self._bytes_by_quota[self._quota_of(each)] < ROOM_BYTES // 2
            ):
                return True
            return ignoring_void.holds(each.chain, now_s)

        needed = {name: each for name, each in self.statements.items() if is_needed(each)}
        # Rebuild the indexes and the quotas' counts from the statements that remain.
        if len(needed) < len(self.statements):
            for table in (
                self.statements,
                self._bytes_by_quota,
                self._uses,
                self._withdrawals,
                amendments.extended,
            ):
                table.clear()
            for name, statement in needed.items():
                self._keep(statement, name)

    # ---- sending and saving statements ----

    def dump(self) -> bytes:
        """Return all statements, encoded for saving to disk."""
        return encode(list(self.statements.values()))

    def page(self, held: Container[bytes] = ()) -> bytes:
        """Return the next page for a peer that already has the statements named in `held`."""
        return self._in_order([each for name, each in self.statements.items() if name not in held])

    def evidence(self) -> bytes:
        """Return a page that proves to removed members that they were removed.

        The receiver is not a member, so the page contains only revocations, withdrawals, void
        admissions and the admissions that competed with them.
        """
        void = [
            admission
            for admission in self.all(Admitted)
            if admission.chain[-1].signature in self.amendments.void
        ]
        disputed_invites = dict.fromkeys(
            (admission.grant.key, admission.claim.terms) for admission in void if admission.grant
        )
        admissions = dict.fromkeys(
            [*void, *(admission for invite in disputed_invites for admission in self._uses[invite])]
        )
        return self._in_order([*self.all(Revocation), *self.all(Withdrawal), *admissions])

    def _in_order(self, statements: list[Statement]) -> bytes:
        """Encode the first page of `statements`, in an order in which the receiver can accept them.

        Admissions are sorted by rank. Suppose that two admissions compete for an invite's last use,
        and the void one is sent first. A new member could then reject the valid one, because the
        time for disputing the first admission may be over (see `DISPUTE_S`).
        """
        removals = [each for each in statements if isinstance(each, Revocation | Withdrawal)]
        extensions = [each for each in statements if isinstance(each, Extension)]
        # This peer's own extension is sent first. When this peer admits a machine, this peer's
        # certificate becomes part of that machine's chain. Without the extension, the certificate
        # can look expired to the receiver.
        extensions.sort(key=lambda each: signer(each) != self._me)
        admissions = sorted((each for each in statements if isinstance(each, Admitted)), key=_rank)
        return encode(list(_page([*extensions[:1], *removals, *extensions[1:], *admissions])))
