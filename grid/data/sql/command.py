"""The body of the script that the command `grid sql` runs as a job.

It runs one query and writes the result to a file, which the command then prints or saves.

Most of a small query's time goes into imports. The script needs the SQL parser before it can submit
any real task, and a worker then needs the parser and DataFusion. The script therefore begins with a
task that only imports, and loads its own modules meanwhile. This module imports little at the top,
so that the task is sent early.
"""

from __future__ import annotations

import contextlib
import importlib
import sys
from pathlib import Path
from typing import Any

import grid
from grid.data.sql import progress
from grid.data.sql.arrow import pa
from grid.data.sql.engine import resources

TERMINAL_ROWS = 100
"""The number of rows that are shown on a terminal, because a longer result would scroll out of
view. `--format table` shows all rows.
"""
SCRIPT_MODULES = ("grid.data.sql.query", "grid.data.sql.language.parsing", "pyarrow.compute")
WORKER_MODULES = (
    "grid.data.sql.planner",
    "grid.data.sql.language.checker",
    "grid.data.sql.language.translate",
    "datafusion",
)


def start(*arguments: Any) -> int:
    """Load the modules of the script and of one worker at the same time, and then run `main`.

    A peer gives a task to its oldest idle worker, so the query's tasks usually find the engine
    loaded. Nothing but speed depends on that.
    """
    try:
        # The query would meet any of these errors again, and explains them.
        with contextlib.suppress(Exception):
            task = progress.Named("start", load)
            results = grid.options(pure=False).map(task, [WORKER_MODULES])
            load(SCRIPT_MODULES)
            # While that worker is busy, the next task would start another, with the same imports.
            list(results)
    except KeyboardInterrupt:
        return 130
    return main(*arguments)


def load(modules: tuple[str, ...]) -> None:
    """Import `modules`. In a worker, first set the variables that DataFusion reads on import."""
    resources.prepare_worker()
    for name in modules:
        importlib.import_module(name)


def main(
    text: str,
    tables: dict[str, list[str]],
    form: str,
    path: str,
    layout: tuple[list[str], str] | None = None,
    model: tuple[Any, ...] | None = None,
) -> int:
    """Run the query `text`, write its result to `path`, and return the exit status.

    `tables` maps table names to their paths or URLs. `form` is the name of an output format, or
    "preview" for the first rows, or "explain" for the query's plan. With a `layout`, which has the
    partition columns and the value of `if_exists`, the result is written as a table. `model`
    has the fields of a `Model`, if the command will append the result to a local table.
    """
    from grid.data.sql import query

    sources = {name: places[0] if len(places) == 1 else places for name, places in tables.items()}
    try:
        if form == "explain":
            Path(path).write_text(query.explain(text, **sources) + "\n", "utf-8")
        elif form == "preview":
            result = query.sql(text, **sources)
            is_cut = len(result) > TERMINAL_ROWS
            more = " To see all rows, use --format table or -o FILE" if is_cut else ""
            Path(path).write_text(f"{result.preview(TERMINAL_ROWS)}{more}\n", "utf-8")
        elif layout:
            _write_table(text, sources, path, *layout, model)
        else:
            query.sql(text, **sources).write(path, form)
    # pyarrow raises NotImplementedError for a column type that the output format can't hold.
    except (grid.GridError, OSError, NotImplementedError) as error:
        # The message may quote the table's data, so escape control characters for the terminal.
        text = "".join(
            char if char.isprintable() or char in "\n\t" else repr(char)[1:-1]
            for char in str(error)
        )
        print(f"error: {text}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


def _write_table(
    text: str,
    sources: dict[str, Any],
    path: str,
    keys: list[str],
    if_exists: str,
    model_fields: tuple[Any, ...] | None,
) -> None:
    """Write the query's result as a table. An append compares the columns' names first."""
    from grid.data.sql import query
    from grid.data.sql.writing import columns
    from grid.data.sql.writing.targets import ROW_COUNT, Model, model_of

    model = Model(*model_fields) if model_fields else None

    def check(schema: bytes) -> None:
        if present := model or model_of(path):
            names = pa.ipc.read_schema(pa.py_buffer(schema)).names
            columns.matched(names, columns.of_table(present))

    is_append = model or if_exists == "append"
    result = query.run(text, sources, check if is_append else None)
    # This comes first, so that it can't fail a job that has already changed the table.
    Path(ROW_COUNT).write_text(str(len(result)))
    result._write_table(path, keys, if_exists, model)
