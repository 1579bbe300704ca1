"""Makes the processes of a job with `--in-place` see each other's files in their shared folder.

Such a job works directly in the user's folder, which the machines usually share over NFS. NFS
clients delay writes and cache names. If a task on one machine writes out.csv and returns, the
script on another machine might not find that file yet. Likewise, a task might miss a file that its
caller has written. Calls and results all pass through the process's channel to the peer, so the
channel enforces two rules:

- Before a call or a result is sent, all written data is flushed to the file server. On a local
  disk, only shell commands' results wait for a flush, because they stay finished after a power cut.
- Before a call or a result is acted on, the machine's NFS caches are refreshed by a *walk* over the
  folder. That takes a request for each file, so all messages that have arrived share one walk.
"""

from __future__ import annotations

import time
from collections import deque
from typing import Any, Final

from grid.api.commands import records
from grid.api.errors import tell
from grid.ipc import frames, patterns, wire
from grid.ipc.channel import Channel
from grid.platform import files, nfs

NOTICES: Final = (
    *(wire.Ready, wire.Print, wire.Slow, wire.Waiting, wire.Consumed, wire.Returned, wire.Unmapped),
    *(wire.Function, wire.Forget, wire.DumpStack, wire.LimitMemory, wire.Reply, wire.Throttle),
    *(wire.Revoke, wire.Released, wire.Printed, wire.ImportEarly, wire.CountWork),
)
"""The frequent messages, in either direction, that carry neither a call nor a result."""
SEGMENTS_MAX: Final = 1024
"""The number of segments (batches of tasks' arguments) that a worker remembers. Further tasks from
a remembered segment need no walk.
"""
SLOW_S: Final = 5.0
"""The script tells the user once if a walk has taken longer than this."""


class InPlaceChannel(Channel):
    """The channel of a process that works in place. It takes over the connection of `plain`."""

    def __init__(self, plain: Channel, setup: wire.Setup) -> None:
        # Take over the socket and the buffers of `plain`, in place of `Channel.__init__`.
        vars(self).update(vars(plain))
        self._folder = setup.workdir
        self._is_nfs = nfs.is_mounted_at(setup.workdir)
        self._runs_commands = setup.kind is wire.JobKind.COMMANDS
        """True in a batch job, whose tasks are shell commands and whose script is the grid's."""
        # The "driver" is the process that runs the script.
        self._may_warn_of_slow_walk = setup.role == "driver"
        self._received: deque[tuple[Any, bytearray]] = deque()
        """The messages that wait for `receive`. The last walk began after they had all arrived."""
        self._walked_segments: deque[object] = deque(maxlen=SEGMENTS_MAX)
        """The segments for which a walk has been done. None stands for all of a job's commands."""
        if setup.role == "driver" and not self._runs_commands:
            self._refresh()

    def send(self, message: Any, *buffers: frames.Buffer) -> None:
        """Send a message, after the files that its receiver must see."""
        # A command may be recorded as finished only once its files are on the disk. Count the
        # finished ones before the flush, because the main thread may add more during it.
        finished = len(records.finished)
        if self._runs_commands:
            needs_flush = isinstance(message, wire.Done | wire.Failed)
        else:
            needs_flush = self._is_nfs and not isinstance(message, NOTICES)
        if needs_flush:
            files.sync_all(self._folder)
            records.write(finished)
        super().send(message, *buffers)

    def ready(self, timeout_s: float | None = 0.0) -> bool:
        """Wait for incoming data, and return whether there is some to receive."""
        return bool(self._received) or super().ready(timeout_s)

    def receive(self) -> tuple[Any, bytearray]:
        """Wait for the next message, and for the files that it may refer to."""
        if not self._received:
            message, body = super().receive()
            self._received.append((message, body))
            if self._is_nfs and self._needs_walk(message):
                # Take all other messages that have arrived, since the same walk serves them too.
                while super().ready():
                    message, body = super().receive()
                    self._received.append((message, body))
                    # The result is not needed, but the call remembers the message's segment.
                    self._needs_walk(message)
                self._refresh()
        return self._received.popleft()

    def _needs_walk(self, message: Any) -> bool:
        """Return True if a message needs a walk, because its sender may have written new files.

        This also remembers the segment of a `wire.Run`, so the caller must then do the walk.
        """
        if not isinstance(message, wire.Run):
            # The script of a batch job touches none of the user's files.
            return not (self._runs_commands or isinstance(message, NOTICES))
        # `wire.Run` hands tasks to a worker. All tasks of a segment were called at the same time,
        # so one walk serves them all. The same holds for all commands of a job. If those run one
        # after the other, `records.run` does a walk before each.
        segment = None if self._runs_commands else (message.stage, message.first, message.attempt)
        if is_new := segment not in self._walked_segments:
            self._walked_segments.append(segment)
        return is_new

    def _refresh(self) -> None:
        began_s = time.monotonic()
        nfs.refresh(self._folder, patterns.MARKER_PREFIX)
        if self._may_warn_of_slow_walk and (took_s := time.monotonic() - began_s) > SLOW_S:
            self._may_warn_of_slow_walk = False
            tell(
                f"results wait {took_s:.0f} s until this machine sees their files, because NFS is "
                f"asked about every file in {self._folder}. To save that time, move large data out "
                "of the folder, and share it read-only. Only Linux can ask, so a Mac always waits"
            )
