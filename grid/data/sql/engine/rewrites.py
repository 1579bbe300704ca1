"""Works around DataFusion's bugs by rewriting a query into an equivalent one that it gets right.

`session.frame_of` calls `bracketed` before it parses a query, and `corrected` afterwards. Each
workaround looks for its pattern in the query's tokens, often confirms it in DataFusion's logical
plan, and produces edits to the query's text. Throughout this file, `words` is the list of tokens,
and `keys` has their lower-case texts.

Every workaround has test queries in `tests/data/sql/shapes.sql`. Remove a workaround once its
queries pass without it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator
from typing import Any, TypeAlias

from grid.data.sql.errors import SqlError
from grid.data.sql.text import Token, quoted, tokens

Edit: TypeAlias = tuple[int, int, str]
"""A replacement of the characters `[start, end)` of a query, as (start, end, new text)."""
_BEFORE_CONDITION = ("where", "having", "qualify", "on", "when", "and", "or")
_CLAUSES = (
    "select",
    "from",
    "using",
    "on",
    "where",
    "group",
    "having",
    "qualify",
    "window",
    "order",
)
_SET_OPERATORS = ("union", "except", "intersect")


def corrected(text: str, frame: Any, frame_of: Callable[[str], Any], huge: Collection[str]) -> str:
    """Return the query `text` after applying the workarounds that depend on the query's plan.

    `frame` is the query's `DataFrame`, and `frame_of` parses another query. `huge` names the
    columns whose sums might exceed 64 bits. Raises SqlError if the query can't be corrected.
    """
    words = tokens(text + "\n;")
    # DataFusion accepts a bare `FROM table`, but selects no columns for it.
    if not len(frame.schema()):
        if words[0].key != "from":
            raise SqlError("the query selects no columns")
        return "SELECT * " + text
    edits = _set_comparisons(
        words, frame, lambda tried: _optimized(frame_of(_edited(text, tried))) is not None
    )
    edits += [*_outer_constants(words, frame), *_wide_sums(words, frame, huge)]
    if any(token.key in ("using", "natural") for token in words):
        joins = re.findall(r"(\w+) Join: Using (.*)", frame.logical_plan().display_indent())
        pairs = [
            (kind, *pair.split(" = "))
            for kind, keys in dict.fromkeys(joins)
            for pair in keys.split(", ")
        ]
        edits += [edit for select in _selects(words) for edit in _using(select, pairs)]
    return _edited(text, edits)


def bracketed(text: str) -> str:
    """Put brackets around each IS DISTINCT FROM comparison that is followed by AND or OR.

    DataFusion would parse `a IS DISTINCT FROM b AND c` as `a IS DISTINCT FROM (b AND c)`.
    """
    words = tokens(text + "\n;")
    keys = [token.key for token in words]
    edits: list[Edit] = []
    # For each open bracket, `starts` has the index of the token at which the current condition
    # began. `comparing` holds the start indexes of conditions that contain IS DISTINCT FROM.
    # `between` holds the start indexes of conditions that have a BETWEEN but not yet its AND.
    starts, comparing, between = [0], set(), set()
    for at, key in enumerate(keys):
        # After "." or AS, even a keyword is just a name.
        if keys[at - 1] in (".", "as") and key != "(":
            continue
        if key in ("(", "[", "{", "case"):
            starts.append(at + 1)
        elif key in (")", "]", "}", "end"):
            starts = starts[:-1] or starts
        elif keys[at : at + 2] == ["distinct", "from"]:
            comparing.add(starts[-1])
        elif key == "between":
            between.add(starts[-1])
        elif key == "and" and starts[-1] in between:
            between.remove(starts[-1])
        elif key in (*_BEFORE_CONDITION, "select", "distinct", "then", "else", "by", ","):
            if key in ("and", "or") and starts[-1] in comparing:
                start, end = words[starts[-1]].start, words[at - 1].end
                edits += [(start, start, "("), (end, end, ")")]
            starts[-1] = at + 1
    return _edited(text, edits)


def _edited(text: str, edits: list[Edit]) -> str:
    for start, end, new in sorted(edits, reverse=True):
        text = text[:start] + new + text[end:]
    return text


def _optimized(frame: Any) -> Any:
    """Return the optimized logical plan of `frame`, or None if DataFusion can't optimize it.

    The optimizer's error is ignored, because the query may work once it is corrected. If the
    corrected query is still broken, the error is raised when it runs.
    """
    try:
        return frame.optimized_logical_plan()
    # DataFusion raises plain `Exception`s.
    except Exception:
        return None


def _brackets(keys: list[str]) -> dict[int, int]:
    """Map the index of each opening bracket to the index of its closing bracket."""
    ends, opened = {}, []
    for at, key in enumerate(keys):
        if key == "(":
            opened.append(at)
        elif key == ")" and opened:
            ends[opened.pop()] = at
    return ends


def _set_comparisons(
    words: list[Token], frame: Any, is_valid: Callable[[list[Edit]], bool]
) -> list[Edit]:
    """Return edits that make `IN`, `ANY` and `ALL` with a subquery give correct answers.

    There are two bugs:

    1. DataFusion mishandles nulls in `x IN (subquery)`. In SQL, this condition can be null as well
       as true or false. The difference between null and false matters under a NOT, for example.
       DataFusion gets it right only if it plans an anti join on a single key. In other cases we
       write `= ANY` or `<> ALL`, which are slower but handle nulls correctly.
    2. In `x = ANY (SELECT x ...)`, DataFusion mistakes the left `x` for the subquery's column. We
       therefore rename the subquery's column. A correlated subquery can't be planned after that
       renaming, so the edit is kept only if `is_valid` accepts it.
    """
    keys = [token.key for token in words]
    ends = _brackets(keys)
    subqueries = {
        at - 1 for at in ends if next(key for key in keys[at:] if key != "(") in ("select", "with")
    }
    subqueries -= {
        at for at in subqueries if at + 2 in ends and keys[ends[at + 2] + 1] not in _SET_OPERATORS
    }
    places = [
        at for at in _where_null_is_not_false(keys, ends) if keys[at] == "in" and at in subqueries
    ]
    plan = optimized.display_indent() if places and (optimized := _optimized(frame)) else ""
    if plan.count("Anti Join") >= len(places) and not re.search(
        r"Mark Join|Anti Join:(.*(Filter:|, ).*| *) null_aware", plan
    ):
        places = []
    edits = []
    for at in places:
        is_negated = keys[at - 1] == "not"
        edits.append(
            (words[at - is_negated].start, words[at].end, " <> ALL" if is_negated else " = ANY")
        )
    quantified = [
        at
        for at in subqueries
        if keys[at] in ("any", "some", "all") and keys[at - 1] in ("=", "<", ">")
    ]
    for at in (*places, *quantified):
        opening, closing = words[at + 1], words[ends[at + 1]]
        renamed = [
            (opening.start, opening.end, "(SELECT * FROM ("),
            (closing.start, closing.end, f') "set" ("member {at}"))'),
        ]
        if is_valid(edits + renamed):
            edits += renamed
    return edits


def _where_null_is_not_false(keys: list[str], ends: dict[int, int]) -> Iterator[int]:
    """Yield the indexes of the tokens where it matters whether a condition is null or false.

    Those are the tokens under a NOT, and the tokens within brackets whose result is used as a
    value.
    """
    # Each open bracket has two flags. The first says that the difference between null and false
    # matters throughout the bracket. The second says that a NOT has occurred since the last AND or
    # OR.
    levels = [(False, False)]
    for at, key in enumerate(keys):
        if any(levels[-1]):
            yield at
        if key == "(":
            is_operand = keys[ends[at] + 1] in ("is", "=", "<", "!", ":")
            is_value = keys[at - 1] not in (*_BEFORE_CONDITION, "(") or is_operand
            levels.append((any(levels[-1]) or is_value, False))
        elif key == ")":
            levels.pop()
        elif key in (*_BEFORE_CONDITION, "select", "not"):
            levels[-1] = levels[-1][0] and key != "select", key == "not"


def _outer_constants(words: list[Token], frame: Any) -> Iterator[Edit]:
    """Yield edits that hide a constant from the optimizer if an outer join can make it null.

    DataFusion treats a constant column as already sorted, even after an outer join has added nulls
    to it. Sorts, windows and groups then go wrong. Wrapping the literal in `CASE WHEN random() >=
    0` keeps its value, but stops DataFusion from seeing a constant.
    """
    keys = [token.key for token in words]
    plan = _optimized(frame) if "join" in keys and {"left", "right", "full"} & {*keys} else None
    if plan is None or not (names := {*_padded_constants(plan, set())}):
        return
    clause = ""
    for at, token in enumerate(words):
        if token.key in ("select", "where", "on", "having", "group", "order"):
            clause = token.key
        if token.kind not in ("number", "string") and token.key not in ("true", "false"):
            continue
        first = at - (keys[at - 1] in ("date", "timestamp", "-"))
        subject = words[first - 2 - (keys[first - 2] in ("<", ">"))]
        is_compared = (
            clause in ("where", "on", "having")
            and keys[first - 1] in ("=", "<", ">")
            and subject.value in names
        )
        is_named = (
            keys[first - 1] in ("select", "distinct", ",")
            and words[at + 1 + (keys[at + 1] == "as")].value in names
        )
        if is_compared or is_named:
            yield words[first].start, words[first].start, " CASE WHEN random() >= 0 THEN "
            yield token.end, token.end, " END "


def _padded_constants(
    plan: Any, keys: set[str], padded: frozenset[str] = frozenset()
) -> Iterator[str]:
    """Yield the columns that DataFusion may wrongly treat as constant after an outer join.

    A column qualifies if it might be constant before the join. The query must also sort, window or
    group by it after the join.

    The function walks down the logical `plan`, from the final operator towards the tables. Unlike
    elsewhere in this file, `keys` holds column names. It includes every column that an operator
    above the current one sorts, windows or groups by. `padded` has those keys that an outer join
    above the current operator can fill with nulls.

    A column may be constant if it is assigned a literal or compared with a literal. Even `<` and
    `>` count, because DataFusion knows each file's minimum and maximum, and may deduce that only
    one value can match.
    """
    line = plan.display()
    for column, alias in re.findall(r"(\w+) AS (\w+)", line):
        keys = keys | ({column} if alias in keys else set())
        padded = padded | ({column} if alias in padded else set())
    yield from padded & {
        compared or named
        for compared, named in re.findall(r"(\w+) [<=>]=? [A-Z]\w+\(|\) AS (\w+)", line)
    }
    if line.startswith(("Sort", "WindowAggr", "Aggregate")):
        keys = keys | {*re.findall(r"\w+", line.partition(", aggr=")[0])}
    for index, below in enumerate(plan.inputs()):
        is_padded = line.startswith(("Full Join", "Left Join" if index else "Right Join"))
        yield from _padded_constants(below, keys, frozenset(keys) if is_padded else padded)


def _wide_sums(words: list[Token], frame: Any, huge: Collection[str]) -> Iterator[Edit]:
    """Yield edits that cast the `huge` columns to decimals where they are summed.

    DataFusion's sum of integers silently wraps around when it exceeds 64 bits.
    """
    keys = [token.key for token in words]
    for start, end in _brackets(keys).items():
        column, first = words[end - 1], start + 1 + (keys[start + 1] == "distinct")
        is_alone = end - first == 1 or (end - first == 3 and keys[end - 2] == ".")
        if keys[start - 1] == "sum" and is_alone and column.value in huge:
            kinds = re.findall(
                rf"[\[ ]{re.escape(column.value)}:(\w+)",
                frame.logical_plan().display_indent_schema(),
            )
            # A column of another type may have the same name, and must not be cast.
            if all("Int" in kind for kind in kinds):
                yield column.end, column.end, "::DECIMAL(38, 0)"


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
    """Yield edits that correct the key columns of outer joins with USING or NATURAL in one SELECT.

    DataFusion takes such a key from one side of the join, although that side is null in unmatched
    rows. The edits use `coalesce(a.key, b.key)` instead. Each item of `pairs` is (join type, left
    column, right column). Raises SqlError for joins that can't be corrected in this way.
    """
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
        kinds = {kind for kind, *_ in found}
        tables = list(dict.fromkeys(table for _, *both in found for table in both))
        # For `*`, DataFusion takes the key from the table whose name comes first in sort order. A
        # left join is therefore correct only if that is the left table.
        is_left_first = all(left < right for _, left, right in found)
        if kinds & {"Right", "Full"} or ("Left" in kinds and not is_left_first):
            if "" in tables or (len(found) > 1 and kinds & {"Right", "Full"}):
                raise SqlError(
                    f"USING ({key}) is not supported in these outer joins. Name each table, "
                    f"and write ON a.{key} = b.{key}"
                )
            values[key] = (
                f"coalesce({', '.join(f'{quoted(table)}.{quoted(key)}' for table in tables)})"
            )
    clause, depth, selected = "", 0, set()
    for at, token in enumerate(select):
        before, after = keys[at - 1], keys[at + 1]
        depth += (token.key == "(") - (token.key == ")")
        if not depth and token.key in _CLAUSES:
            clause = token.key
        is_item = clause == "select" and not depth and before in ("select", "distinct", "all", ",")
        if is_item and token.key == "*" and values:
            selected |= {*values}
            if after in ("exclude", "except"):
                token = select[keys.index(")", at) if keys[at + 2] == "(" else at + 2]
            replaced = ", ".join(f"{value} AS {quoted(key)}" for key, value in values.items())
            yield token.end, token.end, f" REPLACE ({replaced})"
        elif (
            token.kind in ("word", "quoted")
            and token.value in values
            and joins[token.value][0][0] in ("Right", "Full")
        ):
            if before == "as" or (is_item and after in (",", "from")):
                selected.add(token.value)
                yield from [(token.start, token.start, f"{values[token.value]} AS ")] * is_item
            elif (
                before != "."
                and after not in (".", "(")
                and clause not in ("from", "using", "order" * (token.value in selected))
            ):
                yield token.start, token.end, values[token.value]
