"""Gives a submitted job its user's environment variables, or refuses it for lack of one.

`grid.ipc.inherited_variables` has the rule. This module finds the job's code for it, and lets the
user overrule it with `--env`, `--without` and remembered answers. The options have the answers
under "agreed", which maps each name to whether the user knew it for a secret.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from itertools import filterfalse, islice
from pathlib import Path
from typing import Final

from grid.ipc import inherited_variables
from grid.ipc.inherited_variables import Code, is_secret, short_name
from grid.ipc.phrases import command, series
from grid.packing import project_settings
from grid.packing.submission import Submission
from grid.packing.tarball import first_bytes
from grid.packing.terms import JobOptions, VariablesError
from grid.packing.without import Without

FILES_MAX: Final = 5_000
TEXT_BYTES_MAX: Final = 1 << 20
PROGRAM_BYTES_MAX: Final = 32 << 20
CODE_BYTES_MAX: Final = 128 << 20
"""These limit the files that are searched for names, and how much of one and of all is read."""
NO_CODE: Final = frozenset(
    {
        *(".md", ".rst", ".txt", ".tex", ".bib", ".html", ".svg", ".log", ".out", ".lock"),
        *(".csv", ".tsv", ".jsonl", ".dat", ".fa", ".fasta", ".fq", ".fastq", ".sam", ".vcf"),
        *("README", "LICENSE", "COPYING", "AUTHORS", "CHANGES", "CHANGELOG", "NEWS", "PKG-INFO"),
    }
)
"""The suffixes and names of prose and data, in which a variable's name means nothing."""


def code_of(words: Iterable[str], paths: Iterable[str | Path]) -> Code:
    """Return the code of a job with this command and these files, the most important first."""
    return Code(_texts(words, paths))


def _texts(words: Iterable[str], paths: Iterable[str | Path]) -> Iterator[bytes]:
    yield os.fsencode("\n".join(words))
    room = CODE_BYTES_MAX
    for path in islice(filterfalse(_is_no_code, dict.fromkeys(map(str, paths))), FILES_MAX):
        # A compiled program has the names that it reads among its strings.
        is_program = os.access(path, os.X_OK)
        text = first_bytes(path, min(room, PROGRAM_BYTES_MAX if is_program else TEXT_BYTES_MAX))
        room -= len(text)
        if is_program or b"\0" not in text:
            yield text


def _is_no_code(path: str) -> bool:
    name = os.path.basename(path)
    return name != "CMakeLists.txt" and (os.path.splitext(name)[1].lower() or name) in NO_CODE


def inherit(submission: Submission, code: Code) -> None:
    """Add the user's variables to a submission. Raises VariablesError if it would miss one."""
    options = submission.options_with_env
    # Slurm's `--export` without ALL says that the script is meant to lack all other variables.
    if not options.get("inherits-variables", True):
        return
    unsettled = {name: text for name, text in os.environ.items() if not is_settled(name, options)}
    project = str(project_settings.top_of(Path.cwd()))
    sent, missed = inherited_variables.divide(unsettled, code, project)
    secrets = {name for name in missed if is_secret(name, unsettled[name])}
    agreed = options.get("agreed", {})
    chosen = [name for name in missed if name in agreed and (agreed[name] or name not in secrets)]
    lacking = [name for name in missed if name not in chosen]
    if lacking and not options.get("is-shell"):
        names = [*map(short_name, lacking)]
        raise VariablesError(
            f"the job may read variables that are set here, but are not sent: {', '.join(names)}",
            f"add {repeated('--env', names)}, or if it is meant to lack them, "
            + repeated("--without", names),
            {name: name in secrets for name in lacking},
        )
    add(submission, {name: unsettled[name] for name in (*sent, *chosen)})
    submission.named_variables = [*filter(code.names, sent)]
    if chosen:
        submission.notes.append(f"as you chose, the job gets {series([*map(short_name, chosen)])}")


def add(submission: Submission, variables: dict[str, str]) -> None:
    """Give a job variables that the user has not typed. A retry gets all but secrets again."""
    submission.env |= variables
    submission.inherited += (name for name, text in variables.items() if not is_secret(name, text))


def is_settled(name: str, options: JobOptions) -> bool:
    """Return whether the user has given this variable to `--env` or `--without`."""
    return name in options["env"] or Without(options).has_variable(short_name(name))


def repeated(option: str, names: Iterable[str]) -> str:
    return " ".join(command(option, name) for name in names)
