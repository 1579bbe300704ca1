"""Tests a member that signs false admissions, so that `--verify` counts it as several people."""

from __future__ import annotations

import random

from msgspec.structs import replace

from dht.core import invite as invites
from dht.core.membership import Chain, Membership
from dht.core.statements import CLAIM_DOMAIN, Admitted, _payload, make_claim, self_admitted, signed
from grid.scheduler.verify.owners import Owners
from tests.dht.world import ROOT, member
from tests.security.test_roster import FOUNDER, MALLORY, NOW_S, admitted, claim, invite_of, told


def renewed(by: Membership, whom: Membership, old: Chain, new: Chain) -> Admitted:
    return signed(Admitted(new, make_claim(whom.identity, "", old), old, None, NOW_S), by.identity)


def disguised(puppet: Membership) -> Chain:
    """Return a chain that presents the attacker Mallory as a machine of an owner she invented."""
    return puppet.admit(MALLORY.identity.public, MALLORY.roles, puppet.owner, NOW_S)


def test_admissions_in_a_circle_hide_no_inviter() -> None:
    puppet, short = member(MALLORY, 10), member(FOUNDER, 10).chain
    honest = renewed(FOUNDER, puppet, puppet.chain, short)
    named = self_admitted(MALLORY.chain, MALLORY.identity, "", FOUNDER.identity, NOW_S)
    assert told(honest, named).origin(short) == (*MALLORY.chain, short[-1])
    roster = told(honest, renewed(MALLORY, puppet, short, puppet.chain))
    assert roster.origin(short) == roster.origin(puppet.chain) == ()


def test_a_used_invite_gives_no_second_owner() -> None:
    (invite, grant), puppet = invite_of(FOUNDER), member(MALLORY, 10)
    again = Admitted(
        disguised(puppet),
        make_claim(MALLORY.identity, "", invite),
        grant.chain,
        replace(grant, chain=()),
        NOW_S,
    )
    assert Owners(()).of(told(signed(again, puppet.identity)).origin(again.chain)) == MALLORY.owner


def test_a_member_that_invites_itself_gets_no_second_owner() -> None:
    invite, grant = invites.make_invite(
        MALLORY, (), MALLORY.roles, b"", 1, NOW_S, 60, random.Random(1)
    )
    puppet = Membership(
        MALLORY.grid, invite.key, MALLORY.admit(grant.key, MALLORY.roles, b"", NOW_S)
    )
    payload = invites._signed(
        MALLORY.grid, grant.key, grant.roles, puppet.owner, 1, grant.expires_s
    )
    grant = replace(
        grant, owner=puppet.owner, signature=MALLORY.identity.sign(invites.GRANT_DOMAIN, payload)
    )
    claim = replace(make_claim(MALLORY.identity, "", invite), terms=grant.terms)
    claim = replace(claim, signature=MALLORY.identity.sign(CLAIM_DOMAIN, _payload(claim)))
    again = Admitted(disguised(puppet), claim, grant.chain, replace(grant, chain=()), NOW_S)
    assert Owners(()).of(told(signed(again, puppet.identity)).origin(again.chain)) == MALLORY.owner


def test_each_use_of_an_admins_invite_is_an_owner() -> None:
    invite, grant = invite_of(FOUNDER, uses=3)
    joined = [
        admitted(by, claim(number, invite), grant)
        for number, by in enumerate((FOUNDER, FOUNDER, MALLORY), 10)
    ]
    roster, owners = told(*joined), Owners(())
    assert len({owners.of(roster.origin(each.chain)) for each in joined}) == 3


def test_a_renewal_that_is_not_known_yet_gives_no_owner() -> None:
    founded = self_admitted(FOUNDER.chain, FOUNDER.identity, "", ROOT, NOW_S)
    assert told(founded).origin(member(FOUNDER, 10).chain) == ()
    # The founder certifies a new key for itself, as `grid join --new-identity` does.
    copy = FOUNDER.admit(MALLORY.identity.public, FOUNDER.roles, FOUNDER.owner, NOW_S)
    assert told(founded).origin(copy) == copy
