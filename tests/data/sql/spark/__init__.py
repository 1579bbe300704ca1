"""Compares everyday Spark queries with PySpark's answers.

- `queries.txt` has the queries, and `table.py` the table that they read.
- `reference.py` asks PySpark, whose answers are kept in `answers.json`.

After changing a query, run `python -m tests.data.sql.spark.table t.parquet`, and then this with a
Python that has PySpark, and with Java 17 or later:

    python tests/data/sql/spark/reference.py t.parquet tests/data/sql/spark/answers.json
"""
