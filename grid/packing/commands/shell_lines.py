"""Builds the batch job for `grid submit --commands FILE`, where each line is a shell command.

Each line runs as `bash -c LINE`, and placeholders such as `{}` are not replaced. The words of the
lines decide which files are sent. With the lines `./fit a.csv` and `./fit b.csv`, for example, both
commands get `fit`, and each gets its own CSV file.
"""

from __future__ import annotations

import glob
import os
import re
from typing import Final

from grid.packing.auto_files import SYSTEMS
from grid.packing.commands import items, python_files
from grid.packing.commands.command import Command
from grid.packing.commands.placeholders import paths_in
from grid.packing.commands.programs import DEFAULT_SHELL, Program
from grid.packing.commands.sources import Source

QUOTED: Final = re.compile(r"""'([^']*)'|"([^"]*)"|\\(.)""")
"""Matches text in quotes, or a character after a backslash. One group has it without them."""
WORD: Final = re.compile(rf"(?:{QUOTED.pattern}|[^\s;|&<>()=`])+")
"""Matches one word of a shell command, whose quoted parts may contain spaces."""
EXPANSION: Final = re.compile(r"\$?\{[^{}]*\}|\$\w+")
"""Matches the variables and the lists in braces that a shell replaces within a word."""


def command(source: Source, found: items.Items) -> Command:
    """Return the job that runs the lines that `source` has listed. Raises PackError."""
    lines = [line for (line,) in found.rows]
    path = source.texts[0]
    items.check_count(len(lines))
    program = Program([DEFAULT_SHELL, "-c"], required=[DEFAULT_SHELL])
    text = "\n".join(lines)
    name = "commands" if path == "-" else path
    python_paths = python_files.used_by_shell(paths_in(text), text)
    return Command(
        program, found.rows, named=python_paths, lines_file=name, sources=[(source, found)]
    )


def words_of(line: str) -> list[str]:
    """Return the words of a line that may be paths, and the files that its patterns match.

    A pattern without a letter or digit is ignored, because it would match the whole folder.
    """
    words = [QUOTED.sub(r"\1\2\3", word[0]) for word in WORD.finditer(line)]
    words += paths_in(EXPANSION.sub("*", line))
    for word in dict.fromkeys(words):
        if glob.has_magic(word) and any(map(str.isalnum, word)) and not os.path.isabs(word):
            words += sorted(glob.glob(word))
    return [
        word for word in dict.fromkeys(words) if word.strip("/") and not word.startswith(SYSTEMS)
    ]


def shared_paths(lines: list[items.Row]) -> list[str]:
    """Return the files and folders that every line names. These are sent once, as shared files."""
    paths = [word for word in words_of(*lines[0]) if word.strip("./") and os.path.exists(word)]
    for (line,) in lines[1:]:
        words = set(words_of(line)) if paths else ()
        paths = [path for path in paths if path in words]
    return paths if len(lines) > 1 else []
