"""The fork server's part in watching placeholders. The package's docstring has the design.

Each child has a connection, over which it asks to be watched and waits for its events to be judged.
The events of a job's other files arrive too, and inotify merges equal ones only if they follow each
other in a queue. Each copy therefore gets its own queue, as far as the user's limit allows.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from grid import msgpack
from grid.api.folders import unsent_messages
from grid.api.folders.placeholders import NO, YES, Action, Request
from grid.ipc import frames
from grid.platform import notifications
from grid.platform.notifications import (
    ATTRIB,
    CLOSE_UNWRITTEN,
    CLOSE_WRITE,
    DELETE,
    MODIFY,
    MOVED,
    OPEN,
    OVERFLOW,
    READ,
    WATCH_ENDED,
    Notifications,
)
from grid.worker.child.placeholders.watched_copy import MissedError, WatchedCopy

EVENTS: Final = OPEN | READ | MODIFY | ATTRIB | CLOSE_WRITE | CLOSE_UNWRITTEN | MOVED | DELETE
NAP_S: Final = 0.001
"""A queue that gets other files' events more often than this is read only at this interval. A
program that writes line by line would otherwise keep the fork server busy.
"""
LOGGED_NAP_S: Final = 0.01
"""The same if the kernel logs how files are opened, so that no write needs a look at once."""
RECEIVE_BYTES: Final = 64 << 10
_decoder: Final = msgpack.Decoder[Request](Request)


class Verdict(NamedTuple):
    """The reason why a child was killed."""

    missed: str = ""
    """The message about the unsent file that it has needed."""
    has_lost_events: bool = False


@dataclass(eq=False)
class _Queue:
    """An inotify instance, with the child and the folder's name for each of its watches."""

    events: Notifications
    watches: dict[int, tuple[_Child, str]] = field(default_factory=dict)
    read_at_s: float = 0.0
    nap_s: float = LOGGED_NAP_S


@dataclass(eq=False)
class _Child:
    """A process that the fork server has started."""

    pid: int
    connection: int
    reader: frames.FrameReader = field(default_factory=lambda: frames.FrameReader(_decoder))
    copy: WatchedCopy | None = None
    """The process's copy, from when it is watched until the verdict."""
    queue: _Queue | None = None
    unwatched: set[str] = field(default_factory=set)
    """The folders that need a watch as soon as they exist."""
    umask: int = 0
    verdict: Verdict = Verdict()  # noqa: RUF009


class PlaceholderServer:
    """Watches the children's placeholders. `kill` ends the child with a process id."""

    def __init__(self, poll: select.poll, kill: Callable[[int], None]) -> None:
        self._poll = poll
        self._kill = kill
        self._children: dict[int, _Child] = {}
        self._connections: dict[int, _Child] = {}
        self._queues: dict[int, _Queue] = {}
        self._naps: dict[int, float] = {}
        """The time until which each napping queue is left out of the poll."""

    def add(self, pid: int, connection: socket.socket) -> None:
        """Serve a new child through this end of its connection."""
        child = self._children[pid] = _Child(pid, connection.detach())
        self._connections[child.connection] = child
        self._poll.register(child.connection, select.POLLIN)

    def wait_ms(self, longest_ms: float | None) -> float | None:
        """End the naps that are over, and return how long the next poll may last."""
        now_s = time.monotonic()
        for descriptor in [each for each, end_s in self._naps.items() if end_s <= now_s]:
            del self._naps[descriptor]
            self._poll.modify(descriptor, select.POLLIN)
        return 1000 * (min(self._naps.values()) - now_s) if self._naps else longest_ms

    def handle(self, descriptor: int) -> bool:
        """Handle one event from the poll loop. Return False if it is not for this server."""
        if queue := self._queues.get(descriptor):
            previous_s, queue.read_at_s = queue.read_at_s, time.monotonic()
            is_relevant = self._drain(queue)
            if not is_relevant and queue.read_at_s < previous_s + 2 * queue.nap_s:
                self._poll.modify(descriptor, 0)
                self._naps[descriptor] = queue.read_at_s + queue.nap_s
        elif child := self._connections.get(descriptor):
            with contextlib.suppress(OSError, frames.FrameError):
                if data := os.read(descriptor, RECEIVE_BYTES):
                    for request, _ in child.reader.feed(data):
                        self._serve(child, request)
                    return True
            self._disconnect(child)
        else:
            return False
        return True

    def _disconnect(self, child: _Child) -> None:
        if self._connections.get(child.connection) is child:
            del self._connections[child.connection]
            self._poll.unregister(child.connection)
            os.close(child.connection)

    def refuses(self, pid: int, name: str, access: int) -> bool:
        """Return True if a paused call of this child, with this access mode, must fail."""
        child = self._children.get(pid)
        if child is None or child.copy is None or not child.copy.listing.unsent(name):
            return bool(child and child.verdict.missed)
        with self._judging(child):
            if copy := self._up_to_date(child):
                return copy.refuses(name, access)
        return True

    def conclude(self, pid: int) -> Verdict:
        """Judge the last events of a child whose processes have all ended, and forget it."""
        child = self._children.pop(pid)
        self._disconnect(child)
        with self._judging(child):
            copy = self._checked(child)
            # The leader collects the script's files as it has left them.
            if copy and copy.setup.role == "driver":
                copy.check_links()
                copy.check_all_files()
                copy.pause()
                copy.detach()
                copy.remove_empty_folders()
        self._unwatch(child)
        return child.verdict

    @contextlib.contextmanager
    def _judging(self, child: _Child) -> Iterator[None]:
        """Kill a child if the block finds a miss, or can't follow the child's files."""
        # A mark must have the same mode on every machine.
        umask = os.umask(child.umask)
        try:
            yield
        except MissedError as error:
            assert child.copy is not None
            self._stop(child, Verdict(unsent_messages.missed(error.args[0], child.copy.setup)))
        except OSError as error:
            why = (
                f"the placeholders for the files that were not sent can't be kept: {error}. "
                "Make room on that machine's disk, and submit the job again"
            )
            self._stop(child, Verdict(why))
        finally:
            os.umask(umask)

    def _stop(self, child: _Child, verdict: Verdict) -> None:
        child.verdict = verdict
        self._unwatch(child)
        self._kill(child.pid)

    # ---- requests ----

    def _serve(self, child: _Child, request: Request) -> None:
        """Answer a request, unless the child has to be killed."""
        if request.action is Action.WATCH:
            os.write(child.connection, YES if self._begin(child, request) else NO)
            return
        answer = False
        with self._judging(child):
            answer = self._carry_out(child, request)
        if child.copy is not None:
            os.write(child.connection, YES if answer else NO)

    def _carry_out(self, child: _Child, request: Request) -> bool:
        action = request.action
        if action in (Action.RESUME, Action.RESET):
            if copy := self._up_to_date(child):
                recreated = copy.follow_marks(restores=action is Action.RESET)
                # The events of those changes must not count as the job's.
                self._up_to_date(child)
                if not self._add_watches(child):
                    self._lose_events(child)
                copy.resume(recreated)
        elif copy := self._checked(child):
            if action is Action.PAUSE:
                return copy.pause()
            if action is Action.DETACH:
                copy.detach()
            elif action is Action.CHECK_LINKS:
                copy.check_links()
            elif action is Action.CHECK_FILE:
                copy.check_file(os.fsdecode(request.name))
        return False

    def _up_to_date(self, child: _Child) -> WatchedCopy | None:
        """Read a child's events, and return its copy unless it has been killed."""
        if child.queue is not None:
            self._drain(child.queue)
        return child.copy

    def _checked(self, child: _Child) -> WatchedCopy | None:
        if copy := self._up_to_date(child):
            copy.check()
        return copy

    # ---- watches ----

    def _begin(self, child: _Child, request: Request) -> bool:
        """Begin to watch a child's copy, and return False if that is impossible."""
        assert request.setup is not None, "a request to watch has no setup"
        child.copy = WatchedCopy(child.pid, request.setup, has_log=request.has_log)
        child.umask = request.umask
        child.queue = self._free_queue()
        if child.queue is not None and not request.has_log:
            child.queue.nap_s = NAP_S
        child.unwatched = {*child.copy.listing.holders}
        if not self._add_watches(child):
            self._unwatch(child)
        return child.copy is not None

    def _free_queue(self) -> _Queue | None:
        """Return an unused queue if possible, and else the one with the fewest watches."""
        are_used = all(queue.watches for queue in self._queues.values())
        may_add = are_used and len(self._queues) < max(1, notifications.spare_instances() // 2)
        if may_add and (events := Notifications()).active:
            self._queues[events.fileno()] = _Queue(events)
            self._poll.register(events.fileno(), select.POLLIN)
        return min(self._queues.values(), key=lambda queue: len(queue.watches), default=None)

    def _add_watches(self, child: _Child) -> bool:
        """Watch a child's folders that exist. Return False if the user has too few watches."""
        if child.copy is None or child.queue is None:
            return False
        for name in sorted(child.unwatched):
            # A resumable program's root is a link, which the final slash follows.
            path = f"{child.copy.root}/{name}"
            if os.path.isdir(path) and not os.path.islink(path):
                if (number := child.queue.events.watch(path, EVENTS)) is None:
                    return False
                child.queue.watches[number] = child, name
                child.unwatched.remove(name)
        return True

    def _unwatch(self, child: _Child) -> None:
        queue, child.queue, child.copy = child.queue, None, None
        if queue is not None:
            for number in [each for each, (owner, _) in queue.watches.items() if owner is child]:
                del queue.watches[number]
                queue.events.unwatch(number)

    def _drain(self, queue: _Queue) -> bool:
        """Follow all pending events of a queue. Return True if any concerned an unsent name."""
        events: dict[_Child, list[tuple[str, int]]] = {}
        has_overflowed = False
        for number, mask, name in queue.events.take():
            has_overflowed |= bool(mask & OVERFLOW)
            child, folder = queue.watches.get(number, (None, ""))
            if child is None or child.copy is None:
                continue
            if mask & WATCH_ENDED:
                del queue.watches[number]
                child.unwatched.add(folder)
            elif child.copy.listing.folder(folder).get(name) or mask & (DELETE | MOVED):
                events.setdefault(child, []).append((f"{folder}/{name}".lstrip("/"), mask))
        for child, its_events in events.items():
            with self._judging(child):
                assert child.copy is not None
                for name, mask in its_events:
                    child.copy.on_event(name, mask)
                child.copy.examine_writes()
        if has_overflowed:
            for child in dict.fromkeys(owner for owner, _ in queue.watches.values()):
                self._lose_events(child)
        return bool(events)

    def _lose_events(self, child: _Child) -> None:
        if (copy := child.copy) is not None and copy.setup.is_strict:
            with self._judging(child):
                copy.assume_use_of_all()
                copy.examine_writes()
        elif copy is not None:
            self._stop(child, Verdict(has_lost_events=True))
