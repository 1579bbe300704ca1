"""Tells the user of `grid join` that the peer is ready, wherever that peer runs."""

from cli.display.console import console
from cli.display.links import alone_warning
from grid.ipc.answers.status import Ready


def announce(ready: Ready, how: str = "") -> None:
    """Print the peer's address, and the command with which the next machine can join.

    `how` continues the line with the address.
    """
    if console.json:
        console.record(ready)
        return
    console.say(f"Serving at {ready.address}{how}")
    if ready.note:
        console.say(ready.note)
    if ready.alone:
        text = f"warning: {alone_warning(ready.alone)}. It keeps trying. See: grid doctor"
        console.say(text, "yellow")
    if ready.warning:
        console.say(f"warning: {ready.warning}. See: grid doctor, grid trust", "yellow")
    if ready.invite:
        console.say("On the next machine, paste:", "dim")
        console.data(f"grid join - <<<{ready.invite}")
