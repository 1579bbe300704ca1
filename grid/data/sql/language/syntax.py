"""Rewrites the syntax that DataFusion lacks, such as PIVOT, as plain SQL, or refuses it.

This happens before names are resolved, because some of these forms change a query's columns. The
rewrites therefore know no schemas, and leave that work to `* EXCLUDE` and `GROUP BY ALL`.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Sequence

from sqlglot import exp

from grid.data.sql import errors
from grid.data.sql.language.dialect import (
    aliased,
    build,
    call,
    identifier,
    select_from,
    unwrapped,
    write,
)
from grid.data.sql.language.functions.calls import AGGREGATES
from grid.data.sql.language.tree import (
    BIT_PRECEDENCE,
    bare_call,
    is_aggregate,
    own_nodes,
    whole_call,
    with_filter,
)

TYPES = {
    "BYTE": "TINYINT",
    "INT1": "TINYINT",
    "SHORT": "SMALLINT",
    "LONG": "BIGINT",
    "HUGEINT": "DECIMAL(38, 0)",
    "UHUGEINT": "DECIMAL(38, 0)",
    "INT128": "DECIMAL(38, 0)",
    "UTINYINT": "TINYINT UNSIGNED",
    "USMALLINT": "SMALLINT UNSIGNED",
    "UINTEGER": "INT UNSIGNED",
    "UBIGINT": "BIGINT UNSIGNED",
    "DATETIME": "TIMESTAMP",
    "TIMESTAMP_NTZ": "TIMESTAMP",
    "BLOB": "BYTEA",
    "BINARY": "BYTEA",
    "VARBINARY": "BYTEA",
    "NVARCHAR": "VARCHAR",
    "BPCHAR": "VARCHAR",
}
"""DataFusion's spelling of the type names that it doesn't know."""


class _RefusedError(Exception):
    """A form can't be rewritten. The arguments are the message and the word to underline."""


def rewritten(tree: exp.Expr, text: str) -> exp.Expr:
    """Rewrite `tree`, which is the query `text`, in place. Return its new root.

    Raises SqlError for a form that is not supported.
    """
    # The root needs a parent, so that a rewrite can replace it like any other node.
    holder = exp.Paren(this=tree)
    try:
        # In this order, the parts of a node are rewritten before the node itself.
        for node in reversed(list(tree.bfs())):
            if rewrite := _REWRITES.get(type(node)):
                rewrite(node)
    except _RefusedError as error:
        raise errors.at_word(error.args[0], text, error.args[1]) from None
    return unwrapped(holder)


def _type(node: exp.Expr) -> None:
    # `dialect.py` has kept the type's text as the user wrote it. Translate its first word.
    if spelled := node.meta.get("text"):
        node.meta["text"] = re.sub(
            r"^\w+", lambda word: TYPES.get(word[0].upper(), word[0]), spelled
        )


def _call(node: exp.Expr) -> None:
    """Mark a call of one of our aggregates, refuse lambdas, and move IGNORE NULLS."""
    # `AGGREGATES` are those that `functions/` adds to DataFusion's. `tree.is_aggregate` recognises
    # them only by this mark.
    if node.name.lower() in AGGREGATES:
        node.meta["is_aggregate"] = True
    # The parser takes `x -> x + 1` for an extraction from JSON. We recognise a lambda by the name
    # on the left occurring again on the right.
    if node.name == "json_extract" and node.expressions:
        first, *rest = node.expressions
        if isinstance(first, exp.Column) and any(first in each.walk() for each in rest):
            _refuse_lambda(node)
    if re.fullmatch(r"(list_|array_)?(transform|filter|reduce|apply)", node.name.lower()):
        _refuse_lambda(node)
    _null_treatment(node)


def _refuse_lambda(node: exp.Expr) -> None:
    message = "lambda functions are not supported. Turn the list into rows with unnest()"
    raise _RefusedError(message, "")


def _bit_operator(node: exp.Expr) -> None:
    """Regroup `a | b << n` as `a | (b << n)`. The parser has made it `(a | b) << n`."""
    precedence = BIT_PRECEDENCE[type(node)]
    while BIT_PRECEDENCE.get(type(left := node.this), precedence) < precedence:
        node.replace(left)
        node.set("this", left.expression)
        left.set("expression", node)
    # Without brackets, DataFusion would read `a >> n & 1` as `a >> (n & 1)`.
    if type(node.this) in BIT_PRECEDENCE and type(node.this) is not type(node):
        node.set("this", exp.Paren(this=node.this))


def _group(node: exp.Expr) -> None:
    """Rewrite `GROUP BY a, b WITH ROLLUP` as `GROUP BY ROLLUP (a, b)`, and WITH CUBE likewise."""
    suffixes = [*node.args.pop("rollup", ()), *node.args.pop("cube", ())]
    # "all" is True after GROUP BY ALL, and False after GROUP BY DISTINCT.
    has_quantifier = node.args.get("all") is not None
    if suffixes[1:] or (has_quantifier and (suffixes or node.expressions)):
        raise _RefusedError(
            "this GROUP BY is not supported. List its keys, as in GROUP BY ROLLUP (a, b)", "GROUP"
        )
    for suffix in suffixes:
        suffix.set("expressions", [_item_at(key) for key in node.expressions])
        node.set("expressions", [suffix])


def _item_at(key: exp.Expr) -> exp.Expr:
    """Return the item for which a key such as `GROUP BY 1` stands. Within ROLLUP, 1 is a number."""
    items = key.parent_select.expressions if key.parent_select else []
    if key.is_int and 0 < key.to_py() <= len(items):
        key = items[key.to_py() - 1].unalias().copy()
    return key


def _cte(node: exp.Expr) -> None:
    # DataFusion can't parse this hint. `shared_queries.py` decides what must be computed once.
    node.set("materialized", None)


def _null_treatment(node: exp.Expr) -> None:
    """Move IGNORE NULLS from within a call's brackets to behind them, where DataFusion heeds it."""
    for argument in node.expressions:
        inner = argument.this if isinstance(argument, exp.Order) else argument
        if isinstance(inner, exp.IgnoreNulls | exp.RespectNulls):
            # In `round(first(x) IGNORE NULLS)`, the clause belongs to the inner call.
            is_window = isinstance(whole_call(node), exp.Window)
            if "is_moved" in inner.meta or (is_aggregate(bare_call(inner)) and not is_window):
                continue
            inner.replace(inner.this)
            # sqlglot wraps a call in one node for each clause that follows it, and `whole` is the
            # outermost. IGNORE NULLS goes around all of them except OVER.
            whole = whole_call(node)
            whole = whole.this if isinstance(whole, exp.Window) else whole
            whole.replace(outer := type(inner)())
            outer.set("this", whole)
            outer.meta["is_moved"] = True


def _window(node: exp.Expr) -> None:
    """Spell out the named window on which another is based, as in `OVER (w ORDER BY day)`.

    DataFusion would ignore `w` there. A name after IGNORE NULLS is spelled out too, because
    `barriers.py` may reverse the window's order.
    """
    select = node.find_ancestor(exp.Select)
    has_own_parts = any(map(node.args.get, ("partition_by", "order", "spec")))
    if not select or not (has_own_parts or isinstance(node.this, exp.IgnoreNulls)):
        return
    # `node.alias` is the `w` of `OVER w`. Copying the definition of `w` sets the alias to the
    # window on which `w` is based, if any. That one is defined earlier, so one backward pass
    # resolves the whole chain.
    for definition in reversed(select.args.get("windows") or []):
        if definition.name.lower() == node.alias.lower():
            node.set("alias", None)
            for key, value in definition.copy().args.items():
                if not node.args.get(key):
                    node.set(key, value)
    if node.alias:
        message = f"no window is named {node.alias}. Define it with WINDOW before it is used"
        raise _RefusedError(message, node.alias)


def _limit(node: exp.Expr) -> None:
    # sqlglot parses `SELECT TOP 5` as a LIMIT with this mark.
    if node.meta.get("top") and node.parent:
        places = (node.parent, node.parent.parent)
        if any(isinstance(each, exp.SetOperation) for each in places):
            raise _RefusedError("TOP is ambiguous here. Put its SELECT in brackets", "TOP")


def _join(node: exp.Expr) -> None:
    method = node.text("method").upper()
    if method == "ASOF":
        raise _RefusedError(
            "ASOF JOIN is not supported. Use a plain JOIN, and keep the nearest row with "
            "QUALIFY row_number() OVER (PARTITION BY … ORDER BY …) = 1",
            method,
        )
    if method == "POSITIONAL":
        raise _RefusedError("POSITIONAL JOIN is not supported. Join on a key", method)


def _relation(node: exp.Expr) -> None:
    """Replace an item of FROM that is followed by PIVOT, UNPIVOT or TABLESAMPLE with a subquery."""
    pivots = node.args.get("pivots") or []
    sample = node.args.get("sample")
    if not pivots and not sample:
        return
    # An empty subquery takes the item's place and its joins. Each PIVOT or UNPIVOT then wraps
    # `node` in a SELECT, and the last result fills the subquery.
    node.replace(outer := exp.Subquery(joins=node.args.pop("joins", None)))
    node.set("pivots", None)
    node.set("sample", None)
    for pivot in pivots:
        if pivot.args.get("unpivot"):
            # In `UNPIVOT (n FOR month IN (jan, feb))`, `field` is `month IN (jan, feb)`.
            (field,) = pivot.args["fields"]
            keeps_nulls = bool(pivot.args.get("include_nulls"))
            node = _unpivot(node, field.expressions, field.this, pivot.expressions, keeps_nulls)
        else:
            node = _pivot(node, pivot.args["fields"], pivot.expressions, pivot.args.get("group"))
        outer.set("alias", pivot.args.get("alias"))
    outer.set("this", _sampled(node, sample) if sample else node)


def _sampled(source: exp.Expr, sample: exp.Expr) -> exp.Select:
    method = sample.text("method").upper()
    percent = sample.args.get("percent")
    size = sample.args.get("size")
    if percent and method in ("SYSTEM", "BLOCK", "BERNOULLI", "ROW"):
        return select_from(source).where(build("random() * 100 < $1", percent), copy=False)
    # In PostgreSQL, the 10 of `SYSTEM (10)` is a percentage.
    if not size or (method != "RESERVOIR" and "ROWS" not in sample.meta["words"]):
        message = "this sample is not supported. Write USING SAMPLE 10% or USING SAMPLE 10 ROWS"
        raise _RefusedError(message, method)
    return select_from(source).order_by(call("random"), copy=False).limit(size, copy=False)


def _using_sample(node: exp.Expr) -> None:
    """Rewrite USING SAMPLE, which takes its rows from the FROM clause, before WHERE applies."""
    if not (sample := node.args.get("sample")):
        return
    if node.args.get("joins") or not node.args.get("from_"):
        raise _RefusedError(
            "USING SAMPLE needs a single table. Write FROM (SELECT …) USING SAMPLE …", "SAMPLE"
        )
    node.set("sample", None)
    tables = node.args["from_"]
    tables.set("this", exp.Subquery(this=_sampled(tables.this, sample)))


def _pivot_statement(node: exp.Expr) -> None:
    """Rewrite DuckDB's forms `PIVOT t ON …` and `UNPIVOT t ON …`."""
    # A Pivot without a table of its own follows an item of FROM, and `_relation` handles it.
    if not node.this:
        return
    foreign_clauses = ("using", "group") if node.args.get("unpivot") else ("into",)
    if any(map(node.args.get, foreign_clauses)):
        raise _RefusedError("only PIVOT has USING and GROUP BY, and only UNPIVOT has INTO", "")
    if node.args.get("unpivot"):
        into = node.args.get("into")
        name, values = (
            (into.this, into.expressions) if into else (identifier("name"), [identifier("value")])
        )
        select = _unpivot(node.this, node.expressions, name, values, keeps_nulls=False)
    else:
        aggregates = node.args.get("using") or [call("count", exp.Star())]
        select = _pivot(node.this, node.expressions, aggregates, node.args.get("group"))
    node.replace(select)


def _pivot(
    source: exp.Expr, keys: list[exp.Expr], aggregates: list[exp.Expr], group: exp.Expr | None
) -> exp.Select:
    """Return a query with a column for each of `aggregates` and each combination of `keys`.

    A key is a clause such as `city IN ('Oslo')`. With the aggregate `sum(n)`, it yields the column
    `sum(n) FILTER (WHERE city IS NOT DISTINCT FROM 'Oslo') AS "Oslo"`. Without `group`, the rows
    are grouped by all the columns that neither `keys` nor `aggregates` read.
    """
    if not keys or not all(isinstance(key, exp.In) and key.expressions for key in keys):
        raise _RefusedError(
            "PIVOT needs the list of values that become columns, as in ON city IN ('Oslo', 'Rome')",
            "PIVOT",
        )
    items = []
    for values in itertools.product(*(key.expressions for key in keys)):
        tests = [
            exp.NullSafeEQ(this=exp.paren(key.this), expression=_constant(value.unalias()))
            for key, value in zip(keys, values, strict=True)
        ]
        for aggregate in aggregates:
            item = exp.Alias(this=aggregate.unalias().copy())
            # An item such as `sum(a) / sum(b)` needs the FILTER on each of its calls.
            for each in list(filter(is_aggregate, item.find_all(exp.Anonymous))):
                with_filter(each, exp.and_(*tests))
            name_parts = [value.alias or _label(value) for value in values]
            # The name mentions the aggregate only if that has an alias, or is one of several.
            name_parts += (
                [aggregate.alias or write(aggregate)] if aggregate.alias or aggregates[1:] else []
            )
            item.set("alias", identifier("_".join(name_parts)))
            items.append(item)
    if group:
        group_keys = [each.copy() for each in group.expressions]
        return select_from(source, *group_keys, *items).group_by(*group.expressions, copy=False)
    used_columns = [
        column
        for each in [*(key.this for key in keys), *aggregates]
        for column in each.find_all(exp.Column)
    ]
    select = select_from(source, _all_except(used_columns), *items)
    select.set("group", exp.Group(all=True))
    return select


def _constant(value: exp.Expr) -> exp.Expr:
    """Return a value of a PIVOT's list, in which a bare word stands for a string."""
    return exp.Literal.string(value.name) if isinstance(value, exp.Column) else value.copy()


def _label(value: exp.Expr) -> str:
    return value.name if isinstance(value, exp.Literal | exp.Column) else write(value)


def _all_except(columns: Sequence[exp.Expr]) -> exp.Star:
    return exp.Star(except_=[each.copy() for each in columns])


def _unpivot(
    source: exp.Expr,
    columns: list[exp.Expr],
    name: exp.Expr,
    values: Sequence[exp.Expr],
    keeps_nulls: bool,
) -> exp.Select:
    """Return a query that turns each row of `source` into one row for each of the `columns`.

    `name` and the only entry of `values` name the two new columns. For example,
    `UNPIVOT t ON jan, feb INTO NAME month VALUE n` becomes

        SELECT * EXCLUDE (jan, feb), unnest(['jan', 'feb']) AS month, unnest([jan, feb]) AS n FROM t

    The two lists are unnested in step. A label is first written as `alias(jan)`, which a later rule
    replaces with the column's name as its table spells it.
    """
    bare_columns = [each.unalias() for each in columns]
    are_all_columns = all(isinstance(each, exp.Column) for each in bare_columns)
    if not are_all_columns or len(values) != 1 or not values[0].name:
        raise _RefusedError(
            "UNPIVOT takes a list of columns and makes one column of values. "
            "Write a UNION ALL for anything else",
            "UNPIVOT",
        )
    labels = [
        exp.Literal.string(each.alias) if each.alias else call("alias", each.copy())
        for each in columns
    ]
    value = identifier(values[0].name)
    select = select_from(
        source,
        _all_except(bare_columns),
        aliased(call("unnest", exp.Array(expressions=labels)), name.name),
        exp.Alias(this=call("unnest", exp.Array(expressions=bare_columns)), alias=value),
    )
    if keeps_nulls:
        return select
    return select_from(select).where(build("$1 IS NOT NULL", exp.column(value)), copy=False)


def _unnest(node: exp.Expr) -> None:
    """Refuse to join a table with the items of one of its own lists, which DataFusion can't do."""
    is_joined = isinstance(node.parent, exp.Join | exp.Lateral) and node.arg_key == "this"
    has_column = any(isinstance(each, exp.Column) for each in own_nodes(node))
    if is_joined and has_column:
        raise _RefusedError(
            "a table can't be joined with the items of its own list. Put unnest() among the "
            "columns instead, as in SELECT id, unnest(tags) AS tag FROM t",
            "unnest",
        )


_REWRITES: dict[type[exp.Expr], Callable[[exp.Expr], None]] = {
    **dict.fromkeys(BIT_PRECEDENCE, _bit_operator),
    # Our parser makes every function call an `Anonymous` node.
    exp.Anonymous: _call,
    exp.CTE: _cte,
    exp.DataType: _type,
    exp.Group: _group,
    exp.Join: _join,
    exp.Limit: _limit,
    exp.Pivot: _pivot_statement,
    exp.Select: _using_sample,
    exp.Subquery: _relation,
    exp.Table: _relation,
    exp.Unnest: _unnest,
    exp.Values: _relation,
    exp.Window: _window,
}
