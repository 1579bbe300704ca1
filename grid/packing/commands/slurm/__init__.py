"""Turns a script that was written for Slurm's `sbatch` into a batch job.

The meanings are those of sbatch's manual, with one difference: nothing here refuses a script. To a
shell its `#SBATCH` lines are comments, so a line that can't be followed is ignored with a warning.
`grid.api.commands.slurm` runs what is prepared here.

- `job.py` applies the lines to the command and to the job's options. Start there.
- `directives.py` reads the `#SBATCH` lines.
- `resources.py` works out the cores, memory and GPUs, and checks them against the machines.
- `inputs.py` finds the files that the script expects on a cluster's shared disk.
"""
