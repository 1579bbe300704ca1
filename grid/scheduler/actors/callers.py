"""Identifies the callers of actors, and tracks which actors wait for each other.

An actor is a stateful object in a worker of its own. Its *callers* are the script, tasks, and the
method calls of other actors. A caller may run again after a failure, and then repeats its calls.
Those must not take effect twice, so the leader looks each call up in the job's log, and sends the
recorded answer if there is one. The key is the caller's *identity* and the call's *position*, which
is its index among that caller's calls.

The identity must be the same in every run. A stage's index in the job is not, because a task that
runs again opens new stages. A caller is therefore identified by its *path*, the steps that lead to
it from the script or from a method call. For example, with H for the hash `step`:

    caller or stage                 path          identity
    the script                      (empty)       (empty)
    its stage 0                     0             S = H(empty, 0)
    task 3 of that stage            0, 3          S + 3
    the second stage of that task   0, 3, 1       T = H(S + 3, 1)
    task 7 of that stage            0, 3, 1, 7    T + 7

An `Origin` holds both forms. The identity stays short at any depth. The path is the sort key in
*volumes*, the blobs to which old calls are moved out of the log's table of calls. Callers that run
one after another are then neighbours there.

The file also has `Link`, the leader's state for one process that makes calls, and `Waits`, which
finds deadlocks among actors. `service.py` uses all three. This module does no I/O.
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
"""The reason for ending a worker whose attempt at a task has been replaced by another. Such a
worker doesn't run its task again, and isn't blamed.
"""


@dataclass(slots=True, eq=False)
class Link:
    """The leader's connection to one process on `peer`, and the state of that process's calls.

    `post` sends the process a message, and `end` kills it, if it is a worker. A worker runs one
    caller after another, and the fields about calls belong to the latest one.

    A call arrives in `queued`. Once the leader has taken it, its position is in `wanted` until the
    answer is sent. The answer comes from the actor or, for a repeated call, from `page`.
    """

    post: Callable[[wire.ToChild, bytes], None]
    peer: bytes
    end: Callable[[str], None] = lambda why: None
    caller: wire.Caller | None = None
    """The latest caller in this process, whose origin is `origin`."""
    origin: Origin = SCRIPT
    wanted: dict[int, wire.Parcel | None] = field(default_factory=dict)
    """Maps the position of each call that awaits its answer to that answer, or to None so far."""
    queued: deque[wire.ActorCalls] = field(default_factory=deque)
    """The calls that the leader has not taken yet, because it must first read a volume. The caller
    limits its unanswered calls, which bounds this queue.
    """
    page: dict[int, Made] = field(default_factory=dict)
    """The recorded calls that a rerun is repeating at present, by position. They are the part of
    `recorded` that has been decompressed.
    """
    recorded: Caller | None = None
    """The record of the caller's earlier calls, from the table of calls or from a volume."""
    ahead: int = 0
    """A restarted script is sent recorded answers before it asks for them (`wire.ActorAhead`). This
    is the position after the last such answer.
    """
    held: list[int] = field(default_factory=list)
    """The positions of answers that wait for the next `Actors.sweep`. They are held back while an
    actor needs a slot, so that the waiting task gives up its own.
    """
    spare: Range = (0, 0)
    """The positions of answers that the caller has read, and that the leader may drop if it must
    (see `wire.ActorCalls.spare`).
    """
    is_superseded: bool = False
    """True if a later attempt at the caller's task has made calls."""
    serves: bytes = b""
    """The identity of the actor that runs in this process, or b"" if none does."""


def step(identity: bytes, *path: object) -> bytes:
    """Hash `identity` and the further steps in `path` into the identity of a descendant."""
    return blake3(repr((identity, path)).encode()).digest(IDENTITY_BYTES)


def origin_of(ledger: Ledger, actors: Mapping[int, bytes], caller: wire.Caller) -> Origin:
    """Return the origin of `caller`, which is (stage index, task, number of the method call).

    Each actor runs as the only task of a stage, and `actors` maps those stages to the actors'
    identities. This function and `stage_origin` call each other to climb to the start of the path.
    Raises RefusedError if the job has no such stage.
    """
    index, task, call = caller
    # The script belongs to no stage.
    if index < 0:
        return SCRIPT
    if index in actors:
        # The caller is a method. Adding 1 gives the constructor, whose `call` is -1, the number 0.
        path = ACTOR_PATH + actors[index] + _number(call + 1)
        return Origin(step(actors[index], "call", call), owner=actors[index], call=call, path=path)
    # The caller is an ordinary task. It inherits from its stage where the path began: at one of the
    # script's stages (`root`), or at a method call (`call`) of an actor (`owner`).
    stage = ledger.stage(index)
    parent = stage_origin(ledger, actors, stage)
    identity = parent.identity + _number(task)
    path = parent.path + _number(task)
    return Origin(identity, parent.root, parent.owner, parent.call, index, path)


def stage_origin(ledger: Ledger, actors: Mapping[int, bytes], stage: StageState) -> Origin:
    """Return the origin of a stage. Its identity and path are the prefixes of its tasks'."""
    # The opener is the caller that opened the stage. `call` is its method call, or -1 if it is no
    # method, and `position` is the number of stages that it had opened before. `stage.parent` is
    # the opener's (stage, task), or None for the script.
    call, position = stage.place
    opener = origin_of(ledger, actors, (*(stage.parent or (-1, -1)), call))
    root = stage.index if stage.parent is None else opener.root
    path = opener.path + _number(position)
    return Origin(step(opener.identity, position), root, opener.owner, opener.call, path=path)


def _number(number: int) -> bytes:
    """Encode one step of a path, big-endian and in `TASK_BYTES`, so that paths sort by number."""
    return (number % (1 << 8 * TASK_BYTES)).to_bytes(TASK_BYTES)


class Waits:
    """The wait-for graph of a job's actors, in which a cycle would be a deadlock.

    For each actor, it counts the unanswered calls that its running method has made to each other
    actor. The calls of the tasks that the method has started count too.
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
