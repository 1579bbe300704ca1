"""Compares the answers of `grid.sql` with DuckDB's, for random tables and queries.

    python -m tests.data.sql.differential --seeds 1..2000

A seed determines one case: its tables (`tables.py`), its query (`queries.py` and
`expressions.py`), and the way in which the query is planned (`cases.py`). It runs both in one
process and in stages. If DuckDB refuses it or means something else by it, DataFusion without its
optional rules is the reference. The answers must be
exactly equal. Each query therefore has only one right answer: its sorts leave no ties that matter,
and its floats are small multiples of a power of two, whose sums are exact in any order.

Each case is compared twice:

- With DuckDB set to divide integers as we do, the answers must be equal. Its tables have wider
  integers than ours, so it computes the true value where we must do the same or report an overflow.
- With DuckDB's default settings, a query must be equal, be refused, or get a warning.
"""
