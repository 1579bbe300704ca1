"""Tests the signatures, checksums, quorums and epochs that a peer checks before it acts."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from grid.peer.archive.index import _entry_in
from grid.peer.jobs.job_answers import ControlError, _verify_shown_output, digest_of
from grid.peer.jobs.leader_check import Witnesses
from grid.peer.jobs.led_jobs import LedJobs
from grid.peer.kept.removals import ORDER_DOMAIN, Removals
from grid.peer.members.members import Members
from grid.protocol.branches import Branch
from grid.protocol.errors import RefusedError
from grid.protocol.messages import Notice
from grid.protocol.signed import sign
from grid.scheduler.job_life import JobLife
from tests.doubles.fakes import JOB
from tests.security.test_roster import ADMIN, ALICE, MALLORY, NOW_S, revocation, told


def test_only_the_owners_order_for_this_job_forgets_it():
    removals = Mock()
    removals.membership.check = lambda chain, now_s: ADMIN.check(chain, NOW_S)
    removals._jobs.owner_of = lambda job: ALICE.owner

    def order(named, signer, sender):
        Removals._check(
            removals, Notice(JOB, sign(named, ORDER_DOMAIN, signer.identity), sender.chain)
        )

    order(JOB, ALICE, ALICE)
    for wrong in (b"other", ALICE, ALICE), (JOB, MALLORY, ALICE), (JOB, MALLORY, MALLORY):
        with pytest.raises(RefusedError, match="only the owner"):
            order(*wrong)


def test_stranger_who_forges_a_revoked_certificate_learns_nothing():
    roster = told(revocation(ADMIN, MALLORY))
    members = Mock(
        membership=Mock(grid=ALICE.grid, amendments=roster.amendments), sync=Mock(roster=roster)
    )
    forged = (*MALLORY.chain[:-1], replace(MALLORY.chain[-1], signature=bytes(64)))
    assert Members._statements_for(members, MALLORY.chain)
    assert Members._statements_for(members, forged) == b""


def test_line_of_the_archives_index_with_a_wrong_checksum_is_not_parsed():
    with pytest.raises(ValueError, match="checksum"):
        _entry_in(b"00000000\t[]\t[]")


async def test_follower_of_another_branch_continues_only_after_the_same_output(tmp_path):
    life = JobLife(tmp_path)
    life.output.stdout.write_at(0, b"one")

    async def poll(shown):
        params = {"history": "old", "shown": [(1, 0, 3, digest_of(shown))]}
        return await _verify_shown_output(life, "new", params)

    assert "history" not in await poll(b"one")
    with pytest.raises(ControlError, match="cut off"):
        await poll(b"two")


def test_versions_of_announcements_start_again_in_each_epoch():
    entry = Mock(leader=ALICE.identity.id, announcement=Mock(epoch=2, version=7))
    led = Mock(identity=ALICE.identity, jobs=Mock(announced={JOB: entry}.get))
    assert [LedJobs._next_version(led, JOB, epoch) for epoch in (2, 3)] == [8, 1]


@pytest.mark.parametrize(("signers", "is_doubted"), [([ALICE], True), ([ALICE, ADMIN], False)])
def test_leader_that_half_of_the_known_voters_endorse_needs_witnesses(signers, is_doubted):
    witnesses = Mock(
        _branch_and_voters=lambda job, spec: (b"", {ALICE.identity.id, ADMIN.identity.id})
    )
    witnesses.board.get.return_value = None
    proof = Mock(endorsements=[Mock(key=each.identity.public) for each in signers])
    claim = Mock(epoch=2, branch=Branch(), proof=proof)
    assert Witnesses._needs_witnesses(witnesses, JOB, Mock(), claim) == is_doubted
