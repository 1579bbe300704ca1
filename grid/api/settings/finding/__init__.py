"""Finds the changes that a script has made to the values of its own modules.

- `imported_modules.py` keeps the snapshots of all modules.
- `watched_values.py` detects changes within one value, and `reach.py` says which a call can use.
- `object_graph.py` records a value's objects. It reads them with `../contents.py` or
  `checksums.py`, and checks many at once with `batches.py`.
"""
