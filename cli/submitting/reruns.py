"""Prints the commands that resume a failed or cancelled job without repeating its finished tasks.

`grid retry` uses the files that the job already has. The original `grid submit` line with `--reuse`
sends the user's current files. To print that line, this module saves it at each submission.

For example, after `grid submit fit.py 3` has failed, `offer` prints:

    To resume with your current files: grid submit --reuse 2fe0c454 fit.py 3
"""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from cli.display.console import console
from cli.display.jobs import retries_by_job
from cli.display.text import short
from cli.options import job_rows
from cli.selection import UNSUCCESSFUL
from grid.ipc.answers.jobs import Description, JobRow
from grid.ipc.control_client import Client, ControlError
from grid.protocol import features
from grid.storage.disk import write_file

if TYPE_CHECKING:
    from grid.packing.commands.command import Command
    from grid.peer.home import Home

OFFERS: Final = "offers.json"
"""The file in the home with the command lines of the jobs that have failed or still may."""
OFFERS_MAX: Final = 50
"""Only this many command lines are kept, because the file is rewritten for each new one."""
SHOWN_CHARS_MAX: Final = 7
"""A longer value of `--env` may be a secret, so it is neither saved nor shown."""
_RERUN_OPTIONS = ("--reuse", "--keep-results-of")


class Offer(NamedTuple):
    """A saved command line, which is offered as `grid BEFORE --reuse JOB AFTER` in `folder`."""

    folder: str
    before: list[str]
    """The words after "grid", up to and including "submit"."""
    after: list[str]
    """The other options, the script and its arguments."""
    hidden: list[str]
    """The variables whose values were typed with `--env`, and are left out as possible secrets."""
    is_command: bool
    """True for a batch job, whose tasks are commands instead of Python functions."""


def remember(
    home: Home, job: str, typed: Sequence[str], argument_count: int, command: Command | None
) -> None:
    """Save a job's command line for `offer`. Errors of the disk are ignored.

    `typed` are the words of the command line. The last `argument_count` belong to the job's script.
    """
    if "submit" not in typed:
        return
    # The line is `submit OPTIONS SCRIPT ARGUMENTS`. With `--commands FILE`, it has no script.
    has_script = not (command and command.lines_file)
    options_start = typed.index("submit") + 1
    options_end = len(typed) - argument_count - has_script
    # A batch job's finished items are kept even if the user edits its program.
    keep_option = ["--keep-results-of", command.program_name] if command and command.items else []
    options, hidden = _other_options(typed[options_start:options_end])
    after = [*keep_option, *options, *typed[options_end:]]
    with suppress(OSError):
        _save(home, job, Offer(os.getcwd(), [*typed[:options_start]], after, hidden, bool(command)))


def inherit(home: Home, job: str, earlier: str) -> None:
    """Give a retry the command line of the job that it repeats, if that is known."""
    if saved := _offers(home).get(earlier):
        _save(home, job, saved)


def _save(home: Home, job: str, saved: Offer) -> None:
    # Keep the newest entries, with room for this one.
    offers = dict(list(_offers(home).items())[1 - OFFERS_MAX :]) | {job: saved}
    with suppress(OSError):
        write_file(home.path / OFFERS, json.dumps(offers).encode())


def _offers(home: Home) -> dict[str, Offer]:
    try:
        saved = json.loads((home.path / OFFERS).read_bytes())
        return {job: Offer(*fields) for job, fields in saved.items()}
    except (OSError, ValueError, TypeError, AttributeError):
        return {}


def _newest_retry(client: Client, job: str) -> JobRow | None:
    """Return the last of the jobs that have retried or reused this one in turn, if there is one."""
    try:
        rows = job_rows(client.call("jobs"))
    except ControlError:
        return None
    retries = retries_by_job(rows)
    newest = job
    while newest in retries:
        newest = retries.pop(newest)
    return next((row for row in rows if row.id == newest and newest != job), None)


def offer(home: Home, client: Client, job: str, may_have_retry: bool = False) -> None:
    """Print the commands that run a failed or cancelled job again without its finished tasks.

    Nothing is printed for any other job. The line that sends edited files is known only on the
    machine that has submitted the job. With `may_have_retry`, the grid's jobs are searched first,
    and an existing retry is named instead. If that has not succeeded either, its commands follow.
    """
    try:
        description = client.ask(Description, "show", job=job)
    except ControlError:
        return
    stages = description.stages
    is_cancelled = description.state == "cancelled"
    if not (is_cancelled or description.state == "failed"):
        return
    if may_have_retry and (retry := _newest_retry(client, job)):
        retry_id = short(retry.id)
        outcome = ", without success" if retry.state in UNSUCCESSFUL else ""
        console.say(f"It was retried as {retry_id}{outcome}. See: grid status {retry_id}")
        offer(home, client, retry.id)
        return
    is_resumable = features.RESUMABLE in description.needs
    has_items = features.COMMANDS in description.needs and any(stage.total > 1 for stage in stages)
    if has_items or is_resumable:
        purpose = "continue from the last snapshot" if is_resumable else "retry"
        line = f"To {purpose} with the files already sent: grid retry {short(job)}\n"
        console.raw_stderr(line.encode())
    has_progress = is_resumable or any(stage.done for stage in stages)
    if (command_line := _offers(home).get(job)) is None or not has_progress:
        return
    # A function whose task has failed or hung is likely to be changed.
    partly_done_stages = [stage.name for stage in stages if stage.failed and stage.done]
    partly_done_stages += [
        stage.name for stage in stages if is_cancelled and 0 < stage.done < stage.total
    ]
    if partly_done_stages and not command_line.is_command:
        console.say(
            f"If you change {partly_done_stages[0]} and its finished results are still valid, "
            f"add --keep-results-of {shlex.quote(partly_done_stages[0])} after the job's id."
        )
    if has_items:
        console.say(
            "The next command does not repeat the items that succeeded, "
            "even if you edit their files."
        )
    if command_line.hidden:
        console.say(
            f"Export {', '.join(command_line.hidden)} first. Long values of --env are not shown."
        )
    # The line is not wrapped, because it could then not be pasted.
    console.raw_stderr(os.fsencode(f"To resume with your current files: {line_of(home, job)}\n"))


def line_of(home: Home, job: str) -> str:
    """Return the command that submits a job again with `--reuse`, or "" if that is unknown."""
    if (saved := _offers(home).get(job)) is None:
        return ""
    line = shlex.join(["grid", *saved.before, "--reuse", short(job), *saved.after])
    is_elsewhere = os.path.realpath(".") != saved.folder
    return f"cd {shlex.quote(saved.folder)} && {line}" if is_elsewhere else line


def _other_options(options: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the options without `_RERUN_OPTIONS` and possible secrets, and `Offer.hidden`."""
    words = iter(options)
    others = []
    hidden = []
    for word in words:
        name, equals, value = word.partition("=")
        if name not in (*_RERUN_OPTIONS, "--env"):
            others.append(word)
            continue
        value = value if equals else next(words, "")
        if name == "--env":
            variable, _, text = value.partition("=")
            is_secret = len(text) > SHOWN_CHARS_MAX
            others += name, variable if is_secret else value
            if is_secret:
                hidden.append(variable)
    return others, hidden
