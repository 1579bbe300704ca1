"""Who belongs to the grid: invite, leave."""

from __future__ import annotations

import contextlib
import enum
import time
from typing import Annotated

import typer

from cli.console import console
from cli.options import Debug, Json, open_client
from grid.api.client import Client, NoPeer
from grid.peer.home import ConfigError, Home, parse_duration

STOP_TIMEOUT_S = 10.0
"""For a peer that has answered to end its processes."""


class RoleName(enum.StrEnum):
    """What an invited machine may do."""

    member = "member"
    worker = "worker"
    submitter = "submitter"
    admin = "admin"


def invite(
    uses: Annotated[int, typer.Option("--uses", min=1, max=10_000, help="How many machines may join with it.")] = 1,
    expires: Annotated[str, typer.Option("--expires", metavar="TIME", help="How long it can be used.")] = "24h",
    role: Annotated[RoleName, typer.Option("--role", help="What the machines that join may do.")] = RoleName.member,
    same_owner: Annotated[
        bool, typer.Option("--same-owner", help="The machines are yours, and so are their jobs.")
    ] = False,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Print an invite for another machine. There, type: grid join INVITE"""
    expires_s = parse_duration(expires)
    _home, client = open_client()
    with client:
        text = client.call("invite", uses=uses, expires_s=expires_s, role=role.value, same_owner=same_owner)["invite"]
    if json:
        console.record({"invite": text, "uses": uses, "expires_s": expires_s, "role": role.value})
    else:
        console.data(text)


def leave(
    forget: Annotated[bool, typer.Option("--forget", help="Forget the grid, too: coming back needs a new invite.")] = False,
    force: Annotated[
        bool, typer.Option("--force", help="With --forget: even if that loses jobs or files that no other machine keeps.")
    ] = False,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Take this machine out of the grid; its jobs continue elsewhere.

    A job that no other machine keeps stays on this one's disk, and goes on when the machine joins again. With --forget it would
    be lost, so that is refused.
    """
    from cli import service

    home = Home.open()
    try:
        client = Client.open(home.path)
    except NoPeer:
        if forget or not service.remove(home):
            raise
        console.say("The peer didn't run. It is no longer started with this machine")
        return
    with client:
        for name, data, _body in (stream := client.stream("leave", forget=forget, **({"force": True} if force else {}))):
            if name == "note":
                console.say(str(data.get("text", "")), "dim")
    _wait_until_free(home)
    had_service = service.remove(home)
    if json:
        console.record({"left": True, "forgotten": forget, **(stream.result or {})})
    else:
        back = "To come back, ask for an invite" if forget else f"To come back: grid join {'--service' if had_service else '-d'}"
        console.say(f"This machine has left the grid. {back}")


def _wait_until_free(home: Home) -> None:
    """Wait until the peer's process is gone, so that a `join` typed next finds the home free."""
    deadline = time.monotonic() + STOP_TIMEOUT_S
    while time.monotonic() < deadline:
        with contextlib.suppress(ConfigError), home.lock():
            return
        time.sleep(0.02)
