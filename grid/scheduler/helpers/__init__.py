"""Gives a job's tasks to other peers, its *helpers*, and receives their results.

All of this runs on the job's leader, which is the peer that runs the job's script. The helpers'
side is in `grid.worker.stealing`.

- `helpers.py` answers the helpers' messages and connects the other files. Read it first.
- `completions.py` receives results and failures, and acknowledges them.
- `idle_peers.py` remembers the peers that are waiting for tasks.
- `referrals.py` chooses the busy helpers that an idle peer should ask for tasks.
- `forecast.py` decides how many tasks a slow helper may hold.
- `reclaim.py` takes queued tasks back when the leader is idle, or a slow helper has too many.
- `locality.py` and `placement.py` send tasks to the peers that have their data.
- `retries.py` sends a task that runs again to a better machine, and bans one after SIGILL.
- `command_runs.py` tells the user each time that a command starts over.
- `machines.py` describes what those two may ask about the grid's machines.
- `remote_calls.py` serves a task that runs on a helper and submits further tasks, for example by
  calling `grid.map`.
"""
