"""Serves the calls, such as `grid.map`, that tasks make while they run on other peers.

The peers that run a job's tasks for its leader are *helpers*. Only the leader can open a stage.
When a task makes a call, its helper therefore forwards the task's messages (frames) to the leader.
Each frame is wrapped in a `Relay` message. A number called the token identifies the task's process.

This module runs on the leader. It passes those frames to the scheduler, and sends the scheduler's
answers back the same way.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from grid.ipc import wire
from grid.protocol.errors import RefusedError
from grid.protocol.messages import Relay, RelayClosed
from grid.scheduler.producer import PROTOCOL_HINT
from grid.storage import payload as payloads
from grid.storage.job_blobs import JobData, relayed
from grid.storage.nested_calls import Relays

if TYPE_CHECKING:
    from dht.core.identity import PeerId
    from grid.scheduler.scheduler import Scheduler
    from grid.transport.outgoing import OutgoingQueue


class RemoteCalls:
    """The calls that one job's tasks make from other peers."""

    def __init__(
        self, scheduler: Scheduler, data: JobData, outgoing: OutgoingQueue, epoch: int
    ) -> None:
        self._epoch = epoch
        self._scheduler = scheduler
        self._data = data
        self._outgoing = outgoing
        # This lets the actors' code see how many messages are queued for each peer.
        scheduler.actors.unsent = outgoing.length
        self.relays = Relays(data, self._serve, self.end)
        """Takes the helpers' frames, and has each one served once its body has arrived."""

    def forget(self, peer: PeerId, token: int) -> None:
        """Cancel the calls of a task whose process is gone."""
        self.relays.forget(peer, token)
        self._scheduler.relay_closed((peer, token))

    def end(self, peer: PeerId, token: int, why: str) -> None:
        """Cancel the calls of a task, and tell its helper to end the task."""
        self.forget(peer, token)
        self._outgoing.post(peer, RelayClosed(self._scheduler.job, token, why))

    def lose(self, peer: PeerId) -> None:
        """Cancel the calls of all tasks on a peer whose connection has ended."""
        for token in sorted({*self._scheduler.close_children(peer), *self.relays.lose(peer)}):
            # The peer may not have noticed the broken connection. Without this message, its task
            # would wait forever.
            self._outgoing.post(peer, RelayClosed(self._scheduler.job, token, "dropped"))

    def _serve(self, peer: PeerId, message: Relay, path: Path | None) -> None:
        """Pass a frame to the scheduler.

        `path` is the file with the frame's body, or None if the body is in the message.
        """
        scheduler = self._scheduler
        token = message.token
        frame = relayed(message, wire.from_child_decoder)
        task = wire.calling_task(frame)
        if task is not None and not self._may_make_calls(peer, message, *task):
            # The helper kills the worker, and the task is assigned again.
            self.end(peer, token, "given back")
            return
        body: payloads.Payload = message.body
        if path is not None:
            body = payloads.whole_file(scheduler.spool.link(str(path)))

        def post(answer: wire.ToChild, data: payloads.Payload) -> None:
            has_actors = scheduler.actors.exist
            self._outgoing.post(peer, self._data.relay(token, answer, data, has_actors=has_actors))

        try:
            scheduler.relay_from((peer, token), post, frame, body, partial(self.end, peer, token))
        except RefusedError as error:
            payloads.release(body)
            self.end(peer, token, f"{error}. {PROTOCOL_HINT}")

    def _may_make_calls(self, peer: PeerId, message: Relay, stage: int, task: int) -> bool:
        """Return whether a task on `peer` may make calls."""
        scheduler = self._scheduler
        # The peer must have been granted the task.
        if not scheduler.granted.allows(peer, stage, task, task + 1):
            return False
        # A call to an actor can't be undone. In a job with actors, the task must therefore belong
        # to this leader's term (epoch), and have the arguments that this leader has for it.
        if scheduler.actors.exist:
            try:
                if (
                    message.epoch != self._epoch
                    or stage not in scheduler.ledger
                    or scheduler.runner.store.stages[stage].segments.at(task) is None
                ):
                    return False
                scheduler.check_segment(stage, task, message.segment)
            except RefusedError:
                return False
        # With `--verify`, the gate allows calls only from some machines. Otherwise it allows all.
        return scheduler.gate.admit_call(peer, stage)
