"""Finds the files that a Slurm script expects to see.

On a cluster every file is simply there, so such a script names its inputs more freely than
`grid.packing.commands.pack` expects: through variables, by the array's index, in a list, or in a
Python script that it starts. For example:

    DATA=$SLURM_SUBMIT_DIR/data
    SAMPLE=$(sed -n "${SLURM_ARRAY_TASK_ID}p" samples.txt)
    python fit.py "$SAMPLE" $DATA/start_$SLURM_ARRAY_TASK_ID.csv

This needs samples.txt and the files that it lists, fit.py with its modules, and data/start_{}.csv.
Every word is only a candidate, which counts if such a file exists. A wrong candidate therefore
costs at most a file that is sent needlessly. Nothing outside the working folder is sent for it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from grid.ipc.patterns import is_hidden
from grid.ipc.phrases import first_few, format_size
from grid.packing import auto_files
from grid.packing.commands import python_files
from grid.packing.commands.placeholders import paths_in, without_outputs
from grid.packing.commands.programs import Program
from grid.packing.credentials import Gate
from grid.packing.path_literals import UNKNOWN
from grid.packing.terms import ConfinedSpec, OptionValues, OrderedSet, Words

INDEX: Final = "\2"
"""Stands for the array's index in a word."""
TEXT_BYTES_MAX: Final = 4 << 20
"""The size of the largest script or list that is read. It has room for some 50,000 paths."""
VARIABLE: Final = re.compile(r"\$(?:(\w+)|\{(\w+)(?::?[-=]([^{}$]*))?\})")
"""Matches the use of a variable, as in `$A` (group 1) or `${A:-default}` (groups 2 and 3)."""
COMPUTED: Final = re.compile(r"\$\(\([^()]*\)\)|[$<]\([^()]*\)|\$\{[^{}]*\}|`[^`]*`")
"""Matches an innermost expansion whose value is known only when the script runs, as in `$(ls)`."""
ASSIGNMENT: Final = re.compile(r"""\b(\w+)=("[^"]*"|'[^']*'|[^\s;]*)""")


def text_of(path: str) -> str:
    """Return the content of a small text file, or "" for any other path."""
    return auto_files.text_of(path, TEXT_BYTES_MAX)


def is_inside(path: str) -> bool:
    """Return whether a path lies in the working folder, and no link leads out of that."""
    return Path(os.path.realpath(path)).is_relative_to(Path.cwd())


def find(
    program: Program, words: list[str], directory: str, options: OptionValues
) -> tuple[list[str], list[str]]:
    """Return the paths and patterns that the script may read, and a summary of the added files.

    These become `Command.named`, with INDEX for the array's index, and `Command.sent`.
    `words` are further candidates. The script starts in `directory`.

    1. Turn the script's words and arguments into `paths`.
    2. Read the text files among those. The existing paths that they name are `listed_paths`.
    3. Add the modules and data files of the Python scripts among both.
    4. Add the large files and the listed ones to the option "files", so that they are sent whatever
       their size. The summary describes these. Other paths are sent only if they fit.
    """
    # `program.words` is the script followed by its arguments, and `program.file` is its path.
    # `text` is shell code only, because step 3 deals with Python.
    text = "" if program.is_python else text_of(program.file)
    # Step 1.
    words = [*dict.fromkeys([*words, *program.words[1:], *_words(text, program.words)])]
    paths = [*dict.fromkeys(path for word in words for path in _places(word, directory))]
    # Step 2. Any text file that the script names may be a list of inputs, or another shell script.
    possible_lists = [p for p in paths if not p.endswith(".py") and not is_hidden(p, is_file=True)]
    list_texts = "\n".join(map(text_of, possible_lists))
    listed_words: OrderedSet = {}
    if list_texts:
        # Split the text both as a table, whose paths may contain spaces, and as shell code.
        listed_words = dict.fromkeys([*re.split("[\t\n,]", list_texts), *paths_in(list_texts)])
    listed_paths = sorted(
        {os.path.normpath(os.path.join(directory, entry)) for entry in listed_words}
    )
    listed_paths = [
        path for path in listed_paths if not os.path.isabs(path) and os.path.exists(path)
    ]
    # Step 3.
    paths += python_files.used_by_shell([*paths, *listed_paths], f"{text}\n{list_texts}", directory)
    if program.is_python:
        paths += python_files.used_by(program.file, directory)
    # Step 4.
    large_files = [p for p in paths if os.path.isfile(p) and os.path.getsize(p) > TEXT_BYTES_MAX]
    # The option "files" would take a file past the job's own gate.
    gate = Gate()
    file_sizes = {
        path: os.path.getsize(path)
        for path in (*large_files, *listed_paths)
        if os.path.isfile(path) and os.access(path, os.R_OK)
        if is_inside(path) and not is_hidden(path, is_file=True)
        if gate.admits(os.path.abspath(path))
    }
    summaries = []
    if file_sizes:
        reason = "the Slurm script or one of its lists names it"
        specs = [ConfinedSpec(path, reason, os.curdir) for path in file_sizes]
        options["files"] = [*options.get("files", ()), *specs]
        size = format_size(sum(file_sizes.values()))
        summaries.append(f"{first_few([*file_sizes], auto_files.SHOWN_MAX)} ({size})")
    return [*paths, *(path for path in listed_paths if path not in file_sizes)], summaries


def _words(text: str, arguments: Words) -> Iterator[str]:
    """Yield the words of a shell script, with each variable replaced by its value if that is known.

    Every other expansion is replaced by UNKNOWN, and the words inside it are yielded too.
    """
    variables = {str(number): word for number, word in enumerate(arguments)}
    variables |= {"SLURM_ARRAY_TASK_ID": INDEX, "HOME": "~"}
    # A run's temporary folder begins empty, so no path in it is an input.
    variables |= dict.fromkeys(("TMPDIR", "SLURM_TMPDIR"), os.devnull)
    for line in text.replace("\\\n", "").split("\n"):
        # Drop comments, and also `mkdir -p logs`, because that folder holds only earlier output.
        rest = re.sub(r"(^|\s)#.*|\bmkdir\s[^;&|]*", "", line)
        rest = VARIABLE.sub(lambda use: variables.get(use[1] or use[2], use[3] or UNKNOWN), rest)
        # Remove nested expansions from the inside out, as in `$(basename $(cat list.txt))`.
        inner_texts = []
        while expansions := COMPUTED.findall(rest):
            inner_texts += expansions
            rest = COMPUTED.sub(UNKNOWN, rest)
        # Values are cut to the length of a path, because lines such as A=$A$A double them.
        variables.update(
            (name, value.strip("\"'")[:4096]) for name, value in ASSIGNMENT.findall(rest)
        )
        for part in map(without_outputs, (rest, *inner_texts)):
            # The odd pieces of the split lie between quotes, and may be paths with spaces.
            yield from (*paths_in(part), *re.split("[\"']", part)[1::2])


def _places(word: str, directory: str) -> list[str]:
    """Return the relative paths and patterns that a word may stand for."""
    # An unknown folder at the beginning is most often $SLURM_SUBMIT_DIR or $PWD.
    path = word.removeprefix(f"{UNKNOWN}/")
    if not path.strip(f"{UNKNOWN}*./") or path.startswith(("/", "~")):
        return []
    return [os.path.normpath(os.path.join(folder, path)) for folder in (directory, ".")]
