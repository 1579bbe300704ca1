"""Tests which statements a hostile member can add to the roster, the shared list of members."""

from __future__ import annotations

import itertools
import random

import pytest
from msgspec.structs import replace

from dht.core import invite as invites
from dht.core import roster as rosters
from dht.core.codec import encode
from dht.core.invite import Grant, Invite, make_invite
from dht.core.membership import ALL_ROLES, CERTIFICATE_LIFETIME_S, ROLES, Membership, Role
from dht.core.roster import DISPUTE_S, Roster
from dht.core.statements import (
    Admitted,
    Claim,
    Extension,
    Revocation,
    Statement,
    Withdrawal,
    make_claim,
    signed,
)
from tests.dht.world import EPOCH_S, ROOT, founder, identity, member

NOW_S = int(EPOCH_S)
FOUNDER = founder()
ALICE, MALLORY, ADMIN = member(FOUNDER, 1), member(FOUNDER, 2), member(FOUNDER, 3, ALL_ROLES)


def invite_of(inviter: Membership, uses: int = 1) -> tuple[Invite, Grant]:
    return make_invite(inviter, (), ROLES["member"], b"", uses, NOW_S, 60, random.Random(1))


INVITE, GRANT = invite_of(ALICE)


def claim(number: int, invite: Invite = INVITE) -> Claim:
    return make_claim(identity(number), "", invite)


def admitted(by: Membership, claim: Claim, grant: Grant = GRANT, at_s: int = NOW_S) -> Admitted:
    chain = by.admit(claim.key, Role(grant.roles), b"", NOW_S)
    return signed(Admitted(chain, claim, grant.chain, replace(grant, chain=()), at_s), by.identity)


def revocation(by: Membership, whom: Membership, *kept: Membership) -> Revocation:
    return signed(
        Revocation(
            by.chain, (whom.identity.public,), tuple(each.certificate.subject for each in kept)
        ),
        by.identity,
    )


def told(*statements: Statement, now_s: float = NOW_S, vouched: bool = True) -> Roster:
    roster = Roster(ROOT.public, ALICE.identity.public)
    for statement in statements:
        roster.take(encode([statement]), now_s, vouched=vouched)
    return roster


def test_nobody_uses_up_or_ends_an_invite_without_holding_it() -> None:
    guessed = replace(INVITE, seed=bytes(16) + INVITE.terms)
    overheard = replace(claim(10), key=identity(11).public)
    ending = signed(Withdrawal(MALLORY.chain, GRANT.key, ()), MALLORY.identity)
    roster = told(admitted(MALLORY, claim(11, guessed)), admitted(MALLORY, overheard), ending)
    assert roster.uses(GRANT.key, GRANT.terms) == []
    assert roster.withdrawals(GRANT.key, ALICE.identity.public) == []
    assert len(told(admitted(MALLORY, claim(10))).uses(GRANT.key, GRANT.terms)) == 1


def test_another_grant_can_not_be_put_behind_an_invite() -> None:
    payload = invites._signed(ROOT.public, GRANT.key, GRANT.roles, b"", 9, GRANT.expires_s)
    rival = replace(
        GRANT,
        uses=9,
        chain=MALLORY.chain,
        signature=MALLORY.identity.sign(invites.GRANT_DOMAIN, payload),
    )
    invites.check_grant(ROOT.public, rival, NOW_S)
    assert not told(admitted(MALLORY, claim(10), rival)).statements


def test_the_same_joiner_wins_in_any_order() -> None:
    ranked = [
        admitted(ALICE, claim(10), at_s=NOW_S + 9),
        admitted(MALLORY, claim(11), at_s=0),
        admitted(ADMIN, claim(12)),
    ]
    for uses in (ranked, ranked[1:]):
        for order in itertools.permutations(uses):
            known = told(*order).amendments
            assert [each for each in uses if not known.is_revoked(each.chain)] == uses[:1]


def test_inviter_can_not_throw_out_whom_it_admitted_nor_an_old_member() -> None:
    rivals = (
        admitted(ALICE, claim(11), at_s=0),
        signed(Withdrawal(ALICE.chain, GRANT.key, ()), ALICE.identity),
    )
    for by, now_s, stays in (
        (ALICE, NOW_S, True),
        (ADMIN, NOW_S + 2 * DISPUTE_S, True),
        (ADMIN, NOW_S, False),
    ):
        joiner = admitted(by, claim(10))
        for rival in rivals:
            assert told(joiner, rival, now_s=now_s).amendments.holds(joiner.chain, now_s) == stays


def test_only_an_admin_revokes() -> None:
    borrowed = signed(revocation(ADMIN, ALICE), MALLORY.identity)
    altered = replace(revocation(ADMIN, MALLORY), keys=(ALICE.identity.public,))
    foreign = revocation(Membership.found(identity(20), identity(21), NOW_S), ALICE)
    assert not told(
        revocation(MALLORY, ALICE), borrowed, altered, foreign, replace(borrowed, chain=())
    ).statements


def test_revoked_admin_can_not_strike_back_and_its_earlier_word_stands() -> None:
    second_key = member(FOUNDER, 30, ALL_ROLES)
    before = revocation(FOUNDER, MALLORY), revocation(ADMIN, FOUNDER, ADMIN, ALICE)
    roster, newcomer = (
        told(*before, revocation(FOUNDER, ADMIN), revocation(second_key, ADMIN)),
        told(),
    )
    newcomer.take(roster.page(), NOW_S, vouched=True)
    for known in (roster.amendments, newcomer.amendments):
        assert known.revoked == {MALLORY.identity.public, FOUNDER.identity.public}
        assert not known.is_revoked(ALICE.chain)
        # it promotes nobody
        assert known.is_revoked(FOUNDER.admit(ALICE.identity.public, ALL_ROLES, b"", NOW_S))


def test_no_extension_for_who_is_revoked_or_expired_or_asks_too_much() -> None:
    year_s = CERTIFICATE_LIFETIME_S
    extension = signed(Extension(MALLORY.chain, NOW_S + year_s * 3 // 2), MALLORY.identity)
    assert told(extension, now_s=NOW_S + year_s - 1, vouched=False).all(Extension)
    assert not told(extension, now_s=NOW_S + year_s, vouched=False).all(Extension)
    assert not told(extension).all(Extension)
    assert not told(revocation(ADMIN, MALLORY), extension, now_s=NOW_S + year_s - 1).all(Extension)


def test_flood_is_bounded_and_keeps_out_no_revocation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rosters, "ROOM_BYTES", 10_000)
    invite, grant = invite_of(MALLORY, 256)
    roster = told(*(admitted(MALLORY, claim(number, invite), grant) for number in range(100, 130)))
    assert 10_000 <= len(roster.dump()) < 12_000
    roster.add(own := admitted(ALICE, claim(10)), NOW_S)
    roster.take(encode([revocation(ADMIN, MALLORY)]), NOW_S, vouched=False)
    assert roster.all(Admitted) == [own]
