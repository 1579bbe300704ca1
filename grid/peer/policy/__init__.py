"""Decides whom this peer trusts, and what other members and their jobs may do on this machine.

- `access.py` says who may send each type of message, and which peers may run a job.
- `trust.py` stores the list that `grid trust` edits.
- `shares.py` decides which folders and GPUs the jobs' sandboxes can access.
- `quarantine.py` temporarily bars peers that were proven to have returned a wrong result.
- `refusals.py` summarises the network traffic that this peer has rejected.
"""
