"""Looks after ended jobs across the grid, for as long as they are kept.

An ended job has no leader. Each machine that keeps some of it, a *holder*, is therefore responsible
for its own part, and acts on what the other machines say at that moment.

- `holdings.py` finds out which machines have which part of a job, and `reach.py` tells
  `grid show`.
- `repair.py` has further copies made, and hands the last ones over when this machine leaves.
- `adoption.py` is the receiving side, which makes this machine a holder.
- `owner_requests.py` removes an ended job from all machines for `grid forget`.
- `removals.py` drops the jobs that were removed while this machine was away.
- `inputs.py` frees the inputs of a forgotten job.

`grid.peer.archive` stores the ended jobs on this machine's disk.
"""
