"""Counts the work that each process does for one task: `python -m benchmarks counts`.

- `program.py` is the command, with its rows and its report. Read it first.
- `engines.py` runs a workload on the grid or on the pool, and names the processes that take part.
- `meters.py` takes the counts, from outside those processes.
- `probe.py` runs inside them, for the counts that can't be taken from outside.
- `bounds.py` is the command `python -m benchmarks bounds`, whose counts CI checks. It gets them
  from `lockstep.py` with `gates.py`, and from `simulated.py`.
"""
