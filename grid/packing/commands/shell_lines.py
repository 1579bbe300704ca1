"""Reads the file of `--commands`, which has one shell command on each line.

Each line is an item, and is the script of a `bash -c`. It has no placeholders.
"""

from __future__ import annotations

import functools
import glob
import os
import re
from pathlib import Path
from typing import Final

from grid.ipc.errors import PackError
from grid.packing import imports
from grid.packing.auto_files import SYSTEMS, FileCollector
from grid.packing.commands import items
from grid.packing.commands.command import Command
from grid.packing.commands.placeholders import paths_in
from grid.packing.commands.programs import DEFAULT_SHELL, Program

QUOTED: Final = re.compile(r"""'([^']*)'|"([^"]*)"|\\(.)""")
WORD: Final = re.compile(rf"(?:{QUOTED.pattern}|[^\s;|&<>()=`])+")
EXPANSION: Final = re.compile(r"\$?\{[^{}]*\}|\$\w+")
"""Matches the variables and the lists in braces that a shell replaces within a word."""
SCRIPTS_MAX: Final = 256
"""The imports of this many scripts are remembered, because most lines run the same few."""


def command(data: bytes, path: str, *, null: bool) -> Command:
    """Return the job that runs the lines of the file `path`, except comments. Raises PackError."""
    lines = items.lines(data, f"--commands {path}", null=null)
    lines = [line for line in lines if not line.lstrip().startswith("#") or "\n" in line]
    if not lines:
        raise PackError(f"--commands {path} has only comments", "write one command on each line")
    items.check_count(len(lines))
    program = Program([DEFAULT_SHELL, "-c"], required=[DEFAULT_SHELL])
    return Command(
        program, [(line,) for line in lines], lines_file="commands" if path == "-" else path
    )


def words_of(line: str) -> list[str]:
    """Return the words of a line that may be paths, and the files that these stand for.

    Those are the matches of patterns, and the local modules of Python scripts. A pattern without a
    letter or digit is ignored, because it would match the whole folder.
    """
    words = [QUOTED.sub(r"\1\2\3", word[0]) for word in WORD.finditer(line)]
    words += paths_in(EXPANSION.sub("*", line))
    for word in dict.fromkeys(words):
        if glob.has_magic(word) and any(map(str.isalnum, word)) and not os.path.isabs(word):
            words += sorted(glob.glob(word))
        elif word.endswith(".py") and not os.path.isabs(word) and os.path.isfile(word):
            words += _modules(Path(os.path.abspath(word)))
    return [
        word for word in dict.fromkeys(words) if word.strip("/") and not word.startswith(SYSTEMS)
    ]


@functools.lru_cache(maxsize=SCRIPTS_MAX)
def _modules(script: Path) -> list[str]:
    """Return the local modules that a Python file imports, or none if it can't be parsed."""
    try:
        found = imports.walk(imports.parse(script)[1], FileCollector(Path.cwd(), script))
    except PackError:
        return []
    return [*map(os.path.relpath, found.files)]


def shared_paths(lines: list[items.Row]) -> list[str]:
    """Return the files and folders that each of several lines names, like a fixed argument."""
    paths = [word for word in words_of(*lines[0]) if word.strip("./") and os.path.exists(word)]
    for (line,) in lines[1:]:
        words = set(words_of(line)) if paths else ()
        paths = [path for path in paths if path in words]
    return paths if len(lines) > 1 else []
