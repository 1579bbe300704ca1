"""Finds the words and the shell code of a command, and the files that they mention."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

from grid.packing import auto_files
from grid.packing.auto_files import FileCollector
from grid.packing.commands import placeholders, shell_lines, shells
from grid.packing.commands.command import Command
from grid.packing.commands.programs import Program, is_shell_script
from grid.packing.path_literals import UNKNOWN

MAKEFILES: Final = "GNUmakefile", "makefile", "Makefile"
EXPANSION: Final = re.compile(r"\$(?:\{[^{}]*\}|\([^()]*\)|\w+)")
"""Matches the parts of a shell script that are known only when it runs, such as `$1`."""
NO_SCRIPT: Final = ".grid-commands.py"
"""A collector needs a script, so this made-up name stands in for that of an installed program."""


def words_of(command: Command) -> list[str]:
    """Return a command's words, and its lines of shell code if those are its items."""
    lines = [line for (line,) in command.items or ()] if command.lines_file else []
    return [*command.program.words, *lines]


def mentions_of(command: Command) -> FileCollector:
    """Return a new collector with the files that are mentioned by a command, or by those files."""
    cwd = Path.cwd()
    collector = FileCollector(cwd, Path(command.program.file or cwd / NO_SCRIPT))
    collect_mentions(command, collector, lambda word: False)
    return collector


def collect_mentions(
    command: Command, collector: FileCollector, has_placeholder: Callable[[str], bool]
) -> list[str]:
    """Find the shared files, by passing all text that is the same for each item to `collector`.

    That text comes from three places: the command's words, the further paths in `command.named`,
    and its shell scripts, which are those after `sh -c` and the program if it is one. Return the
    texts of these scripts.

    A word for which `has_placeholder` is true names own files, and is skipped.
    """
    program = command.program
    shell_scripts = shell_scripts_of(program)
    # The first word is a path only if the program is sent. Otherwise it is an installed program.
    fixed_words = [
        word for word in program.words[0 if program.file else 1 :] if not has_placeholder(word)
    ]
    for word in (
        shell_lines.shared_paths(command.items or []) if command.lines_file else fixed_words
    ):
        collector.take_argument(word)
    # Without its file, `make test` would take a folder test/ for a finished target, and succeed.
    for name in MAKEFILES if os.path.basename(program.words[0]) in ("make", "gmake") else ():
        collector.take(name, collector.cwd)
    for path in command.named:
        if not has_placeholder(path):
            collector.take(path, collector.cwd)
    for shell_script in shell_scripts:
        # Expansions become wildcards, so `data/$1.csv` mentions all CSV files in `data`.
        text = EXPANSION.sub(UNKNOWN, shell_script)
        # In a Slurm script (the only kind with `adjust`), the targets of `>` don't count as inputs.
        text = placeholders.without_outputs(text) if command.adjust else text
        for word in dict.fromkeys(placeholders.paths_in(text)):
            if has_placeholder(word):
                continue
            # Most words of a script are no paths. Take those that look like one or name a file.
            if "." in word or "/" in word or os.path.isfile(word.replace(UNKNOWN, "*")):
                collector.take(word, collector.cwd)
    return shell_scripts


def shell_scripts_of(program: Program) -> list[str]:
    """Return the texts after `sh -c`, and that of the program if it is a shell script."""
    texts = [*shells.scripts(program.words)]
    if is_shell_script(program) and os.path.getsize(program.file) <= auto_files.TEXT_BYTES_MAX:
        texts.append(Path(program.file).read_text("utf-8", "replace").replace("\0", ""))
    return texts
