"""The statements about membership that a peer holds, and what follows from them (`Amendments`).

Rules this file keeps:

- a revocation is never dropped. It is taken only while its signer is a member here, so a revoked
  admin can't strike back; and passed on in the order taken, so what it signed before stays;
- a certificate is void if the chain that sponsored it is revoked: neither a renewal nor an invite
  that is redeemed where the news hasn't arrived gets around a revocation;
- of more joiners than an invite allows, those stay that the inviter admitted itself, then the
  earliest, then those with the lowest keys;
- an expired signer counts only on the word of a member that may invite (`vouched`): that is how a
  newcomer learns what was signed in time;
- each kind of statement has room of its own, and so have this peer's: no flood keeps out a
  revocation, or this peer's invitees.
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
"""For each kind: about 3,000 admissions, or 10,000 revocations."""
PAGE_BYTES = 128 << 10
"""Statements sent at once, but for the last of them: a tenth of a second of checking signatures."""
DISPUTE_S = 7 * 86_400
"""For so long after an invite's expiry a joiner can lose its place to news from across a
partition.
"""
CLOCK_SKEW_S = 86_400

T = TypeVar("T")


def name_of(statement: Statement) -> bytes:
    """Return what peers call a statement when they compare theirs. A certificate has one
    admission.
    """
    return digest(statement.chain[-1:] if isinstance(statement, Admitted) else statement)


def _rank(admitted: Admitted) -> tuple[bool, int, bytes]:
    return signer(admitted) != admitted.sponsor[-1].key, admitted.at_s, admitted.claim.key


def _page(statements: Iterable[Statement]) -> Iterator[Statement]:
    size = 0
    for statement in statements:
        yield statement
        size += len(encode(statement))
        if size >= PAGE_BYTES:
            return


class Roster:
    """One peer's statements. `me` is its key; `amendments` is kept up to date."""

    def __init__(self, grid: bytes, me: bytes, amendments: Amendments | None = None) -> None:
        self.amendments = amendments or Amendments()
        self.statements: dict[bytes, Statement] = {}
        """By name, in the order taken."""
        self.digest = b""
        """The same on peers that hold the same; empty while there is nothing."""
        self._grid = grid
        self._me = me
        self._bytes: Counter[object] = Counter()
        self._uses: dict[tuple[bytes, bytes], list[Admitted]] = {}
        self._withdrawals: dict[bytes, list[Withdrawal]] = {}

    def all(self, kind: type[T]) -> list[T]:
        """Return the statements of one kind, in the order taken."""
        return [each for each in self.statements.values() if isinstance(each, kind)]

    def origin(self, chain: Chain) -> Chain:
        """Return a member's certificate after those of its inviters, whoever has signed them since.

        Return () if the admissions go in a circle: one of them is a lie, and nothing shows which.
        So, too, while one is missing in a grid that has recorded them from the start: it may be a
        renewal.
        """
        found: list[Certificate] = []
        followed: set[bytes] = set()
        while chain:
            name = digest(chain[-1:])
            if name in followed:
                return ()
            followed.add(name)
            if not found or found[-1].subject != chain[-1].subject:
                found.append(chain[-1])
            admitted = self.statements.get(name)
            if not isinstance(admitted, Admitted):
                if (
                    len(chain) > 1
                    and chain[-1].owner != chain[-2].owner
                    and digest(chain[:1]) in self.statements
                ):
                    return ()
                chain = chain[:-1]
                continue
            chain = admitted.sponsor if admitted.sponsor[-1] != chain[-1] else chain[:-1]
        return tuple(reversed(found))

    # ---- invites ----

    def uses(self, invite: bytes, terms: bytes) -> list[Admitted]:
        """Return one admission for each joiner with this invite, the best ranked first."""
        best: dict[bytes, Admitted] = {}
        for admitted in sorted(self._uses.get((invite, terms), ()), key=_rank):
            best.setdefault(admitted.claim.key, admitted)
        return list(best.values())

    def withdrawals(self, invite: bytes, inviter: bytes) -> list[Withdrawal]:
        """Return the withdrawals of an invite that count."""
        found = self._withdrawals.get(invite, ())
        return [
            each for each in found if signer(each) == inviter or each.chain[-1].roles & Role.ADMIN
        ]

    def _losers(self, invite: bytes, terms: bytes) -> list[Admitted]:
        uses = self.uses(invite, terms)
        assert uses[0].grant is not None
        inviter = uses[0].sponsor[-1].key
        # it can't take its own word back
        certain = {each.claim.key for each in uses if signer(each) == inviter}
        winners = certain | {each.claim.key for each in uses[: uses[0].grant.uses]}
        for withdrawal in self.withdrawals(invite, inviter):
            winners &= {*withdrawal.joined, *(certain if signer(withdrawal) == inviter else ())}
        return [each for each in self._uses[invite, terms] if each.claim.key not in winners]

    # ---- taking statements in ----

    def add(self, statement: Statement, now_s: float) -> None:
        """Take a statement made here. Raises `MembershipError`."""
        if name_of(statement) not in self.statements:
            self._check(statement, now_s, vouched=False)
            self._keep(statement)
            self._settle(now_s)

    def take(self, page: bytes, now_s: float, *, vouched: bool) -> list[bytes]:
        """Take what holds of another peer's page; return the names of all on it. Raises
        `CodecError`.
        """
        names, count = [], len(self.statements)
        for statement in _page(decode(page, tuple[Statement, ...])):
            names.append(name_of(statement))
            if names[-1] not in self.statements:
                try:
                    self._check(statement, now_s, vouched)
                except MembershipError:
                    continue
                self._keep(statement)
        if len(self.statements) != count:
            self._settle(now_s)
        return names

    def overruled(self, page: bytes) -> list[bytes]:
        """Return the admins that are revoked here, but whose word against a member counts for a
        page's sender.
        """
        known = self.amendments
        return [
            signer(each)
            for each in _page(decode(page, tuple[Statement, ...]))
            if isinstance(each, Revocation)
            and known.is_revoked(each.chain)
            and not known.revoked.issuperset(each.keys)
        ]

    def restore(self, saved: bytes) -> None:
        """Take back what `dump` returned, unchecked. Raises `CodecError`."""
        for statement in decode(saved, tuple[Statement, ...]):
            self._keep(statement)
        self._settle(ANY_TIME)

    def _check(self, statement: Statement, now_s: float, vouched: bool) -> None:
        verify_statement(self._grid, statement)
        if not isinstance(statement, Admitted):
            self.amendments.check(statement.chain, ANY_TIME if vouched else now_s)
        if isinstance(statement, Extension):
            leaf = statement.chain[-1]
            # a key in a drawer can't renew itself
            recovery_s = leaf.expires_s if leaf.roles & Role.ADMIN else 0
            most_s = max(now_s + CERTIFICATE_LIFETIME_S + CLOCK_SKEW_S, recovery_s)
            if not self.amendments.extended.get(leaf.subject, 0) < statement.until_s <= most_s:
                raise MembershipError("an extension that is outdated, or for too long")
            if (
                leaf.subject in self.amendments.extended
                and self._bytes[self._room(statement)] < 2 * ROOM_BYTES
            ):
                return  # it replaces one
        if any(
            each.grant and each.grant.expires_s + DISPUTE_S < now_s
            for each in self._displaced(statement)
        ):
            raise MembershipError("it is too late to dispute that invite")
        if self._bytes[self._room(statement)] >= ROOM_BYTES:
            raise MembershipError("the list of members is full: revoke who has filled it")

    def _displaced(self, new: Statement) -> list[Admitted]:
        """Return the joiners that would lose their places."""
        if isinstance(new, Withdrawal):
            uses = [
                each
                for (invite, _), found in self._uses.items()
                if invite == new.invite
                for each in found
            ]
            return [each for each in uses if each.claim.key not in new.joined]
        if isinstance(new, Admitted) and new.grant is not None:
            last = self.uses(new.grant.key, new.claim.terms)[new.grant.uses - 1 : new.grant.uses]
            return [each for each in last if _rank(new) < _rank(each)]
        return []

    def _room(self, statement: Statement) -> object:
        own = signer(statement) == self._me
        if isinstance(statement, Admitted) and statement.grant is not None:
            return "invited", own and statement.sponsor[-1].key == self._me
        return type(statement), own

    def _keep(self, statement: Statement, name: bytes = b"") -> None:
        self.statements[name or name_of(statement)] = statement
        self._bytes[self._room(statement)] += len(encode(statement))
        match statement:
            case Revocation():
                self.amendments.revoked.update(statement.keys)
                self.amendments.kept.update(statement.kept)
            case Extension():
                self.amendments.extended[statement.chain[-1].subject] = statement.until_s
            case Withdrawal():
                self._withdrawals.setdefault(statement.invite, []).append(statement)
            case Admitted() if statement.grant is not None:
                self._uses.setdefault((statement.grant.key, statement.claim.terms), []).append(
                    statement
                )

    # ---- what follows ----

    def _settle(self, now_s: float) -> None:
        self._prune(now_s)
        void = self.amendments.void = {
            each.chain[-1].signature for use in self._uses for each in self._losers(*use)
        }
        doubtful = self.all(Admitted)
        sponsored = defaultdict(list)
        for admitted in doubtful:
            for certificate in admitted.sponsor:
                sponsored[certificate.signature].append(admitted)
        while doubtful:
            admitted = doubtful.pop()
            signature = admitted.chain[-1].signature
            if signature not in void and self.amendments.is_revoked(admitted.sponsor):
                void.add(signature)
                doubtful += sponsored[signature]
        self.digest = digest(sorted(self.statements)) if self.statements else b""

    def _prune(self, now_s: float) -> None:
        """Drop replaced extensions; where room is short, also what is about machines that are out
        anyway.
        """
        known = self.amendments
        anyway = Amendments(revoked=known.revoked, kept=known.kept, extended=known.extended)

        def is_needed(each: Statement) -> bool:
            if (
                isinstance(each, Extension)
                and each.until_s < known.extended[each.chain[-1].subject]
            ):
                return False
            if isinstance(each, Revocation) or self._bytes[self._room(each)] < ROOM_BYTES // 2:
                return True
            return anyway.holds(each.chain, now_s)

        needed = {name: each for name, each in self.statements.items() if is_needed(each)}
        if len(needed) < len(self.statements):
            for table in (
                self.statements,
                self._bytes,
                self._uses,
                self._withdrawals,
                known.extended,
            ):
                table.clear()
            for name, statement in needed.items():
                self._keep(statement, name)

    # ---- handing statements out ----

    def dump(self) -> bytes:
        """Return all statements, for the disk."""
        return encode(list(self.statements.values()))

    def page(self, held: Container[bytes] = ()) -> bytes:
        """Return the next statements for a peer that holds those with these names."""
        return self._in_order([each for name, each in self.statements.items() if name not in held])

    def evidence(self) -> bytes:
        """Return a page that shows those who are out that they are, and little else."""
        void = [
            each for each in self.all(Admitted) if each.chain[-1].signature in self.amendments.void
        ]
        disputed = dict.fromkeys((each.grant.key, each.claim.terms) for each in void if each.grant)
        admissions = dict.fromkeys([*void, *(each for use in disputed for each in self._uses[use])])
        return self._in_order([*self.all(Revocation), *self.all(Withdrawal), *admissions])

    def _in_order(self, statements: list[Statement]) -> bytes:
        """Winners go before losers, so that no dispute is too late for a newcomer."""
        endings = [each for each in statements if isinstance(each, Revocation | Withdrawal)]
        extensions = [each for each in statements if isinstance(each, Extension)]
        # a joiner's own chain may depend on it
        extensions.sort(key=lambda each: signer(each) != self._me)
        admissions = sorted((each for each in statements if isinstance(each, Admitted)), key=_rank)
        return encode(list(_page([*extensions[:1], *endings, *extensions[1:], *admissions])))
