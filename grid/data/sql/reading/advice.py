"""Prints those warnings about a query's input files that matter for this query.

Reading a file such as a CSV file involves guesses about its layout and its columns' types.
`findings.py` records each doubtful guess as a `Remark` of the table. Printing all of them for every
query would bury the relevant ones, so a remark names a column, and its field `when` names the kind
of use that makes it relevant.

For example, `price` stays text because one of its cells is "unknown". Its remark has
`when="compared"`. `ORDER BY price` gets the warning, since it sorts alphabetically, but `SELECT
price` doesn't.

To classify a use, we parse the query with sqlglot and look at the column's *consumer*, which is the
node that takes the column as an operand. In `price > 5`, that is the `>` node.

Columns are matched by their names alone. A warning may therefore concern a column of the same name
in another table, but it always says which file it is about.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeAlias

from grid.api.extension import tell
from grid.data.sql import text
from grid.data.sql.errors import SqlError
from grid.data.sql.table import Remark, Tables, queries_of

REASONS_SHOWN = 3
"""The number of columns that are explained below one error."""
_ABOUT_TYPES = re.compile(r"(?i)\b(text|string|utf8|cast|coerc\w+|types?|pars(e|ing))\b")
_ORDERING_FUNCTIONS = ("min", "max", "greatest", "least", "min_by", "max_by", "arg_min", "arg_max")
_NUMERIC_FUNCTIONS = re.compile(r"sum|avg|mean|median|round|abs|corr|(stddev|var|\w*quantile)\w*")
_SPELLING_FUNCTIONS = re.compile(r"count|array_agg|list|any_value|(first|last)(_value)?")
"""Matches the functions that serve text as well as numbers."""
_PARSING_FUNCTIONS = re.compile(
    r"(regexp_)?replace|translate|(try_)?strptime|to_(date|time\w*|unixtime)"
)

_Uses: TypeAlias = list[tuple[str, Any]]
"""Pairs of a column's name and its consumer. The consumer is None if it is unknown."""


@contextlib.contextmanager
def advising(query: str, tables: Tables) -> Iterator[None]:
    """Print the remarks about `tables` that concern `query`. The `with` block then runs the query.

    If the block raises a SqlError about types, append to its message why the columns involved were
    read as text.
    """
    # These are the query itself and the queries of the views among `tables`.
    queries = queries_of(query, tables)
    remarks = dict.fromkeys(remark for table in tables.values() for remark in table.remarks)
    is_described = text.is_describe(query)
    uses = _uses(queries) if any(remark.column for remark in remarks) else []
    # These are the columns that the query uses in each way that `Remark.when` can name.
    columns_by_use = {
        # Any use at all.
        "used": {name for name, _ in uses},
        # `ORDER BY c` or `c = 5`, whose results differ for text and for numbers.
        "compared": {name for name, consumer in uses if _depends_on_order(consumer)},
        # `c = 'a'` or `GROUP BY c`, which a trailing space would mislead.
        "matched": {name for name, consumer in uses if _tests_equality(consumer)},
        # `c` may be an identifier, for which 250.1 and 250.10 must stay apart.
        "identified": {name for name, consumer in uses if not _is_quantity(consumer)},
        # `sum(c)` or `c > 5`, for which "3,10" must be a number.
        "computed": {name for name, consumer in uses if _computes(consumer)},
        # `c LIKE '2024%'`, which depends on how the file spells the values.
        "unparsed": {name for name, consumer in uses if _depends_on_spelling(consumer)},
    }
    shown: set[str] = set()
    for remark in remarks:
        if remark.text in shown:
            continue
        affected_names = columns_by_use.get(remark.when, ())
        # DESCRIBE prints every remark, and "described" marks those that only it prints. Any other
        # query gets the remarks on whole files, which have no column, and those on the columns that
        # it uses in the given way.
        if remark.when == "described":
            if is_described:
                tell(remark.text)
        elif (
            not remark.column
            or is_described
            or remark.column.lower() in affected_names
            or "*" in affected_names
        ):
            shown.add(remark.text)
            tell(f"warning: {remark.text}")
    try:
        yield
    except SqlError as error:
        message = str(error).partition("\n")[0]
        # `why_text` explains each column that is text although the user may expect another type.
        why_text = {
            name.lower(): why_text
            for table in tables.values()
            for name, why_text in table.why_text.items()
        }
        if not why_text or not _ABOUT_TYPES.search(message):
            raise
        reasons = [why_text[name] for name in _suspect_columns(message, _uses(queries), why_text)]
        lines = [f"{each[0].upper()}{each[1:]}" for each in reasons[:REASONS_SHOWN]]
        raise SqlError("\n".join([str(error), *lines])) from None


def lists_to_keep(query: str, remarks: Sequence[Remark]) -> tuple[str, ...]:
    """Return the columns that may hold lists such as "3,10", and that `query` doesn't compute with.

    Raises SqlError if it sorts by one, since lists and numbers have different orders.
    """
    from sqlglot import exp

    doubts = {remark.column.lower(): remark.text for remark in remarks if remark.when == "computed"}
    uses = _uses([query]) if doubts else []
    kept = doubts.keys() - {name for name, consumer in uses if _computes(consumer)}
    for name, consumer in uses:
        if name in kept and isinstance(consumer, exp.Ordered):
            raise SqlError(f"can't tell how to sort, because {doubts[name]}")
    return tuple(sorted(kept))


def _uses(queries: list[str]) -> _Uses:
    """Return the lower-case name of each column that `queries` use, with the node that uses it.

    An alias or a position in ORDER BY counts as the column that it stands for. `*` counts as the
    name "*". If a query can't be parsed, each of its words counts, with None as its node.
    """
    from sqlglot import exp

    from grid.data.sql.language import parsing

    uses: _Uses = []
    aliases: dict[str, str] = {}
    for query in queries:
        if (statement := parsing.parse(query)) is None:
            uses += [(name, None) for name in sorted(text.names(query))]
            continue
        for node in statement.tree.walk():
            consumer = node.parent
            # Look through brackets and DISTINCT: the consumer in `sum(DISTINCT (c))` is `sum`.
            while isinstance(consumer, exp.Paren | exp.Distinct):
                consumer = consumer.parent
            # `ORDER BY 2` uses the second expression after SELECT, if there is one.
            if isinstance(consumer, exp.Ordered) and node.is_int:
                selects = getattr(consumer.find_ancestor(exp.Query), "selects", [])
                node = next(iter(selects[node.to_py() - 1 :]), node).unalias()
            is_column = isinstance(node, exp.Column) or node.arg_key == "using"
            if is_column or (node.is_star and isinstance(consumer, exp.Select)):
                uses.append((node.name.lower(), consumer))
                if isinstance(consumer, exp.Alias):
                    aliases[consumer.alias.lower()] = node.name.lower()
    # In `SELECT price AS p … ORDER BY p`, each use of `p` is also one of `price`.
    return uses + [(aliases[name], consumer) for name, consumer in uses if name in aliases]


def _function_name(node: Any) -> str:
    """Return the lower-case name of the function that `node` calls, or "" if it is no call."""
    from sqlglot import exp

    if isinstance(node, exp.Anonymous):
        return node.name.lower()
    return node.sql_name().lower() if isinstance(node, exp.Func) else ""


def _depends_on_order(node: Any) -> bool:
    """Return whether `node` gives another result for a number than for its text."""
    from sqlglot import exp

    from grid.data.sql.language.tree import ORDERINGS

    if isinstance(node, exp.EQ | exp.NEQ | exp.In):
        return any(each.is_number for each in node.iter_expressions())
    kinds = (exp.Ordered, *ORDERINGS)
    return node is None or isinstance(node, kinds) or _function_name(node) in _ORDERING_FUNCTIONS


def _tests_equality(node: Any) -> bool:
    """Return whether `node` tests its column's values for equality, as GROUP BY also does."""
    from sqlglot import exp

    # A column that is merely selected counts if its SELECT has GROUP BY or DISTINCT.
    select = node.parent if isinstance(node, exp.Alias) else node
    if isinstance(select, exp.Select):
        return bool(select.args.get("group") or select.args.get("distinct"))
    is_distinct = _function_name(node) == "count" and node.find(exp.Distinct)
    return bool(is_distinct) or isinstance(node, exp.EQ | exp.NEQ | exp.In | exp.Group)


def _is_quantity(node: Any) -> bool:
    """Return whether `node` takes its column for an amount, whose spelling doesn't matter."""
    from sqlglot import exp

    from grid.data.sql.language.tree import ORDERINGS

    kinds = (exp.Add, exp.Sub, exp.Mul, exp.Div, exp.Neg, *ORDERINGS)
    return isinstance(node, kinds) or bool(_NUMERIC_FUNCTIONS.fullmatch(_function_name(node)))


def _computes(node: Any) -> bool:
    """Return whether `node` does more than to show, sort, group, match or count a column."""
    from sqlglot import exp

    if isinstance(node, exp.EQ | exp.NEQ | exp.In):
        return _depends_on_order(node)
    if isinstance(node, exp.Cast):
        return not node.to.is_type(*exp.DataType.TEXT_TYPES)
    kinds = (exp.Select, exp.Alias, exp.Ordered, exp.Group, exp.Join, exp.Window, exp.Is)
    return not isinstance(node, kinds) and not _SPELLING_FUNCTIONS.fullmatch(_function_name(node))


def _depends_on_spelling(node: Any) -> bool:
    """Return whether `node` does more with a column of text than to show it or to parse it.

    The author of `day LIKE '2024%'` may not know that the file spells its dates as `12/25/2024`.
    """
    from sqlglot import exp

    is_shown = isinstance(node, exp.Select | exp.Alias)
    return not is_shown and not _PARSING_FUNCTIONS.fullmatch(_function_name(node))


def _suspect_columns(message: str, uses: _Uses, text_columns: Mapping[str, str]) -> list[str]:
    """Return those of the `text_columns` that may have caused the error `message`.

    The message need not name a column, so we take the first of these groups that isn't empty:

    1. The arguments of a function that the message names, such as `sum`.
    2. The operands of any function or operator, unless another operand is a string literal. The
       author of `c = 'a'` evidently expects text.
    3. The arguments of any function.
    """
    from sqlglot import exp

    words = {*re.findall(r"\w+", message.lower())}
    # `count` takes any type, so it can't have caused the error.
    uses = [
        (name, consumer)
        for name, consumer in uses
        if name in text_columns and _function_name(consumer) != "count"
    ]
    in_named_function = [name for name, consumer in uses if _function_name(consumer) in words]
    in_computation = [
        name
        for name, consumer in uses
        if consumer is None
        or (
            isinstance(consumer, exp.Func | exp.Binary | exp.Unary | exp.Predicate)
            and not any(each.is_string for each in consumer.iter_expressions())
        )
    ]
    return [
        *dict.fromkeys(
            in_named_function
            or in_computation
            or (name for name, consumer in uses if _function_name(consumer))
        )
    ]
