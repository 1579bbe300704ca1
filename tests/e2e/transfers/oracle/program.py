"""Makes the edits of both sides. As a script, it is the job's program.

The script takes requests from a folder that it shares with the oracle, and answers each with the
files of its working folder. It uses only the standard library, so that every release can run it.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

SCRIPT = "oracle_program.py"
POLL_S = 0.01


def read_files(folder: Path) -> dict[str, str]:
    """Return the text of each file below `folder` by its relative path, except for this script."""
    paths = sorted(path for path in folder.rglob("*") if path.is_file() and path.name != SCRIPT)
    return {str(path.relative_to(folder)): path.read_text() for path in paths}


def change(folder: Path, action: str, name: str, value: str, shift_s: float | None) -> None:
    """Make one change. `value` is the text to write or to append, or the new name.

    A written file then gets its former time plus `shift_s`, unless that is None.
    """
    path = folder / name
    if action == "remove":
        path.unlink()
    elif action == "rename":
        (folder / value).parent.mkdir(parents=True, exist_ok=True)
        path.replace(folder / value)
    else:
        former_ns = path.stat().st_mtime_ns if path.exists() else time.time_ns()
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a" if action == "append" else "w") as file:
            file.write(value)
        if shift_s is not None:
            shifted_ns = former_ns + int(shift_s * 1e9)
            os.utime(path, ns=(shifted_ns, shifted_ns))


def post(path: Path, message: object) -> None:
    """Write a message so that its reader never sees a part of it."""
    path.with_suffix(".new").write_text(json.dumps(message))
    path.with_suffix(".new").replace(path)


def serve(mailbox: Path) -> None:
    """Make the requested changes until the request is an exit status."""
    request = mailbox / "request"
    while True:
        while not request.exists():
            time.sleep(POLL_S)
        message = json.loads(request.read_text())
        request.unlink()
        if isinstance(message, int):
            sys.exit(message)
        if message != "look":
            change(Path(), *message)
        post(mailbox / "answer", read_files(Path()))


if __name__ == "__main__":
    serve(Path(os.environ["MAILBOXES"], sys.argv[1]))
