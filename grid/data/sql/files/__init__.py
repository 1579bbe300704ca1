"""Decides which files make up a SQL table, and what they contain.

- `listing.py` finds the files that a path, folder or pattern names.
- `partitions.py` derives columns from folder names such as `year=2024`.
- `signatures.py` recognises a file's format by its first bytes.
- `drift.py` finds the columns that only some of the files have.
"""

TYPED = "/./"
"""The marker before the part of an absolute path that the user has typed (see `listing.py`)."""
UNFINISHED = "_temporary"
"""The folder in which Spark and Hadoop keep the output of tasks that have not been committed."""
