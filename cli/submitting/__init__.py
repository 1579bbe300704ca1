"""The parts of `grid submit` that read its command line. `cli.commands.submit` puts them together.

- `submit_options.py` declares the options.
- `command_jobs.py` handles programs and shell scripts, and `command_items.py` reads their items.
- `slurm_scripts.py` recognises scripts for Slurm.
- `reuse.py` checks `--reuse`, and `reruns.py` offers it after a job has failed.
- `missed.py` asks about the files that a job needs but wasn't sent, through `question.py`.
  `answers.py` remembers the answers for the project.
- `pipeline.py` finds the jobs that `grid retry` repeats, and builds the line that offers it.
- `dependencies.py` finds the jobs of `--after`, and `folders.py` remembers where they were
  submitted. `namesakes.py` refuses a name that would pass over the rest of a sweep.
- `notify.py` hands the command of `--notify` to the peer.
"""
