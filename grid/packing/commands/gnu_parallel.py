"""Tells users of GNU parallel and sbatch how to spell what they have typed for `grid submit`.

An unknown option is an error anyway, and gets the advice as its hint. Within a command, the syntax
that only GNU parallel has is refused. Text that a program may well expect, such as `{}`, only gets
a warning.
"""

from __future__ import annotations

import os
import re
from typing import Final

from grid.ipc.errors import PackError
from grid.ipc.phrases import warning_note
from grid.packing.commands.command import Command
from grid.packing.terms import Notes, Words

OPTIONS: Final = {
    "--colsep -C --csv --link": "for a CSV or TSV table, write: --each-row FILE",
    "--arg-file": "write: --each-line FILE",
    "-a": "for sbatch's option, write: --array NUMBERS. For parallel's, write: --each-line FILE",
    "--delimiter": "for items that end in NUL, write: -0 --each-line FILE",
    "--halt --halt-on-error": "to stop at the first failure, write: --fail-fast",
    "--max-procs -P": "write: --jobs N",
    "--joblog --results": "each job has a log, which you see with: grid tasks JOB",
    "--resume --resume-failed --retry-failed": "write: --reuse JOB --keep-results-of PROGRAM",
    "--pipe --pipepart --pipe-part --block": "cut the input with split, and write: --each 'x*'",
    "--max-args -X --xargs": "put each command's arguments into a row of --each-row FILE",
    "-n -N": "for cores, write: --cpus N. For several arguments at a time, write: --each-row FILE",
    "--keep-order -k": "leave it out, because the output is always in the order of the items",
    "--bar --eta --progress": "leave it out, because a terminal always shows the progress",
    "--sshlogin -S --sshloginfile --slf": "all machines take part, unless you write: --tag T",
    "--transfer --return --trc --basefile": "named files are sent. For others, write: --file PATH",
    "--dryrun": "write: --dry-run",
    # The remaining options are sbatch's.
    "--cpus-per-task -c --ntasks": "write: --cpus N",
    "--mem --mem-per-cpu": "for all the memory of one run, write: --memory SIZE",
    "--gres -G": "write: --gpus N",
    "--time -t": "for the time limit of each run, write it as in: --task-timeout 90m",
    "--job-name -J": "write: --name NAME",
    "--export": "write: --env NAME=VALUE",
    "--partition -p --constraint": "all machines take part, unless you write: --tag T",
    "--mail-type --mail-user": "write: --notify COMMAND",
    "--wrap": "write: -- sh -c COMMAND",
    "-o -e --error": "name the files for a script's output in its #SBATCH lines",
}
"""Maps groups of options to the advice for them."""
SOURCES: Final = {
    ":::": "for a list of values, put --each-value a,b,c before the command",
    "::::": "for the lines of a file, put --each-line FILE before the command",
    ":::+": "for values that belong together, put --each-row FILE before the command",
    "::::+": "for lines that belong together, put --each-row FILE before the command",
}
"""Maps the words that begin GNU parallel's lists of items to the advice for them."""
PLACEHOLDERS: Final = {
    r"\{%\}": "there are no slot numbers, but {#} is the item's number",
    r"\{\d*=.*=\}": "put the computed values into a column of --each-row FILE",
}
NO_ITEMS: Final = {
    r"^\{[./]*\}$": "there are no items. To read them from stdin, put --each-line - first",
}
COLUMNS: Final = {
    r"(?<![\w$\])])\{[12](\.|/|//|/\.)?\}": "write {} for the item, or use --each-row FILE",
}
"""These three tables map patterns in a command's words to the advice for them. They apply to jobs
with items, to jobs without items, and to jobs whose items have no columns.
"""
FILLERS: Final = frozenset({"parallel", "xargs", "find", "fd"})
"""These programs fill in placeholders themselves."""


def advice(option: str) -> str:
    """Return the advice for an option that `grid submit` lacks, or "" if there is none."""
    return next((text for names, text in OPTIONS.items() if option in names.split()), "")


def warnings(words: Words, command: Command | None) -> Notes:
    """Return a warning for each piece of GNU parallel's syntax in the words after the options.

    Raises PackError for `SOURCES` and `PLACEHOLDERS`. `command` is None for a Python job.
    """
    if not words or not FILLERS.isdisjoint(map(os.path.basename, words)):
        return []
    has_items = command is not None and command.items is not None
    refused = {f"^{re.escape(word)}$": text for word, text in SOURCES.items()}
    advice_by_pattern: dict[str, str] = {}
    if has_items:
        refused |= PLACEHOLDERS
    elif command:
        advice_by_pattern |= NO_ITEMS
    if command and has_items and command.headings is None:
        advice_by_pattern |= COLUMNS
    notes = []
    for pattern, text in (refused | advice_by_pattern).items():
        for word in words:
            if match := re.search(pattern, word):
                if pattern in refused:
                    raise PackError(
                        f"{match[0]} is GNU parallel's syntax",
                        f"{text}. If you mean plain text, put the command into a script",
                    )
                notes.append(warning_note(f"{match[0]} reaches the command as plain text: {text}"))
                break
    if has_items and " " in words[0] and not os.path.exists(words[0]):
        notes.append(
            warning_note(
                "the command is one word, and no shell splits it: "
                """leave out its quotes, or write: sh -c 'PROGRAM "$1"' _ {}"""
            )
        )
    return notes
