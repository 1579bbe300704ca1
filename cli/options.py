"""Options that several commands share, and how their values are read."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import Annotated, Any

import typer

from cli.display.console import console
from cli.display.text import clean, short
from cli.errors import Failure
from grid.ipc.control_client import Client, ControlError
from grid.peer.home import Home


def _set_json(value: bool) -> bool:
    console.json = console.json or value
    return value


def _set_debug(value: bool) -> bool:
    console.debug = console.debug or value
    return value


Json = Annotated[
    bool, typer.Option("--json", help="Print JSON for programs.", callback=_set_json, is_eager=True)
]
Overwrite = Annotated[
    bool, typer.Option("--overwrite", help="Replace existing files, which is also the default.")
]
"""Programs written for the first release pass this flag. It doesn't lift the checks of
`cli.destination`.
"""
Debug = Annotated[
    bool,
    typer.Option(
        "--debug", help="Show tracebacks.", callback=_set_debug, is_eager=True, hidden=True
    ),
]


def _complete_job(incomplete: str) -> list[tuple[str, str]]:
    """What the shell offers for a job: the newest by name, others by id."""
    with contextlib.suppress(ControlError):
        _home, client = open_client()
        with client:
            found: dict[str, str] = {"last": "the newest job submitted from this machine"}
            for job in client.call("jobs"):
                name, id_, about = (
                    str(job.get("name", "")),
                    short(str(job["id"])),
                    str(job.get("state", "")),
                )
                by_id = " " in name or name in found or (incomplete and id_.startswith(incomplete))
                found[id_ if by_id else name] = f"{clean(name)}, {about}"
            return [(text, about) for text, about in found.items() if text.startswith(incomplete)]
    return []


_JOB_HELP = "A job's name, its id or the beginning of the id; 'last' is the newest submitted from this machine."
JobArgument = Annotated[
    str,
    typer.Argument(metavar="JOB", help=_JOB_HELP, show_default=False, autocompletion=_complete_job),
]
_LAST_HELP = f"{_JOB_HELP.rstrip('.')}, or of the grid if none was."
LastJob = Annotated[
    str, typer.Argument(metavar="JOB", help=_LAST_HELP, autocompletion=_complete_job)
]
"""The same where 'last' is the default."""


def open_client() -> tuple[Home, Client]:
    """Return this machine's home and a connection to its peer. Raises NoPeer, ConfigError."""
    home = Home.open()
    return home, Client.open(home.path)


def resolve_job(home: Home, client: Client, text: str, *, own: bool = False) -> str:
    """Return the full id that `text` stands for. Raises ControlError: unknown or ambiguous.

    own: 'last' is only ever a job submitted from this machine. Else it may be another's, which is
    said.
    """
    if text == "last":
        return home.last_job or _job_of_grid([] if own else client.call("jobs"))
    result = client.call("resolve", prefix=text)
    return str(result["id"] if isinstance(result, dict) else result)


def _job_of_grid(jobs: Sequence[Mapping[str, Any]]) -> str:
    """Return the newest job, of those that run if there are any, and say which one it is."""
    from cli.display.overview import in_order

    if not jobs:
        raise ControlError(
            "unknown-job", "you haven't submitted a job from this machine", "all jobs: grid jobs"
        )
    job = in_order(jobs)[0]
    what = f"{job.get('name')} ({short(str(job['id']))}, {job.get('state')})"
    console.say_line(
        [(f"No job was submitted from this machine. This is the grid's latest: {what}", "dim")]
    )
    return str(job["id"])


def parse_task(text: str) -> tuple[int, int]:
    """Return (stage, index) for "S:I"."""
    stage, colon, index = text.partition(":")
    if not (colon and stage.isdecimal() and index.isdecimal()):
        raise Failure(
            "usage", f"{text!r} names no task", "write STAGE:INDEX, such as 0:17", status=2
        )
    return int(stage), int(index)
