"""Keeps a `.env` file at home, and gives the job those of its entries that the user has agreed to.

Such a file mixes settings with passwords, so it is never sent unless `--file` names it. Once the
user has answered the question about it, the job gets a *stand-in* with the plain entries (see
`grid.ipc.inherited_variables`). The other agreed entries travel as encrypted variables, which is
where a program that loads the file would put them too. The options have the answers under
"dotenvs", which maps each file's path to the agreed names.
"""

from __future__ import annotations

import io
import os
from collections.abc import Container, Iterable
from pathlib import Path
from typing import Final, NamedTuple

from grid.ipc.errors import PackError
from grid.ipc.inherited_variables import Code, is_plain
from grid.ipc.phrases import command
from grid.packing import variables
from grid.packing.submission import Submission
from grid.packing.tarball import FolderSnapshot, first_bytes
from grid.packing.terms import DotenvError, JobOptions
from grid.packing.without import Without

BYTES_MAX: Final = 1 << 20


class Entry(NamedTuple):
    """A variable of a `.env` file."""

    value: str
    is_plain: bool


def is_dotenv(path: str) -> bool:
    return path.endswith("/.env") and os.path.isfile(path)


def entries_of(path: str) -> dict[str, Entry]:
    """Return a file's entries by name. The job couldn't read an unreadable file at home either."""
    from dotenv import dotenv_values

    text = first_bytes(path, BYTES_MAX).decode("utf-8-sig", "surrogateescape")
    return {
        name: Entry(value, is_plain(name, value, os.path.dirname(path)))
        for name, value in dotenv_values(stream=io.StringIO(text)).items()
        if value is not None
    }


def needed(path: str, code: Code) -> list[str]:
    """Return the names of the entries that hold no secret, or that the code names."""
    return [name for name, entry in entries_of(path).items() if entry.is_plain or code.names(name)]


def is_passed_on(path: str, options: JobOptions) -> bool:
    """Return whether `path` is a `.env` file about all of whose entries the user has decided."""
    return is_dotenv(path) and (
        path in options.get("dotenvs", ())
        or all(variables.is_settled(name, options) for name in entries_of(path))
    )


def pass_on(
    submission: Submission,
    code: Code,
    mentioned: Iterable[str],
    sent: Container[str],
    snapshot: FolderSnapshot,
) -> None:
    """Give a job the agreed entries of its `.env` files. All paths are absolute.

    Raises DotenvError if the job would silently run without the settings of a file that is among
    the `mentioned` ones, or that has gained an entry which the `code` names.
    """
    options = submission.options_with_env
    answers = options.get("dotenvs", {})
    for number, path in enumerate(filter(is_dotenv, dict.fromkeys([*mentioned, *answers]))):
        if path in sent or Without(options).covers(path):
            continue
        entries = entries_of(path)
        unsettled = [name for name in entries if not variables.is_settled(name, options)]
        wanted = needed(path, code)
        if path in answers:
            agreed = answers[path]
            is_open = any(
                name in wanted and not (name in agreed or entries[name].is_plain)
                for name in unsettled
            )
        else:
            is_open = bool(unsettled)
        if is_open and not options.get("is-shell"):
            raise _refusal(path, unsettled, wanted)
        if path in answers and Path(path).is_relative_to(snapshot.root):
            stand_in = Path(submission.code).with_name(f"dotenv-{number}")
            given = {name: entries[name] for name in unsettled}
            stand_in.write_bytes(_give(submission, code, given, answers[path]))
            # The same settings must give the same tarball.
            os.utime(stand_in, ns=(os.stat(path).st_mtime_ns,) * 2)
            snapshot.substitutes[snapshot.name(Path(path))] = stand_in
            submission.notes.append(
                f"as you chose, the job gets the settings of {command(os.path.relpath(path))}"
            )


def _give(
    submission: Submission, code: Code, entries: dict[str, Entry], agreed: Container[str]
) -> bytes:
    """Add the agreed entries to the job's variables, and return the stand-in. Raises PackError."""
    lines = []
    for name, entry in entries.items():
        if entry.is_plain:
            lines.append(f"{name}={command(entry.value) if entry.value else ''}\n")
        elif name in agreed:
            if os.environ.get(name, entry.value) != entry.value:
                raise PackError(
                    f"{name} has one value in .env and another in your environment",
                    f"add {command('--env', name)} for the latter, or else unset it",
                )
            variables.add(submission, {name: entry.value})
            # This function returns only the file's entries. Make would fail on such a line.
            if code.has_word("dotenv_values"):
                lines.append(f"{name}=${{{name}}}\n")
    return os.fsencode("".join(lines))


def _refusal(path: str, unsettled: list[str], wanted: list[str]) -> DotenvError:
    shown = command(os.path.relpath(path))
    words = [command("--env" if name in wanted else "--without", name) for name in unsettled]
    advice = f"export them and add {' '.join(words)}"
    if not set(unsettled) & set(wanted):
        advice = f"add {' '.join(words)}, or --env in its place for one that a library reads"
    return DotenvError(
        f"the job reads variables from {shown}, which is not sent: it may contain secrets",
        f"{advice}. Or add --file {shown}, which all members can then read, or --without {shown}",
        path,
        wanted,
    )
