"""Sets up DataFusion, the SQL engine, inside one task.

- `session.py` creates a DataFusion session and parses a query or a view in it.
- `catalog.py` registers a query's tables. `layout.py` reconciles the columns of a table's files,
  and `refit.py` rewrites the files that DataFusion would misread.
- `messages.py` rewords DataFusion's errors.
- `resources.py` decides how much memory and how many threads DataFusion gets.
- `local.py` provides a scratch folder and local copies of Parquet files.
- `footers.py` interprets the statistics in those files.
"""
