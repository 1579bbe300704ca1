"""Prints the commands that resume a failed or cancelled job without repeating its finished tasks.

`grid retry` uses the files that the job already has. The original `grid submit` line with `--reuse`
sends the user's current files. To print that line, this module saves it at each submission.

A long value of `--env` may be a secret. A line has only `--env NAME` for such a variable, which
takes the value from the user's shell.

For example, after `grid submit fit.py 3` has failed, `offer` prints:

    To resume with your current files: grid submit --reuse 2fe0c454 fit.py 3
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from typing import TYPE_CHECKING, Final, NamedTuple

from cli.display.console import console
from cli.display.jobs import retries_by_job
from cli.display.text import clean, short
from cli.history import History
from cli.options import job_rows
from cli.selection import UNSUCCESSFUL
from cli.submitting.answers import Answers
from cli.submitting.pipeline import Pipeline, label
from dht.core.identity import short_id
from grid.ipc import phrases
from grid.ipc.answers.jobs import Description, JobRow
from grid.ipc.control_client import Client, ControlError
from grid.protocol.traits import Trait
from grid.storage.disk import write_file

if TYPE_CHECKING:
    from grid.packing.commands.command import Command
    from grid.peer.home import Home
    from grid.protocol.job import Step

OFFERS: Final = "offers.json"
"""The file in the home with the command lines of the jobs that have failed or still may."""
OFFERS_MAX: Final = 50
"""Only this many command lines are kept, because the file is rewritten for each new one."""
SHOWN_CHARS_MAX: Final = 7
"""A longer value of `--env` may be a secret, so it is neither saved nor shown."""
INPUT: Final = "INPUT_FILE"
"""This word in a saved line stands for input that came from a pipe, and can't be read again."""
_UNSENT: Final = re.compile(rb"the job needs [^\0\n]{1,4096}? was not sent with it: [^\n]{0,4096}")
"""These words are part of the failure for an unsent file (see `unsent_messages.asked_for`)."""
_RERUN_OPTIONS = ("--reuse", "--keep-results-of")
_INPUT_OPTIONS = ("--stdin", "--each-line", "--each-row", "--commands")
_DEPENDENCY_OPTIONS = ("--after", "--dependency")
_PIPE = re.compile(r"-|/dev/stdin|/(dev|proc/self)/fd/\d+")
"""Matches the names of stdin, and those that a shell gives to `<(COMMAND)`."""
_LAST = re.compile(r"(?<![^:,])last(?![^:,])")
"""Matches the job "last", also in a list such as "afterok:prep:last"."""


class Offer(NamedTuple):
    """A saved command line, which is offered as `grid BEFORE --reuse JOB AFTER` in `folder`."""

    folder: str
    before: list[str]
    """The words after "grid", up to and including "submit"."""
    after: list[str]
    """The other options, the script and its arguments."""
    hidden: list[str]
    """The variables of `--env` whose values were left out."""


def remember(
    home: Home,
    job: str,
    typed: Sequence[str],
    argument_count: int,
    command: Command | None,
    last_job: str = "",
    has_sent_stdin: bool = False,
    named_variables: Sequence[str] = (),
) -> None:
    """Save a job's command line for `offer`. Errors of the disk are ignored.

    `typed` are the words of the command line. The last `argument_count` belong to the job's script.
    `last_job` is the job that "last" meant in that line. `has_sent_stdin` is true if the command's
    stdin was sent with the job without `--stdin`. The line gets `--env` for the inherited
    `named_variables`, which may have been set for this one command.
    """
    if "submit" not in typed:
        return
    # The line is `submit OPTIONS SCRIPT ARGUMENTS`. With `--commands FILE`, it has no script.
    has_script = not (command and command.lines_file)
    options_start = typed.index("submit") + 1
    options_end = len(typed) - argument_count - has_script
    # A batch job's finished items are kept even if the user edits its program.
    keep_option = ["--keep-results-of", command.program_name] if command and command.items else []
    settings = [f"--env={name}={os.environ[name]}" for name in named_variables]
    options, hidden = _repeatable([*settings, *typed[options_start:options_end]], last_job)
    stdin_option = ["--stdin", INPUT] if has_sent_stdin else []
    after = [*keep_option, *stdin_option, *options, *typed[options_end:]]
    with suppress(OSError):
        _save(home, job, Offer(os.getcwd(), [*typed[:options_start]], after, hidden))


def inherit(
    home: Home, job: str, earlier: Description, dependencies: Sequence[Step], env: Sequence[str]
) -> None:
    """Give a retry the command line of the job that it repeats, if that is known.

    `dependencies` are those of the retry. Their ids replace those of their failed attempts. `env`
    has the retry's own variables as NAME=VALUE, which may differ from the earlier job's.
    """
    if saved := _offers(home).get(earlier.id):
        options, hidden = _repeatable([f"--env={each}" for each in env], "")
        words = _with_variables(saved.after, options)
        for old, new in zip(earlier.after or (), dependencies, strict=True):
            words = [re.sub(f"{short(old.id)}[0-9a-f]*", short_id(new.job), word) for word in words]
        _save(home, job, saved._replace(after=words, hidden=hidden))


def _save(home: Home, job: str, saved: Offer) -> None:
    # Keep the newest entries, with room for this one.
    offers = dict(list(_offers(home).items())[1 - OFFERS_MAX :]) | {job: saved}
    with suppress(OSError):
        write_file(home.path / OFFERS, json.dumps(offers).encode())


def _offers(home: Home) -> dict[str, Offer]:
    try:
        saved = json.loads((home.path / OFFERS).read_bytes())
        # Entries that were stored by 0.14.0 or earlier have a fifth field, which nothing needs.
        return {job: Offer(*fields[:4]) for job, fields in saved.items()}
    except (OSError, ValueError, LookupError, TypeError, AttributeError):
        return {}


def newest_retry(client: Client, job: str) -> JobRow | None:
    """Return the last of the jobs that have retried or reused this one in turn, if there is one."""
    try:
        retries = retries_by_job(job_rows(client.call("jobs")))
    except ControlError:
        return None
    newest = None
    while job in retries:
        newest = retries.pop(job)
        job = newest.id
    return newest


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
    if description.state not in UNSUCCESSFUL:
        return
    if may_have_retry and (retry := newest_retry(client, job)):
        retry_id = short(retry.id)
        outcome = ", without success" if retry.state in UNSUCCESSFUL else ""
        console.say(f"It was retried as {retry_id}{outcome}. See: grid status {retry_id}")
        offer(home, client, retry.id)
        return
    if Trait.SHELLS in description.needs:
        if stages and "grid retry" not in description.error:
            console.say(f"To open the shell again with its files: grid retry {short(job)}")
        return
    is_resumable = Trait.RESUMABLE in description.needs
    has_items = Trait.COMMANDS in description.needs and any(stage.total > 1 for stage in stages)
    may_retry = has_items or is_resumable
    lack = _lack_of(client, job)
    # Only the command that has followed the job has shown its stderr.
    if lack and may_have_retry and lack not in description.error:
        console.say(clean(lack))
    if lack and may_retry:
        console.say("Submit the job again with the option that its failure names.")
        may_retry = False  # A retry has the same files.
    exported = _offer_retry(home, client, description) if may_retry else []
    # A job that a dependency has stopped has no stage. Its line would fail in the same way.
    is_stopped_by_dependency = description.after and not stages
    has_progress = is_resumable or any(stage.done for stage in stages)
    command_line = _offers(home).get(job)
    if command_line is None or not has_progress or is_stopped_by_dependency:
        return
    if INPUT in command_line.after:
        console.say(f"Replace {INPUT} with a file that holds what you piped into the job.")
    _ask_for_variables([name for name in command_line.hidden if name not in exported])
    if has_items:
        console.say(
            "The next command does not repeat the items that succeeded, "
            "even if you edit their files."
        )
    # The line is not wrapped, because it could then not be pasted.
    console.raw_stderr(os.fsencode(f"To resume with your current files: {line_of(home, job)}\n"))


def _lack_of(client: Client, job: str) -> str:
    """Return the first failure in an ended job's stderr for a file that was not sent, or ""."""
    lack = b""
    with suppress(ControlError):
        # The next request on this connection needs the stream to be read to its end.
        for _, _, body in client.stream("logs", job=job, from_stdout=-1):
            if not lack and (match := _UNSENT.search(body)):
                lack = match[0]
    return os.fsdecode(lack)


def _offer_retry(home: Home, client: Client, job: Description) -> list[str]:
    """Print the `grid retry` line that continues a job, or the reason why there is none.

    Return the variables that the user was told to export.
    """
    try:
        pipeline = Pipeline(client, [job.id])
        first = pipeline.first_to_retry(job)
        typed = {id_: each.after for id_, each in _offers(home).items()}
        command = pipeline.command(first, typed, agreed_secrets(home, client, first.id))
    except ControlError as error:
        # Whoever looks at a colleague's job doesn't expect to retry it.
        if error.code != "not-owner":
            console.say(f"It can't be retried: {error.message}")
        return []
    if first is not job:
        purpose = f"retry {label(first)}, which it needs,"
    elif Trait.RESUMABLE in job.needs:
        purpose = "retry, from the last snapshot if there is one,"
    else:
        purpose = "retry"
    if command.changed:
        console.say(
            "The finished commands may have read files that have changed since, such as "
            f"{clean(command.changed)}. If their results are out of date, submit the job again."
        )
    _ask_for_variables(command.variables)
    console.raw_stderr(os.fsencode(f"To {purpose} with the files already sent: {command.line}\n"))
    return command.variables


def agreed_secrets(home: Home, client: Client, job: str) -> dict[str, str]:
    """Return the present values of the secrets that answers give a job. Raises ControlError."""
    originals = History.of(home.path, client, job).originals
    return Answers(originals.folder).secrets(originals.program) if originals.folder else {}


def _ask_for_variables(names: Sequence[str]) -> None:
    """Say which variables the next line takes from the shell."""
    if names:
        console.say(f"Export {', '.join(names)} first, since grid has not kept the value.")


def line_of(home: Home, job: str) -> str:
    """Return the command that submits a job again with `--reuse`, or "" if that is unknown."""
    if (saved := _offers(home).get(job)) is None:
        return ""
    line = phrases.command("grid", *saved.before, "--reuse", short(job), *saved.after)
    is_elsewhere = os.path.realpath(".") != saved.folder
    return f"cd {phrases.command(saved.folder)} && {line}" if is_elsewhere else line


def words_of(home: Home, job: str, kept: Sequence[str] = (), env: Sequence[str] = ()) -> list[str]:
    """Return the arguments of `grid` that submit a job again from its folder, with `--detach`.

    The result is empty if the line is unknown, or can't be repeated. `kept` and `env` have the
    values of `--keep-results-of` and `--env`, which replace the saved ones.
    """
    saved = _offers(home).get(job)
    if saved is None or INPUT in saved.after:
        return []
    after = saved.after[2:] if saved.after[0] == "--keep-results-of" else saved.after
    words = [*saved.before, "--detach", "--reuse", job]
    words += [f"--keep-results-of={name}" for name in kept]
    return [*words, *(f"--env={setting}" for setting in env), *_with_variables(after, env)]


def _with_variables(words: Sequence[str], settings: Sequence[str]) -> list[str]:
    """Return a line in which each of these values of `--env` replaces that of the same name."""
    renewed = {setting.partition("=")[0]: setting for setting in settings}
    return [
        renewed.get(word.partition("=")[0], word) if before == "--env" else word
        for before, word in pairwise(["", *words])
    ]


def _repeatable(options: Sequence[str], last_job: str) -> tuple[list[str], list[str]]:
    """Return the options in a form that can be typed again later, and `Offer.hidden`.

    `_RERUN_OPTIONS` and long values of variables are left out. A pipe is replaced by `INPUT`, and a
    dependency on "last" by one on `last_job`.
    """
    words = iter(options)
    repeatable = []
    hidden = []
    for word in words:
        name, equals, value = word.partition("=")
        if name not in (*_RERUN_OPTIONS, *_INPUT_OPTIONS, *_DEPENDENCY_OPTIONS, "--env"):
            repeatable.append(word)
            continue
        value = value if equals else next(words, "")
        variable, _, text = value.partition("=")
        if name == "--env":
            if len(text) > SHOWN_CHARS_MAX:
                value = variable
                hidden.append(variable)
        elif name in _DEPENDENCY_OPTIONS:
            value = _LAST.sub(short(last_job), value)
        elif _PIPE.fullmatch(value):
            value = INPUT
        if name not in _RERUN_OPTIONS:
            repeatable += name, value
    return repeatable, hidden
