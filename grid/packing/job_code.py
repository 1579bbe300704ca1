"""Reads the texts in which a job may name a variable, a program or a package.

Those are its command, and all its files that are neither prose nor data. No language is parsed.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from itertools import filterfalse, islice
from pathlib import Path
from typing import Final

from grid.ipc.inherited_variables import Code
from grid.packing import inputs
from grid.packing.auto_files import FileCollector
from grid.packing.named_folders import NamedFolders
from grid.packing.tarball import first_bytes
from grid.packing.terms import FileSpec
from grid.packing.whole_project import Project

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


def code_before_files(
    words: Iterable[str],
    code: Iterable[Path],
    mentions: FileCollector,
    specs: list[FileSpec],
    *,
    is_whole: bool,
) -> Code:
    """Return the code of a job whose files are not chosen yet. It may get the whole project."""

    def paths() -> Iterator[str | Path]:
        yield from code
        for group in [*mentions.groups.values()]:
            yield from group.files or ()
        for spec, folder in specs:
            if not spec.startswith(inputs.MODEL_SCHEME):
                yield from islice(inputs.expand(spec, folder, [], NamedFolders({}).walk), FILES_MAX)
        if is_whole and not inputs.holds_home(mentions.cwd):
            yield from islice(Project(mentions.cwd).paths(), FILES_MAX)

    return code_of(words, paths())


def _texts(words: Iterable[str], paths: Iterable[str | Path]) -> Iterator[bytes]:
    yield os.fsencode(" ".join(words))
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
