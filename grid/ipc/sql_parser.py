"""Names the tested version of sqlglot, the SQL parser, and recognizes a copy of it.

Each minor version may change the syntax trees, so our SQL code works with only one. peergrid can
be installed beside any version, because packages such as sqlmesh pin their own. If necessary,
`grid.worker.private_sqlglot` fetches the tested one.
"""

from __future__ import annotations

import re
from pathlib import Path

VERSION = "30.42"
LOCK = (
    "sqlglot==30.42.0 "
    "--hash=sha256:2a9c64c528cebb25747ffb405f3ca7a02f5326dc71ed995c75d62944eab26a42\n"
)
"""The wheel that is fetched. A test compares it with uv.lock."""


def is_tested(folder: Path) -> bool:
    """Return whether `folder` is the package sqlglot in the tested version."""
    try:
        return bool(
            re.search(rf"__version__ = \D*{VERSION}\b", (folder / "_version.py").read_text())
        )
    except OSError:
        return False
