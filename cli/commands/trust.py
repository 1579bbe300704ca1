"""Implements `grid trust`, which edits the list of machines that this machine trusts.

Jobs from a trusted machine may run here even if no sandbox is available, and may read the passwords
stored with `grid secret`. This machine's peer keeps the list.
"""

from __future__ import annotations

from cli.display.console import console
from cli.errors import UsageError
from cli.options import JSON, call_peer, unless_json
from cli.parameters import Repeated, argument, option
from grid.ipc.answers.machines import Trust

PEERS = (
    "A machine's name or id, 'all', or 'owner' for the machines invited with --same-owner. "
    "Omit it to list the trusted machines."
)


def trust(
    peers: Repeated = argument(metavar="[PEER]...", help=PEERS),
    drop: bool = option(help="Stop trusting these machines. With 'all', clear the list."),
    json: bool = JSON,
) -> None:
    """Let another machine's jobs run here even if there is no sandbox.

    Those jobs may also read this machine's secrets. Trust only people you would give a shell to.
    """
    if drop and not peers:
        raise UsageError("--drop needs a machine", "grid trust --drop PEER")
    answer = unless_json(Trust, call_peer("trust", peers=peers or [], drop=drop))
    # For example: "This machine has no sandbox. It runs only its own jobs".
    trusted_jobs = (
        "its own jobs and jobs from these machines:" if answer.trusted else "its own jobs"
    )
    policy = (
        "runs all jobs in a sandbox. Its secrets can be read only by"
        if answer.sandbox
        else "has no sandbox. It runs only"
    )
    console.say(f"This machine {policy} {trusted_jobs}")
    if answer.trusted:
        console.lines([[(f"{each.id}  {each.name}", "")] for each in answer.trusted])
