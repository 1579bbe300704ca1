"""Implements `grid invite --short`, which prints a code and waits for a machine to join with it.

The peer keeps the code open for as long as this command stays connected to it, so Ctrl-C ends the
code.
"""

from __future__ import annotations

import sys

from cli.display.console import console, is_terminal
from cli.display.text import clean, short
from cli.options import connect
from cli.records import CodeStep
from grid.ipc.answers.members import Joined, ShortCode
from grid.ipc.control_client import typed
from grid.ipc.phrases import format_duration


def offer_code(role: str, same_owner: bool, expires_s: float) -> None:
    """Print a code, and return once a machine has joined with it. Raises ControlError."""
    with connect() as client:
        stream = client.stream(
            "invite_short", role=role, same_owner=same_owner, expires_s=expires_s
        )
        for name, data, _body in stream:
            if name == "code" and console.json:
                data.pop("public_address", "")
                console.record(CodeStep("code", role), data)
            elif name == "code":
                _show(typed(ShortCode, data))
    if console.json:
        console.record(CodeStep("joined"), stream.result)
    else:
        joined = typed(Joined, stream.result)
        console.say(f"{clean(joined.name)} ({short(joined.peer)}) has joined the grid")


def _show(offer: ShortCode) -> None:
    via = f"--via {offer.address}"
    if is_terminal(sys.stdout):
        console.say("On the other machine, type:", "dim")
        console.data(f"grid join {offer.code}" + ("" if offer.announced else f" {via}"))
    else:
        console.data(offer.code)
    advice = (
        f"From another network, add --via {offer.public_address or 'PUBLIC_ADDRESS'}, if this "
        "machine can be dialled from outside. If it can't, use an ordinary invite: grid invite "
        "here, and grid join --wait there."
    )
    if not offer.announced:
        advice = (
            f"This peer is not announced on the local network, so grid join needs {via}.\n{advice}"
        )
    console.say(
        f"{advice}\nWaiting. The code admits one machine. It ends after "
        f"{format_duration(offer.expires_s)}, after one wrong guess, or on Ctrl-C.",
        "dim",
    )
