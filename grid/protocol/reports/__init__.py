"""The reports that machines give about themselves, for commands to show.

- `trace.py` defines the record of what each machine did for a job, and `lane_recorder.py` writes
  one machine's part of it.
- `stacks.py` defines the stacks of a job's processes.
- `usage.py` defines the ledger of the work that a machine has done for each owner.
"""
