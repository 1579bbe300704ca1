"""Tells the user, before a job is sent, what its script expects but will not get.

Each check appends its findings to `notes`, the messages that `grid submit` shows.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable, Mapping
from fnmatch import fnmatch
from itertools import islice
from pathlib import Path
from typing import Any

from grid.ipc.errors import PackError
from grid.ipc.phrases import first_few
from grid.packing import locale
from grid.packing.auto_files import SHOWN_MAX, FileCollector
from grid.platform import proxies

GIVEN_VARIABLES = ("PATH", "HOME", "USER", "LOGNAME", "SHELL", "TMPDIR", "PWD", "_")
"""Environment variables that each machine sets for itself, so the user needn't send them."""
PREFIX_MIN = 3
"""The minimum length of a prefix of environment variable names. A string in the script, such as
"APP_", counts as a prefix if it has at least this length and ends with an underscore.
"""
SIDECARS = {
    ".bam": (".bam.bai", ".bai", ".bam.csi"),
    ".cram": (".cram.crai", ".crai"),
    ".bcf": (".bcf.csi",),
    ".gz": (".gz.tbi", ".gz.csi", ".gz.fai", ".gz.gzi"),
    ".fa": (".fa.fai",),
    ".fna": (".fna.fai",),
    ".fasta": (".fasta.fai",),
    ".shp": (".shx", ".dbf", ".prj", ".cpg"),
    ".tif": (".tfw", ".tif.aux.xml", ".tif.ovr", ".tif.msk"),
    ".img": (".hdr",),
    ".asc": (".prj",),
}
"""The files that htslib and GDAL read together with a file, by the suffixes of both."""
PARSERS = re.compile(
    r"\bparse_args"
    r"|\b(?:import|from)\b.*\b(?:click|typer|fire|docopt|getopt|absl|hydra|tyro|cyclopts)\b"
)
"""Matches source code that uses an argument parser, which rejects unknown options by itself."""


def check_hidden(collector: FileCollector, env: Mapping[str, str], notes: list[str]) -> None:
    """Add a note about the dotfiles that the script mentions, but that are not sent.

    Raises PackError if the script mentions `.env` but the user has passed no environment variables.
    The script would otherwise silently run without its settings.
    """
    names = [os.path.relpath(path, collector.cwd) for path in collector.hidden]
    if any(os.path.basename(name) == ".env" for name in names) and not env:
        raise PackError(
            "the script reads variables from .env, which is not sent: it may contain secrets",
            "pass the variables that the job needs: "
            f"grid submit --env NAME=VALUE {collector.typed}",
        )
    if names:
        notes.append(
            f"not sent because its name begins with a dot: {', '.join(names)}: "
            "copy it to another name to have it sent"
        )


def check_outside(collector: FileCollector, inputs: Mapping[str, int], notes: list[str]) -> None:
    """Add notes about paths that the script mentions but that lie outside its folder.

    Such files are not sent. Without a note, a script that searches for them would silently find
    none.
    """
    for head in collector.outside:
        name = os.path.relpath(head, collector.cwd)
        if not any(Path(sent).is_relative_to(head) or fnmatch(sent, head) for sent in inputs):
            notes.append(
                f"not sent because it lies outside the script's folder: {name}; to send it, "
                f"add --file {shlex.quote(name)}"
            )
    links = (
        link
        for link in collector.links
        if link not in inputs and not any(sent.startswith(f"{link}/") for sent in inputs)
    )
    for link in islice(links, SHOWN_MAX):
        name = os.path.relpath(link, collector.cwd)
        notes.append(
            f"not sent because it is a link out of the script's folder: {name}; to send it, "
            f"add --file {shlex.quote(name)}"
        )


def check_misplaced(options: list[str], modules: Iterable[Path], notes: list[str]) -> None:
    """Warn about options of `grid submit` that the user typed after the script's name.

    Such options are passed to the script, so `grid submit` does not apply them.

    There is no warning if the script's source mentions the option or uses an argument parser.
    """
    if options:
        code = "\n".join(
            path.read_text("utf-8", "replace") for path in modules if path.suffix in (".py", "")
        )
        unknown = [option for option in options if not re.search(f"[\"']{option}[\"'=]", code)]
        if unknown and not PARSERS.search(code):
            notes.append(
                f"warning: {', '.join(unknown)} went to the script, not to the grid: "
                "put the grid's options before the script's name"
            )


def check_absolute(collector: FileCollector, notes: list[str]) -> None:
    """Add a note if the script mentions absolute folders, which the machines don't share."""
    if collector.absolute_folders:
        notes.append(
            f"each machine has its own {', '.join(collector.absolute_folders)}: "
            "to get a file back, have the job write it to a relative path. "
            "Files that it writes in its sandbox's /tmp or ~ are returned in grid-outside/"
        )


def check_sidecars(sent: list[str], notes: list[str]) -> None:
    """Add a note if files that belong to the `sent` ones stay on this machine.

    A running job reports what Python and other programs have missed. It can't see the lookups of a
    C library in its own process, and GDAL would silently read a map without its projection.
    """
    missed: set[str] = set()
    for stem, suffix in map(os.path.splitext, sent):
        missed.update(stem + other for other in SIDECARS.get(suffix, ()))
    if paths := sorted(filter(os.path.isfile, missed.difference(sent))):
        names = [os.path.relpath(path) for path in paths]
        options = " ".join(f"--file {shlex.quote(name)}" for name in names[:SHOWN_MAX])
        notes.append(
            f"not sent, although libraries read them together with the job's files: "
            f"{first_few(names, SHOWN_MAX)}; if the job needs them, send them, as with {options}"
        )


def check_variables(collector: FileCollector, options: Mapping[str, Any], notes: list[str]) -> None:
    """Add a note about the environment variables that the script reads but the job won't have."""
    given = {*options["env"], *locale.variables(), *GIVEN_VARIABLES}
    if options.get("network"):
        given |= {*proxies.proxies(os.environ), *proxies.CERTIFICATES}
    named = [
        name
        for word in collector.variables
        for name in sorted(os.environ)
        if name == word or _begins(word, name)
    ]
    if unsent := [name for name in dict.fromkeys(named) if name not in given]:
        notes.append(
            "the script reads environment variables that are set here but not for the job: "
            f"{', '.join(unsent)}; to send them, add {' '.join(f'--env {name}' for name in unsent)}"
        )


def _begins(word: str, name: str) -> bool:
    """Return whether `word` looks like a prefix of variable names, and `name` starts with it."""
    return word.endswith("_") and len(word) >= PREFIX_MIN and name.startswith(word)
