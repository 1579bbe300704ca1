"""Watches the GPUs that this machine offers.

- `monitor.py` reads their driver, and lets jobs give way to programs outside the grid.
- `holders.py` works out from each reading whether the jobs use the GPUs that they hold.
- `scripts.py` warns and stops the queued scripts among those holders.
"""
