"""Translates a user's SQL into the SQL that DataFusion, the query engine, answers correctly.

Users type what they know from DuckDB, Spark and PostgreSQL. DataFusion lacks some of that, treats
names as case-sensitive, and answers a few valid queries wrongly. `translate.py` therefore takes a
query through these steps, and is the place to start reading:

1. `parsing.py` turns the text into a syntax tree, with the sqlglot dialect in `dialect.py`.
   `clauses.py` refuses the clauses that would have no effect, and `syntax.py` rewrites those that
   DataFusion lacks, such as PIVOT.
2. `names.py` and `from_clauses.py` decide which table and column each name refers to, with the help
   of `scopes.py`.
3. Rules replace parts of the tree. `rules.py` applies them, and a rule learns the type of an
   expression from `engine.py`.
   - `functions/` supplies the functions that DataFusion lacks. A few run in Python, in `udfs.py`.
   - `operators.py`, `decimals.py`, `floats.py` and `coercions.py` correct arithmetic and
     comparisons, with the help of `numbers.py`. `conversions.py` corrects times as text.
   - `ambiguities.py` and `ambiguous_text.py` find the expressions about which engines disagree.
     `ambiguous_spark.py` refuses a query for Spark whose result would differ there.
   - `subqueries.py` and `correlation.py` rewrite the subqueries that DataFusion can't join.
   - `workarounds.py`, `barriers.py` and `outer_joins.py` avoid the bugs of DataFusion's optimizer.
   - `distinct_values.py` rewrites DISTINCT aggregates after a query has run out of memory.
4. `checker.py` prints the warnings. `text_comparisons.py` finds text that is compared with a date
   or number of another spelling. Both look at the values that `samples.py` finds.
5. `dialect.py` writes the tree as text again.

Before all that, `shared_queries.py` cuts out the WITH queries that must be computed only once.

Importing sqlglot takes a tenth of a second, so other packages import these modules only inside
functions. Nothing here reads a file.
"""

PARSER_SETTINGS = {
    # Names are taken literally, because `names.py` has already corrected their case.
    "sql_parser.enable_ident_normalization": False,
    "sql_parser.default_null_ordering": "nulls_last",
    "sql_parser.enable_subquery_sort_elimination": False,
    # `parsing.DEPTH_MAX` is the real limit. The rules add a few levels to each of the user's.
    "sql_parser.recursion_limit": 10_000,
    # Avoid Arrow's string view types. A view points into a large shared buffer, and even a few
    # views would cause the whole buffer to be written to the files that tasks exchange.
    "sql_parser.map_string_types_to_utf8view": False,
}
"""The settings with which DataFusion must read a translated query."""
