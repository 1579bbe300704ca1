"""Reads a job's trace, the record of what each machine did for the job and when.

- `reading.py` fetches the trace from the peer, and puts the machines' timelines on one clock.
- `advice.py` finds a script that ran alone for long, and the slow or failed tasks.
"""
