"""The daemon on each machine: it builds and wires everything, answers commands, and knows all jobs.

It imports every other package; none of them imports it. Start with `peer.py`, which builds the
parts.

- Commands of this machine's user come in through `control.py` to `commands.py` and
  `grid_commands.py`.
- `submission.py` makes a signed job of what a command has handed over. `hosted_jobs.py` keeps the
  jobs whose log has a replica here, and `led_jobs.py` connects the runs of those led here to other
  peers.
- `jobs.py` has all known jobs. `job_answers.py` answers questions about those that are kept here,
  and `queries.py` finds the peer that can answer for any other.
- Messages of other peers come in through `router.py`, news of their jobs through `gossip.py`.
- `membership.py` joins a grid; `members/` invites, renews and revokes.
- `embedded.py` runs one job without a daemon, `attached.py` serves a
  notebook that has called `grid.connect()`.
"""
