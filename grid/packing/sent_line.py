"""Writes the line of `grid submit` that says what is sent, and what stays on the user's machine.

A running job can't tell when a C library or another program misses a file, and such a program may
silently give another result. The user therefore learns beforehand how many files stay, with the
options that would send the likeliest of them:

    sent with the job: a.bam; not sent: 1 file. If the job needs any, add --file a.bam.bai

Each unsent file gets a `_Rank`, which says how likely the job is to need it. The best are
*companions*, such as the index a.bam.bai beside the input a.bam. `_ranked` assigns the ranks,
`describe` filters and counts the files, and `_options` picks a few from each rank.

No option sends a file that may hold secrets. If the job is likely to need one, the line only names
it. Scripts, downloaded results and the products of builds are passed over, unless something
suggests that the job needs them.

The line is printed only on the user's machine, so it may name dotfiles, unlike the list that the
job carries. Both come from the bounded scan of `unsent.py`.
"""

from __future__ import annotations

import enum
import glob
import os
import re
import shlex
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from itertools import filterfalse, islice
from typing import Final

from grid.ipc.patterns import is_hidden
from grid.ipc.phrases import first_few, plural
from grid.packing import credentials, downloads, unsent
from grid.packing.auto_files import FileCollector
from grid.packing.submission import Submission
from grid.packing.terms import Notes
from grid.protocol.job import JobKind

COMPANIONS_MAX: Final = 6
"""The line names this many files that share a stem with an input. An index of bwa has six."""
OTHERS_MAX: Final = 4
"""The most names from each of the other ranks, so that no rank crowds out a later one."""
TOOL_PATHS: Final = re.compile(
    r"/(\.(git\w*|hg\w*|svn|jj|tox|idea|vscode|editorconfig|DS_Store|\w*history|[^/]*\.swp)"
    r"|\.grid-download-[^/]*|__pycache__|node_modules|[^/]*\.egg-info)(/|\Z)"
)
"""Matches a path of version control, an editor, a package manager or an unfinished download. The
line ignores these.
"""
DOCUMENTATION: Final = re.compile(
    r"/(?i:readme[^/]*|(licen[cs]e|copying|changelog|contributing)(\.(md|rst|txt))?)\Z"
    r"|/[A-Z-]*(LICEN[CS]E|COPYING|COPYRIGHT|NOTICE|AUTHORS)(S/)?[^/]*\Z"
)
"""Matches a README, a licence or the like, as in LICENSE-MIT but not license_plates.csv."""
SCRIPTS: Final = (".py", ".pyw", ".pyi", ".ipynb", ".sh", ".bash", ".bat", ".sbatch", ".slurm")
"""The suffixes of scripts. A Python job already has those that it imports or names."""
UNLIKELY: Final = re.compile(
    r"/(_?build|dist|target|htmlcov|CMakeFiles|cmake-build-[^/]*|\.[^/]*cache|\.coverage)(/|\Z)"
    # This is a job's own folder of results (see `grid.ipc.sweeps`), but not data-20240101.
    r"|-(?=\d*[a-f])[0-9a-f]{8}/"
    r"|\.(o|pyc|whl|R|r|jl|pl|smk|nf|slrm|sub|pbs)\Z"
    r"|/([^/]*(requirements|constraints)[^/]*\.(txt|in)|environment[^/]*\.ya?ml|pyproject\.toml"
    r"|(uv|poetry|pdm|pixi|Pipfile|[^/]*\.py)\.lock|pylock[^/]*\.toml|Pipfile|\.python-version)\Z"
)
"""Matches the products of builds and tools, further kinds of script, and the files that declare
packages, which are read at the submission. A job that needs one usually names it, and otherwise
fails without it.
"""


class _Rank(enum.IntEnum):
    """The reasons why a job may need an unsent file, with the strongest first."""

    COMPANION = enum.auto()
    """It shares its folder and its stem with an input, as a.bai does with a.bam."""
    MENTIONED = enum.auto()
    """Its name, or that of its unsent folder, occurs in the job's code, arguments or text files."""
    DOTFILE = enum.auto()
    """Programs read such files without being told, as R does with .Rprofile."""
    OTHER = enum.auto()


def describe(
    sent: Sequence[str],
    scan: unsent.Scan,
    collector: FileCollector,
    submission: Submission,
    item_lists: Container[str] = (),
) -> Notes:
    """Return the line as a list of notes, which is empty if there is nothing to say.

    - `sent` describes the files that are sent although the user has not asked for them.
    - `scan` has the paths of the unsent files (`missing`), and of all that are sent (`sent`).
    - `collector` has searched the job's code, and knows which names it mentions (`words`).
    - `item_lists` has the absolute paths of files that only list the job's items, such as that of
      `--each-line`. The job doesn't need them.

    `--as-is` sends the whole project, which another line reports. This line then names only unsent
    companions and mentioned files. For `--dry-run`, the notes list all files that would be sent.
    """
    if "dry-run" in submission.options:
        return sorted(f"  {collector.shown(path)}" for path in scan.sent)
    is_whole_project = "as-is" in submission.options
    ignored_suffixes = () if submission.kind is JobKind.COMMANDS else SCRIPTS
    parts = [f"sent with the job: {', '.join(sent)}"] if sent and not is_whole_project else []
    # `count` is the number of unsent files that matter. `ranks` has the paths to suggest for them.
    ranks: dict[str, _Rank] = {}
    files_by_shown_path: defaultdict[str, list[str]] = defaultdict(list)
    secrets: list[str] = []
    results = downloads.recorded()
    count = 0
    is_count_partial = False
    for path, shown_path, rank in _ranked(scan, collector):
        if DOCUMENTATION.search(path) or path.endswith(ignored_suffixes) or path in item_lists:
            continue
        if is_whole_project and (rank > _Rank.MENTIONED or collector.is_withheld(path)):
            continue
        if _is_unlikely(path, rank, collector, results):
            continue
        is_likely = rank is _Rank.DOTFILE or (rank is _Rank.MENTIONED and path == shown_path)
        if is_likely and credentials.objection(path):
            secrets.append(os.path.relpath(path))
            continue
        files_by_shown_path[shown_path].append(path)
        # A partly sent folder has no name to show, and what is too large has a note of its own.
        if not (shown_path.endswith("/") or path in scan.oversized or shown_path in scan.oversized):
            ranks[shown_path] = min(rank, ranks.get(shown_path, rank))
        # A final slash marks a folder that may hold more files than the scan has listed, so `count`
        # is only a lower bound.
        if path.endswith("/"):
            is_count_partial = True
        else:
            count += 1
    if options := _options(ranks, files_by_shown_path):
        amount = plural(min(count, unsent.NAMES_MAX) if is_count_partial else count, "file")
        if is_count_partial:
            amount = f"more than {amount}" if count else "some files"
        parts.append(f"not sent: {amount}. If the job needs any, add {options}")
    if secrets:
        names = _printable(first_few(secrets, OTHERS_MAX))
        parts.append(f"not sent, as they may hold secrets: {names}. Pass values with --env NAME")
    return ["; ".join(parts)] if parts else []


def _is_unlikely(path: str, rank: _Rank, collector: FileCollector, results: Container[str]) -> bool:
    """Return whether a file only happens to lie nearby, and is of a kind that jobs rarely read.

    `results` has the keys of the files that were downloaded from jobs.
    """
    if rank < _Rank.DOTFILE:
        return False
    # The project may itself lie in a folder such as build.
    below_base = len(os.path.commonpath([path, collector.cwd]))
    if path.endswith(SCRIPTS) or UNLIKELY.search(path, below_base):
        return True
    return downloads.key_of(path) in results


def _ranked(scan: unsent.Scan, collector: FileCollector) -> Iterator[tuple[str, str, _Rank]]:
    """Yield each unsent path, the path by which the line would name it, and its rank.

    If nothing in data/ is sent, data/a.csv is named as data, since `--file data/` sends it all. A
    dotfile is always named itself, because that option may withhold it. Outside the working
    folder and the script's, only companions and mentioned dotfiles count.
    """
    script = collector.script
    # `bases` are the folders from which files may be sent. `TOOL_PATHS` is sought only below their
    # common parent, because the project may itself lie in a folder such as node_modules.
    top = os.path.commonpath(collector.bases)
    # These are the working folder and the script's. With `-m`, only the first counts.
    main_folders = f"{collector.cwd}/", f"{collector.cwd if collector.module else script.parent}/"
    input_stems = {_stem(path) for path in scan.sent - {str(script)} if not path.endswith(".py")}
    # `collector.hidden` has the dotfiles that the code mentions. The bounded scan may not have seen
    # them, so add those that are not sent (`lacks`).
    for path in dict.fromkeys([*scan.missing, *filter(scan.lacks, collector.hidden)]):
        if TOOL_PATHS.search(path, len(top)) or path in collector.explained:
            continue
        name = os.path.basename(path)
        # This is the highest folder above `path` of which nothing is sent, or else `path` itself.
        outermost = scan.outermost(path)
        if path in collector.hidden:
            yield path, path, _Rank.MENTIONED
        elif is_hidden(name, is_file=True):
            if path.startswith(main_folders):
                yield path, path, _Rank.DOTFILE if path == outermost else _Rank.OTHER
        elif _stem(outermost) in input_stems:
            yield path, outermost, _Rank.COMPANION
        elif path.startswith(main_folders):
            is_mentioned = {name, os.path.basename(outermost)} & collector.words
            yield path, outermost, _Rank.MENTIONED if is_mentioned else _Rank.OTHER


def _stem(path: str) -> str:
    """Return a path without all its suffixes."""
    folder, _, name = path.rpartition("/")
    return f"{folder}/{name.partition('.')[0]}"


def _options(ranks: dict[str, _Rank], files: Mapping[str, list[str]]) -> str:
    """Return the options that send the likeliest paths. `files` has the unsent files in each.

    Within a rank, the rarest suffix in a folder comes first, because many files of one kind are
    often old outputs. Many companions of one kind are named by a pattern, such as data/*.bam.bai.
    """
    # The paths are grouped by (rank, folder, suffix).
    kinds: defaultdict[tuple[_Rank, str, str], list[str]] = defaultdict(list)
    for path, rank in sorted(ranks.items()):
        kinds[rank, os.path.dirname(path), path.removeprefix(_stem(path))].append(path)
    by_rank: dict[_Rank, list[str]] = {rank: [] for rank in _Rank}
    for (rank, folder, suffix), paths in sorted(kinds.items(), key=lambda kind: len(kind[1])):
        if rank is _Rank.COMPANION and suffix and len(paths) > OTHERS_MAX:
            by_rank[rank].append(f"{glob.escape(os.path.relpath(folder))}/*{glob.escape(suffix)}")
        else:
            by_rank[rank] += paths
    options: list[str] = []
    ending = ""
    for rank, paths in by_rank.items():
        limit = COMPANIONS_MAX if rank is _Rank.COMPANION else OTHERS_MAX
        # One path beyond the limit shows if there are more.
        suggestions = [*islice(_harmless(paths, files), limit + 1)]
        options += map(file_option, suggestions[:limit])
        if len(suggestions) > limit:
            ending = " and so on"
    return " ".join(options) + ending


def _harmless(paths: Iterable[str], files: Mapping[str, list[str]]) -> Iterator[str]:
    """Yield the paths that hold no secrets. A folder that does is replaced by its other files."""
    for path in paths:
        if not credentials.objection(os.path.abspath(path)):
            yield path
        else:
            known_files = filter(os.path.isfile, files.get(path, ()))
            yield from filterfalse(credentials.objection, known_files)


def file_option(path: str) -> str:
    """Return the option for a path, with "?" for each character that would garble the line."""
    name = os.path.relpath(path) + ("/" if os.path.isdir(path) else "")
    return "--file " + shlex.quote(_printable(name))


def _printable(text: str) -> str:
    return "".join(char if char.isprintable() else "?" for char in text)
