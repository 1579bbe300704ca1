"""The joining machine's side of short codes: it finds the inviting peer, and gets the invite.

The user types a code such as "4821-apple-tiger-wagon" in place of a long invite. Its number selects
the inviting peer. Its words are the password for a key exchange (see `exchange.py`), which may be
finished only once. That attempt is called the *guess*.

All candidate addresses are asked at once whether they offer the number, which doesn't use up the
code. The guess goes only to the first that does, and is never repeated.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import trio

from dht.address import Address, format_address
from dht.network import Network
from grid.transport.channel import PlainChannel
from grid.transport.codes import nearby
from grid.transport.codes.code import ShortCode
from grid.transport.codes.exchange import (
    NEW_CODE,
    PADDING_BYTES,
    Answer,
    Guess,
    KeyExchange,
    Offer,
    Request,
    State,
    ended,
)
from grid.transport.dialling import brief, open_stream
from grid.transport.errors import HandshakeError, JoinError, VersionMismatch, WrongGrid
from grid.transport.limits import ADMIT_S

ORDINARY_INVITE: Final = (
    "Or get an ordinary invite with grid invite, and type here: grid join -d --wait - <<<INVITE"
)
NAMED_MAX: Final = 4
"""The maximum number of unreachable addresses that an error names."""


async def redeem(network: Network, code: ShortCode, via: Sequence[Address]) -> tuple[str, Address]:
    """Return the invite for `code`, and the address of the peer that sent it. Raises JoinError.

    The peer is looked for at the addresses `via`, or by multicast DNS if there are none.
    """
    exchange = KeyExchange(code, inviting=False)
    channel, offer, address = await _find(network, code.number, via)
    place = format_address(address)
    impostor = JoinError(
        "code-wrong", f"the machine at {place} does not know this code's words. {NEW_CODE}"
    )
    try:
        if (key := exchange.finish(offer.element)) is None:
            raise impostor
        await channel.send(Guess(exchange.element, key.proof))
        answer = await channel.receive(Answer, ADMIT_S)
    except HandshakeError as error:
        raise JoinError(
            "unreachable", f"the exchange of the code with {place} failed: {error}. {NEW_CODE}"
        ) from error
    finally:
        await channel.aclose()
    if answer.state is State.WRONG:
        raise JoinError(
            "code-wrong",
            f"the words of code {code.number} were wrong, and one wrong guess ends a code. "
            f"{NEW_CODE}",
        )
    if not answer.sealed:
        raise ended(answer.state, code.number)
    if (invite := key.decrypt(answer.sealed)) is None:
        raise impostor
    return invite, address


async def _find(
    network: Network, number: int, via: Sequence[Address]
) -> tuple[PlainChannel, Offer, Address]:
    """Return a connection to the first candidate that offers `number`. Raises JoinError."""
    open_offers: list[tuple[PlainChannel, Offer, Address]] = []
    refusals: list[JoinError] = []
    unreachable_addresses: list[str] = []

    async def ask(address: Address) -> None:
        place = format_address(address)
        try:
            channel = PlainChannel(await open_stream(network, address))
            await channel.send(Request(number, bytes(PADDING_BYTES)))
            offer = await channel.receive(Offer)
        except VersionMismatch as error:
            refusals.append(JoinError("version", f"can't join the machine at {place}: {error}"))
        except WrongGrid:
            text = f"the machine at {place} runs an older peergrid, which has no short codes"
            refusals.append(JoinError("version", f"{text}: upgrade peergrid there"))
        except (OSError, HandshakeError) as error:
            unreachable_addresses.append(f"{place} ({brief(error)})")
        else:
            if offer.state is State.OPEN and not open_offers:
                open_offers.append((channel, offer, address))
                nursery.cancel_scope.cancel()
                return
            await channel.aclose()
            refusals.append(_not_open_error(offer.state, number, place))

    async with trio.open_nursery() as nursery:
        for address in via:
            nursery.start_soon(ask, address)
        if not via:
            async with nearby.search(number) as announced:
                async for address in announced:
                    nursery.start_soon(ask, address)
    if open_offers:
        return open_offers[0]
    raise refusals[0] if refusals else _not_found_error(number, unreachable_addresses)


def _not_open_error(state: State, number: int, place: str) -> JoinError:
    if state is not State.UNKNOWN:
        return ended(state, number)
    return JoinError(
        "code-unknown",
        f"the peer at {place} has no open code with the number {number}. "
        "Check the number, and that grid invite --short is still waiting on that machine. "
        f"{ORDINARY_INVITE}",
    )


def _not_found_error(number: int, silent: list[str]) -> JoinError:
    """Return the error for a failed search. `silent` lists the addresses that gave no answer."""
    if silent:
        return JoinError(
            "unreachable",
            f"no peer answers at {', '.join(silent[:NAMED_MAX])}. Check the address, and that the "
            "inviting machine's firewall lets in TCP on that port. The code was not spent. "
            f"{ORDINARY_INVITE}",
        )
    return JoinError(
        "code-unknown",
        f"no machine on this network announces code {number}. Check the number, and that grid "
        "invite --short is still waiting: a code ends after ten minutes or one wrong guess. If "
        "that machine is on another network or multicast is blocked, add --via HOST[:PORT]. "
        f"{ORDINARY_INVITE}",
    )
