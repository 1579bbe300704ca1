"""Translates the functions that people know from DuckDB, Spark and PostgreSQL.

`calls.py` has the mechanism. Each other module registers the functions of one topic.
"""

from grid.data.sql.language.functions import aggregates, dates, documents, scalars

__all__ = ["aggregates", "dates", "documents", "scalars"]
