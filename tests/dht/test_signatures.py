"""Tests that one wrong signature is enough for a refusal, although everything else is valid."""

import pytest
import trio
from msgspec.structs import replace

from dht.core.membership import MembershipError, verify_chain
from dht.core.statements import verify_statement
from dht.core.trust import Trust
from tests.dht.world import ROOT, memory_grid
from tests.security.test_roster import ALICE, FOUNDER, GRANT, NOW_S, admitted, claim


def forged(value):
    return replace(value, signature=bytes(64))


def test_forged_certificate_is_neither_accepted_nor_learned():
    chain = (*ALICE.chain[:-1], forged(ALICE.chain[-1]))
    with pytest.raises(MembershipError):
        verify_chain(ROOT.public, chain, NOW_S)
    with pytest.raises(MembershipError):
        Trust(FOUNDER).learn(chain, NOW_S)


def test_admission_needs_the_signatures_of_issuer_newcomer_and_inviter():
    verify_statement(ROOT.public, admitted(ALICE, claim(10)))
    for statement in (
        forged(admitted(ALICE, claim(10))),
        admitted(ALICE, forged(claim(10))),
        admitted(ALICE, claim(10), forged(GRANT)),
    ):
        with pytest.raises(MembershipError):
            verify_statement(ROOT.public, statement)


async def test_altered_record_is_neither_stored_nor_believed(autojump_clock):
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(2)
        await grid.complete()
        holder, other, key = grid.nodes[0], grid.nodes[1], bytes(20)
        await holder.publish("test", key, b"true", 600)
        (record,) = await other.lookup(key)
        altered = replace(record, seq=record.seq + 1, value=b"false")
        await other._protocol.call_store(other.contacts()[0], altered)
        assert holder.counters["refused_record"] == 1
        assert not await other._protocol.believe(other.contacts()[0], altered)
        nursery.cancel_scope.cancel()
