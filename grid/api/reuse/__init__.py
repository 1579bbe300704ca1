"""Decides, in the script's process, which calls can take an earlier job's results.

Every submitted job computes a key for each of its stages, which goes into the job's log. All other
work is done only in a job with `--reuse`. docs/design/reuse.md has the design.

- `outline.py` hashes a pickle without the positions of its code. Start here.
- `keys.py` computes a stage's key.
- `reach.py` finds out what code can reach, and which of the job's modules have changed.
- `judge.py` compares each stage and its arguments with the earlier job.
"""
