"""Declares the options and arguments that several commands share, and interprets their values.

It also connects commands to this machine's peer.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any, TypeVar

from cli.display.console import console
from cli.display.text import clean, short
from cli.errors import Exit, UsageError
from cli.parameters import argument, option
from grid.ipc.answers.following import Note
from grid.ipc.answers.jobs import JobRow, Resolved
from grid.ipc.control_client import Client, ControlError, Stream, typed
from grid.ipc.units import checked_grace, parse_duration
from grid.peer.home import Home, JoinOptions

Answer = TypeVar("Answer")


def requirements_option(panel: str | None = None) -> Any:
    """Return the option `-r`. `panel` is the heading under which the help lists it."""
    return option(
        "--requirements",
        "-r",
        metavar="FILE",
        help="Install the packages in this requirements.txt or conda environment.yml. Repeatable.",
        rich_help_panel=panel,
    )


JSON = option(help="Print the output as JSON.")
MODULE = option("--module", "-m", help="Run the named module in place of a file, like python -m.")
"""This is a flag, and the name takes the script's place. Options after it thus go to the module."""


def complete_job(incomplete: str) -> list[tuple[str, str]]:
    """Return the tab completions for a job argument, each with a description.

    The newest job with a given name is offered by its name, and older ones by their ids.
    """
    with contextlib.suppress(ControlError), connect() as client:
        completions: dict[str, str] = {"last": "the newest job submitted from this machine"}
        for job in job_rows(client.call("jobs")):
            name = job.name
            id_ = short(job.id)
            by_id = (
                " " in name or name in completions or (incomplete and id_.startswith(incomplete))
            )
            completions[id_ if by_id else name] = f"{clean(name)}, {job.state}"
        return [(text, about) for text, about in completions.items() if text.startswith(incomplete)]
    return []


JOB_HELP = (
    "A job's name, its id, or the start of its id. "
    "'last' is the newest job submitted from this machine."
)
JOB = argument(metavar="JOB", help=JOB_HELP, autocompletion=complete_job)
_LAST_HELP = f"{JOB_HELP} If there is none, it is the grid's newest, preferring unfinished ones."
LAST_JOB = argument(default="last", metavar="JOB", help=_LAST_HELP, autocompletion=complete_job)
"""A job argument for commands in which it is optional and defaults to "last"."""
_JOBS_HELP = f"{JOB_HELP} A pattern, such as 'fit-*', is like --all with the matching names."
JOBS = argument(metavar="JOB", help=_JOBS_HELP, autocompletion=complete_job)
"""With `ALL` and `STATE`, this is the command line that `cli.selection` reads."""
LAST_JOBS = argument(**JOBS.settings, show_default="last")
ALL = option(
    "--all", help="Select all of your jobs that the command applies to, or those with these names."
)
STATE = option(
    metavar="STATE",
    help="Like --all, but only pending (queued), running, finished (done), failed, cancelled, "
    "idle or removed jobs. Repeatable.",
)


def open_client() -> tuple[Home, Client]:
    """Return the peer's home (its data folder) and a connection to the peer.

    Raises NoPeer if the peer isn't running, and ConfigError if the home is unusable.
    """
    home = Home.open()
    return home, Client.open(home.path)


def saved_options(home: Home) -> JoinOptions:
    """Return the options with which a plain `grid join` would start the peer."""
    return home.settle(JoinOptions(), save=False)


def connect() -> Client:
    """Return a connection to the peer, for a command that doesn't need the home."""
    return open_client()[1]


def call_peer(method: str, **params: Any) -> Any:
    """Send one request to this machine's peer, and return its answer as it arrived."""
    with connect() as client:
        return client.call(method, **params)


def unless_json(kind: type[Answer], answer: Any) -> Answer:
    """Return the peer's answer as a `kind`. With `--json`, print it instead and end the command."""
    if console.json:
        console.record(answer)
        raise Exit
    return typed(kind, answer)


def parse_grace(text: str | None) -> float | None:
    """Return the seconds of `--grace`, if it was given. Raises ControlError if it is invalid."""
    try:
        return None if text is None else checked_grace(parse_duration(text))
    except ValueError as error:
        raise UsageError(f"--grace: {error}", "for example: --grace 2m") from None


def show_notes(stream: Stream) -> None:
    """Print the peer's notes until the request has ended."""
    for name, data, _body in stream:
        if name == "note":
            console.note(typed(Note, data).text)


def job_rows(rows: list[dict[str, Any]]) -> list[JobRow]:
    """Return the rows of a list of jobs as structs. Raises as `typed`."""
    return typed(list[JobRow], rows)


def listed_jobs(client: Client) -> list[dict[str, Any]]:
    """Return the rows of `grid jobs` as they arrived, newest first."""
    stream = client.stream("jobs", older=True)
    older = [row for _, batch, _ in stream for row in batch["jobs"]]
    return sorted(stream.result + older, key=lambda row: -row["submitted_s"])


def resolve_job(home: Home, client: Client, text: str, *, own: bool = False) -> str:
    """Return the full id of the job that `text` names: a name, a prefix of an id, or "last".

    "last" is the newest job submitted from this machine. If there is none, it is the grid's newest
    job, unless `own` is true. Raises ControlError if the job is unknown or ambiguous.
    """
    if text == "last":
        return home.last_job or _job_of_grid([] if own else job_rows(client.call("jobs")))
    return look_up(client, text).id


def look_up(client: Client, text: str) -> Resolved:
    """Ask for the job that a name or a prefix of an id stands for, and print any warning."""
    answer = client.ask(Resolved, "resolve", prefix=text)
    if answer.warning:
        console.warn(clean(answer.warning))
    return answer


@contextlib.contextmanager
def open_job(text: str) -> Iterator[tuple[Home, Client, str]]:
    """Yield the home, a connection to the peer, and the id of a job (see `resolve_job`)."""
    home, client = open_client()
    with client:
        yield home, client, resolve_job(home, client, text)


def _job_of_grid(jobs: Sequence[JobRow]) -> str:
    """Return the id of the newest unfinished job, or of the newest job if all have finished. Tell
    the user which job was chosen.
    """
    from cli.display.jobs import in_order

    if not jobs:
        raise ControlError(
            "unknown-job",
            "you haven't submitted a job from this machine",
            "list all jobs: grid jobs",
        )
    job = in_order(jobs)[0]
    what = f"{job.name} ({short(job.id)}, {job.state})"
    console.say_line(
        [(f"No job was submitted from this machine. Using the grid's latest job: {what}", "dim")]
    )
    return job.id


def parse_task(text: str) -> tuple[int, int]:
    """Parse "STAGE:INDEX", which identifies one task of a job, into two integers."""
    stage, colon, index = text.partition(":")
    if not (colon and stage.isdecimal() and index.isdecimal()):
        raise UsageError(f"{text!r} is not a valid task", "write STAGE:INDEX, such as 0:17")
    return int(stage), int(index)
