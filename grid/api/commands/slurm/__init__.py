"""Runs a command as Slurm would run a batch script.

- `runs.py` gives it Slurm's variables, output files and helper programs. Start there.
- `srun/` emulates Slurm's program, and the folder `bin` has stand-ins for `scontrol` and `module`.
"""
