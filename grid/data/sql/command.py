"""What the script of `grid sql` does: run one query, and leave its result in a file."""

from __future__ import annotations

import sys
from pathlib import Path

from grid.api.errors import GridError
from grid.data.sql import query

TERMINAL_ROWS = 100
"""More scroll away unread; `--format table` shows all."""


def main(text: str, tables: dict[str, list[str]], form: str, path: str) -> int:
    """Return the exit status. form: a format, "preview" or "explain"."""
    sources = {name: places[0] if len(places) == 1 else places for name, places in tables.items()}
    try:
        if form == "explain":
            Path(path).write_text(query.explain(text, **sources) + "\n", "utf-8")
        elif form == "preview":
            result = query.sql(text, **sources)
            more = " All of them: --format table, or -o FILE" * (len(result) > TERMINAL_ROWS)
            Path(path).write_text(f"{result.preview(TERMINAL_ROWS)}{more}\n", "utf-8")
        else:
            query.sql(text, **sources).write(path, form)
    # the last: a type that the format can't hold
    except (GridError, OSError, NotImplementedError) as error:
        text = "".join(
            char if char.isprintable() or char in "\n\t" else repr(char)[1:-1]
            for char in str(error)
        )
        print(f"error: {text}", file=sys.stderr)  # it may quote a cell
        return 1
    except KeyboardInterrupt:
        return 130
    return 0
