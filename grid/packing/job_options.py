"""Combines a job's options from the command line, the script's header and the project."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from grid.ipc.errors import PackError
from grid.ipc.script_header import Header
from grid.packing import project_settings, without
from grid.packing.terms import ConfinedSpec, FileSpec, JobOptions, OptionValues

NOT_FOR_SHELLS: Final = "stdin", "output", "verify", "retries", "task-timeout", "script-on"
"""The project's options that a shell ignores, because `grid shell` has no such options."""


def with_header(
    header: Header, line: JobOptions, folder: Path, *, is_shell: bool = False
) -> tuple[OptionValues, list[FileSpec]]:
    """Combine the project's options with those in a script's header and on the command line.

    The header is the script's `# /// script` comment. It overrides the project, and the command
    line (`line`) overrides both, except that "env" and "without" are merged. The project's options
    are added to `header`, where the choice of packages finds them.

    The second result has the input files of all three, as `inputs.find` takes them. The header's
    paths are relative to the script's `folder`. Raises PackError if options conflict.
    """
    of_project = project_settings.read(folder)
    for key in NOT_FOR_SHELLS if is_shell else ():
        of_project.pop(key, None)
    if "without" in header.options:
        header.options["without"] = without.from_settings(header.options["without"], folder)
    header.tool.grid = project_settings.overridden(of_project, header.options)
    given = {key: value for key, value in line.items() if value is not None}
    merged = project_settings.overridden(header.options, given)
    if merged.get("cache") and merged.get("verify", "none") != "none":
        raise PackError(
            "--verify can't check a job with --cache, whose machines have different files",
            "leave out one of the two",
        )
    if "cpus" in header.options:
        merged["limit-threads"] = True
    if merged.get("stdin") and "stdin" not in line:
        merged["stdin"] = str(folder / merged["stdin"])
    specs = [(spec, Path.cwd()) for spec in given.get("files", ())]
    specs += [(spec, folder) for spec in header.options.get("files", ())]
    is_unwanted = without.Without(merged).covers
    return merged, [
        (spec, base)
        for spec, base in specs
        if not (isinstance(spec, ConfinedSpec) and is_unwanted(os.path.normpath(base / spec)))
    ]
