"""The timeouts and size limits of connections between peers. Times are in seconds.

Peers transfer blobs over separate connections.
"""

from __future__ import annotations

from typing import Final

PROTOCOL_VERSION: Final = 2
"""The version that a handshake starts with. It is sent unencrypted, so that peers of different
versions can report the mismatch. The rest of the handshake authenticates the version.
"""

CONNECT_S: Final = 5.0
"""The timeout for opening a TCP connection. It allows three SYN packets, at 0, 1 and 3 s."""
HANDSHAKE_S: Final = 5.0
"""The timeout for a handshake, which normally takes two round trips."""
DRAIN_S: Final = 1.0
DRAIN_READS_MAX: Final = 4
"""After a version mismatch, we wait for the other side to close, for at most this many reads and at
most `DRAIN_S`. Closing at once could reset the connection before the other side has read our
version.
"""
ADMIT_S: Final = 15.0
"""The time that a joining machine waits for its certificate. The member that admits it may first
have to look up the invite in the DHT.
"""
HELLO_BYTES_MAX: Final = 32 << 10
"""The size limit of a peer's handshake payload. A chain of 32 certificates takes about 6 KB."""

MESSAGE_BYTES_MAX: Final = (1 << 20) + (64 << 10)
"""The size limit of a message: 1 MiB of data plus its other fields. Larger data goes as a blob."""
RECORD_BYTES_MAX: Final = MESSAGE_BYTES_MAX + 1024
"""The maximum amount of plaintext in one encrypted record. Connections are encrypted with the Noise
protocol, whose own limit is 65,535 bytes. With that limit, 1 MiB would take about 16 calls to the
cipher instead of one.
"""
WRITE_BYTES_TARGET: Final = 64 << 10
"""Small messages are combined into one write to the socket until they reach this size."""
REKEY_RECORDS: Final = 1 << 16
"""The number of records after which the key changes. One AES-GCM key then encrypts at most
`REKEY_RECORDS * RECORD_BYTES_MAX` bytes, or about 68 GiB. That is well below the safe limit of
2**38 bytes (256 GiB).
"""
RECEIVE_BYTES: Final = 64 << 10
"""The size of a read from the socket, which is large enough for many small records."""

KEEPALIVE_S: Final = 2.0
"""A connection that has had nothing to send for this long sends a ping."""
DEAD_S: Final = 6.0
"""A connection is dead if a read gets no byte for this long. Two pings are missing by then.
`Mesh.tolerate` allows a slow peer more time.
"""
CLOSE_S: Final = 2.0
"""The time that a closing connection waits for the other side to close too."""
DUPLICATE_CHECK_S: Final = 2.0
"""If a second process connects with the key of a connected peer, the first process has this long to
prove that it is alive. After a power cut, a peer's old connection may still look open. The
restarted peer then counts as a second process, and is delayed this long.
"""
IDLE_S: Final = 300.0
"""A connection that carries only pings for this long is closed, unless a side calls `Mesh.keep`."""
HOUSEKEEPING_S: Final = 10.0
"""The interval between checks for idle connections and expired certificates."""

QUEUE_BYTES_MAX: Final = 4 << 20
"""The size limit of each of a connection's two queues.

When the outgoing queue is full, `Mesh.send` waits and `Mesh.post` returns False. When the incoming
queue is full, the connection stops reading.
"""
URGENT_FRAMES_MAX: Final = 4096
"""The number of urgent messages that may wait in front of an outgoing queue, even if it is full.
They have about 100 bytes each.
"""
UNREPORTED_LINKS_MAX: Final = 8
"""The maximum number of control connections (those for messages, not blobs) with one peer.

A closed connection still counts until this peer has received its messages and learned that it
closed. At the limit, further connections from that peer are refused.
"""
REQUESTS_RUNNING_MAX: Final = 64
"""The maximum number of requests from one peer that are handled concurrently."""
REQUESTS_WAITING_MAX: Final = 512
"""The limit on one peer's running and waiting requests. Further ones get the error "busy"."""
REQUESTS_BYTES_MAX: Final = 32 << 20
"""The limit on the total size of one peer's running and waiting requests."""

LISTED_MAX: Final = 2048
"""The most members that one `Neighbours` message lists. A receiver rejects longer lists."""
CONNECTIONS_MAX: Final = 4096
"""The maximum number of open connections, including those for blobs. At the limit, a new incoming
connection replaces the longest idle one, or is refused if none is idle.

A job's leader needs one for each of 2,000 helpers, and a second one for each that downloads a blob.
"""
HALF_OPEN_MAX: Final = 512
"""The maximum number of incoming handshakes in progress.

At the limit, we pick the host with the most handshakes and abort its oldest. A handshake takes only
milliseconds, but the limit must still be high. When a new job is announced, all peers connect to
the job's machine at nearly the same time.
"""
HANDSHAKES_OF_SOURCE: Final = (125.0, 256)
"""The rate limit for each host, as (handshakes per second, burst size). It counts only handshakes
that do not prove membership.

At this rate, even a full queue of `HALF_OPEN_MAX` handshakes is started within about 4 s, which is
before any of them times out (`HANDSHAKE_S`).
"""
HANDSHAKES_OF_ALL: Final = (250.0, 512)
"""The rate per second and the burst size for non-members' handshakes from all hosts together. At
this rate, the handshakes take about a quarter of a core.
"""
OPENING_BYTES: Final = 1_200
"""The size of the padding in a handshake's first message.

An attacker must not receive more bytes than it sent. An answer is therefore never longer than what
the answering side has received. This padding makes room for an answer with a few certificates.
"""
JOINS_MAX: Final = 128
"""The maximum number of machines that are being admitted concurrently. A much lower limit applies
to machines whose invite this peer must first look up in the DHT. The lower limit keeps such
machines from crowding out those whose invites this peer already knows.
"""
JOIN_AGAIN_S: Final = 20.0
JOIN_PAUSE_S: Final = 0.25
"""A joining machine retries an overloaded peer after this pause, for up to `JOIN_AGAIN_S`."""
BLOB_LINKS_MAX: Final = 4
"""The maximum number of blob connections with one peer. Each side opens one, and two more may be
left over from before a restart.
"""
ADDRESSES_KNOWN_MAX: Final = 32
"""The maximum number of disconnected peers whose addresses are remembered. The least recently used
are dropped, and their addresses can be looked up in the DHT again.
"""

KEEP_S: Final = 0.5
"""The interval between checks that the peers passed to `Mesh.keep` are still connected."""
INCOMPATIBLE_S: Final = 60.0
"""A member counts as running an incompatible release for this long after the last handshake that
showed it. That spans several redials, and the restart with which the member is upgraded.
"""
INCOMPATIBLE_MAX: Final = 4096
"""The most incompatible members that are remembered."""
REDIAL_S_MIN: Final = 0.1
REDIAL_S_MAX: Final = 15.0
"""The longest pause before an unreachable peer is dialled again. The pause is `REDIAL_S_MIN`
doubled for each failure, with random jitter.
"""

BLOB_CHUNK_BYTES: Final = 1 << 20
"""The maximum number of bytes of a blob in one request. This amount fits into one encrypted record,
and it is the unit in which the blob store verifies data.
"""
BLOB_READS_MAX: Final = 16
"""The limit on blob requests in flight to one peer. Their answers take up to 16 MiB of memory."""
BLOB_SERVED_AT_ONCE: Final = 3
"""The maximum number of blob requests from one peer that are served concurrently, so that reading
from disk overlaps with encrypting and sending.
"""
BLOB_READ_S: Final = 30.0
"""A request for a chunk of a blob fails after this long, unless its connection has carried other
answers in that time. On a slow path, such as a limited relay, it may merely be waiting behind them.
"""
BLOB_READ_S_MAX: Final = 900.0
"""The timeout for a chunk on a connection that stays busy. `BLOB_READS_MAX` chunks arrive within
this time at 20 kB/s.
"""
