"""Tells users what jobs and machines are doing. Nothing here affects how a job runs.

- `load.py` measures this machine's load, and `polls.py` answers `grid top` and `grid ui`.
- `metrics/` serves this machine's metrics to Prometheus.
- `stacks.py` collects where a job's script and running tasks are now.
- `traces.py` collects and stores the record of what each machine did for a job.
"""
