"""Sends a request to another peer, and asks several peers at once."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, TypeVar

import trio

from grid.protocol.codec import CodecError
from grid.protocol.messages import Message, decode, encode
from grid.transport.errors import TransportError

if TYPE_CHECKING:
    from dht.core.identity import PeerId
    from grid.transport.mesh import Mesh

T = TypeVar("T")
M = TypeVar("M", bound=Message)


async def request(mesh: Mesh, peer: PeerId, message: Message, timeout_s: float) -> Message:
    """Return a peer's answer. Raises TransportError, CodecError or trio.TooSlowError."""
    return decode(await mesh.request(peer, encode(message), timeout_s))


async def try_request(
    mesh: Mesh, peer: PeerId, message: Message, timeout_s: float, expected: type[M]
) -> M | None:
    """Return a peer's answer, or None if the request fails or the answer has another type."""
    try:
        answer = await request(mesh, peer, message, timeout_s)
    except (TransportError, CodecError, trio.TooSlowError):
        return None
    return answer if isinstance(answer, expected) else None


async def for_each(
    function: Callable[[T], Awaitable[object]], items: Iterable[T], timeout_s: float = math.inf
) -> None:
    """Call `function` with all items at once. Calls still running after `timeout_s` are cancelled.

    An exception in one call cancels the others, and is raised in an exception group.
    """
    with trio.move_on_after(timeout_s):
        async with trio.open_nursery() as nursery:
            for item in items:
                nursery.start_soon(function, item)
