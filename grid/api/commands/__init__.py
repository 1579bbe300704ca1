"""Runs a batch job of shell commands, as in `grid submit --each '*.txt' -- gzip {}`.

Such a job is an ordinary Python job whose script calls `driver.main`. It therefore survives the
loss of machines in the same way as any other job. `grid.packing.commands` prepares it.

- `plan.py` defines the list of commands that is sent with the job. Start there.
- `driver.py` maps the commands over the grid, and prints their output in order.
- `stage.py` is that map. It counts failures, limits the running commands and stops them.
- `task.py` runs one command as a task, with its own copies of its input files.
- `own_files.py` warns of a command that has missed the input file of another one.
- `error_paths.py` finds the files that a failed command's errors name.
- `process.py` starts the command's process and captures what it prints.
- `records.py` keeps a job with `--in-place` from repeating finished commands.
- `resumable/` lets a command continue from snapshots of its files.
- `slurm/` gives a script that was written for Slurm its variables and output files.

The script and the recorded results of a running job name `driver.main`, `task.run` and the classes
of their results, so these must not be moved or renamed.
"""
