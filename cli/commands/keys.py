"""Implements `grid keys`, which exports and imports recovery keys.

A recovery key is a secret file that can make any machine an admin of the grid. It lets the owner
keep control of the grid if the machine that started the grid is lost.
"""

from __future__ import annotations

import enum
import os
import stat
import sys
from pathlib import Path

from msgspec import UNSET

from cli.display.console import console
from cli.display.text import short
from cli.errors import UsageError
from cli.options import JSON, connect
from cli.parameters import argument
from cli.peer_process.migrating import open_migrated
from cli.records import Imported, KeyFile
from grid.ipc.answers.members import RecoveryKey
from grid.ipc.control_client import ControlError, typed

KEY_BYTES_MAX = 1 << 20
"""The maximum number of bytes that are read from a key file. A real key file stays below this
limit, because it holds only the key and a limited number of membership records.
"""


class Action(enum.StrEnum):
    """The subcommands of `grid keys`."""

    export = "export"
    import_ = "import"


def keys(
    action: Action = argument(
        metavar="export|import", help="Create a recovery key, or use an existing one."
    ),
    file: str = argument(
        default="-", metavar="FILE", help="The key file, or - for stdout or stdin."
    ),
    json: bool = JSON,
) -> None:
    """Export a recovery key, or import one to make this machine an admin."""
    if file == "-" and (sys.stdout if action is Action.export else sys.stdin).isatty():
        raise UsageError(
            "a recovery key is a secret, so it must go through a file and not the terminal",
            f"grid keys {action} FILE",
        )
    try:
        (_export if action is Action.export else _import)(file)
    except OSError as error:
        raise ControlError(
            "file",
            f"can't {action} the key: {error.filename or file}: {error.strerror}",
            "name a new file in a folder that you can write to"
            if action is Action.export
            else "check that path and its permissions",
        ) from None


def _export(file: str) -> None:
    to_stdout = file == "-"
    with connect() as client:
        if to_stdout:
            new_key = typed(RecoveryKey, answer := client.call("export_key"))
            # If stdout is redirected to a file, the shell may have made that file readable by other
            # users. The key is a secret, so restrict the file to its owner.
            if stat.S_ISREG(os.fstat(1).st_mode):
                os.fchmod(1, 0o600)
        else:
            with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as out:
                try:
                    new_key = typed(RecoveryKey, answer := client.call("export_key"))
                    out.write(new_key.key)
                    out.flush()
                    os.fsync(out.fileno())
                except BaseException:
                    os.unlink(file)
                    raise
    if console.json:
        if not to_stdout:
            del answer["key"]
        console.record(answer, KeyFile(UNSET if to_stdout else file))
        return
    if to_stdout:
        console.raw(new_key.key.encode())
    console.say(
        "Store this recovery key somewhere safe, not on this machine. "
        "Anyone who has the key is an admin of the grid."
    )
    console.note(
        f"To use the key: grid keys import FILE. If it is lost: grid revoke {short(new_key.id)}"
    )


def _import(file: str) -> None:
    from grid.peer.members.recovery import import_key

    with sys.stdin.buffer if file == "-" else Path(file).open("rb") as source:
        text = source.read(KEY_BYTES_MAX).decode("ascii", "replace")
    home = open_migrated()
    with home.lock():
        admin = import_key(home, text)
    grid = admin.grid.hex()
    console.report(
        Imported(grid, admin.identity.id.hex(), "admin"),
        f"This machine is an admin of grid {short(grid)}. Start it: grid join -d",
    )
