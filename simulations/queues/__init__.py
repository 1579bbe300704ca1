"""Worlds in which more jobs are submitted than the machines have room for.

- `workloads.py` draws the machines, jobs and faults from a seed.
- `queue_world.py` plays the users, and checks how each job ends.
- `old_processor.py` simulates a machine on which every task dies of SIGILL.
- `watch.py` records what runs where, and checks the use of the machines.
"""
