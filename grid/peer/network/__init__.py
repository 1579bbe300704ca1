"""Keeps this machine reachable on the network that it is on.

`grid.transport.paths` has the mechanisms: relays, and direct paths through NATs. This package
connects them with the DHT, and decides how they are used.

- `listening.py` chooses the peer's port, and starts the mesh and the DHT on it.
- `relays.py` chooses the relays that this peer stays connected to.
- `locations.py` publishes this peer's addresses and relays in the DHT, and finds those of others.
- `links.py` finds out which members are running but can't be reached, and why.
- `disconnection.py` finds out why this peer reaches no member at all.
- `diagnostics.py` has the checks of `grid doctor`.
- `tunnel.py` lets the DHT use the mesh where UDP doesn't get through.
"""
