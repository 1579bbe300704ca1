"""Combines a job's options from the command line, the script's header and the project."""

from __future__ import annotations

from pathlib import Path

from grid.ipc.errors import PackError
from grid.ipc.script_header import Header
from grid.packing import without
from grid.packing.terms import FileSpec, JobOptions, OptionValues


def with_header(
    header: Header, line: JobOptions, folder: Path
) -> tuple[OptionValues, list[FileSpec]]:
    """Combine the options in a script's header with those on the command line.

    The header is the script's `# /// script` comment. The command line (`line`) overrides it,
    except that "env" and "without" are merged. The second result has the input files of both, as
    `inputs.find` takes them. The header's paths are relative to the script's `folder`.
    Raises PackError if options conflict.
    """
    merged = header.options | {key: value for key, value in line.items() if value is not None}
    merged["env"] = {**header.options.get("env", {}), **(line.get("env") or {})}
    if meant := without.in_settings(header.options.get("without", []), folder):
        merged["without"] = [*meant, *line.get("without", ())]
    if merged.get("cache") and merged.get("verify", "none") != "none":
        raise PackError(
            "--verify can't check a job with --cache, whose machines have different files",
            "leave out one of the two",
        )
    if "cpus" in header.options:
        merged["limit-threads"] = True
    if merged.get("stdin") and "stdin" not in line:
        merged["stdin"] = str(folder / merged["stdin"])
    specs = [(spec, Path.cwd()) for spec in line.get("files") or ()]
    return merged, specs + [(spec, folder) for spec in header.options.get("files", ())]
