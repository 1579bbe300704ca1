"""Detects changes within one value of a module, such as a list or an array.

- `watched_values.py` decides how a value is watched, and compares it with its record.
- `object_graph.py` records a value's objects. It reads them with `../contents.py` or
  `checksums.py`, and checks many at once with `batches.py`.
"""
