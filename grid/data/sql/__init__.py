"""SQL over files: DataFusion plans and computes; the grid schedules, moves data and survives.

Start with `query.py`. It has `tables.py` turn each table into Parquet files, and a task plan the
query (`planner.py`) and cut the plan into stages (`stages.py`), whose tasks (`tasks.py`) hand each
other Arrow files (`shuffle.py`). Only tasks import DataFusion. The command line imports this file
and `text.py`, which need no package.
"""

DATAFUSION = 55
"""The major version whose plans `plan.py` can read."""
REQUIREMENTS = (f"datafusion=={DATAFUSION}.*", "pyarrow>=22")
"""What a job that uses SQL gets without declaring it."""
PARTITIONS_VARIABLE = "GRID_SQL_PARTITIONS"
"""Set in a script's environment, it fixes how many tasks a stage has."""
