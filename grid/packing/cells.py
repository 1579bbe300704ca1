"""Reads a submitted notebook as Python, so that its imports and files are found like a script's.

The result is only analysed. `grid.worker.child.notebook` runs the notebook itself.
"""

from __future__ import annotations

import ast
import contextlib
import json
import re
from pathlib import Path
from typing import Final

from grid.ipc.errors import PackError
from grid.ipc.phrases import command

REQUIREMENTS: Final = ("nbclient>=0.10", "ipykernel>=6.29")
MAGIC: Final = re.compile(r"(?m)^([ \t]*)((?:[\w, ]+= *)?(?:%+[A-Za-z]|!(?!=)|\?).*|[\w.]+\?+$)")
"""Matches the indentation and the rest of a line in IPython's own syntax, such as `!ls data`."""


def parse(path: Path) -> ast.Module:
    """Return the statements of all code cells. Raises PackError unless it is a Python notebook."""
    try:
        notebook = json.loads(path.read_bytes())
        language = notebook["metadata"].get("kernelspec", {}).get("language", "python").lower()
        cells = ["".join(c["source"]) for c in notebook["cells"] if c["cell_type"] == "code"]
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise PackError(
            f"{path} can't be read as a notebook of format 4: {error}",
            "open it in Jupyter, and save it again",
        ) from None
    if "python" not in language:
        raise PackError(
            f"{path} is a notebook for {language}, but only Python notebooks can be submitted",
            "run it as a command: grid submit -- jupyter nbconvert --to notebook --execute "
            + command(path),
        )
    return ast.Module([statement for cell in cells for statement in _statements(cell)], [])


def _statements(cell: str) -> list[ast.stmt]:
    """Parse a cell. Whatever isn't Python becomes a string, in which paths can still be found."""
    for text in cell, MAGIC.sub(lambda line: f"{line[1]}_ = {line[2]!r}", cell):
        with contextlib.suppress(SyntaxError, ValueError):
            return ast.parse(text).body
    return ast.parse(f"_ = {cell!r}").body
