"""The file through which `grid submit --notify` hands its command to this machine's peer.

Each file is in the folder `FOLDER` of the peer's home, and is named after its job's id.
`grid.peer.commands.notifications` runs the commands.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final, NamedTuple

from grid.storage.disk import sync_folder, write_file

FOLDER: Final = "notify"
WAITING, RUNNING, FAILED = "waiting", "running", "failed"


class Notification(NamedTuple):
    """A command to run when the job called `name` ends, or what has become of that command."""

    name: str
    state: str
    failure: str = ""
    """This says how the command has failed, as in "was killed after 10m". It is empty otherwise."""
    command: str = ""
    """The shell command. It and the next two fields are kept only until the command starts."""
    folder: str = ""
    env: dict[str, str] = {}


def store(path: Path, notification: Notification) -> None:
    """Write a notification so that it survives a power cut. Raises OSError."""
    path.parent.mkdir(mode=0o700, exist_ok=True)
    # Unlike msgspec, `json` accepts the lone surrogates that stand for bytes that aren't UTF-8.
    write_file(path, json.dumps(notification._asdict()).encode())
    sync_folder(path.parent)


def load(path: Path) -> Notification | None:
    """Return the notification in a file, or None if there is none. A damaged one has failed."""
    try:
        return Notification(**json.loads(path.read_bytes()))
    except FileNotFoundError:
        return None
    except (OSError, ValueError, TypeError):
        return Notification(
            "", FAILED, f"is lost, because {path} can't be read: run it yourself if needed"
        )
