"""The joining machine's side of `grid join`: exchanging an invite for a certificate.

An invite names the grid and the addresses of a few members. The machine tries the addresses in turn
until a member admits it. It first verifies the member's certificate chain against the grid's id.
Only then does it send its own key, its name and a proof that it has the invite. It also verifies
the chain that it gets back.

A separate signed statement can postpone a certificate's expiry. Such statements arrive only with
the member's answer, after the handshake. Expiry is therefore ignored during the handshake and
checked at the end.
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
"""Every member would repeat these refusals, so trying another address is pointless.

The code "unknown" means that one member has never heard of the invite. It is not final, because
another member may know the invite.
"""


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
    """Join the grid with `invite`, under the machine name `name`. Raises JoinError.

    Return the new membership and some members' addresses, starting with the member that admitted
    this machine. `now_s` is the Unix time. On success, `keep` is called with a `Roster`. It holds
    the signed membership statements that the admitting member sent.

    Each address can take up to `CONNECT_S` to connect, `HANDSHAKE_S` for the handshake and
    `ADMIT_S` to answer. Overloaded members are retried for up to `JOIN_AGAIN_S`. These limits are
    defined in `grid.transport.limits`.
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
        raise Refused(Code.REFUSED, f"the peer issued an invalid certificate: {error}") from error
    others = [
        found
        for found in map(parse_address, verdict.addresses)
        if found and found[0] not in UNSPECIFIED
    ]
    return membership, list(dict.fromkeys([address, *others]))


def _explain(errors: list[tuple[Address, Exception]]) -> JoinError:
    """Return a JoinError for the most informative failure.

    A member's explicit refusal comes first, then a version mismatch, a wrong grid, any other failed
    handshake, and finally a lack of any answer.
    """
    places = ", ".join(format_address(address) for address, _ in errors)
    if any(isinstance(error, VersionMismatch) for _, error in errors):
        # If the inviter runs an incompatible release, the members that we can talk to have never
        # heard of its invite. Their refusals would hide the real cause, which is the version
        # mismatch.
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
                        f"the peer at {format_address(address)} belongs to another grid: "
                        "ask for a new invite",
                    )
                if isinstance(error, VersionMismatch):
                    age = "an older" if error.theirs < error.ours else "a newer"
                    runs = f"the machine at {format_address(address)} runs {age} peergrid"
                    return JoinError(code, f"{runs}; {error}, then join again")
                return JoinError(
                    code,
                    f"the peer at {format_address(address)} did not admit this machine: {error}",
                )
    return JoinError(
        "unreachable",
        f"no peer of the grid answers at {places}: "
        "check that a peer is running there and that its port can be reached",
    )
