"""Implements `grid admit`, with which a member dials a machine that waits to join."""

from __future__ import annotations

from cli.display.console import console
from cli.display.text import clean, short
from cli.options import JSON, connect, show_notes, unless_json
from cli.parameters import argument
from grid.ipc.answers.members import Newcomer
from grid.peer.home import parse_remote


def admit(
    address: str = argument(
        metavar="HOST[:PORT]", help="An address of the machine on which grid join waits."
    ),
    json: bool = JSON,
) -> None:
    """Dial a machine that can't reach this one, and let it join.

    The machine still needs an invite. There, type: grid join -d --wait - <<<INVITE
    """
    parse_remote(address)
    with connect() as client:
        stream = client.stream("admit", address=address)
        if not json:
            show_notes(stream)
        answer = stream.finish()
    newcomer = unless_json(Newcomer, answer)
    outcome = "has joined the grid" if newcomer.joined else "is a member already, and is connected"
    console.say(f"{clean(newcomer.name)} ({short(newcomer.id)}) {outcome}")
