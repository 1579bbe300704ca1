"""Patches the product for one simulation, to trace and check its messages, logs and output."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any, get_args

import trio

from dht.core.identity import PeerId
from grid.ipc.ranges import TaskRange
from grid.peer.jobs.gossip import Gossip
from grid.peer.jobs.hosted_jobs import HostedJobs
from grid.peer.router import MessageRouter
from grid.peer.takeover import input_copies
from grid.protocol import branches, codec
from grid.protocol.messages import Announcement, AnyMessage
from grid.protocol.signed import Completion, Signed
from grid.replication.journal.journal import Journal
from grid.replication.raft import base, log
from grid.replication.raft.log import Durable
from grid.replication.raft.raft import Raft
from grid.replication.raft_loop import RaftLoop
from grid.replication.replica import Replica
from grid.replication.state import actors, history
from grid.replication.state.events import ActorsArchived, Sealed
from grid.scheduler.actors import record, volumes
from grid.scheduler.helpers.completions import Completions
from grid.scheduler.history import compactor, fragments
from grid.scheduler.replay import compacted_record
from grid.scheduler.scheduler import Scheduler
from grid.storage.job_output import JobOutput
from grid.transport.channel import SecureChannel, Way
from grid.transport.link import Link
from simulations.checks import Checks
from simulations.doubles import plain_links
from simulations.doubles.sources import here
from simulations.scene import Scene
from simulations.trace import digest

SMALL: list[tuple[Any, str, Any]] = [
    (Raft, "append_entries_max", 1),
    (Raft, "snapshot_chunk_bytes", 512),
    (base, "LOG_BYTES_SNAPSHOT", 4 << 10),
    (log, "LOG_TRAIL_BYTES_MAX", 1 << 10),
]
"""The lower Raft limits that apply if the scenario sets `small_batches`."""
SMALL_VOLUMES: list[tuple[Any, str, Any]] = [
    (compactor, "COMPACT_EVENTS", 10),
    (fragments, "VOLUME_ROWS", 40),
    *((module, "FRAGMENT_TASKS", 4) for module in (fragments, compacted_record)),
    *((module, "MERGED_VOLUMES", 3) for module in (history, compactor)),
    *((module, "VOLUME_BYTES", 500) for module in (volumes, record)),
    (actors, "RUN_CALLS", 2),
]
"""The lower limits that apply if the scenario sets `small_volumes`."""
DRAWN_DEPTH_MAX = 6
"""The number of ancestors that a branch lists in a drawn scenario, which has only a few outages."""
NAMES: dict[bytes, str] = {
    codec.encode(kind.__struct_config__.tag): kind.__name__ for kind in get_args(AnyMessage)
}
ARRAY_16 = b"\xdc"
"""The first byte of a msgpack array whose length follows in two bytes. A shorter array encodes its
length within the first byte.
"""


def _name(message: bytes) -> str:
    """Return the name of an encoded message's type, from the tag in the first item of its array."""
    at = 1 if message[:1] < ARRAY_16 else 3
    return NAMES.get(message[at : at + 1]) or NAMES.get(message[at : at + 2], "?")


class Faults(logging.Handler):
    """Turns every error that a peer logs into a violation, since peers must handle all faults."""

    def __init__(self, scene: Scene) -> None:
        super().__init__(logging.ERROR)
        self._scene = scene

    def emit(self, record: logging.LogRecord) -> None:
        host: Any = here.get()
        if host is not None and host.killed:
            return
        error = record.exc_info[1] if record.exc_info else None
        if not isinstance(error, trio.Cancelled):
            where = host.name if host is not None else "nowhere"
            self._scene.violation(f"logged on {where}: {record.name}: {record.getMessage()}", error)


@contextlib.contextmanager
def installed(scene: Scene, checks: Checks) -> Iterator[None]:
    """Install the tracing and checking hooks for the duration of the block."""
    on_message, on_request = MessageRouter.on_message, MessageRouter.on_request
    write_at, hold, sweep = JobOutput.write_at, JobOutput.hold, Scheduler.sweep
    take = Completions.take
    names: dict[bytes, str] = {}

    def name_of(peer: bytes) -> str:
        if peer not in names:
            names.update({bytes(host.identity.id): host.name for host in scene.hosts})
        return names.get(peer, "?")

    async def traced_message(self: MessageRouter, peer: PeerId, message: bytes) -> None:
        host: Any = here.get()
        kind, by = _name(message), name_of(peer)
        scene.trace.add("message", by, host.name, kind, len(message), digest(message))
        scene.meter.add(by, host.name, kind, len(message))
        await on_message(self, peer, message)

    async def traced_request(self: MessageRouter, peer: PeerId, message: bytes) -> bytes:
        host: Any = here.get()
        kind, by = _name(message), name_of(peer)
        scene.trace.add("request", by, host.name, kind, len(message), digest(message))
        scene.meter.add(by, host.name, kind, len(message))
        answer = b""
        try:
            answer = await on_request(self, peer, message)
            return answer
        finally:
            scene.meter.add(host.name, by, f"answer to {kind}", len(answer))

    def released(output: JobOutput, fd: int, at: int, data: bytes) -> None:
        host: Any = here.get()
        scene.trace.add("release", host.name, fd, at, digest(data))
        checks.released(output.log(fd).path.parent.name, host.name, fd, at, data)

    def checked_write_at(self: JobOutput, fd: int, at: int, data: bytes) -> None:
        if self.held_from is None:
            released(self, fd, at, data)
        write_at(self, fd, at, data)

    def checked_hold(self: JobOutput, held_from: tuple[int, int] | None) -> None:
        for fd, at in enumerate(self.held_from or (), start=1):
            if held_from is None and (data := self.log(fd).read(at, self.log(fd).length)):
                released(self, fd, at, data)
        hold(self, held_from)

    def checked_sweep(self: Scheduler, now_s: float) -> list[TaskRange]:
        requeued = sweep(self, now_s)
        checks.requeued(self, requeued, now_s)
        return requeued

    def counted_take(self: Completions, peer: PeerId, signed: Signed, *more: Any) -> None:
        host: Any = here.get()
        take(self, peer, signed, *more)
        results = codec.decode(signed.payload, Completion).results
        scene.meter.result_bytes[host.name] += sum(len(result.inline) for result in results)

    replaced: list[tuple[Any, str, Any]] = [
        (Completions, "take", counted_take),
        (MessageRouter, "on_message", traced_message),
        (MessageRouter, "on_request", traced_request),
        (JobOutput, "write_at", checked_write_at),
        (JobOutput, "hold", checked_hold),
        (Scheduler, "sweep", checked_sweep),
        # Simulated inputs are small, but they stand for inputs that are large enough to be spread.
        (input_copies, "SMALL_INPUTS_BYTES_MAX", 0),
        *(_single_announcements() if scene.scenario.is_lean else _ledger(scene)),
        *_paths(scene, name_of),
        *(plain_links.replacements(scene) if scene.scenario.plain_links else []),
        *(SMALL if scene.scenario.small_batches else []),
        *(SMALL_VOLUMES if scene.scenario.small_volumes else []),
        *([(branches, "DEPTH_MAX", DRAWN_DEPTH_MAX)] if scene.scenario.is_drawn else []),
    ]
    with _replacing(replaced, Faults(scene)):
        yield


@contextlib.contextmanager
def _replacing(replaced: list[tuple[Any, str, Any]], faults: Faults) -> Iterator[None]:
    """Set these attributes, and send logged errors to `faults`, for the duration of the block."""
    before = [(owner, name, getattr(owner, name)) for owner, name, _ in replaced]
    loggers = [logging.getLogger(name) for name in ("grid", "dht")]
    told = [(logger.level, logger.propagate) for logger in loggers]
    for owner, name, value in replaced:
        setattr(owner, name, value)
    for logger in loggers:
        logger.addHandler(faults)
        logger.setLevel(logging.ERROR)
        logger.propagate = False
    try:
        yield
    finally:
        for logger, (level, propagate) in zip(loggers, told, strict=True):
            logger.removeHandler(faults)
            logger.setLevel(level)
            logger.propagate = propagate
        for owner, name, value in before:
            setattr(owner, name, value)


def _single_announcements() -> list[tuple[Any, str, Any]]:
    """Return a patch that drops the copies of an announcement that each neighbour forwards."""
    send = Gossip.send

    @functools.lru_cache(maxsize=1024)
    def recipients(signature: bytes, second: int) -> set[PeerId]:
        return set()

    def send_once(self: Gossip, peer: PeerId, announcement: Announcement) -> None:
        served = recipients(announcement.signature, int(trio.current_time()))
        if peer not in served:
            served.add(peer)
            send(self, peer, announcement)

    return [(Gossip, "send", send_once)]


def _ledger(scene: Scene) -> list[tuple[Any, str, Any]]:
    """Return the patches that report each replication step to the checkers in `ledger.py`."""
    groups = scene.groups
    init, do, write, handle = Replica.__init__, RaftLoop._do, Journal.write, Raft.handle
    applied, restored, took_over = HostedJobs.applied, HostedJobs.restored, HostedJobs.took_over
    core_of: dict[int, tuple[Journal, Any]] = {}

    def began(self: Replica, journal: Journal, *arguments: Any, **options: Any) -> None:
        init(self, journal, *arguments, **options)
        core_of[id(journal)] = journal, self.raft
        groups.began(self, Durable(journal.durable.records()), options["found"] is not None)

    def handled(self: Any, event: Any, now_s: float) -> list[Any]:
        effects = handle(self, event, now_s)
        groups.decided(self, event, effects)
        return effects

    async def written(self: Journal, persists: Sequence[Any]) -> None:
        raft = core_of[id(self)][1]
        groups.writes(raft, raft.node, persists)
        await write(self, persists)
        host: Any = here.get()
        for effect in persists:
            scene.trace.add("persist", host.name, effect.point)
            groups.did(raft, effect)

    async def done(self: RaftLoop, effect: Any, take: Any) -> None:
        await do(self, effect, take)
        groups.did(self.raft, effect)

    def told(self: HostedJobs, replica: Replica, event: Any) -> None:
        groups.applied(replica, _host(), event)
        if isinstance(event, Sealed | ActorsArchived):
            scene.count("volumes" if isinstance(event, Sealed) else "actors' volumes")
        applied(self, replica, event)

    def replaced(self: HostedJobs, replica: Replica) -> None:
        groups.restored(replica, _host())
        restored(self, replica)

    def leads(self: HostedJobs, replica: Replica, term: int) -> None:
        scene.trace.add("leads", _host(), term)
        groups.took_over(replica, _host(), term)
        took_over(self, replica, term)

    return [
        (Replica, "__init__", began),
        (Raft, "handle", handled),
        (Journal, "write", written),
        (RaftLoop, "_do", done),
        (HostedJobs, "applied", told),
        (HostedJobs, "restored", replaced),
        (HostedJobs, "took_over", leads),
    ]


def _paths(scene: Scene, name_of: Callable[[bytes], str]) -> list[tuple[Any, str, Any]]:
    """Return the patches that trace and count relayed links, and their moves to direct paths."""
    run, move = Link.run, Link.move

    async def traced_run(self: Link) -> None:
        path = self.channel.path
        if path.way is Way.RELAYED and self.channel.initiator:
            scene.trace.add("relayed", _host(), name_of(self.channel.peer), path.address[0])
            scene.count("relayed links")
        await run(self)

    async def traced_move(self: Link, channel: SecureChannel) -> None:
        await move(self, channel)
        if self.channel is channel and channel.initiator:
            scene.trace.add("direct", _host(), name_of(channel.peer), channel.path.way.value)
            scene.count("links gone direct")

    return [(Link, "run", traced_run), (Link, "move", traced_move)]


def _host() -> str:
    host: Any = here.get()
    return str(host.name)
