"""Joins a grid while waiting for `grid admit`, and tells the user the line to type.

A machine that can't dial any member listens instead, until a member dials it with that command.

This happens in the command's own process, before the peer starts in whichever way the user chose.
Ending the command therefore ends the wait, and leaves no process behind.
"""

from __future__ import annotations

import math
from contextlib import aclosing
from typing import Final

import trio
from msgspec.structs import replace

from cli.display.console import console
from cli.display.text import clean
from cli.records import WaitingToJoin
from dht.address import DEFAULT_PORT, Address, format_address, hosts_served
from dht.network import Listener, Network, RealNetwork
from grid.ipc.phrases import command
from grid.peer.home import Home, JoinOptions, parse_advertised
from grid.peer.members.invite_addresses import useful
from grid.peer.members.membership import enrol, identity_of
from grid.peer.network.listening import open_port
from grid.protocol.errors import cause_of
from grid.transport.errors import JoinError
from grid.transport.join.applicant import Applicant, Joined
from grid.transport.join.waiting import wait

TERMINAL_WAIT_S: Final = 600.0
"""On a terminal, `grid join` waits for this long without being asked to."""


def join_or_wait(home: Home, options: JoinOptions) -> JoinOptions:
    """Make this machine a member, unless it is one. Return the options for starting its peer.

    Raises ControlError.
    """
    if home.joined:
        return options
    with home.lock():
        try:
            trio.run(enrol_waiting, home, home.settle(options, save=False), RealNetwork())
        # Ctrl-C or a closed stdout arrives inside the groups of trio's nurseries.
        except BaseExceptionGroup as group:
            raise cause_of(group) from None
    return replace(options, invite=None, wait=True)


async def enrol_waiting(home: Home, options: JoinOptions, network: Network) -> None:
    """Join with the invite in `options`, while listening on the peer's future port.

    `options` must already include the saved settings (see `Home.settle`).
    """
    listener: Listener

    async def bind(address: Address) -> Address:
        nonlocal listener
        # The peer will need the port for UDP as well.
        probe = await network.open_datagram(address)
        probe.close()
        listener = await network.listen_stream((address[0], probe.address[1]))
        return listener.address

    def stalled(error: JoinError) -> None:
        _announce(error.text, _own_addresses(listener.address, options, network), options.wait)

    async def ask(applicant: Applicant) -> Joined:
        await open_port(home, options, bind)
        async with aclosing(listener):
            patience_s = math.inf if options.wait else TERMINAL_WAIT_S
            return await wait(applicant, listener, patience_s, stalled)

    name = options.name or ""
    await enrol(home, options.invite, identity_of(home), network, name, options.via, ask)


def _own_addresses(listening: Address, options: JoinOptions, network: Network) -> list[Address]:
    host, port = listening
    hosts = hosts_served(host, network.own_hosts)
    advertised = [parse_advertised(text, port, hosts[0]) for text in options.advertised or ()]
    offered = [*advertised, *((each, port) for each in hosts)]
    return useful(offered, len(advertised), network.is_bridge)


def _announce(reason: str, addresses: list[Address], until_expiry: bool) -> None:
    if console.json:
        offered = [format_address(address) for address in addresses]
        console.record(WaitingToJoin("waiting", reason, offered))
        return
    admit_arguments = [
        host if port == DEFAULT_PORT else format_address((host, port)) for host, port in addresses
    ]
    first, *others = admit_arguments
    how_long = "until the invite expires" if until_expiry else "for ten minutes"
    console.say(f"{reason[0].upper()}{clean(reason[1:])}.")
    console.say(f"Waiting {how_long} (Ctrl-C stops). On the machine that made the invite, type:")
    console.say(f"  {command('grid', 'admit', first)}", "bold")
    others_note = f" This one also has {', '.join(others)}." if others else ""
    console.note(
        "Give any address at which that machine reaches this one, such as a cloud VM's public "
        f"address.{others_note} If you know another address of a member, start again with: "
        "grid join -d --via HOST[:PORT] - <<<INVITE"
    )
