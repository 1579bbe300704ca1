"""The SQL tables that are not plain files: database tables, lake tables (Delta, Iceberg) and views.

The data of such a table is turned into Parquet files before the query is planned. A view's text, a
database's rows and a lake table's files can change at any time, but a script that is restarted
after a failure must see the same data again. These sources are therefore always read by tasks. A
task's result is recorded, and the restarted script gets that recorded result.

- `gather.py` collects all tables of a query. Start with this file.
- `places.py` parses the path or URL of a table.
- `databases.py` reads a database table, with the dialects in `postgres.py` and `sqlite.py`.
  `pushdown.py` writes the SELECT that fetches only what the query needs.
  `postgres_types.py` maps PostgreSQL's types, and `libpq.py` finds the user's connection settings.
- `delta.py` and `iceberg.py` read lake tables, with shared helpers in `lakes.py`.
- `remote/` reads tables in S3 and on web servers, whose URLs `urls.py` takes apart.
- `access.py` reads a table's secret, on a machine that has it.
- `views.py` stores and looks up views, and `view_copies.py` checks their copies of local files.

The command line imports `places.py`, `libpq.py` and the modules for views, so these must work
without DataFusion or pyarrow.
"""
