"""Checks the options `--reuse` and `--keep-results-of`, and offers them after a failed job."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from cli.display.console import console
from cli.display.text import short
from cli.errors import UsageError
from grid.ipc.control_client import Client, ControlError

if TYPE_CHECKING:
    from cli.command_jobs import Command

_OWN = ("--reuse", "--keep-results-of")


def check_options(reuse: str | None, kept: Sequence[str] | None, local: int | None) -> None:
    """Raise UsageError if these values of the options don't go together."""
    if kept and reuse is None:
        raise UsageError(
            "--keep-results-of needs --reuse, which names the job that has the results",
            f"for your latest job, write: --reuse last --keep-results-of {shlex.quote(kept[0])}",
        )
    if reuse == "" or "" in (kept or ()):
        raise UsageError("--reuse and --keep-results-of need a name", "list jobs with: grid jobs")
    if reuse is not None and local is not None:
        raise UsageError(
            "a throwaway grid has no earlier jobs, so --local can't be combined with --reuse",
            "leave out --local",
        )


def check_programs(command: Command | None, kept: Sequence[str]) -> None:
    """Raise UsageError if `--keep-results-of` names a program that `command` doesn't run."""
    from grid.api.commands.plan import runs

    for name in kept:
        if command is not None and not runs(command.program.words, name):
            raise UsageError(
                f"the command doesn't run {name}",
                f"write: --keep-results-of {shlex.quote(_program(command))}",
            )


def _program(command: Command) -> str:
    return os.path.basename(command.program.words[0])


def offer(
    client: Client, job: str, typed: Sequence[str], arguments: int, command: Command | None
) -> None:
    """Print the command that runs a failed job again without its finished tasks, if it has any.

    `typed` are the words of the job's command line. The last `arguments` belong to its script.
    """
    stages = []
    with suppress(ControlError):
        stages = client.call("show", job=job).get("stages", [])
    if not any(stage["done"] for stage in stages) or (command and command.items is None):
        return
    first, end = typed.index("submit") + 1, len(typed) - arguments - 1
    kept = ["--keep-results-of", _program(command)] if command else []
    words = ["grid", *typed[:first], "--reuse", short(job), *kept]
    words += [*_other_options(typed[first:end]), *typed[end:]]
    failed = [stage["name"] for stage in stages if stage["failed"] and stage["done"]]
    if failed and not command:
        console.say(
            f"If you change {failed[0]} and its finished results stay good, "
            f"add --keep-results-of {shlex.quote(failed[0])} after the job's id."
        )
    console.say_line([(f"To run only what is missing: {shlex.join(words)}", "")])


def _other_options(options: Sequence[str]) -> Iterator[str]:
    """Yield the options except for this module's own. The values of `--env` may be secret."""
    words = iter(options)
    for word in words:
        name, equals, value = word.partition("=")
        if name in (*_OWN, "--env"):
            value = value if equals else next(words, "")
            if name == "--env":
                variable, assigns, _ = value.partition("=")
                yield from (name, variable + "=..." * bool(assigns))
        else:
            yield word
