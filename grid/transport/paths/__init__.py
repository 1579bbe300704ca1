"""Connects peers that can't simply dial each other: relays, and direct paths through NATs.

Most machines accept no connections from outside their own network. Two laptops in two homes can
both dial a cloud VM, but not each other. The rule that this package implements is that two members
work together if they can connect by TCP, directly or through one other member. No third party's
server is involved.

Suppose that A and B are the laptops, and that R is the VM.

1. Each peer tells its neighbours to whom else it is connected (`routes.py`). From R, A learns that
   B exists, and that R can reach it.
2. A's dial to B tries B's addresses, and asks R for a *circuit* half a second later (`relay.py`). A
   and B each get one more TCP connection with R, which is called a *leg*. R copies bytes between
   the two legs.
3. A and B run the ordinary handshake through the circuit. R sees only encrypted bytes, and can't
   pose as either of them.
4. While they already work together, they look for a direct path (`direct.py`). Both dial each
   other, and then both try a simultaneous open. On success, their link moves to the new connection,
   and the circuit closes.

Each circuit has its own TCP connections, as in TURN (RFC 6062), and is not multiplexed over the
control connections. That costs two handshakes more, but TCP then does all flow control: a relay
holds one small buffer for each direction, and a stalled transfer delays no heartbeat.

`tickets.py` matches the extra connections of steps 2 and 4 with their purposes, `messages.py` has
the messages, and `datagrams.py` carries the DHT's datagrams along the same routes. `paths.py` ties
these parts to the mesh. `grid.peer.network.relays` decides which relays a peer stays connected to.
"""
