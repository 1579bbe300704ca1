"""Tells the user of `grid join` that the peer is ready, and prints the line that uses an invite."""

from cli.display.console import console
from cli.display.links import alone_warning
from cli.display.text import clean, listed, short
from grid.ipc.answers.status import Ready

JOIN_LINE = "grid join -d - <<<{}"
"""The line to paste. It passes the invite on stdin, where other users can't see it."""
MEMBERS_NAMED_MAX = 3


def announce(ready: Ready, how: str = "") -> None:
    """Print the grid and the owner of this machine, the peer's address, and any invite.

    `how` continues the line with the address.
    """
    if console.json:
        console.record(ready)
        return
    if ready.name:
        grid = f"grid {short(ready.grid or '')}"
        others = listed(ready.members, MEMBERS_NAMED_MAX)
        grid_sentence = f"Joined {grid}, with {others}." if others else f"Started {grid}."
        machine_sentence = (
            f"This machine is {ready.name} (owner: {ready.owner_label}, role: {ready.role})."
        )
        console.say(clean(f"{grid_sentence} {machine_sentence}"))
    console.say(f"Serving at {ready.address}{how}")
    remark(ready)
    if ready.invite:
        offer_invite(ready.invite, same_owner=True)


def remark(ready: Ready) -> None:
    """Print the notes and the warnings of a peer that has started."""
    if ready.note:
        console.say(ready.note)
    if ready.alone:
        console.warn(f"{alone_warning(ready.alone)}. It keeps trying. See: grid doctor")
    if ready.warning:
        console.warn(f"{ready.warning}. See: grid doctor, grid trust")


def offer_invite(invite: str, *, same_owner: bool) -> None:
    """Print the line to paste, say whom it is for, and name the command for the other case."""
    if same_owner:
        console.say("On another machine of your own, paste:")
        console.data(JOIN_LINE.format(invite))
        console.say(
            "It joins as your machine, so don't share that line. For a colleague: grid invite"
        )
    else:
        console.say("On a colleague's machine, paste:")
        console.data(JOIN_LINE.format(invite))
        console.say(
            "It joins as a separate user. For a machine of your own: grid invite --same-owner"
        )
