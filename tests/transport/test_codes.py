"""Tests short codes: their text, and their exchange for an invite at a peer's port."""

from __future__ import annotations

import itertools
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pytest
import trio

from dht.network import Address
from grid.protocol import codec
from grid.transport.channel import CODE_TAG, MAGIC, PlainChannel, respond
from grid.transport.codes import nearby
from grid.transport.codes.code import CODE_LIFETIME_S, MistypedCode, ShortCode, resembles_code
from grid.transport.codes.exchange import (
    PADDING_BYTES,
    Answer,
    Guess,
    KeyExchange,
    Offer,
    Request,
    State,
)
from grid.transport.codes.offers import OpenCode
from grid.transport.codes.redeem import redeem
from grid.transport.codes.words import WORDS
from grid.transport.errors import BrokenOff, HandshakeError, JoinError, NoHandshake
from grid.transport.limits import HANDSHAKE_S, PROTOCOL_VERSION
from tests.transport.support import Grid, Peer, World
from tests.transport.test_join import invite_to
from tests.transport.test_mesh import peers

CODE = ShortCode(4821, ("apple", "tiger", "wagon"))
INVITE = "the real invite"


def with_other_words(code: ShortCode) -> ShortCode:
    return ShortCode(code.number, (*code.words[:2], WORDS[WORDS.index(code.words[2]) - 1]))


# ---- the text ----


@pytest.mark.parametrize(
    "text", ["4821-apple-tiger-wagon", "4821 apple tiger wagon\n", " 4821 - Apple  TIGER-wagon"]
)
def test_case_spaces_and_hyphens_do_not_matter(text: str) -> None:
    assert resembles_code(text)
    assert ShortCode.parse(text) == CODE


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("4821-appel-tiger-wagon", "no code has the word 'appel' \\(did you mean 'apple'"),
        ("4821-apple-tiger", "four digits and three words"),
        ("482-apple-tiger-wagon", "four digits and three words"),
        ("apple-tiger-wagon", "four digits and three words"),
    ],
)
def test_a_typo_is_explained(text: str, message: str) -> None:
    assert resembles_code(text)
    with pytest.raises(MistypedCode, match=message):
        ShortCode.parse(text)


def test_an_invite_is_not_taken_for_a_code(grid: Grid) -> None:
    invite = invite_to(grid, ("a", 1)).encode()
    assert not any(map(resembles_code, (invite, invite[4:], invite[:20], "", "-")))


@pytest.mark.slow
def test_two_wrong_keys_never_give_another_word() -> None:
    def without_two_letters(word: str) -> set[str]:
        sizes = range(len(word) - 2, len(word) + 1)
        return {"".join(kept) for size in sizes for kept in itertools.combinations(word, size)}

    def edits(one: str, other: str) -> int:
        row = list(range(len(other) + 1))
        for i, letter in enumerate(one, 1):
            above, row = row, [i]
            for j, theirs in enumerate(other):
                row.append(min(above[j] + (letter != theirs), above[j + 1] + 1, row[j] + 1))
        return row[-1]

    # Only words that are equal after each has lost up to two letters can be within two edits.
    rests = [(word, without_two_letters(word)) for word in WORDS]
    for (one, ours), (other, theirs) in itertools.combinations(rests, 2):
        assert ours.isdisjoint(theirs) or edits(one, other) > 2, (one, other)
    assert len(WORDS) ** 3 > 200_000_000


def test_a_new_code_parses_and_keeps_its_words_out_of_logs() -> None:
    code = ShortCode.generate()
    assert ShortCode.parse(code.text) == code
    assert repr(code) == f"ShortCode(number={code.number})"


@pytest.mark.parametrize(
    ("host", "allowed"),
    [("192.168.1.7", True), ("127.0.0.1", False), ("169.254.0.9", False), ("203.0.113.9", False)],
)
def test_only_nearby_announced_addresses_are_contacted(host: str, allowed: bool) -> None:
    assert nearby.is_on_local_network(host) is allowed


# ---- the exchange ----


@asynccontextmanager
async def offering(peer: Peer, invite: str = INVITE) -> AsyncIterator[OpenCode]:
    """Offer a code as `grid invite --short` does. With an empty `invite`, the peer fails."""

    async def offer(task_status: trio.TaskStatus[OpenCode]) -> None:
        with peer.mesh.codes.open(CODE_LIFETIME_S) as opened:
            task_status.started(opened)
            if await opened.wait() is State.USED and invite:
                opened.release(invite)

    async with trio.open_nursery() as nursery:
        yield await nursery.start(offer)
        nursery.cancel_scope.cancel()


async def failure(world: World, code: ShortCode, *via: Address) -> JoinError:
    with pytest.raises(JoinError) as caught:
        await redeem(world.network("new"), code, via)
    return caught.value


async def ask(world: World, peer: Peer, number: int) -> tuple[PlainChannel, Offer]:
    channel = PlainChannel(await world.network("stranger").open_stream(peer.address))
    await channel.send(Request(number, bytes(PADDING_BYTES)))
    return channel, await channel.receive(Offer)


def guess(code: ShortCode, offer: Offer) -> Guess:
    exchange = KeyExchange(code, inviting=False)
    return Guess(exchange.element, exchange.finish(offer.element).proof)


@pytest.mark.slow
async def test_the_right_code_gets_the_invite_once(clock: Any, world: World, grid: Grid) -> None:
    async with peers(world, grid, 2) as (one, two), offering(two) as opened:
        found = await redeem(world.network("new"), opened.code, [one.address, two.address])
        assert found == (INVITE, two.address)
        assert (await failure(world, opened.code, two.address)).code == "code-used"


@pytest.mark.slow
async def test_one_wrong_guess_ends_the_code(clock: Any, world: World, grid: Grid) -> None:
    async with peers(world, grid, 1) as (peer,), offering(peer) as opened:
        wrong = await failure(world, with_other_words(opened.code), peer.address)
        assert (wrong.code, opened.state) == ("code-wrong", State.WRONG)
        assert "one wrong guess ends a code" in wrong.text
        late = await failure(world, opened.code, peer.address)
        assert "somebody tried it with wrong words" in late.text


@pytest.mark.slow
async def test_ten_minutes_end_the_code(
    autojump_clock: Any, memory_world: World, grid: Grid
) -> None:
    async with peers(memory_world, grid, 1) as (peer,), offering(peer) as opened:
        await trio.sleep(599)
        channel, offer = await ask(memory_world, peer, opened.code.number)
        await trio.sleep(2)
        await channel.send(guess(opened.code, offer))
        assert await channel.receive(Answer) == Answer(State.EXPIRED)
        assert (await failure(memory_world, opened.code, peer.address)).code == "code-expired"


async def test_a_cancelled_code_releases_nothing(
    autojump_clock: Any, memory_world: World, grid: Grid
) -> None:
    async with peers(memory_world, grid, 1) as (peer,):
        async with offering(peer) as opened:
            channel, offer = await ask(memory_world, peer, opened.code.number)
        await channel.send(guess(opened.code, offer))
        assert await channel.receive(Answer) == Answer(State.CANCELLED)
        async with offering(peer, invite="") as opened:
            assert (await failure(memory_world, opened.code, peer.address)).code == "code-cancelled"


async def test_callers_that_hold_the_offer_share_one_guess(
    autojump_clock: Any, memory_world: World, grid: Grid
) -> None:
    async with peers(memory_world, grid, 1) as (peer,), offering(peer) as opened:
        callers = [await ask(memory_world, peer, opened.code.number) for _ in range(2)]
        for (channel, offer), code in zip(
            callers, (with_other_words(opened.code), opened.code), strict=True
        ):
            await channel.send(guess(code, offer))
            assert await channel.receive(Answer) == Answer(State.WRONG)


@pytest.mark.parametrize("element", [b"A" + bytes(32), b"A" + b"\2" * 32, b"B" + bytes(32)])
async def test_an_invalid_point_is_a_wrong_guess(
    autojump_clock: Any, memory_world: World, grid: Grid, element: bytes
) -> None:
    async with peers(memory_world, grid, 1) as (peer,), offering(peer) as opened:
        channel, _ = await ask(memory_world, peer, opened.code.number)
        await channel.send(Guess(element, bytes(32)))
        assert await channel.receive(Answer) == Answer(State.WRONG)


async def test_a_mere_connection_is_no_guess(
    autojump_clock: Any, memory_world: World, grid: Grid
) -> None:
    async with peers(memory_world, grid, 1) as (peer,), offering(peer) as opened:
        number, network = opened.code.number, memory_world.network("stranger")
        await (await network.open_stream(peer.address)).aclose()
        other = await failure(memory_world, ShortCode(number ^ 1, CODE.words), peer.address)
        assert (other.code, "has no open code" in other.text) == ("code-unknown", True)
        leaves, babbles, stalls = [(await ask(memory_world, peer, number))[0] for _ in range(3)]
        await leaves.aclose()
        await babbles.send("nonsense")
        for channel in (babbles, stalls):
            with pytest.raises(BrokenOff):
                await channel.receive(Answer, 2 * HANDSHAKE_S)
        assert (await redeem(network, opened.code, [peer.address]))[0] == INVITE


async def test_callers_count_as_unfinished_handshakes(
    autojump_clock: Any, memory_world: World, grid: Grid, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("grid.transport.reception.HALF_OPEN_MAX", 4)
    monkeypatch.setattr("grid.transport.pacing.HANDSHAKES_OF_SOURCE", (10.0, 2))
    async with peers(memory_world, grid, 1) as (peer,), offering(peer) as opened:
        for _ in range(10):
            await ask(memory_world, peer, opened.code.number)
        assert peer.mesh.counters["half_open_cut"] == 6
        assert peer.mesh.counters["handshakes_delayed"]
        assert (await redeem(memory_world.network("new"), opened.code, [peer.address]))[0] == INVITE


@pytest.mark.parametrize("padding", [0, PADDING_BYTES])
async def test_a_stranger_gets_no_more_than_it_sent(
    autojump_clock: Any, memory_world: World, grid: Grid, padding: int
) -> None:
    async with peers(memory_world, grid, 1) as (peer,), offering(peer) as opened:
        first = CODE_TAG + codec.encode((opened.code.number, bytes(padding)))
        sent = MAGIC + struct.pack(">HH", PROTOCOL_VERSION, len(first)) + first
        stream = await memory_world.network("stranger").open_stream(peer.address)
        await stream.send_all(sent)
        received = await stream.receive_some(4096)
        assert bool(received) == bool(padding)
        assert len(received) <= len(sent)


@asynccontextmanager
async def responder(world: World, grid: Grid, serve_code: Any) -> AsyncIterator[Address]:
    """Listen as a peer that treats callers with a code in its own way."""
    listener = await world.network("odd").listen_stream(world.any_port("odd"))

    async def serve(stream: Any) -> None:
        with pytest.raises(NoHandshake if serve_code else HandshakeError):
            await respond(stream, grid.credentials(9), serve_code=serve_code)

    async def accept() -> None:
        while True:
            nursery.start_soon(serve, (await listener.accept())[0])

    async with trio.open_nursery() as nursery:
        nursery.start_soon(accept)
        yield listener.address
        nursery.cancel_scope.cancel()


async def test_a_false_peer_gets_one_proof_and_passes_off_no_invite(
    autojump_clock: Any, memory_world: World, grid: Grid
) -> None:
    guesses = []

    async def pose(code: ShortCode, channel: PlainChannel) -> None:
        exchange = KeyExchange(code, inviting=True)
        await channel.receive(Request)
        try:
            await channel.send(Offer(State.OPEN, exchange.element))
            guesses.append(theirs := await channel.receive(Guess))
        except BrokenOff:
            return
        await channel.send(Answer(State.USED, exchange.finish(theirs.element).encrypt("a trap")))

    async with responder(memory_world, grid, partial(pose, with_other_words(CODE))) as address:
        error = await failure(memory_world, CODE, address, address, address)
    assert "does not know this code's words" in error.text
    assert len(guesses) == 1


async def test_an_older_peer_and_a_dead_address_are_explained(
    autojump_clock: Any, memory_world: World, grid: Grid
) -> None:
    async with responder(memory_world, grid, None) as address:
        older = await failure(memory_world, CODE, address)
        dead = await failure(memory_world, CODE, (address[0], 9))
    assert (older.code, "runs an older peergrid" in older.text) == ("version", True)
    assert (dead.code, "The code was not spent" in dead.text) == ("unreachable", True)
