"""Encrypted, authenticated TCP connections between the peers of a grid.

Start with `mesh.py`. A peer uses it to send messages and requests to other peers, which it
addresses by their ids.

- `noise.py` implements the Noise handshake. `hello.py` defines the proofs of identity that the
  handshake carries. `channel.py` uses both to encrypt one connection.
- `link.py` multiplexes messages and requests over a connection, as the frames of `frames.py`.
- `streams.py` adds streams of bytes to a connection, for terminals and forwarded ports.
- `dialling.py` opens connections. `reception.py` accepts them, at the rate that `pacing.py` allows.
- `connector.py` decides when to dial, and `acceptor.py` which incoming connections to keep.
  `connections.py` runs them until they end, and `blob_reader.py` reads blobs through them.
- `paths/` reaches peers that can't be dialled, through relays and through NATs.
- `remote.py` holds each remote peer's connection state.
- `duplicates.py` detects cloned machines.
- `service.py` passes incoming data to `grid.peer`, which implements the interface in `handler.py`.
- `outgoing.py` queues messages for senders that cannot wait.
- `meter.py` counts bytes and measures the speed of file transfers. `compression.py` compresses the
  data if the link is slow.
- `join/` gets a certificate for a new machine that has an invite.
- `codes/` gets that invite to a new machine whose user has typed a short code.
- `errors.py` and `limits.py` define the exceptions and the limits.
"""
