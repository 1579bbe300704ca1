"""Writes a query's result as a table, which is a folder of Parquet files in Hive's layout.

- `tables.py` has the steps, which run in the script and in its tasks. Start there.
- `hive.py` divides rows among the files.
- `targets.py` makes the files the table at one instant, in `grid://` or in a local folder.
"""
