"""Makes real Git repositories for tests."""

from __future__ import annotations

import subprocess
from pathlib import Path

IDENTITY = 'git() { command git -c user.name=Ann -c user.email=ann@example.org "$@"; }'
FIRST_COMMIT = """
git init -q -b main .
mkdir -p src docs
for name in a.txt 'b c.txt' src/x.txt src/é.txt docs/d.txt; do echo "$name" >"$name"; done
git add . && git commit -qm first
git remote add origin https://example.org/hidden-remote.git
"""


def sh(folder: Path, script: str) -> str:
    """Run a shell script that may make commits, and return its output."""
    folder.mkdir(parents=True, exist_ok=True)
    words = ["sh", "-ec", f"{IDENTITY}\n{script}"]
    return subprocess.check_output(words, cwd=folder, text=True).strip()
