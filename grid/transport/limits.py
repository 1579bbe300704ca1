"""Every bound of the transport, each with its reason. Times are in seconds of trio's clock."""

from __future__ import annotations

from typing import Final

PROTOCOL_VERSION: Final = 2
"""In the clear preamble and the handshake's prologue; other versions get a clear error."""

CONNECT_S: Final = 5.0
"""To open one TCP connection: three SYNs (0, 1, 3 s) on a lossy link."""
HANDSHAKE_S: Final = 5.0
"""Preamble to verdict. An honest one takes two round trips; a half-open one is cut off here."""
DRAIN_S: Final = 1.0
DRAIN_READS_MAX: Final = 4
"""How long we read from a peer of another version, so that ours reaches it before a reset."""
ADMIT_S: Final = 15.0
"""How long a joiner waits for its chain: the member may look the invite up in the DHT."""
HELLO_BYTES_MAX: Final = 32 << 10
"""A chain of 32 certificates takes about 6 KB."""

MESSAGE_BYTES_MAX: Final = (1 << 20) + (64 << 10)
"""An inline page is at most 1 MiB; the rest is its envelope. Larger things are blobs."""
RECORD_BYTES_MAX: Final = MESSAGE_BYTES_MAX + 1024
"""Plaintext of one AEAD record. Noise's 65,535 would cost sixteen times the calls."""
WRITE_BYTES_TARGET: Final = 64 << 10
"""Small frames are joined up to here into one write."""
REKEY_RECORDS: Final = 1 << 16
"""At most 64 GiB under one AES-GCM key, far below the bound of 2**38 bytes."""
RECEIVE_BYTES: Final = 64 << 10
"""One read takes many small records."""

KEEPALIVE_S: Final = 2.0
"""A link that has nothing to send for so long sends a ping."""
DEAD_S: Final = 6.0
"""No byte for so long, two pings lost, while we were ready to read."""
CLOSE_S: Final = 2.0
"""For the other end to see our goodbye, and for a queue to drain before it."""
TWIN_S: Final = 2.0
"""For a peer to show that it lives when another process comes with its identity. One that was
restarted after a power cut waits so long if its old connection still seems to stand."""
IDLE_S: Final = 300.0
"""A link that carried nothing but pings for so long is closed, unless either end keeps it."""
HOUSEKEEPING_S: Final = 10.0
"""How often idle links and expired certificates are looked for."""

QUEUE_BYTES_MAX: Final = 4 << 20
"""What waits to be sent over one connection: beyond it `send` waits and `post` returns False. And
what came over it and our handler has not taken: beyond it we stop reading."""
UNTOLD_MAX: Final = 8
"""Connections of one peer of whose end the handler has not heard yet; further ones are refused."""
REQUESTS_RUNNING_MAX: Final = 64
"""Requests of one peer that are handled at the same time."""
REQUESTS_WAITING_MAX: Final = 512
"""Requests of one peer known at all; further ones are answered `busy` at once."""
REQUESTS_BYTES_MAX: Final = 32 << 20
"""The same for their sizes together."""

CONNECTIONS_MAX: Final = 2048
"""At the same time, those for blobs included; above it the longest idle one goes."""
HALF_OPEN_MAX: Final = 512
"""Handshakes under way that others began; above it the oldest of the source with most is cut off.
An honest one lasts milliseconds, but all who hear of a job dial its leader within a few."""
HANDSHAKES_OF_SOURCE: Final = (125.0, 256)
"""A second, and at once, of callers who turn out not to be members: the last of HALF_OPEN_MAX is in
time.
"""
HANDSHAKES_OF_ALL: Final = (250.0, 512)
"""The same for all sources together: about a quarter of a core."""
OPENING_BYTES: Final = 1_200
"""A caller's first message is padded by so much: room for an answer with a few certificates."""
JOINS_MAX: Final = 128
"""Admissions under way. Far more than may wait for the lookup of an invite that isn't known
here.
"""
JOIN_AGAIN_S: Final = 20.0
JOIN_PAUSE_S: Final = 0.25
"""For how long, and how often, a joiner calls again at peers that are too busy."""
BLOB_LINKS_MAX: Final = 4
"""Connections for blobs with one peer: one from each end, and those of before a restart."""
ADDRESSES_KNOWN_MAX: Final = 32
"""Peers not connected whose last good address is remembered, least recently used out first: those
likely to be dialled again. Any other's is a lookup away."""

KEEP_S: Final = 0.5
"""How often it is seen to that the peers that are to stay connected are."""
REDIAL_S_MIN: Final = 0.1
REDIAL_S_MAX: Final = 15.0
"""Pause before a peer that could not be reached is dialled again: doubled from the one to the
other, with jitter.
"""

BLOB_CHUNK_BYTES: Final = 1 << 20
"""One read request and its answer: one record, one BLAKE3 chunk group of the blob store."""
BLOB_READS_MAX: Final = 16
"""Reads of one peer's blobs that wait for their answer: 16 MiB of memory."""
BLOB_SERVED_AT_ONCE: Final = 3
"""Reads of one peer that are worked on: the disk reads one while others are encrypted and sent."""
BLOB_READ_S: Final = 30.0
"""One chunk that takes longer comes from a disk (or a peer) that is better given up."""
