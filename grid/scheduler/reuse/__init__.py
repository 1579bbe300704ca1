"""Answers a job's calls from an earlier job's results, for `grid submit --reuse`.

docs/design/reuse.md has the design. The script's side is `grid.api.reuse`.

- `earlier.py` extracts the reusable part of an ended job's log.
- `start.py` prepares a job's script and scheduler.
- `reuser.py` settles a job's unchanged calls with the earlier job's results.
"""
