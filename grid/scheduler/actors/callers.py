"""Identifies the callers of actors, and tracks which actors wait for each other.

A call takes effect once because a caller that runs again is recognised. The job's stage numbers
can't serve for that, since a task that runs again opens new stages. A caller's identity is instead
the hash of its path from the script: "task 7 of the second stage of task 3 of the script's first
stage". A path may also start at an actor: "call 41 of this actor". A caller's *origin* holds its
identity and its path. A call's *position* is its index among its caller's calls.

Volumes, the blobs that hold old calls, sort callers by the path itself (`Origin.path`), which is
written as a series of numbers of `TASK_BYTES` each. Callers that run one after another are then
neighbours. This module does no I/O.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from blake3 import blake3

from grid.ipc import wire
from grid.ipc.ranges import Range
from grid.replication.state.actors import SCRIPT, TASK_BYTES, Caller, Made
from grid.replication.state.events import Origin

if TYPE_CHECKING:
    from grid.scheduler.ledger import Ledger, StageState

IDENTITY_BYTES: Final = 12
"""The length of a hashed path. A billion callers have a collision in one of 10^11 jobs."""
ACTOR_PATH: Final = b"actor:"
"""Paths that start at an actor begin with this and the actor's identity. They sort last."""
GIVEN_BACK: Final = "given back"
"""A worker that is ended for this reason doesn't run its task again, and isn't blamed."""


@dataclass(slots=True, eq=False)
class Link:
    """The leader's connection to one process. `end` kills the process, if it is a worker."""

    post: Callable[[wire.ToChild, bytes], None]
    peer: bytes
    end: Callable[[str], None] = lambda why: None
    caller: wire.Caller | None = None
    """The latest caller in this process, whose origin is `origin`."""
    origin: Origin = SCRIPT
    wanted: dict[int, wire.Parcel | None] = field(default_factory=dict)
    """The caller's calls whose answers have not been sent, by position, with any known answer."""
    queued: deque[wire.ActorCalls] = field(default_factory=deque)
    """The calls that wait for a read from a volume. The caller limits its unanswered calls."""
    page: dict[int, Made] = field(default_factory=dict)
    recorded: Caller | None = None
    """`page` has the calls that a rerun is repeating at present. They come from `recorded`, which
    is in the table or in a volume.
    """
    ahead: int = 0
    """The position after the last answer that was sent in a `wire.ActorAhead`."""
    held: list[int] = field(default_factory=list)
    """The positions of the answers that are held back until the next `Actors.sweep`."""
    spare: Range = (0, 0)
    """The positions of answers that the caller has read and can spare (`wire.ActorCalls.spare`)."""
    is_superseded: bool = False
    """True if a later attempt at the caller's task has made calls."""
    serves: bytes = b""
    """The actor whose worker this process is, if any."""


def step(identity: bytes, *path: object) -> bytes:
    """Hash `identity` and the further steps in `path` into the identity of a descendant."""
    return blake3(repr((identity, path)).encode()).digest(IDENTITY_BYTES)


def origin_of(ledger: Ledger, actors: Mapping[int, bytes], caller: wire.Caller) -> Origin:
    """Return the origin of a `wire.Caller`. `actors` has the actor of each stage that runs one.

    Raises RefusedError if the job has no such stage.
    """
    index, task, call = caller
    if index < 0:
        return SCRIPT
    if index in actors:
        # The caller is a method. Adding 1 gives the constructor, whose `call` is -1, the number 0.
        path = ACTOR_PATH + actors[index] + _number(call + 1)
        return Origin(step(actors[index], "call", call), owner=actors[index], call=call, path=path)
    stage = ledger.stage(index)
    parent = stage_origin(ledger, actors, stage)
    identity = parent.identity + _number(task)
    path = parent.path + _number(task)
    return Origin(identity, parent.root, parent.owner, parent.call, index, path)


def stage_origin(ledger: Ledger, actors: Mapping[int, bytes], stage: StageState) -> Origin:
    """Return the origin of a stage, with whose identity those of its tasks begin."""
    # `place` has the method call that opened the stage (or -1), and the opener's count of stages.
    call, position = stage.place
    opener = origin_of(ledger, actors, (*(stage.parent or (-1, -1)), call))
    root = stage.index if stage.parent is None else opener.root
    path = opener.path + _number(position)
    return Origin(step(opener.identity, position), root, opener.owner, opener.call, path=path)


def _number(number: int) -> bytes:
    """Encode one step of a path, big-endian and in `TASK_BYTES`, so that paths sort by number."""
    return (number % (1 << 8 * TASK_BYTES)).to_bytes(TASK_BYTES)


class Waits:
    """Counts the unanswered calls that each actor's running method has made to other actors.

    The calls of the tasks that the method has started count too.
    """

    def __init__(self) -> None:
        self._calls: dict[bytes, Counter[bytes]] = {}

    def add(self, owner: bytes, actor: bytes, count: int) -> None:
        """Note that `owner` waits for `count` more calls to `actor`. `count` may be negative."""
        calls = self._calls.setdefault(owner, Counter())
        calls[actor] += count
        if calls[actor] <= 0:
            del calls[actor]

    def path(self, start: bytes, end: bytes) -> list[bytes]:
        """Return actors from `start` to `end`, of which each waits for the next, or []."""
        paths = [[start]]
        seen = {start}
        while paths:
            path = paths.pop()
            if path[-1] == end:
                return path
            for actor in self._calls.get(path[-1], ()):
                if actor not in seen:
                    seen.add(actor)
                    paths.append([*path, actor])
        return []
