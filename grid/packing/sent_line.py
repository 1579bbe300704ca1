"""Writes the line of `grid submit` that says what is sent, and what else the job may need.

A job fails if its Python code misses a file. It can't tell when a C library or another program
does, and such a program may silently give another result. The user therefore learns beforehand of
the unsent files that programs are likely to read:

    sent with the job: a.bam; not sent: a.bam.bai. If the job needs any, add --file a.bam.bai

The line offers no option for a file that may hold secrets, and names it only if the job does.
"""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Container, Sequence
from itertools import filterfalse, islice
from typing import Final

from grid.ipc.phrases import format_size
from grid.packing import credentials, dotfiles, downloads, repositories, unsent
from grid.packing.auto_files import FileCollector
from grid.packing.submission import Submission
from grid.packing.terms import Notes

UNREAD: Final = re.compile(
    r"/(\.(git\w*|hg\w*|svn|jj|tox|idea|vscode|editorconfig|DS_Store|\w*history|[^/]*\.swp)"
    r"|\.grid-download-[^/]*|__pycache__|node_modules|[^/]*\.egg-info)(/|\Z)"
    r"|/(?i:readme[^/]*|(licen[cs]e|copying|changelog|contributing)(\.(md|rst|txt))?)\Z"
    r"|/[A-Z-]*(LICEN[CS]E|COPYING|COPYRIGHT|NOTICE|AUTHORS)(S/)?[^/]*\Z"
    r"|\.(py[wi]?|ipynb)\Z"
)
"""Matches the state of version control and other tools, documentation, and Python code, which is
sent if the job imports or names it.
"""
UNLIKELY: Final = re.compile(
    r"/(_?build|dist|target|htmlcov|CMakeFiles|cmake-build-[^/]*|\.[^/]*cache|\.coverage)(/|\Z)"
    # This is a job's own folder of results (see `grid.ipc.sweeps`), but not data-20240101.
    r"|-(?=\d*[a-f])[0-9a-f]{8}/"
    r"|\.(o|pyc|whl|sh|bash|bat|sbatch|slurm|R|r|jl|pl|smk|nf|slrm|sub|pbs)\Z"
    r"|/([^/]*(requirements|constraints)[^/]*\.(txt|in)|environment[^/]*\.ya?ml|pyproject\.toml"
    r"|(uv|poetry|pdm|pixi|Pipfile|[^/]*\.py)\.lock|pylock[^/]*\.toml|Pipfile|\.python-version)\Z"
)
"""Matches the products of builds and tools, scripts, and the files that declare
packages, which are read at the submission. A job that needs one usually names it, and otherwise
fails without it.
"""


def describe(
    sent: Sequence[str],
    scan: unsent.Scan,
    collector: FileCollector,
    submission: Submission,
    item_lists: Container[str] = (),
    stdin: str | None = None,
    *,
    is_shell: bool = False,
) -> Notes:
    """Return the line as a list of notes, which is empty if there is nothing to say.

    - `sent` describes the files that are sent although the user has not asked for them.
    - `scan` has the paths of the unsent files (`missing`), and of all that are sent (`sent`).
    - `collector` has searched the job's code, and knows which names it mentions (`words`).
    - `item_lists` has the absolute paths of files that only list the job's items, such as that of
      `--each-line`. The job doesn't need them.
    - `stdin` is the path of the job's input, if the options no longer have it.
    - `is_shell` says that nothing shows what the job will read, so any file of the project counts.

    `--as-is` has lines of its own for what is sent, and for the project's dotfiles. For
    `--dry-run`, the notes list all files that would be sent.
    """
    if "dry-run" in submission.options:
        return sorted(f"  {collector.shown(path)}" for path in scan.sent)
    is_whole_project = "as-is" in submission.options
    sent = [] if is_whole_project else sent
    stdin = submission.options.get("stdin", stdin)
    if stdin and os.path.isfile(stdin) and (size := os.path.getsize(stdin)):
        sent = [*sent, f"stdin ({format_size(size)})"]
    parts = [f"sent with the job: {', '.join(sent)}"] if sent else []
    likeliest = _likeliest(scan, collector, is_whole_project, is_shell)
    paths = [path for path in likeliest if path not in item_lists]
    harmless = filterfalse(credentials.objection, paths)
    if named := [*islice(harmless, dotfiles.NAMES_MAX)]:
        options = dotfiles.file_options(named) + (" and so on" if any(harmless) else "")
        parts.append(f"not sent: {dotfiles.names_of(named)}. If the job needs any, add {options}")
    if secrets := [*filter(credentials.objection, filter(collector.hidden.__contains__, paths))]:
        parts.append(f"{dotfiles.as_secrets(secrets)}. Pass values with --env NAME")
    return ["; ".join(parts)] if parts else []


def _likeliest(
    scan: unsent.Scan, collector: FileCollector, is_whole_project: bool, is_shell: bool
) -> list[str]:
    """Return the unsent paths that a program may read, with the likeliest first.

    1. A companion shares its folder and its stem with an input, as a.bai does with a.bam.
    2. A mentioned path has a name that occurs in the job's code, arguments or text files.
    3. Programs read dotfiles without being told, as R does with .Rprofile.
    4. Any other file counts, unless it is `UNLIKELY` or the downloaded result of a job.

    If nothing in data/ is sent, data/a.csv is named as data, unless data/ holds secrets. Outside
    the working folder and the script's, only companions and mentioned dotfiles count. With
    `is_whole_project`, and in a home folder, the last two groups are left out. A shell keeps them,
    with folders first and for its whole repository.
    """
    script = collector.script
    # The project may itself lie in a folder such as node_modules, so only the rest is matched.
    top = os.path.commonpath(collector.bases)
    main_folders = f"{collector.cwd}/", f"{collector.cwd if collector.module else script.parent}/"
    if is_shell:
        main_folders = f"{collector.cwd}/", f"{repositories.root_of(collector.cwd) or top}/"
    input_stems = {_stem(path) for path in scan.sent - {str(script)} if not path.endswith(".py")}
    results = downloads.recorded()
    objection = functools.cache(credentials.objection)
    companions, mentioned, others = [], [], []
    # The bounded scan may not have seen the dotfiles that the code mentions.
    for path in sorted([*scan.missing, *filter(scan.lacks, collector.hidden)]):
        name = os.path.basename(path)
        # `--file FOLDER` may withhold a dotfile, so that is named itself.
        shown = path if name.startswith(".") else scan.outermost(path)
        has_own_note = path in collector.explained or path in scan.oversized
        if has_own_note or shown in scan.oversized or shown.endswith("/"):
            continue
        if UNREAD.search(path, len(top)):
            continue
        is_result = downloads.key_of(path) in results
        # A script mentions the files that it writes, so run1/loss.csv counts only by "run1".
        is_mentioned = os.path.basename(shown) in collector.words or (
            name in collector.words and not is_result
        )
        if shown != path and objection(shown):
            shown = path
        if path in collector.hidden:
            mentioned.append(path)
        elif _stem(shown) in input_stems and not name.startswith("."):
            companions.append(shown)
        elif not path.startswith(main_folders):
            continue
        elif is_mentioned:
            mentioned.append(shown)
        elif scan.is_concealed(path):
            continue
        elif not (UNLIKELY.search(path, len(top)) or is_result):
            others.append(shown)
    others.sort(key=lambda path: not os.path.basename(path).startswith("."))
    if is_shell:
        return sorted(dict.fromkeys(companions + mentioned + others), key=os.path.isfile)
    return [*dict.fromkeys(companions + mentioned + ([] if is_whole_project else others))]


def _stem(path: str) -> str:
    """Return a path without all its suffixes."""
    folder, _, name = path.rpartition("/")
    return f"{folder}/{name.partition('.')[0]}"
