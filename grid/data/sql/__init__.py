"""Distributed SQL queries (`grid.sql`).

DataFusion, a query engine, plans each query and computes its rows. The grid schedules the work,
moves the data and recovers from failures. In this package, a stage is a part of a query's plan
whose tasks can run independently of each other. `query.py` drives a query through these steps, so
read it first:

1. Every table is turned into Parquet files. `sources/` handles databases, lake tables and views,
   and `tables.py` handles files (`files/`) and data frames. `convert.py` and `reading/` convert
   CSV, JSON and Arrow files. `table.py` defines the resulting `Table`.
2. A task plans the query (`planner.py`). It decodes DataFusion's plan (`plan.py`, `protobuf.py`),
   cuts it into stages wherever rows must move between tasks (`stages.py`), and adds filters that
   reduce this traffic (`runtime_filters.py`).
3. Tasks run the stages (`tasks.py`) and pass rows on as Arrow files (`shuffle.py`).
4. The user gets a `Result` (`result.py`), which can be written in several formats (`formats.py`,
   `workbook.py`), or as a table (`writing/`).

`engine/` sets DataFusion up inside a task, `language/` translates the query into its dialect,
`text.py` finds the query's tables, `errors.py` points at its mistakes, `progress.py` shows a
progress bar, and `command.py` is the script behind the command `grid sql`. `own_sqlglot.py` keeps
the SQL parser apart from another version that a script uses.

Only tasks import DataFusion. The command line imports several of these modules, and must work
without DataFusion and pyarrow. DataFusion is therefore imported only inside functions, and pyarrow
through `arrow.py`.
"""

from grid.data.sql import own_sqlglot

own_sqlglot.install()

DATAFUSION = (55, 56)
"""The major versions of DataFusion whose serialized plans `plan.py` understands.

A new job gets the last one, unless it asks for another. A stored job keeps the version in its lock,
and those of release 0.14.0 have 55.
"""
REQUIREMENTS = (
    f"datafusion>={DATAFUSION[0]},<{DATAFUSION[-1] + 1}",
    "pyarrow>=22",
    "python-calamine>=0.3",
    "xlsxwriter>=3.2.1",  # Earlier versions round floats to 16 digits.
    "backports.zstd>=1; python_version<'3.14'",
)
"""The packages that are installed automatically for a job that uses SQL.

The last three are for workbooks and zstd. They are small, and a folder or a computed path doesn't
show in advance whether they will be needed. The peer lends sqlglot and Beautiful Soup.
"""
PARTITIONS_VARIABLE = "GRID_SQL_PARTITIONS"
"""The environment variable with which a user fixes the number of tasks in each stage."""


def is_datafusion_55() -> bool:
    """Return whether this task runs the older of the versions in `DATAFUSION`."""
    from datafusion import __version__

    return str(__version__).startswith("55.")
