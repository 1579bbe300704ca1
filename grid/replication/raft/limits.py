"""The timeouts and size limits of the Raft implementation in this package, with their reasons.

Raft is the consensus algorithm that replicates each job's log. Section numbers refer to Diego
Ongaro's dissertation on Raft.
"""

from __future__ import annotations

from typing import Final

HEARTBEAT_S: Final = 0.5
"""The interval between a leader's heartbeats. They are most of the cost of a quiet job."""
COMMIT_NOTICE_S: Final = 0.2
"""Followers learn of a commit from the next heartbeat, which is sent at most this much later."""
ELECTION_S: Final = 2.0
"""The election timeout without a grace period. Every release promises at least this much."""
GRACE_S_MIN: Final = 0.3
"""The grace period on a calm grid. With it, the timeout outlasts a network outage of one second,
such as a Wi-Fi handover. TCP doubles its retransmission delay after each attempt, so such an outage
can stall a connection for 1.7 seconds. For example, a first delay of 0.24 s gives attempts at 0.24,
0.72 and 1.68 s. The timeout also allows for one heartbeat interval of silence before the outage.
"""
GRACE_S_MAX: Final = 120.0
"""The longest grace period, which is the time that a member adds to `ELECTION_S` after it has seen
delays. It also limits what a faulty member can promise or ask for.
"""
ELECTION_SPREAD_S: Final = 0.6
"""The maximum random time that is added to the timeout, so that followers do not start elections
simultaneously. On a calm grid, every follower thus starts one within 2.9 s of the leader's last
message, which leaves time to replace an unplugged leader within three seconds.
"""
DOUBT_S: Final = 0.15
"""The maximum delay before a follower starts an election after its connection to the leader broke.
The delay is random so that one follower goes first. It also gives the other followers time to
notice that their own connections broke.
"""

ENTRY_BYTES_MAX: Final = 768 << 10
"""The maximum size of one entry's data. The entry and its headers must fit into one message of the
transport, which is limited to 1 MiB.
"""
ENTRY_OVERHEAD_BYTES: Final = 64
"""The size that is charged for each entry in addition to its data, so that many tiny entries also
count towards the limits on memory and disk.
"""
APPEND_ENTRIES_MAX: Final = 1_024
"""The maximum number of entries in one `AppendEntries` message. The receiver decodes and writes
them all in one step.
"""
APPEND_BYTES_MAX: Final = 256 << 10
"""The maximum total size of the entries in one `AppendEntries`, because a longer message would
delay the heartbeats behind it. An entry that is larger than this is sent alone.
"""
INFLIGHT_APPENDS_MAX: Final = 8
"""The maximum number of unanswered `AppendEntries` messages per follower. It is enough to hide the
latency of the disk and the network.
"""
INFLIGHT_BYTES_MAX: Final = 1 << 20
"""The maximum size of the unacknowledged entries per follower. It is a quarter of the transport's
send queue for that follower.
"""
LOG_BYTES_SNAPSHOT: Final = 4 << 20
"""A new snapshot is requested when the entries after the previous snapshot exceed this size. The
value is roughly the size of a job's state, which is what a snapshot holds. The log therefore never
takes much more disk space, or much longer to load, than the state itself.
"""
LOG_TRAIL_BYTES_MAX: Final = 1 << 20
"""Some entries stay in memory although a snapshot covers them. This is their maximum total size.
They let a follower that is slightly behind catch up without downloading the snapshot.
"""
SNAPSHOT_CHUNK_BYTES: Final = 256 << 10
"""The size of the chunks in which a snapshot is sent. A chunk is small enough not to delay other
messages for long.
"""
SNAPSHOT_BYTES_MAX: Final = 64 << 20
"""The maximum size of a snapshot. It is far more than the few MB of a job's state, and far less
than would exhaust a machine's memory.
"""
MEMBERS_MAX: Final = 32
"""The maximum number of members in a group. A leader keeps state for each member and sends to each,
so a malicious configuration must not be able to list arbitrarily many.
"""
CATCH_UP_ENTRIES_MAX: Final = 1_024
"""A learner (a member without a vote) can become a voter once it is at most this many entries
behind the leader. These entries fit into one `AppendEntries`, which takes far less than an election
timeout to transfer (section 4.2.1).
"""
NODE_BYTES_MAX: Final = 32
"""The maximum length of the peer id in a `NodeId`. A real peer id has 20 bytes."""
INDEX_MAX: Final = 1 << 48
"""The largest index or term that is accepted. It is far more than a job can reach, and small enough
to be exact even as a floating-point number.
"""
