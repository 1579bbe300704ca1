"""Every bound and time of the consensus core, with its reason."""

from __future__ import annotations

from typing import Final

HEARTBEAT_S: Final = 0.2
"""Between a leader's heartbeats. Several may be lost within one election timeout before anybody
doubts the leader."""
ELECTION_S: Final = 2.0
"""The shortest election timeout. It outlasts a second without a network, as when Wi-Fi roams: TCP
doubles its pauses, so it sends again only after 1.7 s, and the last answer is a heartbeat older."""
ELECTION_SPREAD_S: Final = 1.2
"""Timeouts are drawn from so long a time after that. A silent leader is replaced in about 2.3 s."""
DOUBT_S: Final = 0.15
"""A follower whose connection to the leader broke stands within this time. It is drawn at random,
so that one follower stands first, but after the others have lost their connections, too."""

ENTRY_BYTES_MAX: Final = 768 << 10
"""Data of one entry. With its envelope it must fit one message of the transport (1 MiB)."""
ENTRY_OVERHEAD_BYTES: Final = 64
"""What an entry costs beside its data, in memory and on disk: many tiny entries count, too."""
APPEND_ENTRIES_MAX: Final = 1_024
"""Entries in one AppendEntries: what a receiver decodes and writes at once."""
APPEND_BYTES_MAX: Final = 256 << 10
"""Entry bytes in one AppendEntries (a longer entry goes alone). A longer message would delay the
heartbeats behind it."""
INFLIGHT_APPENDS_MAX: Final = 8
"""AppendEntries that a follower has not answered: enough to hide the latency of a disk and a
network."""
INFLIGHT_BYTES_MAX: Final = 1 << 20
"""Entry bytes that a follower has not answered: a quarter of the transport's outbox for it."""
LOG_BYTES_SNAPSHOT: Final = 4 << 20
"""Entry bytes after the last snapshot at which a new one is asked for. A job's state takes about as
much, so disk use and restart time stay within a small factor of it."""
LOG_TRAIL_BYTES_MAX: Final = 1 << 20
"""Entry bytes before a snapshot that stay in memory, so that a follower that is slightly behind
needs no snapshot."""
SNAPSHOT_CHUNK_BYTES: Final = 256 << 10
"""One chunk of a snapshot. Each is a sign of life, and no heartbeat waits long behind one."""
SNAPSHOT_BYTES_MAX: Final = 64 << 20
"""The largest snapshot that is accepted: far above a job's state (a few MB), far below what would
hurt a replica's memory."""
MEMBERS_MAX: Final = 32
"""Voters and learners of one group. A leader sends to each, and a hostile configuration can't grow
tables."""
CATCH_UP_ENTRIES_MAX: Final = 1_024
"""Entries that a learner may lack when it becomes a voter: one AppendEntries, which takes far less
than an election timeout (section 4.2.1)."""
NODE_BYTES_MAX: Final = 32
"""A peer's id in a node id (a PeerId has 20 bytes)."""
INDEX_MAX: Final = 1 << 48
"""Indexes and terms that are accepted: far above what a job can reach, and exact in every number
format."""
