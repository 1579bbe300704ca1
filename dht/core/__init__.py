"""The data types and rules of the distributed hash table (DHT), in which peers find each other.

Nothing in this package does I/O or reads a clock. Callers pass the current time as an argument.

Start with `identity.py` (a peer's key and id) and `membership.py` (certificates and roles).

- `invite.py` defines the invite, a string that lets a new machine join.
- `statements.py` defines signed admissions, revocations and other changes of membership.
  `roster.py` collects them, and `lineage.py` works out which members a revocation affects.
- `trust.py` caches the certificate chains of other peers.
- `codec.py`, `datagram.py` and `messages.py` define the wire format.
- `records.py` defines the signed values that the DHT stores.
- `tokens.py` and `rates.py` protect against forged source addresses and floods.
- `callbacks.py` names the types of common callbacks, such as a clock.
- `bounded.py` and `backoff.py` are the table of limited size and the doubling pause that the whole
  peer uses.
"""
