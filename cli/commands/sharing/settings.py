"""Implements `grid set`, which shows and changes what this machine offers to the grid.

A running peer saves and applies the change. Without one, it is only saved.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated

import msgspec

from cli.display.console import console
from cli.display.offers import quoted_tag
from cli.display.text import clean
from cli.options import Debug, Json, unless_json
from cli.parameters import Option
from cli.peer_process.join_options import checked_memory
from grid.ipc.answers.machines import Offer
from grid.ipc.control_client import Client, ControlError, NoPeer
from grid.ipc.phrases import format_size, plural
from grid.peer.home import Home, JoinOptions
from grid.peer.offered import SLOTS_MAX, Change, describe


def set_(
    slots: Annotated[
        int | None,
        Option(
            metavar="N",
            min=0,
            max=SLOTS_MAX,
            help="How many tasks to run at once. 0 runs none, like grid join --no-work.",
        ),
    ] = None,
    memory: Annotated[
        str | None,
        Option(metavar="SIZE|all", help="Memory that all tasks together may use, e.g. 8G."),
    ] = None,
    gpus: Annotated[
        str | None,
        Option(
            metavar="LIST|all|none", help="Offer these GPUs to tasks, by number or UUID, e.g. 0,1."
        ),
    ] = None,
    tag: Annotated[
        list[str] | None,
        Option(metavar="T", help='Replace this machine\'s tags. Repeatable. Use "" to have none.'),
    ] = None,
    add_tag: Annotated[list[str] | None, Option(metavar="T", help="Add a tag. Repeatable.")] = None,
    drop_tag: Annotated[
        list[str] | None, Option(metavar="T", help="Remove a tag. Repeatable.")
    ] = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Change this machine's slots, memory, GPUs or tags, without a restart.

    Running tasks continue, and the values are saved. Without options, it shows the current values.
    Other settings, such as --hours and --when-idle, are options of grid join.
    """
    change = Change(
        slots,
        None if memory is None else 0 if memory == "all" else checked_memory(memory, refuses=True),
        gpus,
        tuple(tag) if tag else None,
        tuple(add_tag or ()),
        tuple(drop_tag or ()),
    )
    home = Home.open()
    try:
        client = Client.open(home.path)
    except NoPeer:
        answer = _without_peer(home, change)
    else:
        with client:
            answer = client.call("set", change=msgspec.to_builtins(change))
    found = unless_json(Offer, answer)
    values = {
        "slots": str(found.slots or "0 (this machine runs no tasks)"),
        "memory": format_size(found.memory_bytes) if found.memory_bytes else "all",
        "gpus": ",".join(found.gpus) or "none",
        "tags": " ".join(map(quoted_tag, found.tags)) or "none",
    }
    console.lines([[(f"{name:8}", "dim"), (clean(text), "")] for name, text in values.items()])
    if not found.running:
        console.say("No peer is running here. These values apply at the next grid join")
    elif found.busy > found.slots:
        console.say(f"Running tasks keep {plural(found.busy, 'slot')} until they end")


def _without_peer(home: Home, change: Change) -> Offer:
    """Save the change, and return the values with which the next peer will start."""
    from cli.peer_process.migrating import open_migrated
    from grid.worker.gpu_devices import parse_gpus

    options = home.settle(JoinOptions(), save=False)
    if change != Change():
        if change.gpus is not None:
            parse_gpus(change.gpus)
        changed = change.applied_to(options)
        with open_migrated(home.path).lock():
            options = home.settle(JoinOptions(**changed))
    devices: tuple[str, ...] = ()
    # A peer starts without GPUs if the saved ones are gone.
    with suppress(ControlError):
        devices = parse_gpus(options.gpus or "none")
    return describe(options, devices)
