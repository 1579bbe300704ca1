"""Slurm's commands, for the workflow tools that call them. They translate to the peer's requests.

- `command.py` is `grid slurm`, which puts them on PATH and runs them. Start there.
- `sbatch.py` submits a script, and `sharing.py` checks that the machines have its folders.
- `variables.py` chooses the variables that it gets.
- `runs.py` lists the jobs, and the runs of their arrays, with Slurm's ids and states.
- `formats.py` prints those as `squeue` and `sacct` do.
- `queries.py` has `squeue`, `sacct`, `scancel` and the commands that describe the cluster.
"""
