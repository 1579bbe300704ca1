"""Queries that DataFusion itself answers wrongly, in words that it answers rightly. No I/O.

Each has its queries in `tests/data/sql/shapes.sql`: when they pass without it, it can go.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, TypeAlias

from grid.data.sql.errors import SqlError
from grid.data.sql.text import Token, quoted, tokens

Edit: TypeAlias = tuple[int, int, str]
"""Characters `[start, end)`, and what takes their place."""


def corrected(text: str, frame: Any) -> str:
    """Return the query that means what this one should, given its `DataFrame`. Raises SqlError."""
    words = tokens(text + "\n;")
    if not len(frame.schema()):
        if words[0].key != "from":
            raise SqlError("the query selects no columns")
        return "SELECT * " + text
    edits = list(_not_in(words, frame))
    if any(token.key in ("using", "natural") for token in words):
        joins = re.findall(r"(\w+) Join: Using (.*)", frame.logical_plan().display_indent())
        pairs = [(kind, *pair.split(" = ")) for kind, keys in dict.fromkeys(joins) for pair in keys.split(", ")]
        edits += [edit for select in _selects(words) for edit in _using(select, pairs)]
    for start, end, new in sorted(edits, reverse=True):
        text = text[:start] + new + text[end:]
    return text


def _not_in(words: list[Token], frame: Any) -> Iterator[Edit]:
    """NOT IN heeds nulls only as an anti join on one key. `<> ALL` always does, but is slower."""
    keys = [token.key for token in words]
    places = [at for at in range(len(keys)) if keys[at : at + 3] == ["not", "in", "("] and keys[at + 3] in ("select", "with")]
    plan = frame.optimized_logical_plan().display_indent() if places else ""
    if re.search(r"Mark Join|Anti Join:(.*(Filter:|, ).*| *) null_aware", plan):
        yield from ((words[at].start, words[at + 1].end, "<> ALL") for at in places)


def _selects(words: list[Token]) -> list[list[Token]]:
    """Return the tokens of each SELECT, without those of its subqueries."""
    selects: list[list[Token]] = []
    within: list[list[Token]] = [[]]
    for token in words:
        if token.key == "select":
            within[-1] = []
            selects.append(within[-1])
        elif token.key == ")":
            within.pop()
        within[-1].append(token)
        if token.key == "(":
            within.append(within[-1])
    return selects


def _using(select: list[Token], pairs: list[tuple[str, ...]]) -> Iterator[Edit]:
    """After an outer join with USING, a key is taken from one side, though that may be null."""
    keys, names = [*(token.key for token in select), ""], {token.value for token in select}
    if not {"using", "natural"} & {*keys}:
        return
    joins: dict[str, list[tuple[str, ...]]] = {}
    for kind, *columns in pairs:
        tables = [column.rpartition(".")[0] for column in columns]
        if {*tables} <= {*names, ""} and kind.lower() in (*keys, "inner"):
            joins.setdefault(columns[0].rpartition(".")[2], []).append((kind, *tables))
    values = {}
    for key, found in joins.items():
        kinds, tables = {kind for kind, *_ in found}, list(dict.fromkeys(table for _, *both in found for table in both))
        is_left_first = all(left < right for _, left, right in found)  # `*` takes the table whose name sorts first
        if kinds & {"Right", "Full"} or ("Left" in kinds and not is_left_first):
            if "" in tables or (len(found) > 1 and kinds & {"Right", "Full"}):
                raise SqlError(
                    f"USING ({key}) is not supported in these outer joins. Name each table, and write ON a.{key} = b.{key}"
                )
            values[key] = f"coalesce({', '.join(f'{quoted(table)}.{quoted(key)}' for table in tables)})"
    clause, depth, selected = "", 0, set()
    for at, token in enumerate(select):
        before, after = keys[at - 1], keys[at + 1]
        depth += (token.key == "(") - (token.key == ")")
        if not depth and token.key in ("select", "from", "using", "on", "where", "group", "having", "qualify", "window", "order"):
            clause = token.key
        is_item = clause == "select" and not depth and before in ("select", "distinct", "all", ",")
        if is_item and token.key == "*" and values:
            selected |= {*values}
            if after in ("exclude", "except"):
                token = select[keys.index(")", at) if keys[at + 2] == "(" else at + 2]
            yield token.end, token.end, f" REPLACE ({', '.join(f'{value} AS {quoted(key)}' for key, value in values.items())})"
        elif token.kind in ("word", "quoted") and token.value in values and joins[token.value][0][0] in ("Right", "Full"):
            if before == "as" or (is_item and after in (",", "from")):
                selected.add(token.value)
                yield from [(token.start, token.start, f"{values[token.value]} AS ")] * is_item
            elif (
                before != "." and after not in (".", "(") and clause not in ("from", "using", "order" * (token.value in selected))
            ):
                yield token.start, token.end, values[token.value]
