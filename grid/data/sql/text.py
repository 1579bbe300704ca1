"""Examines and adjusts the text of a SQL query before DataFusion parses it.

The functions find the paths, tables and columns that a query may use, and `prepared` corrects the
spelling of the query's names. The functions look only at tokens and don't parse the query. Parsing
needs DataFusion, but the command line also calls these functions and must work without that
library. This module does no I/O.

Every rewrite here leaves each token at its original offset, so that the positions in DataFusion's
errors match the text that the user wrote.
"""

from __future__ import annotations

import functools
import itertools
import re
from collections.abc import Iterable
from decimal import Decimal
from typing import NamedTuple

_TOKEN = re.compile(
    r"""(?sx) --[^\n]* | /\*.*?\*/
    | (?P<string> '(?:[^']|'')*' )
    | (?P<escaped> [eE]'(?:[^'\\]|''|\\.)*' | \$(?P<tag>\w*)\$.*?\$(?P=tag)\$ )
    | (?P<quoted> "(?:[^"]|"")*" | `[^`]*` )
    | (?P<number> (?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)? )
    | (?P<word> \w+ )
    | (?P<sign> << | >> | \S )"""
)
READERS = frozenset({"read_parquet", "read_csv", "read_csv_auto", "read_json", "read_json_auto"})
"""The DuckDB functions that a query may wrap around a path. For example, `read_csv('a.csv')` is
treated as `'a.csv'`.
"""
_AFTER_FROM = frozenset(
    {"where", "group", "having", "order", "limit", "window", "qualify", "values"}
)


class Token(NamedTuple):
    """The token at characters `[start, end)` of a query.

    `kind` is the name of the group in `_TOKEN` that matched. The `value` of a string or a quoted
    name doesn't include the quotes.
    """

    kind: str
    value: str
    start: int
    end: int

    @property
    def key(self) -> str:
        """The lower-case text of an unquoted word or a punctuation sign, and "" for other
        tokens.
        """
        return self.value.lower() if self.kind in ("word", "sign") else ""


# The result is cached because each query is tokenized about a dozen times.
@functools.lru_cache(maxsize=8)
def tokens(text: str) -> list[Token]:
    """Return the query's tokens, without comments. The list is cached, so don't modify it."""
    found = []
    for match in _TOKEN.finditer(text):
        kind, value = match.lastgroup, match[0]
        if kind in ("string", "quoted"):
            value = value[1:-1].replace(value[0] * 2, value[0])
        if kind:
            found.append(Token(kind, value, *match.span()))
    return found


def names(text: str) -> set[str]:
    """Return all words that may name a table or a column, in lower case."""
    return {token.value.lower() for token in tokens(text) if token.kind in ("word", "quoted")}


def summed(text: str) -> set[str]:
    """Return the lower-case name of every column that is the direct argument of a `sum`.

    The result may contain other words too.
    """
    words = tokens(text)
    return {
        token.value.lower()
        for at, word in enumerate(words)
        if word.key == "sum"
        for token in words[at + 2 : at + 6]
    }


def tables(text: str, given: Iterable[str]) -> list[str]:
    """Return the tables that the query may use.

    The names from `given` come first. They are followed by the paths that the query reads.
    """
    used = names(text)
    return list(
        dict.fromkeys(
            [
                *(name for name in given if used & {name.lower(), "show", "information_schema"}),
                *paths(text),
            ]
        )
    )


def quoted(name: str) -> str:
    """Return `name` as a quoted SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def paths(text: str) -> list[str]:
    """Return the paths, patterns and URLs that the query uses as tables."""
    return list(
        dict.fromkeys(token.value for token in _in_place_of_tables(text) if _is_path(token))
    )


def table_names(text: str) -> list[str]:
    """Return the lower-case names that the query uses as tables, except those defined by WITH."""
    words = tokens(text)
    threes = zip(words, words[1:], words[2:], strict=False)
    own = {
        name.value.lower()
        for name, second, third in threes
        if (second.key, third.key) == ("as", "(")
    }
    calls = {
        token.start for token, following in itertools.pairwise(words) if following.key in ("(", ".")
    }
    calls |= {
        token.start
        for token in words
        if token.key in ("select", "with", "values", "from", "lateral")
    }
    found = (
        token
        for token in _in_place_of_tables(text)
        if token.kind in ("word", "quoted") and token.start not in calls
    )
    return [
        name
        for name in dict.fromkeys(token.value.lower() for token in found if not _is_path(token))
        if name not in own
    ]


def _is_path(token: Token) -> bool:
    return token.kind == "string" or (
        token.kind == "quoted" and bool(re.search(r"[./]", token.value))
    )


def _in_place_of_tables(text: str) -> list[Token]:
    """Return the tokens at the positions where a table is expected, such as after FROM or JOIN."""
    found = []
    # This stack holds the current clause for each open bracket. It lets us ignore the FROM in
    # `extract(year FROM '…')`, which follows no SELECT.
    clauses = ["select"]
    before, is_table = "", False
    for token in tokens(_without_readers(text)):
        key = token.key
        if is_table:
            found.append(token)
        if key in ("(", "[", "{"):
            clauses.append("from" if is_table else "")
        elif key in (")", "]", "}"):
            clauses = clauses[:-1] or clauses
        elif key == "select" or (key in _AFTER_FROM and clauses[-1] and before != "."):
            clauses[-1] = "select"
        elif key == "from" and before == "distinct":
            key = ""
        elif (key == "from" and (clauses[-1] or before == "(")) or (
            key == "describe" and not before
        ):
            clauses[-1] = "from"
        before = key or token.kind
        is_table = clauses[-1] == "from" and key in ("from", "describe", "join", ",", "(")
    return found


def prepared(text: str, known: Iterable[str]) -> str:
    """Return the query in the form that is passed to DataFusion.

    We want unquoted names to be case-insensitive. DataFusion can either fold them to lower case,
    which makes a column `Price` unreachable, or take them literally. We use the literal mode, and
    respell each name here to match the table, column or alias that it refers to. `known` has the
    names of the tables and columns.

    This function also removes calls such as `read_csv(...)` around paths, and evaluates sums of
    decimal literals exactly.
    """
    text = _exact_sums(_without_readers(text))
    words, exact = tokens(text), dict.fromkeys(known)
    aliases = [
        token.value
        for before, token in itertools.pairwise(words)
        if before.key == "as" or token.kind == "quoted"
    ]
    spellings = {name.lower(): name for name in reversed([*exact, *aliases])}
    letters = list(text)
    for token in words:
        if token.kind == "word" and token.value not in exact:
            spelling = spellings.get(token.key, token.key)
            if len(spelling) == len(token.value):
                letters[token.start : token.end] = spelling
    return "".join(letters)


def columns(text: str) -> tuple[str, ...]:
    """Return the query's words in lower case. Every column that the query reads is among them.

    Return an empty tuple if the query may read columns that it doesn't name, as `SELECT *` does.
    """
    words = tokens(text + "\n;")
    keys = [token.key for token in words]
    if keys[0] not in ("select", "with") or {"natural", "information_schema", "table"} & {*keys}:
        return ()
    for before, key, after in zip(keys, keys[1:], keys[2:], strict=False):
        is_count = (before, after) == ("(", ")")
        follows_value = before not in ("select", "distinct", "all", ",", ".", "(")
        if (
            key == "*"
            and not is_count
            and (not follows_value or after in ("from", ",", "except", "exclude", "replace"))
        ):
            return ()
    return tuple(sorted(names(text)))


def rows(text: str) -> int | None:
    """Return n if the query has the form `SELECT * FROM table LIMIT n`, and otherwise None."""
    found = re.fullmatch(
        r"(?i)\s*(?:select\s*\*\s*)?from\s+(?:'[^']*'|\w+)\s+limit\s+(\d+)[\s;]*", text
    )
    return int(found[1]) if found else None


def _without_readers(text: str) -> str:
    """Replace `read_csv('path')` and similar calls with the path alone, padded with spaces."""
    words = tokens(text)
    for name, opening, path, closing in zip(words, words[1:], words[2:], words[3:], strict=False):
        if name.key in READERS and (opening.key, path.kind, closing.key) == ("(", "string", ")"):
            for token in (name, opening, closing):
                text = text[: token.start] + " " * len(token.value) + text[token.end :]
    return text


def _exact_sums(text: str) -> str:
    """Replace a sum or difference of two decimal literals in a comparison with its exact value.

    DataFusion would compute `x <= 0.06 + 0.01` in floating point, and miss the rows where x is
    0.07.
    """
    words = tokens(text + "\n;")
    for before, left, sign, right, after in zip(
        *(words[start:] for start in range(5)), strict=False
    ):
        is_bound = before.key in ("between", "and", "<", ">", "=", "(") and (
            after.kind == "word" or after.key in (")", ";")
        )
        if is_bound and sign.key in ("+", "-") and left.kind == right.kind == "number":
            digits = left.value + right.value
            if "." in digits and "e" not in digits.lower():
                total = f"{Decimal(left.value) + Decimal(sign.key + right.value):f}"
                if "." in total and len(total) <= right.end - left.start:
                    text = (
                        text[: left.start] + total.rjust(right.end - left.start) + text[right.end :]
                    )
    return text
