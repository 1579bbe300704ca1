"""The Kademlia protocol, built on the `kademlia` package. `dht.node` assembles these parts.

- `rpc.py` sends requests and matches answers, and `throttle.py` rate-limits incoming requests.
- `tunnel.py` is the interface for sending datagrams over TCP where UDP doesn't get through.
- `introductions.py` exchanges certificates with a new peer.
- `protocol.py` makes and answers each kind of request.
- `contact.py` and `routing.py` hold the known peers, and `saved.py` writes them to disk.
- `crawling.py` performs lookups, and `storage.py` stores records.
- `indirect_reports.py` notices members that answer other peers, but not this one.
- `upkeep.py` does the background work, at the intervals in `tuning.py`.
"""
