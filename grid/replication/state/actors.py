"""The calls that a job's actors have received, and their answers, as the job's log records them.

An actor is an object in a worker of its own (see docs/design/actors.md). The table has two views of
its calls, which are dropped at different times:

- Each actor has the list of its calls since its last snapshot, from which it can be rebuilt.
- Each caller has the answers that it got, which it gets again if it runs again. A caller is the
  script, a task, or one call of an actor's method.

Every replica applies the committed events to an `ActorTable`. The leader also keeps a copy, to
which it applies each event at once. Invalid events are ignored. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, TypeAlias

import msgspec

from grid import msgpack
from grid.ipc.ranges import RangeSet
from grid.ipc.wire import Parcel
from grid.protocol import codec
from grid.replication.state.events import (
    ActorAnswered,
    ActorCalled,
    ActorCreated,
    ActorDied,
    ActorEvent,
    ActorSaved,
    Origin,
)

SCRIPT: Final = Origin(b"")
RECORD_BYTES: Final = 40
"""The size of a record in a snapshot, at most, apart from the parcels in it."""

Key: TypeAlias = tuple[bytes, int]
"""A caller's identity, and the position of a call among that caller's calls."""
NextTurn: TypeAlias = Callable[[int], int]


class Made(msgspec.Struct, array_like=True, gc=False):
    """A call, as its caller sees it."""

    digest: bytes
    answer: Parcel | None = None
    turn: int = -1
    """The answer's position among all results that the script received, or -1 for a task."""


class Caller(msgspec.Struct, array_like=True, gc=False):
    """The calls of one caller, by position."""

    origin: Origin
    calls: dict[int, Made]


class Received(msgspec.Struct, array_like=True, gc=False):
    """A call, as its actor sees it. `owner` is that of the caller's `Origin`."""

    caller: bytes
    position: int
    owner: bytes
    arguments: Parcel
    answer: Parcel | None = None


class Actor(msgspec.Struct, array_like=True):
    """One actor. Its calls are numbered from 0, and `calls` starts with number `base`."""

    created: ActorCreated
    calls: list[Received]
    base: int = 0
    answered: int = 0
    snapshot: Parcel | None = None
    """The object as it was before call `base`, or None if it is made by its constructor."""
    failure: Parcel | None = None
    """The answer to all further calls, if the actor has failed for good."""

    @property
    def end(self) -> int:
        """The number that the next call will get."""
        return self.base + len(self.calls)

    @property
    def unanswered(self) -> list[Received]:
        """The calls that wait for their answers, in order."""
        return self.calls[self.answered - self.base :]


class ActorTable(msgspec.Struct, array_like=True):
    """The actors of one job and their callers, by identity."""

    actors: dict[bytes, Actor] = {}
    callers: dict[bytes, Caller] = {}
    size: int = 0
    """An estimate of the table's size in a snapshot, in bytes."""

    def pack(self) -> bytes:
        """Return the table's bytes. They are the same after the same events."""
        return _encoder.encode(self)

    @staticmethod
    def unpack(data: bytes) -> ActorTable:
        """Return the table that `pack` has encoded. Raises ValueError if the bytes are invalid."""
        table = _decoder.decode(data)
        for actor in table.actors.values():
            if not 0 <= actor.base <= actor.answered <= actor.end:
                raise ValueError(
                    f"an actor has answered {actor.answered} of [{actor.base}, {actor.end})"
                )
        return table

    def apply(self, event: ActorEvent, next_turn: NextTurn = lambda count: -1) -> list[Key]:
        """Apply an event, and return the calls that it has answered.

        `next_turn(1)` numbers each answer to the script.
        """
        actor = self.actors.get(event.actor)
        answers: list[tuple[bytes, int, Parcel]] = []
        if isinstance(event, ActorCreated):
            if actor is None:
                self.actors[event.actor] = Actor(event, [])
                self.size += _created_bytes(event)
        elif actor is None:
            pass
        elif isinstance(event, ActorCalled):
            answers = self._called(actor, event)
        elif isinstance(event, ActorAnswered):
            answers = self._answered(actor, event)
        elif isinstance(event, ActorSaved):
            if actor.base < event.count <= actor.answered:
                self._forget(actor, event.count, event.snapshot)
        else:
            answers = self._died(actor, event)
        for identity, position, answer in answers:
            caller = self.callers.get(identity)
            if caller is not None and (made := caller.calls.get(position)) is not None:
                made.answer, made.turn = answer, -1 if identity else next_turn(1)
                self.size += size_of(answer)
        return [(identity, position) for identity, position, _ in answers]

    def _called(self, actor: Actor, event: ActorCalled) -> list[tuple[bytes, int, Parcel]]:
        identity, owner = event.origin.identity, event.origin.owner
        caller = self.callers.get(identity)
        if caller is None:
            caller = self.callers[identity] = Caller(event.origin, {})
            self.size += 2 * RECORD_BYTES
        refusal, refused = event.refusal or actor.failure, []
        for position, (digest, arguments) in enumerate(event.calls, event.first):
            caller.calls[position] = Made(digest)
            self.size += RECORD_BYTES
            if refusal is not None:
                refused.append((identity, position, refusal))
            else:
                actor.calls.append(Received(identity, position, owner, arguments))
                self.size += RECORD_BYTES + size_of(arguments)
        return refused

    def _answered(self, actor: Actor, event: ActorAnswered) -> list[tuple[bytes, int, Parcel]]:
        if event.first != actor.answered:
            return []
        at, answers = actor.answered - actor.base, []
        calls = actor.calls[at : at + len(event.answers)]
        for call, answer in zip(calls, event.answers, strict=False):
            call.answer = answer
            self.size += size_of(answer)
            answers.append((call.caller, call.position, answer))
        actor.answered += len(calls)
        if actor.created.stateless:
            self._forget(actor, actor.answered, None)
        return answers

    def _died(self, actor: Actor, event: ActorDied) -> list[tuple[bytes, int, Parcel]]:
        answers = [(call.caller, call.position, event.failure) for call in actor.unanswered]
        actor.failure, actor.answered = event.failure, actor.end
        self._forget(actor, actor.end, None)
        return answers

    def _forget(self, actor: Actor, count: int, snapshot: Parcel | None) -> None:
        """Replace the actor's calls before number `count` with a snapshot."""
        self.size -= sum(map(_received_bytes, actor.calls[: count - actor.base]))
        self.size += size_of(snapshot) - size_of(actor.snapshot)
        del actor.calls[: count - actor.base]
        actor.base, actor.snapshot = count, snapshot

    def checkpointed(self, stages: RangeSet, calls: tuple[int, int]) -> None:
        """Drop the answers that nobody will ask for again after a checkpoint of the script.

        The script keeps only these `stages`, and will not repeat its calls in the range `calls`.
        """
        for identity, caller in list(self.callers.items()):
            origin, owner = caller.origin, self.actors.get(caller.origin.owner)
            if not identity:
                over = [position for position in caller.calls if calls[0] <= position < calls[1]]
            elif _may_run_again(origin, owner) if owner is not None else origin.root in stages:
                continue
            else:
                over = list(caller.calls)
                del self.callers[identity]
                self.size -= 2 * RECORD_BYTES
            for position in over:
                self.size -= RECORD_BYTES + size_of(caller.calls.pop(position).answer)

    def blobs(self) -> Iterator[tuple[bytes, int]]:
        """Yield the hash and the size of each blob that the table needs, possibly repeatedly."""
        for actor in self.actors.values():
            yield from actor.created.blobs
            yield from actor.snapshot.blobs if actor.snapshot is not None else ()
            for call in actor.calls:
                yield from call.arguments.blobs
                yield from call.answer.blobs if call.answer is not None else ()
        for caller in self.callers.values():
            for made in caller.calls.values():
                yield from made.answer.blobs if made.answer is not None else ()


_encoder: Final = msgpack.Encoder()
_decoder: Final[msgpack.Decoder[ActorTable]] = msgpack.Decoder(ActorTable)


def size_of(parcel: Parcel | None) -> int:
    """Return roughly the number of bytes that a parcel takes in a message or in the log."""
    if parcel is None:
        return 0
    if not parcel.blobs and not parcel.error:
        return len(parcel.data) + len(parcel.printed)
    return len(codec.encode(parcel))


def _may_run_again(origin: Origin, owner: Actor) -> bool:
    """Return whether a rebuild of `owner` would repeat the method call that `origin` belongs to."""
    return origin.call >= owner.base or (origin.call < 0 and owner.snapshot is None)


def _created_bytes(event: ActorCreated) -> int:
    return len(codec.encode(event))


def _received_bytes(call: Received) -> int:
    return RECORD_BYTES + size_of(call.arguments) + size_of(call.answer)
