"""The calls that a job's actors have received, and their answers, as the job's log records them.

An actor is an object in a worker of its own (see docs/design/actors.md). A *caller* is whoever
calls its methods: the script, a task, or one call of an actor's method. Either side may be lost and
run again, so `ActorTable` records each call twice:

- The `Actor` has the calls that it has `Received` since its last snapshot. If its worker is lost,
  the actor is *rebuilt*: it starts from the snapshot, and repeats those calls.
- The `Caller` has the calls that it has `Made`, with their answers. If the caller runs again, it
  gets the same answers, and the actor doesn't execute the calls a second time.

A call thus has two indexes. Its *number* counts the calls that its actor has received, and its
*position* counts the calls that its caller has made to all actors. If the only caller calls the
actors A, B and A:

    call      position   number
    A.add()   0          0 of A
    B.add()   1          0 of B
    A.get()   2          1 of A

An answer to the script also has a *turn*, its place in the order in which the script received all
its results. A restarted script gets them in the same order. Arguments, answers and snapshots are
stored as *parcels*: pickled values with a list of the blobs that they need.

A job may make millions of calls, and most of this module keeps the table small:

1. A caller's answered calls are compressed in batches (`Run`).
2. A snapshot of an actor replaces the calls that the actor has received so far.
3. The leader moves old calls into immutable blobs called *volumes*. The table keeps only a summary
   of each (`Volume`; see `grid.scheduler.actors.volume_store`).
4. Answers are dropped once their caller will never ask for them again (see `Caller`).

Every replica applies the committed events to an `ActorTable`. The leader also keeps a copy, to
which it applies each event at once. Invalid events are ignored. This module does no I/O.
"""

from __future__ import annotations

import bisect
import itertools
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Final, TypeAlias

import msgspec

from grid import msgpack
from grid.ipc.ranges import Range, RangeSet
from grid.ipc.wire import STORED_PARCEL, Parcel
from grid.protocol import codec, limits
from grid.protocol.codec import BlobSizes, SizedBlob
from grid.replication.state.events import (
    ActorAnswered,
    ActorCalled,
    ActorCreated,
    ActorDied,
    ActorEvent,
    ActorsArchived,
    ActorSaved,
    ActorsTrimmed,
    Origin,
    VolumeKey,
)

SCRIPT: Final = Origin(b"")
"""The script as a caller. An `Origin` says who a caller is, and the script's identity is empty."""
RECORD_BYTES: Final = 40
"""The most bytes that one call takes in the encoded table, apart from its parcels."""
RUN_CALLS: Final = 1024
"""A caller's answered calls are compressed in runs of this many, at about 10 bytes a small call."""
TASK_BYTES: Final = 6
"""A task's identity is that of its stage, followed by its number in this many bytes."""

Answer: TypeAlias = tuple[bytes, int, Parcel]
"""A caller's identity, the position of a call among that caller's calls, and the call's answer."""
NextTurn: TypeAlias = Callable[[int], int]
"""Reserves this many turns (see `Made.turn`), and returns the first."""


class Made(msgspec.Struct, array_like=True, gc=False):
    """A call, as its caller sees it. `digest` is a hash of the actor, method and arguments."""

    digest: bytes
    answer: Parcel | None = None
    turn: int = -1
    """The answer's turn, or -1 if there is no answer yet or the caller is not the script."""


class Run(msgspec.Struct, array_like=True, gc=False):
    """Answered calls of one caller, compressed. Their positions lie in [lo, hi)."""

    lo: int
    hi: int
    data: bytes
    blobs: list[SizedBlob]
    """The blobs that the answers refer to, which can thus be listed without decompressing."""
    stored_bytes: int
    """The total size of the blobs that hold large answers (see `own_blobs`)."""

    @staticmethod
    def of(calls: dict[int, Made]) -> Run:
        """Compress `calls`, which must not be empty."""
        answers = [call.answer for call in calls.values() if call.answer and call.answer.blobs]
        blobs = [blob for answer in answers for blob in answer.blobs]
        data = zlib.compress(_encoder.encode(calls), 1)
        return Run(min(calls), max(calls) + 1, data, blobs, stored_bytes(answers))

    def calls(self) -> dict[int, Made]:
        """Decompress the calls, and return them by position."""
        return _run_decoder.decode(zlib.decompress(self.data))


class Caller(msgspec.Struct, array_like=True, gc=False):
    """The calls of one caller, by position. The earlier ones are in `runs`, the rest in `calls`.

    `origin` says who the caller is, and so for how long its answers are needed:

    - The script has an empty `identity`. After `grid.checkpoint`, a restarted script skips the
      finished part of its loop, so the calls of that part are dropped.
    - A task that descends from one of the script's stages has that stage as its `root`. It is
      dropped when a checkpoint drops the stage.
    - A method of an actor, or a task that descends from it, has that actor as its `owner` and the
      number of the method's call as `call`. It is dropped once a snapshot covers that call.
    """

    origin: Origin
    calls: dict[int, Made]
    runs: tuple[Run, ...] = ()
    end: int = 0
    """The position after the last call that a rerun must repeat, even if its answer was dropped."""
    reached: dict[tuple[bytes, int], int] | None = None
    """In the leader's own table, how far the caller has got in each (peer, stage) that ran it."""

    def page(self, position: int) -> dict[int, Made]:
        """Return the run, or else the uncompressed calls, in which to look up `position`."""
        if not self.runs or position >= self.runs[-1].hi:
            return self.calls
        run = self.runs[bisect.bisect_right(self.runs, position, key=lambda run: run.hi)]
        return run.calls()

    def items(self) -> Iterator[tuple[int, Made]]:
        """Yield all calls with their positions, in order."""
        for run in self.runs:
            yield from run.calls().items()
        yield from self.calls.items()

    def turns(self) -> Iterator[tuple[int, int, int]]:
        """Yield (lo, hi, turn) for each range of calls whose answers have consecutive turns."""
        # The range so far is [lo, hi). A call extends it if both its position and turn come next.
        lo = hi = first_turn = 0
        for position, call in self.items():
            if call.turn < 0:
                continue
            if (position, call.turn) != (hi, first_turn + hi - lo):
                if lo < hi:
                    yield lo, hi, first_turn
                lo = position
                first_turn = call.turn
            hi = position + 1
        if lo < hi:
            yield lo, hi, first_turn

    @property
    def size(self) -> int:
        """The number of bytes that the calls take in the table."""
        call_sizes = (RECORD_BYTES + size_of(call.answer) for call in self.calls.values())
        return sum(map(_run_bytes, self.runs)) + sum(call_sizes)

    def blobs(self, lo: int, hi: int) -> Iterator[SizedBlob]:
        """Yield the blobs of the answers [lo, hi). A run counts whole if it overlaps the range."""
        for run in self.runs:
            yield from run.blobs if run.lo < hi and lo < run.hi else ()
        for position, call in self.calls.items():
            yield from call.answer.blobs if call.answer is not None and lo <= position < hi else ()

    def compress(self) -> int:
        """Move the oldest calls into runs, if enough are answered. Return the bytes saved."""
        saved_bytes = 0
        # A run needs answers to all of the first `RUN_CALLS` calls. Calls are mostly answered in
        # order, so testing only the last of them usually shows that it is too early.
        while len(self.calls) >= RUN_CALLS and (
            next(itertools.islice(self.calls.values(), RUN_CALLS - 1, None)).answer is not None
        ):
            items = iter(self.calls.items())
            head = list(itertools.islice(items, RUN_CALLS))
            if any(call.answer is None for _, call in head):
                break
            oldest_calls = dict(head)
            self.calls = dict(items)
            self.runs += (Run.of(oldest_calls),)
            saved_bytes += sum(
                RECORD_BYTES + size_of(call.answer) for call in oldest_calls.values()
            )
            saved_bytes -= _run_bytes(self.runs[-1])
        return saved_bytes

    def drop(self, lo: int, hi: int) -> int:
        """Drop the calls [lo, hi), and return the bytes saved."""

        def others(calls: dict[int, Made]) -> dict[int, Made]:
            return {position: call for position, call in calls.items() if not lo <= position < hi}

        old_size = self.size
        # A run outside [lo, hi) stays, and one inside goes. One that straddles an end of the range
        # is compressed again with its remaining calls.
        runs = []
        for run in self.runs:
            if run.hi <= lo or hi <= run.lo:
                runs.append(run)
            elif (run.lo < lo or hi < run.hi) and (kept_calls := others(run.calls())):
                runs.append(Run.of(kept_calls))
        self.runs, self.calls = tuple(runs), others(self.calls)
        return old_size - self.size


class Received(msgspec.Struct, array_like=True, gc=False):
    """A call, as its actor sees it. `caller` and `position` locate it in the caller's view.

    `owner` is the actor whose method has caused the call, or b"" if none has.
    """

    caller: bytes
    position: int
    owner: bytes
    arguments: Parcel
    answer: Parcel | None = None

    @property
    def blobs(self) -> tuple[SizedBlob, ...]:
        """The blobs of the call's arguments and of its answer."""
        return self.arguments.blobs + (self.answer.blobs if self.answer is not None else ())


class Actor(msgspec.Struct, array_like=True):
    """One actor. Its calls are numbered from 0, and are divided like this:

    [0, start)          are covered by `snapshot`
    [start, base)       are in volumes
    [base, answered)    are in `calls`, with their answers
    [answered, end)     are in `calls`, and wait for their answers
    """

    created: ActorCreated
    calls: list[Received]
    base: int = 0
    answered: int = 0
    snapshot: Parcel | None = None
    """The object as it was before call `start`, or None if it is made by its constructor."""
    failure: Parcel | None = None
    """The answer to all further calls, if the actor has failed for good."""
    archived: int = 0
    """The number of calls between the snapshot and `base`, which are in volumes."""

    @property
    def start(self) -> int:
        """The number of the first call that a rebuild repeats."""
        return self.base - self.archived

    def repeats(self, call: int) -> bool:
        """Return whether a rebuild would repeat this call. The constructor's number is -1."""
        return call >= self.start or (call < 0 and self.snapshot is None)

    @property
    def end(self) -> int:
        """The number that the next call will get."""
        return self.base + len(self.calls)

    @property
    def unanswered(self) -> list[Received]:
        """The calls that wait for their answers, in order."""
        return self.calls[self.answered - self.base :]


class Volume(msgspec.Struct, array_like=True, gc=False):
    """The summary of one volume: which calls it holds, and for how long they are needed.

    `size` is that of the volume's blob. The volume is obsolete once nobody needs the calls that
    `script`, `roots` and `owners` describe.
    """

    size: int
    spans: tuple[tuple[VolumeKey, VolumeKey], ...]
    """Ranges of (caller's path, position) that together contain the callers' calls in it."""
    first_turn: tuple[int, int] | None
    """The lowest turn among the script's answers in it, and the position of that call."""
    blobs: BlobSizes = {}
    """The sizes of the blobs that the volume's calls refer to."""
    stored_bytes: int = 0
    """This field is unused, and only keeps the positions of the others."""
    script: Range | None = None
    """A range that contains the positions of the script's calls in the volume."""
    roots: Range | None = None
    """A range that contains the script's stages from which the calling tasks descend."""
    owners: dict[bytes, int] = {}
    """Maps each actor whose rebuild needs the volume to the number of the last call that needs it.
    """
    arguments: tuple[bytes, ...] = ()
    """The blobs that hold large arguments of its `Received` calls. Nothing else refers to them."""

    def take(self, caller: Caller, lo: int, hi: int) -> None:
        """Add a caller's calls [lo, hi) to the summary. `Caller` explains the parts of `origin`."""
        origin = caller.origin
        self.blobs.update(caller.blobs(lo, hi))
        # The caller belongs to an actor's method, or else is a task, or else is the script.
        if origin.owner:
            self.owners[origin.owner] = max(origin.call, self.owners.get(origin.owner, -1))
        elif origin.identity:
            self.roots = _hull(self.roots, origin.root, origin.root + 1)
        else:
            self.script = _hull(self.script, lo, hi)


class ActorTable(msgspec.Struct, array_like=True):
    """The actors of one job and their callers, by identity."""

    actors: dict[bytes, Actor] = {}
    callers: dict[bytes, Caller] = {}
    trimmed: dict[bytes, tuple[int, list[Range]]] = {}
    """The tasks whose answers were dropped for lack of room, as stage identity -> (`Origin.root`,
    ranges of task numbers). This is empty unless the log is from 0.8.0, which dropped such answers.
    """
    size: int = 0
    """An estimate of the encoded table's bytes, without `volumes`. Each change adjusts it."""
    volumes: dict[bytes, Volume] = {}
    """The volumes by their blobs' hashes, oldest first."""

    def pack(self) -> bytes:
        """Return the table's bytes."""
        return _encoder.encode(self)

    @staticmethod
    def unpack(data: bytes) -> ActorTable:
        """Return the table that `pack` has encoded. Raises ValueError if the bytes are invalid."""
        table = _decoder.decode(data)
        for actor in table.actors.values():
            if not 0 <= actor.start <= actor.base <= actor.answered <= actor.end:
                raise ValueError(
                    f"an actor has answered {actor.answered} of [{actor.base}, {actor.end})"
                )
        return table

    def apply(self, event: ActorEvent, next_turn: NextTurn = lambda count: -1) -> list[Answer]:
        """Apply an event, and return the calls that it has answered.

        `next_turn(1)` numbers each answer to the script.
        """
        if isinstance(event, ActorsTrimmed):
            self._trim(event)
            return []
        if isinstance(event, ActorsArchived):
            self._move_to_volume(event)
            return []
        # First update the actor's view, and collect the calls that the event answers.
        actor = self.actors.get(event.actor)
        answers: list[Answer] = []
        if isinstance(event, ActorCreated):
            if actor is None:
                self.actors[event.actor] = Actor(event, [])
                self.size += len(codec.encode(event))
        elif actor is None:
            pass  # The event names an unknown actor, and is ignored.
        elif isinstance(event, ActorCalled):
            answers = self._called(actor, event)
        elif isinstance(event, ActorAnswered):
            answers = self._answered(actor, event)
        elif isinstance(event, ActorSaved):
            # A snapshot must be newer than the last one, cover all calls that are in volumes, and
            # cover no unanswered call.
            if max(actor.start + 1, actor.base) <= event.count <= actor.answered:
                self._replace_with_snapshot(actor, event.count, event.snapshot)
        else:
            answers = self._died(actor, event)
        # Then copy each answer into its caller's view, unless the call was dropped from there.
        for identity, position, answer in answers:
            caller = self.callers.get(identity)
            if caller is not None and (call := caller.calls.get(position)) is not None:
                # Only the script, whose identity is empty, gets turns.
                call.answer, call.turn = answer, -1 if identity else next_turn(1)
                self.size += size_of(answer)
        for identity in dict.fromkeys(identity for identity, _, _ in answers):
            if (caller := self.callers.get(identity)) is not None:
                self.size -= caller.compress()
        return answers

    def _called(self, actor: Actor, event: ActorCalled) -> list[Answer]:
        """Add calls to their caller and their actor. Return the answers of any that are refused."""
        identity = event.origin.identity
        owner = event.origin.owner
        caller = self.callers.get(identity)
        if caller is None:
            caller = self.callers[identity] = Caller(event.origin, {})
            self.size += 2 * RECORD_BYTES
        elif not caller.origin.path:
            # `path` is the key under which a volume stores the caller's calls. A log from 0.8.0
            # has the caller without it.
            caller.origin = event.origin
        caller.end = max(caller.end, event.first + len(event.calls))
        # A refused call never reaches the actor. Its answer is the reason, or the actor's failure.
        refusal = event.refusal or actor.failure
        refused = []
        for position, (digest, arguments) in enumerate(event.calls, event.first):
            caller.calls[position] = Made(digest)
            self.size += RECORD_BYTES
            if refusal is not None:
                refused.append((identity, position, refusal))
            else:
                actor.calls.append(Received(identity, position, owner, arguments))
                self.size += RECORD_BYTES + size_of(arguments)
        return refused

    def _answered(self, actor: Actor, event: ActorAnswered) -> list[Answer]:
        """Store the answers to the actor's oldest unanswered calls, and return them."""
        # An actor answers in order, so an event that starts elsewhere is outdated or invalid.
        if event.first != actor.answered:
            return []
        offset = actor.answered - actor.base
        answers = []
        calls = actor.calls[offset : offset + len(event.answers)]
        for call, answer in zip(calls, event.answers, strict=False):
            call.answer = answer
            self.size += size_of(answer)
            answers.append((call.caller, call.position, answer))
        actor.answered += len(calls)
        # A stateless actor is rebuilt by its constructor alone, so no answered call is kept for it.
        if actor.created.stateless:
            self._replace_with_snapshot(actor, actor.answered, None)
        return answers

    def _died(self, actor: Actor, event: ActorDied) -> list[Answer]:
        """Answer the open calls with the failure, and drop all that a rebuild would have needed."""
        answers = [(call.caller, call.position, event.failure) for call in actor.unanswered]
        actor.failure, actor.answered = event.failure, actor.end
        self._replace_with_snapshot(actor, actor.end, None)
        return answers

    def _replace_with_snapshot(
        self, actor: Actor, first_kept: int, snapshot: Parcel | None
    ) -> None:
        """Replace the actor's calls before number `first_kept` with a snapshot."""
        self.size -= sum(map(received_bytes, actor.calls[: first_kept - actor.base]))
        self.size += size_of(snapshot) - size_of(actor.snapshot)
        del actor.calls[: first_kept - actor.base]
        actor.base = first_kept
        actor.archived = 0
        actor.snapshot = snapshot

    def _move_to_volume(self, event: ActorsArchived) -> None:
        """Drop the calls that a new volume holds, and keep a summary of them.

        The event lists three things: callers that leave the table whole (`finished`), ranges of
        other callers' calls (`calls`), and the oldest entries of each `Actor.calls` (`lists`).
        """
        volume = self.volumes.setdefault(
            event.blob, Volume(event.size, event.spans, event.first_turn)
        )
        for identity in event.finished:
            if (caller := self.callers.get(identity)) is not None:
                volume.take(caller, 0, caller.end)
                self._drop_caller(caller)
        for identity, lo, hi in event.calls:
            if (caller := self.callers.get(identity)) is not None:
                volume.take(caller, lo, hi)
                self.size -= caller.drop(lo, hi)
        for identity, first_kept in event.lists:
            actor = self.actors.get(identity)
            if actor is not None and actor.base < first_kept <= actor.answered:
                calls = actor.calls[: first_kept - actor.base]
                old_start = actor.start
                volume.blobs.update(blob for call in calls for blob in call.blobs)
                volume.arguments += tuple(dict(own_blobs(call.arguments for call in calls)))
                volume.owners[identity] = max(first_kept - 1, volume.owners.get(identity, -1))
                # This call moves both `base` and `start` to `first_kept`. There is no new snapshot
                # here, so `archived` is then set to move `start` back.
                self._replace_with_snapshot(actor, first_kept, actor.snapshot)
                actor.archived = first_kept - old_start

    def checkpointed(self, kept_stages: RangeSet, skipped_calls: Range) -> None:
        """Drop the answers that nobody will ask for again after a checkpoint of the script.

        A restarted script needs only `kept_stages`, and will not repeat its calls whose positions
        are in the range `skipped_calls`.
        """
        if (script := self.callers.get(SCRIPT.identity)) is not None:
            self.size -= script.drop(*skipped_calls)
            # If no call follows the dropped range, a rerun must repeat only the calls before it.
            if script.end <= skipped_calls[1]:
                script.end = min(script.end, skipped_calls[0])
        # Drop the tasks of the other stages. A `root` of -1 means that the caller has no stage.
        self._drop_obsolete_callers(
            lambda origin: origin.root >= 0 and origin.root not in kept_stages
        )
        for stage, (root, tasks) in list(self.trimmed.items()):
            if root >= 0 and root not in kept_stages:
                del self.trimmed[stage]
                self.size -= _trimmed_bytes(tasks)
        # A volume stays if it has calls that the script will repeat, calls of tasks in the kept
        # stages, or calls that a rebuild needs.
        self.volumes = {
            blob: volume
            for blob, volume in self.volumes.items()
            if (
                volume.script
                and not skipped_calls[0] <= volume.script[0] <= volume.script[1] <= skipped_calls[1]
            )
            or (volume.roots and kept_stages.touches(*volume.roots))
            or any(
                self._rebuild_repeats(*actor_and_call) for actor_and_call in volume.owners.items()
            )
        }

    def _trim(self, event: ActorsTrimmed) -> None:
        """Drop the answers that the event lists, and the callers and volumes that are obsolete.

        `event.tasks` lists whole callers, which join `trimmed`. `event.calls` lists ranges of
        positions of single callers.
        """
        for stage, root, tasks in event.tasks:
            old_ranges = self.trimmed.get(stage, (root, []))[1]
            new_ranges = [(lo, hi) for lo, hi in tasks if 0 <= lo < hi <= limits.TASKS_MAX]
            self.trimmed[stage] = root, list(RangeSet([*old_ranges, *new_ranges]))
            self.size += _trimmed_bytes(self.trimmed[stage][1]) - _trimmed_bytes(old_ranges)
        for identity, lo, hi in event.calls:
            if (caller := self.callers.get(identity)) is not None:
                self.size -= caller.drop(lo, hi)
        self._drop_obsolete_callers(lambda origin: self.was_trimmed(origin.identity))
        for blob in self.obsolete_volumes():
            del self.volumes[blob]

    def obsolete_volumes(self) -> list[bytes]:
        """Return the volumes that only served rebuilds, and that snapshots have replaced."""
        return [
            blob
            for blob, volume in self.volumes.items()
            if not (volume.script or volume.roots)
            and not any(
                self._rebuild_repeats(*actor_and_call) for actor_and_call in volume.owners.items()
            )
        ]

    def was_trimmed(self, identity: bytes) -> bool:
        """Return whether this caller is a task whose answers were dropped for lack of room."""
        stage = identity[:-TASK_BYTES]
        task = int.from_bytes(identity[-TASK_BYTES:])
        task_ranges = self.trimmed.get(stage, (0, []))[1]
        # Only the first range that ends after the task can contain it.
        index = bisect.bisect_right(task_ranges, task, key=lambda each: each[1])
        return index < len(task_ranges) and task_ranges[index][0] <= task

    def _drop_obsolete_callers(self, is_obsolete: Callable[[Origin], bool]) -> None:
        """Drop the callers that `is_obsolete` selects, and those that belong to a call of an
        actor's method which no rebuild will repeat.
        """
        for caller in list(self.callers.values()):
            origin = caller.origin
            if is_obsolete(origin) or not self._rebuild_repeats(origin.owner, origin.call):
                self._drop_caller(caller)

    def _rebuild_repeats(self, owner: bytes, call: int) -> bool:
        """Return False if `owner` is an actor whose rebuild would not repeat this call.

        A caller that belongs to no actor has the owner b"". It gets True, so no snapshot drops it.
        """
        return owner not in self.actors or self.actors[owner].repeats(call)

    def _drop_caller(self, caller: Caller) -> None:
        del self.callers[caller.origin.identity]
        self.size -= 2 * RECORD_BYTES + caller.size

    def blobs(self) -> Iterator[SizedBlob]:
        """Yield the hash and the size of each blob that the table needs, possibly repeatedly."""
        yield from self.recent_blobs()
        for blob, volume in self.volumes.items():
            yield blob, volume.size
            yield from volume.blobs.items()

    def recent_blobs(self) -> Iterator[SizedBlob]:
        """Yield the blobs that the table needs apart from its volumes."""
        for actor in self.actors.values():
            yield from actor.created.blobs
            yield from actor.snapshot.blobs if actor.snapshot is not None else ()
            for call in actor.calls:
                yield from call.blobs
        for caller in self.callers.values():
            yield from caller.blobs(0, caller.end)


_encoder: Final = msgpack.Encoder()
_decoder: Final[msgpack.Decoder[ActorTable]] = msgpack.Decoder(ActorTable)
_run_decoder: Final[msgpack.Decoder[dict[int, Made]]] = msgpack.Decoder(dict[int, Made])


def own_blobs(parcels: Iterable[Parcel | None]) -> list[SizedBlob]:
    """Return the blobs that hold the values of these parcels. Nothing else refers to such a blob.

    A large parcel has the marker `STORED_PARCEL` as its data, and its value in its first blob. Any
    other blob of a parcel is one that the value merely refers to.
    """
    return [
        blob
        for parcel in parcels
        if parcel is not None and parcel.data == STORED_PARCEL
        for blob in parcel.blobs[:1]
    ]


def stored_bytes(parcels: Iterable[Parcel | None]) -> int:
    """Return the total size of the blobs that hold these parcels."""
    return sum(size for _, size in own_blobs(parcels))


def size_of(parcel: Parcel | None) -> int:
    """Return roughly the number of bytes that a parcel takes in a message or in the log."""
    if parcel is None:
        return 0
    if not parcel.blobs and not parcel.error:
        return len(parcel.data) + len(parcel.printed)
    return len(codec.encode(parcel))


def _hull(before: Range | None, lo: int, hi: int) -> Range:
    """Return the smallest range that contains both `before` and [lo, hi)."""
    return (lo, hi) if before is None else (min(before[0], lo), max(before[1], hi))


def _run_bytes(run: Run) -> int:
    return len(run.data) + RECORD_BYTES * (1 + len(run.blobs))


def _trimmed_bytes(tasks: list[Range]) -> int:
    """Estimate the size of an entry of `ActorTable.trimmed` with these ranges."""
    return RECORD_BYTES + 12 * len(tasks) if tasks else 0


def received_bytes(call: Received) -> int:
    """Return the bytes that a call takes in its actor's list."""
    return RECORD_BYTES + size_of(call.arguments) + size_of(call.answer)
