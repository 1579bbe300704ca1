"""Tests the addresses in invites, `--via` and `grid admit` with whole peers, in simulated time."""

from __future__ import annotations

import math
from contextlib import aclosing

import pytest
import trio

from dht.core.invite import Invite
from grid.ipc.control_client import ControlError
from grid.peer.home import ConfigError, Home, parse_remote
from grid.peer.members.invite_addresses import useful
from grid.peer.members.membership import enrol, load
from grid.transport.join.applicant import Applicant, Joined
from grid.transport.join.waiting import wait
from simulations.doubles import sources
from simulations.host import PORT
from tests.security.lab import Lab, Machine, simulated


async def admitted(lab: Lab, inviter: Machine) -> Machine:
    """Start a machine that joins by waiting for `inviter`."""
    new, invite = lab.machine(), await inviter.invite()

    async def ask(applicant: Applicant) -> Joined:
        async with aclosing(await new.network.listen_stream((new.name, PORT))) as listener:
            return await wait(applicant, listener, math.inf, lambda error: None)

    async def join() -> None:
        sources.here.set(new)
        await enrol(Home(new.home), invite, new.identity, new.network, new.name, ask=ask)
        await new.on()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(join)
        answer = await inviter.ask("admit", {"address": new.name})
        assert inviter.members.mesh.hello(new.identity.id) is not None
    assert (answer["name"], answer["joined"]) == (new.name, True)
    return new


@pytest.mark.slow
@simulated
async def test_admitted_machine_is_found_again_after_each_restart(lab: Lab) -> None:
    desk = await lab.join()
    lab.network.add_site("home", [desk.name])
    vm = await admitted(lab, desk)
    # The inviter is killed before the DHT has saved its contacts.
    for machine in (desk, vm, desk):
        await machine.kill()
        await trio.sleep(120)
        await machine.on()
        await lab.together(desk, vm)


@pytest.mark.slow
@simulated
async def test_invite_names_a_member_that_answers_and_may_admit(lab: Lab) -> None:
    desk, laptop = await lab.row("member")
    worker = await lab.join(await desk.invite(role="worker"))
    lab.network.add_site("home", [desk.name, laptop.name])
    vm = await admitted(lab, desk)
    await lab.together(desk, laptop, worker, vm)
    invite = await desk.invite()
    assert Invite.decode(invite).addresses == (
        f"{desk.name}:{PORT}",
        f"home:{PORT}",
        f"{vm.name}:{PORT}",
    )
    await lab.join(invite)
    with pytest.raises(ControlError, match="may not admit"):
        await worker.ask("admit", {"address": vm.name})


@pytest.mark.slow
@simulated
async def test_member_finds_its_moved_grid_by_via(lab: Lab) -> None:
    desk, laptop = await lab.row("member")
    for machine in (desk, laptop):
        await machine.kill()
    await trio.sleep(60)
    for machine in (desk, laptop):
        lab.network.move(machine.name, None, f"moved-{machine.name}")
    via = (f"moved-{desk.name}", PORT)
    await enrol(Home(laptop.home), None, laptop.identity, laptop.network, via=[via])
    assert load(Home(laptop.home), laptop.identity)[1][0] == via
    await desk.on()
    await laptop.on()
    await lab.together(desk, laptop)


@pytest.mark.parametrize(
    ("offered", "advertised", "kept"),
    [
        ("192.168.1.7 172.17.0.1", 0, "192.168.1.7"),
        ("172.17.0.1", 0, "172.17.0.1"),
        ("2001:db8::1 2001:db8::2 fd00::1", 0, "2001:db8::1 fd00::1"),
        ("2001:db8::1 100.64.0.1", 0, "2001:db8::1 100.64.0.1"),
        ("10.0.0.5 2001:db8::1 100.64.0.1", 0, "10.0.0.5 100.64.0.1 2001:db8::1"),
        ("2001:db8::1 2001:db8::2 10.0.0.5", 2, "2001:db8::1 2001:db8::2 10.0.0.5"),
    ],
)
def test_useful_addresses(offered: str, advertised: int, kept: str) -> None:
    addresses = [(host, PORT) for host in offered.split()]
    chosen = useful(addresses, advertised, lambda host: host == "172.17.0.1")
    assert [host for host, _ in chosen] == kept.split()


def test_remote_addresses_as_users_type_them() -> None:
    assert parse_remote("vm.example.org") == ("vm.example.org", 4743)
    assert parse_remote("2001:db8::7") == parse_remote("[2001:db8::7]") == ("2001:db8::7", 4743)
    assert parse_remote("[2001:db8::7]:5000") == ("2001:db8::7", 5000)
    for text in ("", ":5000", "::", "0.0.0.0", "vm:0", "vm:port", "two words", "http://vm"):
        with pytest.raises(ConfigError, match="is not an address of another machine"):
            parse_remote(text)
