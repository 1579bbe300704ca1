"""Writes a query's result as a table, which is a folder of Parquet files in Hive's layout.

- `tables.py` has the steps, which run in the script and in its tasks. Start there.
- `columns.py` decides the files' columns, which for an append are those of the table.
- `lossless.py` converts the values of an append to the table's types.
- `hive.py` divides rows among the files.
- `targets.py` makes the files the table at one instant, in `grid://` or in a local folder.
"""
