"""Names the tested version of sqlglot, the SQL parser, and recognizes a copy of it.

Each minor version may change the syntax trees, so our SQL code works with only one. peergrid can
be installed beside any version, because packages such as sqlmesh pin their own. If necessary,
`grid.worker.private_sqlglot` fetches the tested one.
"""

from __future__ import annotations

import re
from pathlib import Path

VERSION = "30.41"
LOCK = (
    "sqlglot==30.41.0 "
    "--hash=sha256:fe974bf4560d68a748c2defe14eba2873af6308a16fb43aa482d7539d86ae502\n"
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
