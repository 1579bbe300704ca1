"""Packs a batch job, which runs a program or a shell script, once or for each of many items.

`grid.api.commands` runs what is packed here.

- `mentions.py` finds the files that a command mentions.
- `packages.py` says what it needs of the user's Python environment.
- `pack.py` chooses the files and writes the submission. Start there.
- `plans.py` writes the list of its commands.
- `command.py` describes the job as the user has typed it.
- `programs.py` tells commands from Python scripts, and works out how to start a command.
- `items.py` reads the items of `--each`, `--each-line` and `--array`.
- `tables.py` reads those of `--each-row` and `--each-value`, which have columns.
- `sources.py` reads the list of any of these options.
- `long_lists.py` refuses a list that is far too long, without reading all of it.
- `late.py` reads the lists again when a job with dependencies starts.
- `shell_lines.py` finds the files that the lines of `--commands` name.
- `python_files.py` finds the files of the Python programs that a shell starts.
- `placeholders.py` puts an item into a command's words.
- `shells.py` finds the words of a command that a shell would run as code.
- `shell_reads.py` finds the paths that a command and its shell code read.
- `hidden_paths.py` refuses a command that would miss one of those.
- `closed_folders.py` refuses one that could silently miss a file in the home or a huge folder.
- `gnu_parallel.py` has advice for users who type the syntax of that program or of sbatch.
- `slurm/` applies the `#SBATCH` lines of a script.
"""
