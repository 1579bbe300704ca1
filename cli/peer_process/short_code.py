"""Exchanges the short code that the user gave to `grid join` for an invite.

This happens in the command's own process before the peer starts, so the words never reach a
background process or a service. A code works only once. Everything that can be checked without the
inviting machine is therefore checked first.
"""

from __future__ import annotations

import trio
from msgspec.structs import replace

from cli.display.console import console
from cli.peer_process.join_options import checked_invite
from cli.peer_process.service import check_available
from dht.network import RealNetwork
from grid.ipc.control_client import ControlError
from grid.peer.home import Home, JoinOptions
from grid.peer.members.membership import forget_if_out
from grid.transport.codes.code import ShortCode
from grid.transport.codes.redeem import redeem
from grid.transport.errors import JoinError


def with_invite(
    options: JoinOptions, code: ShortCode, home: Home, *, new_identity: bool, service: bool
) -> JoinOptions:
    """Return `options` with the code's invite, and with the address that served it as `via`.

    The inviting peer is looked for at `options.via`, or on the local network if that is empty.
    Raises ControlError.
    """
    if service:
        check_available()
    with home.lock():
        if home.joined:
            forget_if_out(home)
        if home.joined and not new_identity:
            raise ControlError(
                "joined",
                "this machine is in a grid already, so the code was not used",
                "to return to that grid: grid join -d. To change grids, type grid leave --forget "
                "after that, and then the code again",
            )
    if not options.via and not console.json:
        console.note(f"Looking for the machine with code {code.number} on this network")
    try:
        invite, address = trio.run(redeem, RealNetwork(), code, options.via)
    except JoinError as error:
        raise ControlError(error.code, error.text) from None
    return replace(options, invite=checked_invite(invite), via=(address,))
