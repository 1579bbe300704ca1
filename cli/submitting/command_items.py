"""Reads the items of a batch job, which runs one command for each item.

An item is a row of values, which replace placeholders such as {1} and {2} in the command. Each
option that lists items, such as `--each`, `--each-line` or `--array`, is a *source*. Several
sources give every combination of their rows, with the columns in the order of the options. The last
source varies fastest, as in nested loops. For example, `--each-value a,b --array 1-2` gives the
items (a, 1), (a, 2), (b, 1) and (b, 2).
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from cli.errors import UsageError
from grid.ipc.errors import PackError
from grid.packing.commands import items, tables
from grid.packing.commands.command import Command
from grid.packing.commands.items import Items
from grid.packing.commands.programs import Program
from grid.packing.commands.sources import Source
from grid.packing.terms import Notes

if TYPE_CHECKING:
    from cli.submitting.submit_options import SubmitFlags

LATER_COLUMN: Final = re.compile(r"(?<!\$)\{[2-9][./]*\}")
"""Matches a placeholder for any column but the first."""
UNWRITTEN: Final = Items([("item",)], ("",))
"""This stands for a list that an earlier job has yet to write (see `late.py` in packing)."""


def with_items(program: Program, flags: SubmitFlags, line: Sequence[str], notes: Notes) -> Command:
    """Return the job that runs `program` for each item. Raises UsageError or PackError.

    `line` is the command line. It gives the order of the options, which `flags` has lost.
    """
    # 1. List the sources in the order in which they were typed.
    texts_by_option = {option: [*texts] for option, texts in flags.sources.items()}
    # All patterns of --each together are one source, so one empty text stands in for them. `read`
    # takes the real patterns from `flags`.
    texts_by_option |= {"--each": [""]} if flags.each else {}
    (option, texts), *other_options = texts_by_option.items()
    # Without a placeholder such as {2}, the user may mean one longer list, and not combinations.
    is_repeated = option in ("--each-line", "--array") and not other_options and len(texts) > 1
    if is_repeated and not any(map(LATER_COLUMN.search, program.words)):
        raise UsageError(
            f"{option} is given {len(texts)} times, but the command has no {{2}}",
            f"give one {option} with all items, "
            "or write {1} and {2} in the command to run every combination",
        )
    # Walk along the command line, and let each occurrence of an option take its next value. Other
    # words have no values, and are skipped. The options are appended in case `line` lacks one.
    order = [*(word.partition("=")[0] for word in line), *texts_by_option]
    sources = [
        (option, texts_by_option[option].pop(0)) for option in order if texts_by_option.get(option)
    ]
    # 2. Read each source's items, and combine them.
    lists = [read(option, text, flags, program.words) for option, text in sources]
    combinations = items.product([source_items for _, source_items in lists])
    # As in Slurm, `--array 1-9%2` runs at most two commands at once. 0 is no limit.
    limit = max(items.split_limit(text)[1] if name == "--array" else 0 for name, text in sources)
    # If a list doesn't exist yet, the job gets a stand-in for its items, and keeps the sources.
    # The stand-in has the values of the other lists, so that the files which they name are sent.
    if any(source_items is UNWRITTEN for _, source_items in lists):
        values = dict.fromkeys((value,) for _, each in lists for row in each.rows for value in row)
        return Command(program, [*values], limit, sources=lists)
    # 3. Decide whether {1} and {name} are placeholders. With a single list of files, lines or
    # numbers they are ordinary text, which `headings=None` expresses.
    has_columns = len(sources) > 1 or flags.each_row or flags.each_value
    names = [name for name in combinations.headings if name]
    uses_heading = not tables.used_headings(program.words).isdisjoint(names)
    # Headings can't be told from a first row of plain words, which would then be lost.
    if flags.each_row and not (flags.no_header or flags.header or uses_heading):
        notes.append(
            f"the table's first row is read as the header ({', '.join(names)}): "
            "if it is data, add --no-header"
        )
    headings = combinations.headings if has_columns else None
    return Command(program, combinations.rows, limit, headings=headings, sources=lists)


def read(
    option: str, text: str, flags: SubmitFlags, words: Sequence[str] = ()
) -> tuple[Source, Items]:
    """Return a source with its items, or with `UNWRITTEN`. Raises UsageError or PackError."""
    texts = flags.each if option == "--each" and flags.each else [text]
    source = Source(option, texts, flags.null, not flags.no_header, flags.header)
    # A job that this one waits for may yet write the files. A dry run needs the items at once.
    may_change = flags.has_dependencies and not flags.dry_run
    try:
        found = source.read(words, may_be_empty=may_change)
        return source, found if found.rows else UNWRITTEN
    except PackError as error:
        if may_change and source.file:
            return source, UNWRITTEN
        if isinstance(error.__cause__, OSError):
            raise UsageError(error.message, error.hint) from None
        raise
