"""Tables that aren't plain files: databases, lake tables and views. Start with `gather.py`.

Each becomes Parquet files before the query is planned. What may change (a view's text, a database's
rows, a lake's files) is asked for by a task, so a new leader gets the same answer. The command line
imports `places.py` and `views.py`, which need no package.
"""
