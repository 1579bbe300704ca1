"""The inviting peer's side of short codes: it keeps the open codes, and answers their callers.

An invite is too long to type, so `grid invite --short` prints a code such as
"4821-apple-tiger-wagon". The joining machine connects and names the number. Both sides then run a
password-authenticated key exchange (see `exchange.py`), and this peer sends the real invite under
the resulting key. A caller's attempt to finish the exchange is a *guess* of the words. The first
guess ends the code, whether it is right or wrong, so nobody can try one password after another.

`grid.transport.reception` passes callers here, under its limits for unfinished handshakes. Only a
guess costs this peer any cryptography. Codes live only in memory, so a restart ends them.
"""

from __future__ import annotations

import hmac
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final

import trio

from grid.transport.channel import PlainChannel
from grid.transport.codes.code import ShortCode
from grid.transport.codes.exchange import Answer, Guess, KeyExchange, Offer, Request, State

ENDED_MAX: Final = 64
"""The number of ended codes that are remembered, to tell a late caller what became of its code."""


class OpenCode:
    """One code, from its creation until its guess or its expiry."""

    def __init__(self, code: ShortCode, lifetime_s: float) -> None:
        self.code = code
        self.state = State.OPEN
        self.guesser = ""
        """The host from which the guess came."""
        self._until_s = trio.current_time() + lifetime_s
        self._exchange = KeyExchange(code, inviting=True)
        self._guessed = trio.Event()
        self._released = trio.Event()
        self._invite = ""

    async def wait(self) -> State:
        """Wait for the guess or the expiry, and return the final state."""
        with trio.move_on_at(self._until_s):
            await self._guessed.wait()
        if self.state is State.OPEN:
            self.state = State.EXPIRED
        return self.state

    def release(self, invite: str) -> None:
        """Send `invite` to the caller that guessed right."""
        self._invite = invite
        self._released.set()

    def close(self) -> None:
        """End the code, and dismiss a caller that still waits for its invite."""
        if self.state is State.OPEN:
            self.state = State.CANCELLED
        self._released.set()

    async def judge(self, guess: Guess, host: str) -> Answer:
        """Spend the code on `guess`, unless it has ended. A right guess waits for `release`."""
        # Several callers may hold the offer. Nothing is awaited between this check and the change
        # of the state, so only the first of their guesses is looked at.
        if self.state is not State.OPEN:
            return Answer(self.state)
        key = self._exchange.finish(guess.element)
        self.guesser = host
        self._guessed.set()
        if key is None or not hmac.compare_digest(key.proof, guess.proof):
            self.state = State.WRONG
            return Answer(State.WRONG)
        self.state = State.USED
        await self._released.wait()
        if not self._invite:
            return Answer(State.CANCELLED)
        return Answer(State.USED, key.encrypt(self._invite))

    @property
    def offer(self) -> Offer:
        return Offer(self.state, self._exchange.element if self.state is State.OPEN else b"")


class Offers:
    """The codes of one peer. Each belongs to a running command, which bounds their number."""

    def __init__(self) -> None:
        self._open: dict[int, OpenCode] = {}
        self._ended: deque[tuple[int, State]] = deque(maxlen=ENDED_MAX)

    @contextmanager
    def open(self, lifetime_s: float) -> Iterator[OpenCode]:
        """Offer a new code until the block ends. The block must await the code's `wait`."""
        while (code := ShortCode.generate()).number in self._open:
            pass
        open_code = self._open[code.number] = OpenCode(code, lifetime_s)
        try:
            yield open_code
        finally:
            open_code.close()
            del self._open[code.number]
            self._ended.append((code.number, open_code.state))

    async def serve(
        self, channel: PlainChannel, host: str, turn: Callable[[], Awaitable[None]]
    ) -> None:
        """Answer a caller at `host` after awaiting `turn`, and close the channel.

        Raises HandshakeError if the caller leaves, stalls or sends something malformed.
        """
        try:
            number = (await channel.receive(Request)).number
            await turn()
            if (open_code := self._open.get(number)) is None:
                await channel.send(Offer(dict(self._ended).get(number, State.UNKNOWN)))
                return
            await channel.send(offer := open_code.offer)
            if offer.state is State.OPEN:
                await channel.send(await open_code.judge(await channel.receive(Guess), host))
        finally:
            await channel.aclose()
