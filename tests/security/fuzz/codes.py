"""Sends damaged exchanges of short codes to a real peer's port, while that peer offers a code."""

from __future__ import annotations

import random
from contextlib import suppress

import trio

from grid.ipc.control_client import Client, ControlError
from grid.transport.channel import PlainChannel
from grid.transport.codes.code import ShortCode
from grid.transport.codes.exchange import PADDING_BYTES, Answer, Guess, Offer, Request, State
from grid.transport.errors import HandshakeError
from tests.e2e.grids import Peer
from tests.security.fuzz.inputs import Inputs
from tests.security.fuzz.strangers import Counted

CALLS_PER_CODE = 10


async def exchanges(peer: Peer, rng: random.Random, inputs: Inputs, count: int) -> None:
    """Make `count` calls without knowing the words. None of them may get an invite."""
    for _ in range(-(-count // CALLS_PER_CODE)):
        with Client.open(peer.home) as user:
            events = user.stream("invite_short")
            _, offered, _ = await trio.to_thread.run_sync(next, events)
            request = Request(ShortCode.parse(offered["code"]).number, bytes(PADDING_BYTES))
            for _ in range(CALLS_PER_CODE - 1):
                damage = rng if rng.random() < 0.7 else None
                first = request if damage else inputs.message(Request)
                await _call(peer, first, inputs.message(Guess), damage)
            await _call(peer, request, Guess(b"A" + rng.randbytes(32), rng.randbytes(32)), None)
            code = ""
            try:
                await trio.to_thread.run_sync(events.finish)
            except ControlError as error:
                code = error.code
            assert code == "code-wrong", code


async def _call(peer: Peer, request: Request, guess: Guess, damage: random.Random | None) -> None:
    channel = PlainChannel(Counted(await trio.open_tcp_stream(*peer.address), damage))
    with suppress(HandshakeError):
        await channel.send(request)
        if (await channel.receive(Offer)).state is State.OPEN:
            await channel.send(guess)
            assert await channel.receive(Answer) == Answer(State.WRONG)
    await channel.aclose()
