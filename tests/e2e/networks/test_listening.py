"""Tests real peers' default port and addresses, and their discovery on unusual LANs."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.e2e.networks.lab import Lab
from tests.e2e.survival.jobs import see_each_other

pytestmark = pytest.mark.slow

OCCUPY = """
import socket, sys
tcp = socket.create_server(("0.0.0.0", 4743))  # This sets SO_REUSEADDR, as a peer does.
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
udp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
udp.bind(("0.0.0.0", 4744))
print("bound", flush=True)
sys.stdin.read()
"""
ECHO = """
import trio
from dht.network import RealNetwork

async def main():
    server = await RealNetwork().open_datagram(("::", 4743))
    caller = await RealNetwork().open_datagram(("::", 5000))
    await caller.send_to(b"ping", ("fe80::7%lo", 4743))
    _, sender = await server.receive_from()
    await server.send_to(b"pong", sender)
    print(sender[0], (await caller.receive_from())[0].decode())

trio.run(main)
"""


def test_a_machine_without_ipv6_avoids_ports_that_are_taken_for_tcp_or_udp(lab: Lab) -> None:
    lan = lab.public()
    shared, other = lab.machine("shared", lan), lab.machine("other", lan)
    shared.set("ipv6/conf/all/disable_ipv6", 1)
    command = [*shared.wrapper, sys.executable, "-c", OCCUPY]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as occupant:
        assert occupant.stdout is not None
        assert occupant.stdout.readline() == b"bound\n"
        peer = shared.start("--no-discovery")
    assert peer.address == (f"{lan.ipv4}2", 4745)
    assert "uses port 4745, because 4743 was taken" in peer.ready["note"]
    see_each_other([peer, other.start("--no-discovery", peer.invite)])


@pytest.mark.clocks("failures")
def test_members_meet_again_on_an_ipv6_lan_that_lets_in_only_tcp_and_mdns(lab: Lab) -> None:
    lan = lab.public()
    machines = [lab.machine(name, lan, (6,)) for name in "ab"]
    first = machines[0].start("--no-discovery")
    machines[1].start("--no-discovery", first.invite)
    for machine in machines:
        machine.peer.kill()
    for machine in machines:
        machine.plug(lan, (6,))  # This gives it a new address.
        machine.filter("input", "udp dport != 5353 drop")
    see_each_other([machine.start("--discovery") for machine in machines])


def test_a_link_local_caller_is_answered_on_its_interface(lab: Lab) -> None:
    machine = lab.machine("a", lab.public())
    machine.ip("addr add fe80::7/64 dev lo")
    assert machine.run("timeout", "60", sys.executable, "-c", ECHO) == "fe80::7%1 pong\n"
