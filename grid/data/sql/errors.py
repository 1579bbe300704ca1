"""Defines `grid.SqlError`, and builds errors that point at a word of the query."""

from __future__ import annotations

import contextlib
import difflib
import re
from collections.abc import Iterator

from grid import GridError

CONTEXT_CHARS = 50
"""The number of characters of a long line that are shown on each side of the underlined word."""
COLUMNS_SHOWN = 12
SEVERAL_ROWS = "a subquery that is used as a value returned more than one row"


class SqlError(GridError):
    """A query is invalid, or its tables can't be read or don't fit the query.

    If a particular word of the query caused the error, the message points at that word.
    """


@contextlib.contextmanager
def without_traceback() -> Iterator[None]:
    """Raise a task's SqlError anew. Its traceback tells the user nothing about the query."""
    try:
        yield
    except SqlError as error:
        raise SqlError(str(error)) from None


def shortened(text: str, chars_max: int) -> str:
    """Cut off a text after `chars_max` characters, and mark the cut with an ellipsis."""
    return text[:chars_max] + "…" if len(text) > chars_max else text


def at(message: str, text: str, start: int, end: int) -> SqlError:
    """Return an error that quotes a line of the query `text` and underlines `text[start:end]`."""
    before = text[:start].rpartition("\n")[2]
    after = text[start:].partition("\n")[0]
    number = text.count("\n", 0, start) + 1
    shown = "…" + before[-CONTEXT_CHARS:] if len(before) > CONTEXT_CHARS else before
    lead = f"  line {number}: {shown}".replace("\t", " ")
    width = max(1, min(end - start, len(after)))
    return SqlError(
        f"{message}\n{lead}{after[: width + CONTEXT_CHARS]}\n{' ' * len(lead)}{'^' * width}"
    )


def at_word(message: str, text: str, word: str) -> SqlError:
    """Return an error that underlines the first `word` in the query `text`, if there is one."""
    match = re.search(rf"""(?i)(?<!\w)(['"`]?){re.escape(word)}\1(?!\w)""", text)
    return at(message, text, *match.span()) if match and word else SqlError(message)


def no_table(name: str) -> str:
    """Return the message for an unknown table."""
    how = f"Write a path in quotes, FROM '{name}'"
    if name.isidentifier():
        how += f", or give it with --table {name}=PATH (in a script: {name}=PATH)"
    return f"no table is named {name}. {how}"


def no_column(name: str, word: str, columns: list[str]) -> str:
    """Return the message for the unknown column `name`, whose last part is `word`."""
    advice = _advice(word, [*filter(None, dict.fromkeys(columns))])
    if name == f'"{word}"':
        advice += f"{'' if advice.endswith('?') else '.'} For text, write '{word}'"
    return f"no column is named {name}{advice}"


def _advice(word: str, columns: list[str]) -> str:
    """Return a sentence that suggests the column most similar to `word`, or lists the columns."""
    spelled = {column.lower(): column for column in columns}
    if close := difflib.get_close_matches(word.lower(), spelled, 1):
        return f". Did you mean {spelled[close[0]]}?"
    if word.lower() == "filename":
        return ". To add it, write read_csv(PATH, filename = true), or read_parquet likewise"
    if not columns:
        return ""
    more = ", …" if len(columns) > COLUMNS_SHOWN else ""
    return f". There are: {', '.join(columns[:COLUMNS_SHOWN])}{more}"
