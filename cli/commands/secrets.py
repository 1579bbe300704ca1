"""`grid secret`: passwords that this machine keeps for queries. A value is never an argument, and
never printed.
"""

from __future__ import annotations

import contextlib
import getpass
import os
import re
import sys
import tempfile
from collections.abc import Iterator
from typing import Annotated

import typer

from cli.display.console import console
from cli.errors import UsageError
from cli.options import Debug
from grid.ipc import secrets
from grid.ipc.control_client import Client, NoPeer
from grid.peer.home import Home

NAME = "Without it, list the names. The password is asked for, or read from stdin."


def secret(
    name: Annotated[
        str | None, typer.Argument(metavar="[NAME]", help=NAME, show_default=False)
    ] = None,
    drop: Annotated[bool, typer.Option("--drop", help="Forget the secret.")] = False,
    debug: Debug = False,
) -> None:
    """Keep a database's password on this machine, for postgresql://…?secret=NAME."""
    known = secrets.names(Home.open().path)
    if drop:
        if name is None or name not in known:
            raise UsageError(
                f"this machine has no secret {name or 'without a name'}",
                "list them with: grid secret",
            )
        _change(name, None)
    elif name is None:
        for each in known:
            console.data(each)
    elif not secrets.NAME.fullmatch(name):
        raise UsageError(
            "a secret's name has only letters, digits, _ and -",
            "grid secret NAME asks for the password",
        )
    else:
        value = (
            getpass.getpass(f"Password for {name}: ")
            if sys.stdin.isatty()
            else sys.stdin.read().removesuffix("\n")
        )
        if not value:
            raise UsageError("the password is empty", f"type it, or: grid secret {name} < FILE")
        _change(name, value)
        console.say(
            f"This machine keeps the secret {name}. Use it as postgresql://USER@HOST/DATABASE/TABLE?secret={name}"
        )


@contextlib.contextmanager
def lent(value: str) -> Iterator[str]:
    """Keep a password while one command runs; yield its name."""
    import psutil

    for name in secrets.names(Home.open().path):
        lender = re.match(r"_lent-(\d{1,9})-", name)
        if lender and not psutil.pid_exists(int(lender[1])):  # its command was killed
            _change(name, None)
    name = f"_lent-{os.getpid()}-{os.urandom(4).hex()}"
    try:
        _change(name, value)
        yield name
    finally:
        _change(name, None)


def _change(name: str, value: str | None) -> None:
    home = Home.open(create=True).path
    folder = secrets.folder(home)
    if value is None:
        (folder / name).unlink(missing_ok=True)
    else:
        if len({name, *secrets.names(home)}) > secrets.SECRETS_MAX:
            raise UsageError(
                f"a machine keeps {secrets.SECRETS_MAX} secrets at most", "grid secret NAME --drop"
            )
        folder.mkdir(mode=0o700, exist_ok=True)
        # only its owner can read it
        with tempfile.NamedTemporaryFile(dir=folder, prefix=".", delete=False) as file:
            file.write(os.fsencode(value))
        os.replace(file.name, folder / name)
    with contextlib.suppress(NoPeer), Client.open(home) as client:
        client.call("secrets_changed")
