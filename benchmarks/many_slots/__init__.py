"""Measures whether one leader keeps machines with many slots busy.

- `program.py` is the command, and runs the grid.
- `others.py` runs Ray or HyperQueue in a process of its own.
- `meter.py` has the workloads and the measurement that all engines share.
"""
