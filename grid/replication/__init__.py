"""Replication of each job's log on several peers, so that a job survives the loss of any one peer.

A job's log records its tasks, results and output as a sequence of events. The peers that hold a
copy, called a replica, form a group and agree on the log with the Raft algorithm. The group's
leader runs the job's script. The catalogue of file names in `grid.filesystem` is replicated with
parts of this package too. Start with `replicas.py` and `replica.py`.

- `replicas.py` manages all replicas on this peer, and routes messages to them. It has three parts:
  `supervision.py` loads, runs and removes replicas, `dormancy.py` closes and wakes them, and
  `founding.py` creates new ones.
- `environment.py` defines the disk, clocks and admission checks that the peer gives to the manager.
- `store.py` finds the replicas' folders on disk.
- `stop_reason.py` names the reasons for which a replica stops.
- `returning.py` prevents a submitter that has been offline from rerunning its queued jobs.
- `dormant.py` is the record that stands in for the closed replica of a queued job.
- `replica.py` is one replica. It applies the log's events to the job's state.
- `raft_loop.py` connects Raft to the disk and the network. It uses `batch.py` to pack events into
  log entries, `stickiness.py` to protect a working leader from disruption, and `delays.py` to adapt
  the election timeout.
- `client.py` sends requests to the replicas on other peers.
- `placement.py` chooses the peers of a group, `membership.py` computes changes of members, and
  `repair.py` decides when a job's group needs such a change.
- `survey.py`, `recovery.py` and `branch_choice.py` let a job continue after most of its replicas
  are lost. Read them in this order.
- `former.py` keeps a peer without a replica from helping to confirm a branch that lacks its log.
- `minority.py` keeps a failure that was reached without the majority from ending the job elsewhere.
- `absence.py` keeps a job from waiting for a machine that has a full disk or was switched off.
- `aside.py` preserves stored data that cannot be read.
- `raft/` is the consensus algorithm, `journal/` is the log's file on disk, and `state/` defines the
  events and the job state that results from them.
"""
