"""Tracks each task of a job on the job's leader, which is the peer that runs the script.

A task is tracked from the moment the script declares (submits) it until its result is delivered.

- `dispatcher.py` queues declared tasks and delivers their results. Read it first.
- `result_gate.py` defines the interface through which results reach the dispatcher.
- `claims.py` knows which other peer holds which tasks, and finds the tasks that are lost.
- `own_work.py` passes the leader's own tasks and results on when its term ends.
- `fence.py` makes sure that a lost machine has stopped, in a job that works in place.
- `granted.py` knows which tasks each peer was given. A peer may send results only for those.
- `reruns.py` counts the runs that tasks lose with their machine.
- `call_limits.py` keeps an executor's calls within its `max_workers`.
- `estimate.py` predicts when a stage's last task will end.
- `speculation.py` finds late tasks, so that they can be started a second time.
"""
