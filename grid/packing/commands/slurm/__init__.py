"""Turns a script that was written for Slurm's `sbatch` into a batch job.

The meanings are those of sbatch's manual. A script is refused if sbatch would refuse it, or if the
grid can't follow a line that affects the result. Other lines may be ignored, with a note.
`grid.api.commands.slurm` runs what is prepared here.

- `job.py` applies the lines to the command and to the job's options. Start there.
- `directives.py` reads the `#SBATCH` lines.
- `resources.py` works out the cores, memory and GPUs, and checks them against the machines.
- `inputs.py` finds the files that the script expects on a cluster's shared disk.
"""
