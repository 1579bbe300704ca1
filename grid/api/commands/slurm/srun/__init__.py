"""Emulates Slurm's `srun`, which runs a program once for each task of a step.

A script may start hundreds of steps, so srun must start fast, whatever the script has done to
PYTHONPATH. It therefore runs as the top-level package `srun`, without the rest of grid. Its modules
import only the standard library and, by relative names, each other.

- `step.py` runs a step. Start there.
- `options.py` reads the command line.
- `streams.py` connects the tasks' stdin, stdout and stderr.
- `formats.py` reads the values that srun and sbatch write in the same way.
"""
