"""Reads the items that the options of `grid submit` list.

Each such option is a source of rows. Several sources give every combination of their rows, with the
columns in the order of the options. The last source varies fastest, as in nested loops.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from cli.errors import UsageError
from grid.packing.commands import items, tables
from grid.packing.commands.command import Command
from grid.packing.commands.items import Items
from grid.packing.commands.programs import Program
from grid.packing.terms import Notes

if TYPE_CHECKING:
    from cli.submitting.submit_options import SubmitFlags

LATER_COLUMN: Final = re.compile(r"(?<!\$)\{[2-9][./]*\}")
"""Matches a placeholder for any column but the first."""


def with_items(program: Program, flags: SubmitFlags, line: Sequence[str], notes: Notes) -> Command:
    """Return the job that runs `program` for each item. Raises UsageError or PackError.

    `line` is the command line. It gives the order of the options, which `flags` has lost.
    """
    given = {option: [*texts] for option, texts in flags.sources.items()}
    # All patterns of --each form a single list, which `_source` reads from `flags`.
    given |= {"--each": [""]} if flags.each else {}
    (option, texts), *others = given.items()
    # In earlier releases the last value of these two options overrides the others, and users'
    # scripts may rely on that. Only a placeholder such as {2} asks for the combinations.
    overrides = option in ("--each-line", "--array") and not others and len(texts) > 1
    if overrides and not any(map(LATER_COLUMN.search, program.words)):
        del texts[:-1]
        notes.append(
            f"warning: only the last {option} counts: "
            "for every combination of the lists, write {1} and {2} in the command"
        )
    order = [*(word.partition("=")[0] for word in line), *given]
    sources = [(option, given[option].pop(0)) for option in order if given.get(option)]
    found = items.product([_source(option, text, flags) for option, text in sources])
    limit = max(items.split_limit(text)[1] if name == "--array" else 0 for name, text in sources)
    has_columns = len(sources) > 1 or flags.each_row or flags.each_value
    names = [name for name in found.headings if name]
    is_named = any(f"{{{name}" in word for name in names for word in program.words)
    if flags.each_row and not flags.no_header and not is_named:
        notes.append(
            f"the table's first row is taken for headings ({', '.join(names)}): "
            "if it is data, add --no-header"
        )
    return Command(program, found.rows, limit, headings=found.headings if has_columns else None)


def _source(option: str, text: str, flags: SubmitFlags) -> Items:
    source = f"{option} {text}"
    if option == "--each-row":
        return tables.table(read(option, text), source, has_headings=not flags.no_header)
    if option == "--each-value":
        return tables.values(text)
    if option == "--each-line":
        found = items.lines(read(option, text), source, null=flags.null)
    elif option == "--array":
        found = items.numbers(items.split_limit(text)[0])
    else:
        found = [*dict.fromkeys(path for each in flags.each or () for path in items.matching(each))]
    return Items([(item,) for item in found], ("",))


def read(option: str, path: str) -> bytes:
    """Return the bytes of the file that an option names, or of stdin. Raises UsageError."""
    try:
        return sys.stdin.buffer.read() if path == "-" else Path(path).read_bytes()
    except OSError as error:
        raise UsageError(f"{option} {path} can't be read: {error.strerror}") from None
