"""Keeps a `.env` file at home, and gives the job one with the entries that the user has agreed to.

Such a file mixes settings with passwords, so it is never sent unless `--file` names it. Once the
user has answered the question about it, the job's file has the plain entries (see
`grid.ipc.inherited_variables`), and the agreed ones that the job's code names. Their lines are
unchanged, but the values of the latter travel encrypted (see `grid.ipc.dotenv_templates`).

The options have the answers under "dotenvs". That maps each file's path to the agreed names, and
each of those to whether this job gets the entry even if its code doesn't name it.
"""

from __future__ import annotations

import io
import os
from collections.abc import Container, Iterable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from grid.ipc import dotenv_templates
from grid.ipc.errors import PackError
from grid.ipc.inherited_variables import Code, is_plain
from grid.ipc.phrases import command, series
from grid.packing import variables
from grid.packing.submission import Submission
from grid.packing.tarball import FolderSnapshot, first_bytes
from grid.packing.terms import DotenvError, JobOptions
from grid.packing.without import Without

MENTION: Final = r"(?<![\w.-])\.env(?![\w.-])"
"""Matches the name of such a file in code, but not `process.env` or `.env.example`."""
NAMES_SHOWN_MAX: Final = 8


class Entry(NamedTuple):
    """A variable of a `.env` file. Its text there is `head`, `value` and `tail`."""

    head: str
    value: str
    tail: str
    is_plain: bool


def is_dotenv(path: str) -> bool:
    return path.endswith("/.env") and os.path.isfile(path)


def entries_of(path: str, *, is_strict: bool = False) -> dict[str, Entry]:
    """Return a file's entries by name.

    Raises PackError if the file is too large, or with `is_strict` if it has any other statement.
    """
    from dotenv.parser import parse_stream

    # The job couldn't read an unreadable file at home either.
    data = first_bytes(path, dotenv_templates.BYTES_MAX + 1)
    shown = command(os.path.relpath(path))
    if len(data) > dotenv_templates.BYTES_MAX:
        raise PackError(
            f"{shown} has more than {dotenv_templates.BYTES_MAX >> 20} MiB of variables",
            f"add --file {shown}, which all members can then read, or --without {shown}",
        )
    text = data.decode("utf-8-sig", "surrogateescape")
    entries = {}
    for name, value, original, is_invalid in parse_stream(io.StringIO(text, newline="")):
        if is_invalid and is_strict:
            raise PackError(
                f"line {original.line} of {shown} is not NAME=VALUE, so no part of it can be sent",
                f"correct the line. Or add --file {shown}, which all members can then read",
            )
        if name is not None and value is not None:
            head, equals, rest = original.string.lstrip().partition("=")
            # A value with escapes doesn't stand in its line as it is.
            parts = rest.partition(value if value and value in rest else rest.rstrip() or "\n")
            is_simple = is_plain(name, value, os.path.dirname(path))
            entries[name] = Entry(head + equals + parts[0], parts[1], parts[2], is_simple)
    return entries


def needed(path: str, code: Code) -> list[str]:
    """Return the names of the entries that are plain, or that the code or such an entry names."""
    entries = entries_of(path)
    names = {name for name, entry in entries.items() if entry.is_plain or code.names(name)}
    # An entry can refer only to those above it.
    for name in reversed(entries):
        if name in names:
            names.update(filter(Code([os.fsencode(entries[name].value)]).has_word, entries))
    return [name for name in entries if name in names]


def is_passed_on(path: str, options: JobOptions) -> bool:
    """Return whether `path` is a `.env` file about all of whose entries the user has decided."""
    if not is_dotenv(path) or os.path.getsize(path) > dotenv_templates.BYTES_MAX:
        return False
    return path in options.get("dotenvs", ()) or all(
        variables.is_settled(name, options) for name in entries_of(path)
    )


def pass_on(
    submission: Submission,
    code: Code,
    mentioned: Iterable[str],
    sent: Container[str],
    snapshot: FolderSnapshot,
) -> None:
    """Give a job the agreed entries of its `.env` files. All paths are absolute. Raises PackError.

    That is a DotenvError if the job would silently run without the settings of a file that is among
    the `mentioned` ones, or that has a further entry which the `code` names.
    """
    options = submission.options_with_env
    answers = options.get("dotenvs", {})
    templates = []
    for path in filter(is_dotenv, dict.fromkeys([*mentioned, *answers])):
        if path in sent or Without(options).covers(path):
            continue
        entries = entries_of(path, is_strict=path in answers)
        unsettled = [name for name in entries if not variables.is_settled(name, options)]
        wanted = needed(path, code)
        agreed = answers.get(path, {})
        given = {
            name: entries[name]
            for name in unsettled
            if entries[name].is_plain or agreed.get(name) or (name in agreed and name in wanted)
        }
        is_answered = path in answers and given.keys() >= {*unsettled} & {*wanted}
        if unsettled and not (is_answered or options.get("is-shell")):
            raise _refusal(path, unsettled, wanted)
        if path in answers and Path(path).is_relative_to(snapshot.root):
            templates.append(snapshot.name(Path(path)))
            snapshot.substitutes[templates[-1]] = _write_template(submission, path, given)
    if templates:
        variables.add(submission, {dotenv_templates.FILES: "\n".join(templates)})


def _write_template(submission: Submission, path: str, entries: Mapping[str, Entry]) -> Path:
    """Write the template of a file with these entries, and add their values to the submission."""
    lines = []
    for name, entry in entries.items():
        variable = dotenv_templates.variable_for(path, name)
        value = entry.value if entry.is_plain else f"{{{variable}}}"
        lines.append(f"{entry.head}{value}{entry.tail}".removesuffix("\n") + "\n")
        if not entry.is_plain:
            variables.add(submission, {variable: entry.value})
    template = Path(submission.code).with_name(dotenv_templates.variable_for(path, "template"))
    template.write_bytes(os.fsencode("".join(lines)))
    # The same settings must give the same tarball.
    os.utime(template, ns=(os.stat(path).st_mtime_ns,) * 2)
    if entries:
        names = series(sorted(entries, key=lambda name: entries[name].is_plain), NAMES_SHOWN_MAX)
        shown = command(os.path.relpath(path))
        submission.notes.append(f"as you chose, the job gets {names} from {shown}")
    return template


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
