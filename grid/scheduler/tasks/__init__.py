"""Tracks each task of a job on the job's leader, from the task's declaration to its result.

- `dispatcher.py` queues declared tasks and delivers their results. Read it first.
- `result_gate.py` defines the interface through which results reach the dispatcher.
- `claims.py` knows which other peer holds which tasks, and finds the tasks that are lost.
- `granted.py` knows which tasks each other peer is entitled to report on.
- `speculation.py` finds late tasks, so that they can be started a second time.
"""
