"""Prepares a job that is submitted with `--reuse`.

- `requests.py` asks the earlier job's replicas, and lists the reusable results.
- `retries.py` turns an ended job into such a job, for `grid retry`.
- `differences.py` compares the files of the two jobs.
"""
