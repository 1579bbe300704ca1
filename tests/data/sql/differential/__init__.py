"""Compares the answers of `grid.sql` with DuckDB's, for random tables and queries.

    python -m tests.data.sql.differential --seeds 1..2000

A seed determines one case: its tables (`tables.py`), its query (`queries.py` and
`expressions.py`), and the way in which the query is planned (`cases.py`). It runs both in one
process and in stages. If DuckDB refuses it or means something else by it, DataFusion without its
optional rules is the reference. The answers must be
exactly equal. Each query therefore has only one right answer: its sorts leave no ties that matter,
and its floats are small multiples of a power of two, whose sums are exact in any order.

The differences that the manual lists are handled like this:

- DuckDB is told to divide integers as we do.
- DuckDB's tables have wider integers than ours. It thus computes the true value where we must
  either do the same or report an overflow.
- No query divides by zero or divides decimals, casts a fraction to an integer, or computes with a
  decimal and a literal such as 1.5, which is a float for us.
"""
