"""Reads a job's trace, the record of what each machine did for the job and when.

- `reading.py` fetches the trace from the peer, and puts the machines' timelines on one clock.
- `advice.py` says where the time went, with the help of `growth.py` and `speeds.py`.
"""
