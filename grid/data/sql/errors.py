"""Defines `grid.SqlError`, and turns DataFusion's errors into short messages for users.

DataFusion is the SQL engine. It raises plain `Exception`s, so errors are recognised by their text.
Where possible, our message shows the line of the query and underlines the word that caused the
error.
"""

from __future__ import annotations

import difflib
import re

from grid.api.errors import GridError

CONTEXT_CHARS = 50
"""The number of characters of a long line that are shown on each side of the underlined word."""
COLUMNS_SHOWN = 12
_PREFIXES = re.compile(
    r"(?s)^(?:.*\ncaused by\n)?"
    r"(?:(?:DataFusion|SQL|Schema|Execution|Arrow|External|Cast) error: "
    r"|Error during planning: )*"
)
_NAME = r'(?:"(?:[^"]|"")*"|[^\s".,]+)'


class SqlError(GridError):
    """A query is invalid, or its tables can't be read or don't fit the query.

    If a particular word of the query caused the error, the message points at that word.
    """


def at(message: str, text: str, start: int, end: int) -> SqlError:
    """Return an error that quotes a line of the query `text` and underlines `text[start:end]`."""
    before, after = text[:start].rpartition("\n")[2], text[start:].partition("\n")[0]
    number = text.count("\n", 0, start) + 1
    shown = "…" * (len(before) > CONTEXT_CHARS) + before[-CONTEXT_CHARS:]
    lead = f"  line {number}: {shown}".replace("\t", " ")
    width = max(1, min(end - start, len(after)))
    return SqlError(
        f"{message}\n{lead}{after[: width + CONTEXT_CHARS]}\n{' ' * len(lead)}{'^' * width}"
    )


def at_word(message: str, text: str, word: str) -> SqlError:
    """Return an error that underlines the first `word` in the query `text`, if there is one."""
    found = re.search(rf"""(?i)(?<!\w)(['"`]?){re.escape(word)}\1(?!\w)""", text)
    return at(message, text, *found.span()) if found and word else SqlError(message)


def explained(error: BaseException, text: str) -> SqlError:
    """Turn an exception that DataFusion raised for the query `text` into a readable SqlError."""
    said = " ".join(_PREFIXES.sub("", str(error)).partition("Candidate functions:")[0].split())
    if found := re.match(
        r'(?:Parser|Tokenizer)Error\("(.*?)(?: at Line: (\d+), Column: (\d+))?"\)', said
    ):
        start = len(text.rstrip())
        if found[2]:
            start = (
                sum(len(line) + 1 for line in text.split("\n")[: int(found[2]) - 1])
                + int(found[3])
                - 1
            )
        end = start + len(re.split(r"\W", text[start:], maxsplit=1)[0])
        words = (
            found[1]
            .replace("Expected:", "expected")
            .replace("found: EOF", "found the end")
            .replace("found:", "found")
        )
        return at("syntax error: " + words.replace('\\"', '"'), text, start, end)
    if found := re.match(rf"No field named ((?:{_NAME}\.)*({_NAME}))", said):
        word = found[2].strip('"')
        valid = [
            name.strip('"')
            for name in re.findall(rf"({_NAME})(?:, |\.$)", said.partition("Valid fields are ")[2])
        ]
        return at_word(no_column(found[1], word, valid), text, word)
    if found := re.match(r"table '(?:datafusion\.)?(?:public\.)?(.*)' not found", said):
        return at_word(no_table(found[1]), text, found[1].partition(".")[0])
    if found := re.search(r"Function '(\w+)' (?:requires|expects) .*? but received String", said):
        how = (
            "Convert the text with try_cast(x AS DOUBLE). "
            "If it has decimal commas, write replace(x, ',', '.')::DOUBLE"
        )
        return at_word(f"{found[1]} can't take text. {how}", text, found[1])
    if re.search(
        r"does not support logical expression (InSubquery|Exists|ScalarSubquery|SetComparison)",
        said,
    ):
        return SqlError(
            "a subquery of this form, or in this place, is not supported. Write it as a join"
        )
    if found := re.search(r"Unsupported JOIN operator (Semi|Anti)", said):
        return at_word(
            f"this join needs a side, LEFT or RIGHT. Write LEFT {found[1].upper()} JOIN",
            text,
            found[1],
        )
    if found := re.match(r"Ambiguous reference to unqualified field (\S+)$", said):
        return at_word(
            f"{found[1]} is ambiguous. Name its table: TABLE.{found[1]}", text, found[1].strip('"')
        )
    if found := re.search(
        r"""unqualified field "?(\w+)|column "(?:[^"]*\.)?([^".]+)" must|'([^'(]+)['(]""", said
    ):
        return at_word(said, text, found[1] or found[2] or found[3])
    return SqlError(said)


def no_table(name: str) -> str:
    """Return the message for an unknown table."""
    how = f"Write a path in quotes, FROM '{name}'"
    if name.isidentifier():
        how += f", or give it with --table {name}=PATH (in a script: {name}=PATH)"
    return f"no table is named {name}. {how}"


def no_column(name: str, word: str, columns: list[str]) -> str:
    """Return the message for the unknown column `name`, whose last part is `word`."""
    return f"no column is named {name}{_advice(word, [*filter(None, dict.fromkeys(columns))])}"


def _advice(word: str, columns: list[str]) -> str:
    """Return a sentence that suggests the column most similar to `word`, or lists the columns."""
    spelled = {column.lower(): column for column in columns}
    if close := difflib.get_close_matches(word.lower(), spelled, 1):
        return f". Did you mean {spelled[close[0]]}?"
    return (
        f". There are: {', '.join(columns[:COLUMNS_SHOWN])}{', …' * (len(columns) > COLUMNS_SHOWN)}"
        if columns
        else ""
    )


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether `error` means that DataFusion or Python ran out of memory."""
    return isinstance(error, MemoryError) or bool(re.search(r"Resources ?[eE]xhausted", str(error)))


def is_in_data(error: BaseException) -> bool:
    """Return whether `error` comes from the data, as a division by zero does. Running the query
    with a different plan would then fail too.
    """
    return bool(
        re.search(
            r"Divide ?[bB]y ?[zZ]ero|Cast ?[eE]rror|Parser? ?[eE]rror|[oO]verflow|Parquet error",
            str(error),
        )
    )
