"""Work stealing: how an idle machine gets tasks of a job that another machine leads.

Each machine runs a daemon, called a peer. One peer, the leader, runs a job's script and initially
holds all of its tasks. The other peers that run the job's tasks are its helpers. A peer that asks
for tasks is the thief, and the peer that it asks is the victim. The victim answers with a grant, a
signed list of tasks. The essay in `helper.py` explains stealing, and the one in `grants.py`
explains how tasks change hands without getting lost.

- `helper.py` asks for work while this peer has spare capacity.
- `workspaces.py` keeps the folder, packages and processes of each job that this peer helps with.
- `steal_policy.py` decides when to ask, and whom.
- `grants.py` is the victim's side of a grant. Both leaders and helpers use it.
- `intake.py` is the thief's side. It checks a grant and stores its contents.
- `remote_scheduler.py` handles all traffic between a helper and the leader for one job.
- `loopback.py` carries that traffic if the helper has itself become the leader.
- `completions.py` batches and signs results, and keeps them until the leader acknowledges them.

The leader's side of the protocol is in `grid/scheduler/helpers/`.
"""
