"""Invites, revocations and renewals among whole peers, across restarts and partitions."""

from __future__ import annotations

import time

import pytest
import trio

from dht.core.codec import encode
from dht.core.identity import Identity
from dht.core.invite import Invite
from dht.core.membership import ROLES, Membership, MembershipError, Role
from dht.core.statements import Revocation, signed
from grid.ipc.control_client import ControlError
from grid.peer.home import Home
from grid.peer.members.membership import save
from grid.peer.members.recovery import import_key
from grid.transport.errors import BlobMissing, PeerUnreachable
from simulations.host import PORT
from tests.security.lab import SPREAD_S, Lab, Machine, simulated

DAY_S = 86_400


async def minted(lab: Lab, by: Membership, at: Machine, made: Machine | None = None) -> Machine:
    """Start a machine whose certificate was signed without an invite."""
    made = made or lab.machine()
    chain = by.admit(made.identity.public, by.roles, b"", made.wall_s())
    save(Home(made.home), Membership(by.grid, made.identity, chain), [(at.name, PORT)])
    return await made.on()


# ---- invites ----


@pytest.mark.slow
@simulated
async def test_invite_and_its_use_survive_restarts_of_the_only_member(lab: Lab) -> None:
    founder = await lab.join()
    invite = await founder.invite()
    await founder.kill()
    await founder.on()
    await (await lab.join(invite)).kill()
    await founder.kill()
    await founder.on()
    with pytest.raises(ControlError, match="has been used"):
        await lab.join(invite)


@pytest.mark.slow
@simulated
async def test_invite_used_on_both_sides_of_a_partition_lets_one_stay(lab: Lab) -> None:
    founder, other = await lab.row("member")
    invite, loser, winner = await founder.invite(), lab.machine(), lab.machine()
    lab.split([founder, winner], [other, loser])
    await trio.sleep(20)
    await lab.join(invite, other, loser)
    await lab.join(invite, founder, winner)
    lab.network.heal()
    await lab.together(founder, other, winner)
    await lab.soon(lambda: "used by another machine" in loser.why_out)


@pytest.mark.slow
@simulated
async def test_revoked_invite_is_refused_by_every_member(lab: Lab) -> None:
    founder, other = await lab.row("member")
    invite = await founder.invite(uses=3)
    early = await lab.join(invite, other)
    id_ = Invite.decode(invite).key.id.hex()
    assert [
        row["used_by"] for row in (await founder.ask("invites", {}))["invites"] if row["id"] == id_
    ] == [[early.name]]
    await founder.ask("revoke_invite", {"id": id_[:8]})
    assert id_ not in str(await founder.ask("invites", {}))
    await founder.stop()
    with pytest.raises(ControlError, match="was revoked"):
        await lab.join(invite, other)
    await lab.together(other, early)


# ---- revocation ----


@pytest.mark.slow
@simulated
async def test_revocation_reaches_everybody_also_who_was_off(lab: Lab) -> None:
    founder, bad, child, off = await lab.row("member", "member", "worker")
    left_behind, stolen = await bad.invite(), bad.member
    await off.stop()
    assert await founder.revoke(bad) == {"revoked": {bad.name}, "kept": {child.name, off.name}}
    await lab.soon(lambda: "an admin has revoked it" in bad.why_out)
    await founder.stop()
    await child.kill()
    await child.on()
    await off.on()
    await lab.together(child, off)
    with pytest.raises(MembershipError, match="revoked"):
        off.member.check(stolen.chain, time.time())
    with pytest.raises(ControlError, match="invite"):
        await lab.join(left_behind, child)
    assert "the machine that let it in was revoked" in (await minted(lab, stolen, off)).why_out


@pytest.mark.slow
@simulated
async def test_revoked_machine_that_will_not_stop_is_cut_off(lab: Lab) -> None:
    founder = await lab.join()
    invite = await founder.invite(uses=5)
    bad = await lab.join(invite)
    await lab.together(founder, bad)
    bad.members.mesh.credentials.refused_with = lambda statements: None
    # This request opens a connection for transferring files.
    with pytest.raises(BlobMissing):
        await bad.members.mesh.read_blob(founder.identity.id, bytes(32), 0, 1)
    await founder.revoke(bad)
    assert founder.sees()
    with pytest.raises(PeerUnreachable):
        await bad.members.mesh.read_blob(founder.identity.id, bytes(32), 0, 1)
    assert await bad.members.node.add((founder.name, PORT)) is None
    assert [row["name"] for row in (await founder.ask("status", {}))["peers"]] == [founder.name]
    with pytest.raises(ControlError, match="was revoked"):
        await lab.join(invite)


@pytest.mark.slow
@simulated
async def test_revocation_beats_renewal_and_admission_where_it_was_not_known(lab: Lab) -> None:
    founder, admin, bad = await lab.row("admin", "member")
    before = await minted(lab, bad.member, founder)
    await lab.soon(lambda: len(before.member.chain) == 2)
    renewed, invited = lab.machine(), lab.machine()
    lab.split([admin], [founder, bad, before, renewed, invited])
    await admin.revoke(bad)
    await minted(lab, bad.member, founder, renewed)
    await lab.soon(lambda: len(renewed.member.chain) == 2)
    await lab.join(await bad.invite(), founder, invited)
    assert len(invited.member.chain) == 2
    lab.network.heal()
    await lab.together(founder, admin)
    await lab.soon(lambda: all(each.why_out for each in (bad, before, renewed, invited)))


@pytest.mark.slow
@simulated
async def test_revoking_with_the_invited_spares_only_who_is_kept(lab: Lab) -> None:
    founder, bad, child, grandchild = await lab.row("member", "member", "member")
    await lab.soon(lambda: len(child.member.chain) == 2)
    done = await founder.revoke(bad, with_invited=True, keep=[grandchild.name])
    assert done == {"revoked": {bad.name, child.name}, "kept": {grandchild.name}}
    await lab.together(founder, grandchild)


@pytest.mark.slow
@simulated
async def test_stolen_founder_is_revoked_with_the_recovery_key(lab: Lab) -> None:
    founder, desk, old = await lab.row("member", "worker")
    key, stolen = (await founder.ask("export_key", {}))["key"], founder.member
    await founder.stop()
    with pytest.raises(ControlError, match="only an admin"):
        await desk.revoke(founder)
    fresh = lab.machine()
    import_key(Home(fresh.home), key)
    await fresh.on()
    await lab.together(fresh, desk, old)
    assert (await fresh.revoke(founder))["kept"] == {
        desk.name,
        old.name,
        fresh.name,
        "recovery-key",
    }
    assert "revoked" in (await founder.on()).why_out
    desk.members.sync.take(
        encode([signed(Revocation(stolen.chain, (fresh.identity.public,), ()), stolen.identity)])
    )
    await lab.together(fresh, desk, old, await lab.join(await desk.invite()))


@pytest.mark.slow
@simulated
async def test_machines_say_so_when_two_admins_have_revoked_each_other(lab: Lab) -> None:
    founder, admin, one, other = await lab.row("admin", "member", "member")
    lab.split([founder, one], [admin, other])
    await founder.revoke(admin)
    await admin.revoke(founder)
    lab.network.heal()
    await trio.sleep(SPREAD_S)
    for here, there, revoked in ((one, other, admin), (other, one, founder)):
        assert (
            f"{there.name} disagrees on who is a member: it has accepted membership changes "
            f"from {revoked.name}" in str(await here.ask("status", {}))
        )


async def revoke_in_a_row(lab: Lab, machines: int, pause_s: float) -> None:
    """Let each machine invite the next, revoke the first, and check that all the others stay.

    The row is longer than a certificate chain may be, so it forms only if chains get shortened.
    """
    row = [await lab.join()]
    for _ in range(machines):
        row.append(await lab.join(await row[-1].invite()))
        await trio.sleep(pause_s)
    bad, began_s = row.pop(1), trio.current_time()
    await row[0].revoke(bad)
    await lab.soon(
        lambda: all(bad.identity.public in each.member.amendments.revoked for each in row)
    )
    print(f"everybody knows after {trio.current_time() - began_s:.2f} simulated seconds")
    await lab.soon(lambda: bad.why_out)
    assert all(each.up for each in row)


@pytest.mark.slow
@simulated
async def test_revocation_reaches_a_row_that_is_longer_than_a_chain_may_be(lab: Lab) -> None:
    with pytest.MonkeyPatch.context() as patch:
        for module in ("dht.core.membership", "dht.core.trust", "grid.peer.members.renewal"):
            patch.setattr(f"{module}.CHAIN_LENGTH_MAX", 8)
        await revoke_in_a_row(lab, 10, pause_s=4)


@pytest.mark.full
@simulated
async def test_revocation_reaches_forty_machines_that_joined_in_a_row(lab: Lab) -> None:
    await revoke_in_a_row(lab, 40, pause_s=2)


# ---- renewal ----


@pytest.mark.slow
@simulated
async def test_grid_outlives_its_founders_certificate(lab: Lab) -> None:
    founder, desk, worker = await lab.row("member", "worker")
    expired = founder.member
    await founder.stop()
    for days in (200, 400, 600):
        for each in (desk, worker):
            await each.stop()
            each.wall_offset_s = days * DAY_S
        await lab.together(await desk.on(), await worker.on())
    newcomer = lab.machine()
    newcomer.wall_offset_s = founder.wall_offset_s = desk.wall_offset_s
    await lab.together(desk, worker, await lab.join(await desk.invite(), made=newcomer))
    assert "expired" in (await founder.on()).why_out
    with pytest.raises(MembershipError, match="expired"):
        desk.member.check(
            expired.admit(Identity.generate().public, Role.WORK, b"", desk.wall_s()), desk.wall_s()
        )


@pytest.mark.slow
@simulated
async def test_worse_certificate_is_not_adopted(lab: Lab) -> None:
    founder, _, victim = await lab.row("member", "member")
    admit, key, roles, before = (
        founder.member.admit,
        victim.identity.public,
        ROLES["member"],
        victim.member.chain,
    )
    now_s, stranger = (
        time.time(),
        Membership.found(Identity.generate(), Identity.generate(), time.time()),
    )
    for chain, why in (
        (admit(key, roles, b"", now_s, lifetime_s=4), "ends sooner"),
        (admit(key, Role.WORK, b"", now_s), "something else"),
        (admit(key, roles, founder.member.owner, now_s), "something else"),
        (stranger.admit(key, roles, b"", now_s), "another grid"),
        (victim.member.admit(key, roles, b"", now_s), "no better"),
    ):
        with pytest.raises(MembershipError, match=why):
            victim.members.renewal._adopt(chain)
    assert victim.member.chain == before
    await lab.soon(lambda: len(victim.member.chain) == 2)
    inviters = founder.members.sync.roster.origin(victim.member.chain)
    assert [each.key for each in inviters] == [each.key for each in before]


@simulated
async def test_no_invite_is_made_that_nobody_sees_or_that_gives_too_much(lab: Lab) -> None:
    founder = await lab.join()
    before = await founder.ask("invites", {})
    member = await lab.join(await founder.invite())
    assert await founder.ask("invites", {}) == before
    with pytest.raises(ControlError, match="lacks the role admin"):
        await member.invite(role="admin")
