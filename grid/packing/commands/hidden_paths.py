"""Refuses a command that reads one of its user's paths which it would not find in the job.

Outside the project there are no placeholders, so a loop over a hidden folder would run zero times,
and succeed. We therefore decide at the submission, from the paths of `shell_reads.py`:

- An absolute path must be shared by a machine that could run the job, or such a machine must have
  no sandbox. The job then runs only where the path is shared. A personal folder on PATH needs no
  share if all those machines trust the job.
- A relative path that leaves the working folder, also through a link, must be sent.
- So must a file or a dot folder of the project that shell code reads, as in `[ -f .rc ] && . .rc`,
  which saves an attempt. Version control, caches, environments and a `.env` whose names were all
  passed are exempt.

A path counts only if there are files at it here. The system's folders, the shell's startup files,
and /tmp with the files directly in it don't count. Nor does a Python program, whose own lookups
are checked while it runs.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Callable
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from grid.api.commands.plan import Batch, Call
from grid.ipc import patterns
from grid.ipc.advice import contains
from grid.ipc.errors import PackError
from grid.ipc.phrases import command
from grid.packing import credentials, dotenvs, dotfiles, file_servers, typed_paths
from grid.packing.auto_files import SHOWN_MAX, fixed_prefix
from grid.packing.commands import shell_reads
from grid.packing.shared_links import SharedLinks
from grid.packing.terms import UnsentError, Variables
from grid.packing.without import Without
from grid.worker.processes.conda import home
from grid.worker.sandbox import visible

if TYPE_CHECKING:
    from grid.packing.prepared import Prepared

UNCOUNTED: Final = re.compile(
    r"(/var)?/(tmp)?\Z|/(dev|proc|sys|etc|run|var/run|boot|snap|opt/(cuda|rocm)[^/]*)(/|\Z)"
    r"|~/\.(cache|profile|bash\w*|z(sh\w*|profile|login)|t?cshrc|kshrc)(/|\Z)"
)
"""Matches the paths that every machine has for itself, besides those that a sandbox shows."""
MAY_BE_UNSENT: Final = re.compile(r"(?<![\w.}])/|~|\.\.|\$|(?<![\w}*])\.\w")
"""Matches the arguments that may name a dotfile, or a path outside the job's folder."""
MATCHES_MAX: Final = 100
"""This many of a pattern's matches are examined."""


def _reads(calls: list[Call], env: Variables) -> dict[str, bool]:
    """Return what the first call reads, and those of the others that may read something else."""
    others = (call for call in calls[1:] if any(map(MAY_BE_UNSENT.search, call.argv[1:])))
    commands = (
        (call.argv, Batch(*call.slurm).directory if call.slurm else ".")
        for call in chain(calls[:1], others)
    )
    return shell_reads.read_by(commands, env)


def check(
    calls: list[Call], prepared: Prepared, links: SharedLinks, lacks: Callable[[str], bool] = bool
) -> None:
    """Raise PackError if the job would miss a path that the `calls` read.

    `lacks` says whether the job gets nothing at an absolute path, if it names that relatively. The
    shared folders that the job reads are added to `links`.
    """
    cwd = os.getcwd()
    options = prepared.submission.options
    without = Without(options)
    installed = [*visible.SYSTEM, *visible.on_path(is_trusted=False)]
    installed += [cwd] if "in-place" in options else []
    missed: list[str] = []
    for pattern, is_in_code in _reads(calls, prepared.submission.env).items():
        path = os.path.abspath(pattern)
        if options.get("venv") and contains(options["venv"], path) and not os.path.isabs(pattern):
            continue
        if os.path.isabs(pattern) or "in-place" in options:
            is_provided = any(contains(folder, path) for folder in installed)
            if not is_provided and _counts(path, prepared.has_conda):
                found = _found(path, without)
                # Only the machines that trust the job show it the personal folders on PATH.
                is_on_path = any(contains(each, path) for each in visible.on_path(is_trusted=True))
                if found and not (is_on_path and links.is_trusted()):
                    missed += [] if links.is_visible(found[0]) else [path]
        # The earlier jobs of `--after` may bring the files.
        elif "after" not in options:
            is_outside = not contains(cwd, os.path.realpath(fixed_prefix(path)))
            # A folder of the project may hold links that lead out of it.
            inner_links = [link for link in prepared.collector.links if contains(path, link)]
            is_needed = is_outside or (is_in_code and _must_be_sent(pattern, prepared))
            for each in [path] if is_needed else inner_links if path != cwd else []:
                found = _found(each, without)
                missed += [os.path.relpath(each)] if found and all(map(lacks, found)) else []
    if missed:
        raise _refusal(missed)


def _must_be_sent(pattern: str, prepared: Prepared) -> bool:
    """Return whether shell code needs this relative path or pattern in the working folder."""
    options = prepared.submission.options_with_env
    # The user of `grid shell` sees at once what it lacks.
    if options.get("is-shell") or dotenvs.is_passed_on(os.path.abspath(pattern), options):
        return False
    # A wildcard may stand for a variable, so it proves a read only below a dot folder.
    is_certain = os.path.isfile(pattern) or patterns.is_hidden(fixed_prefix(pattern), is_file=False)
    return is_certain and not dotfiles.UNREAD.search(pattern)


def _counts(path: str, has_conda: bool) -> bool:
    """Return whether an absolute path or pattern belongs to the user, and not to the machine."""
    short = path.replace(os.path.expanduser("~/"), "~/", 1)
    is_temporary = os.path.dirname(path) in visible.TEMPORARY
    is_scratch = is_temporary and file_servers.answers(path) and not os.path.isdir(path)
    is_conda = has_conda and home.PROVIDED.match(short)
    return not (is_scratch or is_conda or UNCOUNTED.match(fixed_prefix(short)))


def _found(pattern: str, without: Without) -> list[str]:
    """Return the first matches of an absolute pattern that are files or hold some.

    A path on a dead mount may hold files, so it counts.
    """
    if not file_servers.answers(prefix := fixed_prefix(pattern)):
        return [] if without.covers(pattern) else [prefix]
    matches = [pattern] if os.path.exists(pattern) else glob.iglob(pattern)
    return [
        path
        for path in islice(matches, MATCHES_MAX)
        if not without.covers(path) and (os.path.isfile(path) or any(patterns.walk(path)))
    ]


def _refusal(missed: list[str]) -> PackError:
    """Return the error, whose options mend all the `missed` paths and patterns at once."""
    if len(missed) > SHOWN_MAX:
        missed = [os.path.join(os.path.dirname(path), "*") for path in missed]
    paths = [*dict.fromkeys(missed)]
    remedies = []
    for path in paths:
        folder = fixed_prefix(path)
        if not file_servers.answers(os.path.abspath(folder)):
            remedies.append(
                f"{folder} doesn't answer here, so check its server, or type on a machine that "
                f"has it: {command('grid', 'set', '--share', folder)}"
            )
        elif objection := credentials.objection(os.path.abspath(path)):
            remedies.append(f"{path}: {objection}")
        elif os.path.isabs(path):
            relative = os.path.relpath(typed_paths.direct(path))
            remedies.append(
                f"type on a machine that has it: grid set --share {command(folder)} (without a "
                f"grid, set GRID_SHARE), or read it as {relative} and add "
                f"--file {command(relative)}"
            )
        else:
            remedies.append(f"add --file {command(path)}")
    options = " ".join(command("--without", path) for path in paths)
    message = f"the command reads {', '.join(paths)}, which the job would not see on any machine"
    hint = f"{'; '.join(remedies)}. If the job doesn't need what is there, add {options}"
    # A question can settle only what `--file` can send.
    if any(map(os.path.isabs, paths)):
        return PackError(message, hint)
    return UnsentError(message, hint, {each: each for each in map(os.path.abspath, paths)})
