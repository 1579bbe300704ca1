"""The words of a query: which paths it reads, and how its names are spelled. No parser, and no I/O.

Every rewrite keeps each word at its place, so that DataFusion's positions fit what the user wrote.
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
"""DuckDB's functions: `read_csv('a.csv')` means `'a.csv'`."""
_AFTER_FROM = frozenset(
    {"where", "group", "having", "order", "limit", "window", "qualify", "values"}
)


class Token(NamedTuple):
    """Characters `[start, end)` of a query; `value` is without quotes."""

    kind: str
    value: str
    start: int
    end: int

    @property
    def key(self) -> str:
        """A keyword in lower case, or a sign; "" for all else."""
        return self.value.lower() if self.kind in ("word", "sign") else ""


@functools.lru_cache(maxsize=8)  # a query is looked at a dozen times
def tokens(text: str) -> list[Token]:
    """Return the query's tokens, without comments. Don't change the list."""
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
    """Return words, in lower case, among which are all columns that are the argument of `sum`."""
    words = tokens(text)
    return {
        token.value.lower()
        for at, word in enumerate(words)
        if word.key == "sum"
        for token in words[at + 2 : at + 6]
    }


def tables(text: str, given: Iterable[str]) -> list[str]:
    """Return those of the given names of tables that the query may use, and its paths."""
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
    """Return a name as SQL writes it."""
    return '"' + name.replace('"', '""') + '"'


def paths(text: str) -> list[str]:
    """Return the paths, patterns and URLs that stand in place of tables."""
    return list(
        dict.fromkeys(token.value for token in _in_place_of_tables(text) if _is_path(token))
    )


def table_names(text: str) -> list[str]:
    """Return the names that stand in place of tables and aren't the query's own (`WITH name AS (`),
    in lower case.
    """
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
    found = []
    # one for each open bracket: the FROM in `extract(year FROM '…')` follows no SELECT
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
    """Return the query as DataFusion is to read it. known: the names of tables and columns.

    DataFusion either folds names to lower case, and can't find a column `Price`, or takes them as
    they are. It does the latter here, and each name gets the spelling that it was declared with.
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
    """Return words, in lower case, among which are all columns that the query reads; none if it may
    read others.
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
    """Return n if the query is `SELECT * FROM table LIMIT n`."""
    found = re.fullmatch(
        r"(?i)\s*(?:select\s*\*\s*)?from\s+(?:'[^']*'|\w+)\s+limit\s+(\d+)[\s;]*", text
    )
    return int(found[1]) if found else None


def _without_readers(text: str) -> str:
    words = tokens(text)
    for name, opening, path, closing in zip(words, words[1:], words[2:], words[3:], strict=False):
        if name.key in READERS and (opening.key, path.kind, closing.key) == ("(", "string", ")"):
            for token in (name, opening, closing):
                text = text[: token.start] + " " * len(token.value) + text[token.end :]
    return text


def _exact_sums(text: str) -> str:
    """Add up bounds such as `<= 0.06 + 0.01`: DataFusion would do it in floating point, and miss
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
