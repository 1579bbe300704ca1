"""The types of Parquet columns, whichever program wrote them. This package does no I/O.

- `types.py` maps a file's types to those of a query, and finds the common type of two files.
- `nested.py` walks through lists, structs and maps.

`engine/layout.py` applies these rules to a table, and `engine/refit.py` to the values in a file.
"""
