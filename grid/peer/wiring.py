"""The tables in which the parts of a peer declare what they handle and what they run.

A *part* is any object with a method `declare`, such as this one:

    def declare(self, wiring: Wiring) -> None:
        wiring.message(Evidence, self.hear)
        wiring.command("findings", self.list_findings)
        wiring.on_up.append(self.up)
        wiring.task(self.run)

- Each type of message and each command has exactly one handler. A second one is an error.
- Listeners are called, and tasks are started, in the order in which they were declared.
- Declaring starts nothing. No handler is called before all parts have made their declarations.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, TypeVar

if TYPE_CHECKING:
    from dht.core.identity import PeerId
    from dht.supervision import Supervisor
    from grid.peer.control import Handler
    from grid.protocol.messages import Message
    from grid.transport.hello import Hello
    from grid.transport.streams import Stream

M = TypeVar("M", bound="Message")
MessageHandler: TypeAlias = "Callable[..., Any]"
"""A plain or async function of the sender and the message. For a request, it returns the answer."""


class Part(Protocol):
    """A component of the peer that handles messages or commands, or works in the background."""

    def declare(self, wiring: Wiring) -> None:
        """Enter this part's handlers, listeners and background tasks into `wiring`."""


class Wiring:
    """The declarations of all parts of one peer."""

    def __init__(self) -> None:
        self.messages: dict[type, MessageHandler] = {}
        self.requests: dict[type, MessageHandler] = {}
        self.streams: dict[type, MessageHandler] = {}
        self.commands: dict[str, Handler] = {}
        self.on_up: list[Callable[[PeerId, Hello], object]] = []
        """The listeners for a new connection."""
        self.on_down: list[Callable[[PeerId], object]] = []
        """The listeners for the end of a connection."""
        self.on_lost: list[Callable[[PeerId], object]] = []
        """The listeners for a peer that may have missed messages, because it has stopped accepting
        them or its connection has ended. In the second case they are called after `on_down`.
        """
        self.on_policy: list[Callable[[], object]] = []
        """The listeners for a change of whose jobs this peer runs."""
        self._tasks: list[tuple[Callable[[], Awaitable[object]], bool]] = []

    def message(self, kind: type[M], handler: Callable[[PeerId, M], object]) -> None:
        """Declare the handler of a one-way message. It may be a coroutine function."""
        _enter(self.messages, kind, handler)

    def request(
        self, kind: type[M], handler: Callable[[PeerId, M], Message | Awaitable[Message]]
    ) -> None:
        """Declare the handler of a message that expects an answer. It returns that answer."""
        _enter(self.requests, kind, handler)

    def stream(
        self, kind: type[M], handler: Callable[[PeerId, M, Stream], Awaitable[None]]
    ) -> None:
        """Declare the handler of a message that opens a stream. It serves the stream to its end."""
        _enter(self.streams, kind, handler)

    def command(self, name: str, handler: Handler) -> None:
        """Declare the handler of a request from this machine's user."""
        _enter(self.commands, name, handler)

    def methods(self, *handlers: Handler) -> None:
        """Declare commands that are named after their handlers."""
        for handler in handlers:
            self.command(handler.__name__, handler)

    def task(self, function: Callable[[], Awaitable[object]], *, restart: bool = True) -> None:
        """Declare a background task. With `restart`, it starts again after an exception."""
        self._tasks.append((function, restart))

    def start(self, supervisor: Supervisor) -> None:
        """Start the declared background tasks."""
        for function, restart in self._tasks:
            (supervisor.keep if restart else supervisor.start_soon)(function)

    def lost(self, peer: PeerId) -> None:
        """Call the listeners in `on_lost`."""
        for listener in self.on_lost:
            listener(peer)

    def policy_changed(self) -> None:
        """Call the listeners in `on_policy`."""
        for listener in self.on_policy:
            listener()


def _enter(table: dict[Any, Any], key: object, handler: object) -> None:
    if key in table:
        raise ValueError(f"{key!r} is declared twice: by {table[key]!r} and by {handler!r}")
    table[key] = handler
