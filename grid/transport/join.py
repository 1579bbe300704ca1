"""Getting into a grid with an invite: its addresses in turn, until one member admits us.

The joiner checks each member's chain against the grid named by the invite before it shows anything;
it shows its key, its name and a proof that it holds the invite's key, and believes the chain it
gets only after checking it. Expiry is judged last: the extensions come with the answer.
"""

from __future__ import annotations

import os
from collections.abc import Callable

import trio

from dht.address import UNSPECIFIED, format_address, parse_address
from dht.core.codec import CodecError
from dht.core.identity import Identity
from dht.core.invite import Invite
from dht.core.membership import ANY_TIME, Membership, MembershipError, verify_chain
from dht.core.roster import Roster
from dht.core.statements import make_claim
from dht.network import Address, Network
from grid.transport.channel import initiate
from grid.transport.dialling import open_stream
from grid.transport.errors import (
    BrokenOff,
    HandshakeError,
    JoinError,
    Refused,
    VersionMismatch,
    WrongGrid,
)
from grid.transport.hello import JOIN, Code, Credentials, Verdict
from grid.transport.limits import ADMIT_S, JOIN_AGAIN_S, JOIN_PAUSE_S

FINAL_CODES = ("expired", "used", "withdrawn")
"""Refusals that hold for every member. `unknown` does not: another may hold the invite's grant."""


async def join(
    network: Network,
    invite: Invite,
    identity: Identity,
    now_s: float,
    *,
    name: str = "",
    keep: Callable[[Roster], None] = lambda roster: None,
    entropy: Callable[[int], bytes] = os.urandom,
) -> tuple[Membership, list[Address]]:
    """Our membership and addresses of members, that which admitted us first. Raises JoinError.

    now_s: unix time. Each address may take CONNECT_S to open and ADMIT_S to answer.
    name: this machine's. keep: is given what the admitting member has told of the others.
    """
    if invite.expires_s <= now_s:
        raise JoinError(
            "expired", "this invite has expired: ask for a new one (`grid invite` prints it)"
        )
    addresses = [address for address in map(parse_address, invite.addresses) if address is not None]
    if not addresses:
        raise JoinError(
            "unreachable",
            "this invite names no address: ask for a new one (`grid invite` prints it)",
        )
    credentials = Credentials(
        invite.grid,
        identity,
        chain=lambda: (),
        check=lambda chain: verify_chain(invite.grid, chain, ANY_TIME),
        claim=make_claim(identity, name, invite),
        entropy=entropy,
    )
    errors: dict[Address, Exception] = {}
    until_s = trio.current_time() + JOIN_AGAIN_S
    while addresses:
        address = addresses.pop(0)
        if address in errors:
            await trio.sleep(JOIN_PAUSE_S)
        try:
            verdict = await _ask(network, address, credentials, invite)
            roster = Roster(invite.grid, identity.public)
            joined = _accept(verdict, invite, identity, roster, now_s, address)
        except Refused as error:
            if error.code in FINAL_CODES:
                raise JoinError(error.code, error.text) from error
            errors[address], is_busy = error, error.code == Code.FULL
        except (OSError, HandshakeError) as error:
            errors[address], is_busy = error, isinstance(error, BrokenOff)
        else:
            keep(roster)
            return joined
        if is_busy and trio.current_time() < until_s:
            addresses.append(address)
    raise _explain(list(errors.items()))


async def _ask(
    network: Network, address: Address, credentials: Credentials, invite: Invite
) -> Verdict:
    stream = await open_stream(network, address)
    channel, verdict = await initiate(
        stream, credentials, JOIN, invite=invite.key, verdict_s=ADMIT_S
    )
    await channel.aclose()
    return verdict


def _accept(
    verdict: Verdict,
    invite: Invite,
    identity: Identity,
    roster: Roster,
    now_s: float,
    address: Address,
) -> tuple[Membership, list[Address]]:
    try:
        if verdict.statements:
            roster.take(verdict.statements, now_s, vouched=True)
        verify_chain(invite.grid, verdict.chain, now_s, roster.amendments)
        membership = Membership(invite.grid, identity, verdict.chain, roster.amendments)
    except (MembershipError, CodecError) as error:
        raise Refused(Code.REFUSED, f"it gave a certificate that does not hold: {error}") from error
    told = [
        found
        for found in map(parse_address, verdict.addresses)
        if found and found[0] not in UNSPECIFIED
    ]
    return membership, list(dict.fromkeys([address, *told]))


def _explain(errors: list[tuple[Address, Exception]]) -> JoinError:
    """The most telling of the failures: a member's own words before a wrong grid before silence."""
    places = ", ".join(format_address(address) for address, _ in errors)
    if any(isinstance(error, VersionMismatch) for _, error in errors):
        # The members that we can talk to can't have heard of an invite that another release made.
        errors = [
            (address, error)
            for address, error in errors
            if not (isinstance(error, Refused) and error.code == "unknown")
        ]
    for kind, code in (
        (Refused, ""),
        (VersionMismatch, "version"),
        (WrongGrid, "wrong-grid"),
        (HandshakeError, "refused"),
    ):
        for address, error in errors:
            if isinstance(error, kind):
                if isinstance(error, Refused):
                    return JoinError(error.code, error.text)
                if isinstance(error, WrongGrid):
                    return JoinError(
                        code,
                        f"the peer at {format_address(address)} belongs to another grid: ask for a new invite",
                    )
                if isinstance(error, VersionMismatch):
                    age = "an older" if error.theirs < error.ours else "a newer"
                    runs = f"the machine at {format_address(address)} runs {age} peergrid"
                    return JoinError(code, f"{runs}; {error}, then join again")
                return JoinError(
                    code, f"the peer at {format_address(address)} does not let us in: {error}"
                )
    return JoinError(
        "unreachable",
        f"no peer of the grid answers at {places}: check that it runs and that its port can be reached",
    )
