"""An implementation of the Raft consensus algorithm that does no I/O.

Raft lets a group of machines agree on one leader and one log. This package receives messages and
the current time, and returns effects, such as "write this to disk" or "send this message".
`grid.replication.raft_loop` carries the effects out. Section numbers in this package refer to Diego
Ongaro's dissertation, "Consensus: Bridging Theory and Practice".

- `raft.py` has the class `Raft`, which combines the roles. Start there.
- `base.py` has the state that all roles share.
- `follower.py`, `election.py` and `leader.py` each implement one role.
- `progress.py` tracks how much of the log each follower has.
- `log.py` has the log in memory.
- `effects.py` defines the inputs and outputs of `Raft.handle`.
- `messages.py` defines the messages between members and the records on disk.
- `limits.py` has the timeouts and size limits.
"""
