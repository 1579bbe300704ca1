"""Prepares a job that is submitted with `--reuse`.

- `requests.py` asks the earlier job's replicas, and writes the new job's book.
- `differences.py` compares the files of the two jobs.
"""
