"""Implements `grid secret`, which stores passwords and keys on this machine for SQL queries.

Each secret is a file that only the user can read, in the peer's data folder. A password is never
printed. It is never accepted as a command-line argument either, because other users can see a
process's arguments.
"""

from __future__ import annotations

import contextlib
import getpass
import os
import re
import sys
from collections.abc import Iterator

from cli.display.console import console
from cli.errors import UsageError
from cli.parameters import argument, option
from dht.atomic import replacing
from grid.ipc import secrets
from grid.ipc.control_client import Client, NoPeer
from grid.peer.home import Home

NAME = (
    "The secret's name. Omit it to list all names. The password is prompted for, "
    "or read from stdin."
)


def secret(
    name: str | None = argument(metavar="[NAME]", help=NAME),
    drop: bool = option(help="Delete the secret."),
) -> None:
    """Store a password on this machine, for a table's URL that ends in ?secret=NAME.

    For s3://, the password is KEY_ID:SECRET_KEY. For https://, it is the whole signed URL.
    """
    stored_names = secrets.names(Home.open().path)
    if drop:
        if name is None or name not in stored_names:
            raise UsageError(
                f"this machine has no secret {name}" if name else "--drop needs a secret's name",
                "list them with: grid secret",
            )
        _change(name, None)
    elif name is None:
        for each in stored_names:
            console.data(each)
    elif not secrets.NAME.fullmatch(name):
        raise UsageError(
            "a secret's name may contain only letters, digits, _ and -",
            "give only the name, and you will be asked for the password: grid secret NAME",
        )
    else:
        value = (
            getpass.getpass(f"Password for {name}: ")
            if sys.stdin.isatty()
            else sys.stdin.read().removesuffix("\n")
        )
        if not value:
            raise UsageError(
                "the password is empty", f"type it, or: {secrets.how_to_set(name)} < FILE"
            )
        _change(name, value)
        console.say(
            f"The secret {name} is stored on this machine. "
            f"To use it, end a table's URL with ?secret={name}"
        )


@contextlib.contextmanager
def temporary_secret(value: str) -> Iterator[str]:
    """Store the password `value` as a secret during the block, and yield the secret's name.

    The name includes this process's id. If this process is killed, a later command can therefore
    recognize the leftover secret and remove it.
    """
    import psutil

    for name in secrets.names(Home.open().path):
        pid_match = re.match(r"_lent-(\d{1,9})-", name)
        # The command that stored this secret was killed before it could remove it.
        if pid_match and not psutil.pid_exists(int(pid_match[1])):
            _change(name, None)
    name = f"_lent-{os.getpid()}-{os.urandom(4).hex()}"
    try:
        _change(name, value)
        yield name
    finally:
        _change(name, None)


def _change(name: str, value: str | None) -> None:
    """Store the secret, or delete it if `value` is None. Notify the peer if it is running."""
    home = Home.open(create=True).path
    folder = secrets.folder(home)
    if value is None:
        (folder / name).unlink(missing_ok=True)
    else:
        if len({name, *secrets.names(home)}) > secrets.SECRETS_MAX:
            raise UsageError(
                f"a machine can store at most {secrets.SECRETS_MAX} secrets",
                "delete one with: grid secret NAME --drop",
            )
        folder.mkdir(mode=0o700, exist_ok=True)
        with replacing(folder / name, mode=0o600) as file:
            file.write(os.fsencode(value))
    with contextlib.suppress(NoPeer), Client.open(home) as client:
        client.call("secrets_changed")
