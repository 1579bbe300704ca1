"""A Raft leader's record of how much of the log one follower has, and what is being sent to it.

The leader (`leader.py`) keeps one `Progress` per follower, in one of three modes:

- In PROBE mode, the leader does not know where the two logs agree. It sends one message at a time
  and waits for the reply.
- In REPLICATE mode, the logs agree up to `match`. The leader sends several messages without waiting
  for their replies.
- In SNAPSHOT mode, the follower needs entries that the leader has discarded. The leader sends its
  snapshot instead.
"""

from __future__ import annotations

import enum
from collections import deque

from grid.replication.raft.limits import ELECTION_S, INFLIGHT_APPENDS_MAX, INFLIGHT_BYTES_MAX
from grid.replication.raft.messages import Entry, Snapshot


class Mode(enum.Enum):
    """The way in which the leader currently sends its log to a follower."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Progress:
    """The replication state of one follower.

    `match` is the last index that the follower is known to have, and it never decreases. `next` is
    the next index to send, and match < next. In REPLICATE mode, the entries [match + 1, next) have
    been sent but not acknowledged.
    """

    __slots__ = (
        "_inflight",
        "_inflight_bytes",
        "chunk_due_s",
        "contact_s",
        "match",
        "mode",
        "next",
        "offset",
        "paused",
        "promised_s",
        "snapshot",
    )

    def __init__(self, next_index: int, now_s: float) -> None:
        self.match = 0
        self.next = next_index
        self.mode = Mode.PROBE
        self.paused = False
        """True in PROBE mode while the leader waits for the reply to a probe."""
        self.snapshot: Snapshot | None = None
        self.offset = 0
        """The number of bytes of `snapshot` that the follower has received."""
        self.chunk_due_s = now_s
        """The time at which an unanswered chunk of `snapshot` is sent again."""
        self.contact_s = now_s
        """The send time of the latest message that this follower has answered."""
        self.promised_s = now_s + ELECTION_S
        """The time until which this follower has promised to ignore candidates."""
        self._inflight: deque[tuple[int, int]] = deque()
        """The last index and the size of each unanswered message, oldest first."""
        self._inflight_bytes = 0

    def __repr__(self) -> str:
        return (
            f"{self.mode.value} match={self.match} next={self.next} inflight={len(self._inflight)}"
        )

    def blocked(self) -> bool:
        """Return whether the leader must wait for a reply before it sends more entries."""
        if self.mode is Mode.REPLICATE:
            return (
                len(self._inflight) >= INFLIGHT_APPENDS_MAX
                or self._inflight_bytes >= INFLIGHT_BYTES_MAX
            )
        return self.mode is Mode.SNAPSHOT or self.paused

    def sent(self, entries: tuple[Entry, ...]) -> None:
        """Record that `entries`, which start at index `next`, were sent."""
        if self.mode is Mode.REPLICATE:
            size = sum(entry.size_bytes for entry in entries)
            self.next = entries[-1].index + 1
            self._inflight.append((self.next - 1, size))
            self._inflight_bytes += size
        else:
            self.paused = True

    def matched(self, index: int) -> None:
        """Record that the follower has the leader's log up to `index` on its disk."""
        self.match = max(self.match, index)
        while self._inflight and self._inflight[0][0] <= index:
            self._inflight_bytes -= self._inflight.popleft()[1]
        if self.mode is not Mode.REPLICATE:
            self._enter(Mode.REPLICATE)
            self.next = self.match + 1
        self.next = max(self.next, self.match + 1)

    def probe(self, next_index: int) -> None:
        """Switch to PROBE mode after a rejection, and resume sending at `next_index`."""
        self._enter(Mode.PROBE)
        self.next = max(self.match + 1, next_index)

    def give_snapshot(self, snapshot: Snapshot) -> None:
        """Switch to SNAPSHOT mode, in order to send `snapshot` from its beginning."""
        self._enter(Mode.SNAPSHOT)
        self.snapshot = snapshot
        self.next = snapshot.index + 1

    def _enter(self, mode: Mode) -> None:
        self.mode = mode
        self.paused = False
        self.snapshot = None
        self.offset = 0
        self._inflight.clear()
        self._inflight_bytes = 0
