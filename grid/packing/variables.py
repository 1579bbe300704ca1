"""Gives a submitted job its user's environment variables, or refuses it for lack of one.

`grid.ipc.inherited_variables` has the rule. This module applies it, and lets the user overrule
it with `--env`, `--without` and remembered answers. The options have the answers
under "agreed", which maps each name to whether the user knew it for a secret.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

from grid.ipc import inherited_variables
from grid.ipc.inherited_variables import Code, is_secret, short_name
from grid.ipc.phrases import command, series
from grid.packing import project_settings
from grid.packing.submission import Submission
from grid.packing.terms import JobOptions, VariablesError
from grid.packing.without import Without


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
