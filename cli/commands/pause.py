"""Implements `grid pause` and `grid resume`, which stop and restart this machine's tasks.

A paused machine stays in its grid, and keeps its copies of jobs and files.
"""

from __future__ import annotations

import time

from cli.display.console import console
from cli.display.text import clean, short
from cli.options import JSON, call_peer, unless_json
from cli.parameters import argument, option
from grid.ipc.answers.machines import Rest
from grid.ipc.phrases import plural
from grid.peer.rest.times import in_words, parse_end


def pause(
    until: str | None = argument(
        metavar="[TIME]",
        help="How long to pause or until when, e.g. 2h or 17:30 (default: until grid resume).",
    ),
    finish: bool = option(help="Let the running tasks and scripts end, but start no others."),
    json: bool = JSON,
) -> None:
    """Hand this machine's tasks back, and run none for a while.

    The machine stays in the grid, and keeps its copies of jobs and files.
    """
    until_s = None if until is None else parse_end(until, time.time(), "the pause's end")
    rest = unless_json(Rest, call_peer("pause", until_s=until_s, finish=finish))
    when = "" if until_s is None else f" until {in_words(until_s, time.time())}"
    doing = "run to their end" if finish else "are ending"
    busy = f" Tasks {doing} in {plural(rest.task_slots, 'slot')}." if rest.task_slots else ""
    console.say(f"This machine is paused{when}.{busy} To continue: grid resume")
    for script in rest.scripts:
        console.say(
            f"The script {clean(script.name)} keeps running here, with any GPU that it has. "
            f"To stop it, type: grid cancel {short(script.id)}"
        )


def resume(json: bool = JSON) -> None:
    """End a pause, so that this machine runs tasks again."""
    if why := unless_json(Rest, call_peer("resume")).rests_because:
        console.say(f"This machine is not paused, but it rests: {why}")
    else:
        console.say("This machine is not paused any more")
