"""The body of the script that the command `grid sql` runs as a job.

It runs one query and writes the result to a file, which the command then prints or saves.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from grid import GridError
from grid.data.sql import query
from grid.data.sql.arrow import pa
from grid.data.sql.writing import columns
from grid.data.sql.writing.targets import Model, model_of

TERMINAL_ROWS = 100
"""The number of rows that are shown on a terminal, because a longer result would scroll out of
view. `--format table` shows all rows.
"""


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
            _write_table(text, sources, path, *layout, Model(*model) if model else None)
        else:
            query.sql(text, **sources).write(path, form)
    # pyarrow raises NotImplementedError for a column type that the output format can't hold.
    except (GridError, OSError, NotImplementedError) as error:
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
    model: Model | None,
) -> None:
    """Write the query's result as a table. An append compares the columns' names first."""

    def check(schema: bytes) -> None:
        if present := model or model_of(path):
            names = pa.ipc.read_schema(pa.py_buffer(schema)).names
            columns.matched(names, columns.of_table(present))

    is_append = model or if_exists == "append"
    query.run(text, sources, check if is_append else None)._write_table(
        path, keys, if_exists, model
    )
