"""The distributed hash table (DHT) through which the peers of a grid find each other.

The DHT is a Kademlia network that accepts only members of the grid and stores small signed records.
It knows nothing about jobs. Start with `node.py`.

- `node.py` is the interface that the rest of the program uses.
- `core/` defines keys, certificates, invites, records and the datagram format, without I/O.
- `kademlia/` implements the protocol: requests, routing, lookups and storage.
- `invites.py` publishes and finds the signed records that state what each invite allows.
- `discovery.py` finds members on the local network.
- `network.py` wraps sockets, `interfaces.py` lists this machine's addresses, and `address.py`
  formats and parses addresses.
- `supervision.py` keeps an exception in one background task from ending the others.
- `ticks.py` lets periodic tasks share their wake-ups.
- `atomic.py` replaces a file atomically.
"""
