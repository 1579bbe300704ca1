"""Rules for EXISTS, IN, ANY and ALL over a subquery.

DataFusion turns each of these tests into a join. It can do so only in a condition such as WHERE,
and some of its joins lose the difference between false and null. It is more reliable with a
subquery that is used as a value, so the other cases are rewritten into such subqueries.

For example, `SELECT EXISTS (SELECT * FROM b WHERE b.k = a.k) FROM a` becomes

    SELECT (SELECT count(*) FROM b WHERE b.k = a.k) > 0 FROM a

In this module, a *total* is a query that aggregates without GROUP BY, as that subquery does.
A rule returns a replacement for its node, or None to leave it to later rules and to DataFusion.
`decorrelate` rewrites a total in place, so that only equalities tie it to the outer query, as
DataFusion requires.
"""

from __future__ import annotations

from collections.abc import Iterator

from sqlglot import exp

from grid.data.sql.language import floats
from grid.data.sql.language.correlation import decorrelate
from grid.data.sql.language.dialect import build, derived_table, operand
from grid.data.sql.language.rules import Context, Replacement, rule
from grid.data.sql.language.scopes import Field
from grid.data.sql.language.tree import (
    has_grand_total,
    in_aggregate,
    is_correlated,
    is_plain,
    is_total,
    is_volatile,
)

_OPPOSITES: dict[type[exp.Expr], type[exp.Expr]] = {
    exp.EQ: exp.NEQ,
    exp.LT: exp.GTE,
    exp.GT: exp.LTE,
}
_OPPOSITES |= {other: one for one, other in _OPPOSITES.items()}
"""The negation of each of the six comparisons."""


def _row_sources(query: exp.Expr) -> Iterator[exp.Expr]:
    """Yield `query` and the queries whose rows it reads, but not those that it uses as values."""
    yield query
    for node in query.iter_expressions():
        if isinstance(node, exp.From | exp.Join | exp.Query) and node.arg_key != "on":
            yield from _row_sources(node)


@rule(exp.Exists, exp.In, exp.Any, exp.All)
def _over_totals(node: exp.Expr, context: Context) -> Replacement:
    """Correct EXISTS and IN over a correlated aggregate, such as `SELECT count(*) … WHERE k = t.k`.

    Such a subquery returns a row even if no row matches, but DataFusion turns it into a join that
    loses this row. It does get the subquery right when that is used as a single value.
    """
    subquery = node.args.get("query") if isinstance(node, exp.In) else node.this
    if not isinstance(subquery, exp.Query):
        return None
    query = subquery.unnest()
    correlated = list(filter(is_correlated, _row_sources(query)))
    # The join also loses the grand total of a ROLLUP (apache/datafusion#25519).
    totals = [each for each in correlated if is_total(each) or has_grand_total(each)]
    if not totals:
        return None
    is_filtered = any(map(query.args.get, ("having", "limit", "offset", "qualify")))
    # A row is certain if the subquery itself is the total, and no clause can drop that row.
    has_row = totals[0] is query and not is_filtered
    if has_row and isinstance(node, exp.Exists):
        return exp.true()
    if not has_row or not is_total(query):
        raise context.error(
            "a correlated aggregate over all rows is not supported in this subquery. "
            "Use it as a value, as in (SELECT count(*) …) = 0",
            totals[0],
        )
    # There is exactly one row, so `x IN (q)` is `x = (q)`, and `ANY (q)` or `ALL (q)` is `(q)`.
    decorrelate(query, node)
    value = exp.Subquery(this=query)
    return build("$1 = $2", node.this, value) if isinstance(node, exp.In) else value


@rule(exp.In)
def _in_subquery(node: exp.Expr, context: Context) -> Replacement:
    """Write `= ANY` for `IN (subquery)` where it matters whether the result is null or false.

    DataFusion's IN never yields null, except for a column's `NOT IN` among the conditions of WHERE.
    `= ANY` is slower, but handles nulls correctly.
    """
    query = node.args.get("query")
    if query is None or isinstance(node.this, exp.Tuple):
        return None
    # Outside a condition, DataFusion can't run `= ANY` either, so we compute it from totals.
    if not _is_condition(node):
        return _any(node, exp.EQ, query)
    operators = list(_enclosing_operators(node))
    # Below only AND and OR, null and false drop the same rows.
    if all(isinstance(each, exp.And | exp.Or) for each in operators):
        return None
    is_negation = isinstance(operators[0], exp.Not) and all(
        isinstance(each, exp.And) for each in operators[1:]
    )
    # Keep `… AND column NOT IN (uncorrelated query)`, which DataFusion gets right. The left side
    # must be a column, because the optimizer may reduce an expression such as `p AND false` to a
    # constant. The join then has no key, and overlooks the nulls of the subquery.
    if is_negation and not is_correlated(query) and isinstance(node.this.unnest(), exp.Column):
        return None
    return exp.EQ(this=node.this, expression=exp.Any(this=query))


def _enclosing_operators(node: exp.Expr) -> Iterator[exp.Expr]:
    """Yield the operators between `node` and the clause that uses it as a condition."""
    while node.parent and not isinstance(
        node.parent, exp.Where | exp.Having | exp.Qualify | exp.Join | exp.Query
    ):
        node = node.parent
        if not isinstance(node, exp.Paren):
            yield node


def _is_condition(node: exp.Expr) -> bool:
    """Return whether `node` is part of a condition in which DataFusion can test a subquery.

    Those are WHERE, HAVING, QUALIFY and the ON of an inner join, outside aggregates and windows.
    """
    clause = node.find_ancestor(exp.Where, exp.Having, exp.Qualify, exp.Join, exp.Query, exp.Window)
    if in_aggregate(node) or isinstance(clause, exp.Query | exp.Window):
        return False
    return not isinstance(clause, exp.Join) or not (clause.side or clause.kind in ("SEMI", "ANTI"))


@rule(exp.Exists)
def _exists(node: exp.Expr, context: Context) -> Replacement:
    if _is_condition(node) and not _misleads_join(node.this):
        return None
    return build("$1 > 0", _total(node, node.this, "count(*)"))


def _misleads_join(query: exp.Expr) -> bool:
    """Return whether DataFusion would lose a clause of `query` in turning EXISTS into a join.

    It loses an OFFSET (apache/datafusion#25283), and the LIMIT of a table that is joined with a
    correlated one (#25284).
    """
    correlated = list(filter(is_correlated, _row_sources(query.unnest())))
    has_limit = query.root().find(exp.Limit, exp.Fetch) is not None
    return any(each.args.get("offset") for each in correlated) or (
        has_limit and len(correlated) > 1
    )


@rule(*_OPPOSITES)
def _quantified(node: exp.Expr, context: Context) -> Replacement:
    """Rewrite ANY or ALL over a subquery outside a condition.

    `x < ALL (q)` is computed as `NOT (x >= ANY (q))`.
    """
    right = node.expression
    if not isinstance(right, exp.Any | exp.All) or not isinstance(right.this, exp.Query):
        return None
    if _is_condition(node) or isinstance(node.this, exp.Tuple):
        return None
    if isinstance(right, exp.Any):
        return _any(node, type(node), right.this)
    opposite = _any(node, _OPPOSITES[type(node)], right.this)
    return opposite and build("NOT $1", opposite)


def _any(test: exp.Expr, sign: type[exp.Expr], query: exp.Expr) -> Replacement:
    """Return an equivalent of `left sign ANY (query)` that consists of aggregate subqueries.

    `left` is the left operand of `test`, and `sign` is the comparison. For example, `x < ANY (q)`
    is true if `x` is less than the maximum of `q`. Otherwise it is false if `q` is empty or no null
    is involved, and else null.

    The result evaluates `left` and `query` several times. Return None if they are random, or if
    `query` doesn't have exactly one column.
    """
    left = test.this
    # `meta["fields"]` lists a query's result columns as `Field`s, if they are known.
    if len(query.unnest().meta.get("fields") or ()) != 1 or is_volatile(test):
        return None

    def beyond(bound: str) -> exp.Expr:
        """Compare `left` with the aggregate `bound` of `query`, as in `x < (SELECT max(v) …)`."""
        return sign(this=operand(left.copy()), expression=_total(test, query, bound))

    if sign is exp.EQ:
        is_true = build("$1 > 0", _total(test, query, "count(*)", equal_to=left))
    elif sign is exp.NEQ:
        # Some value differs from `left` exactly if the least or the greatest one does.
        is_true = build("$1 OR $2", beyond("min($1)"), beyond("max($1)"))
    else:
        is_true = beyond("max($1)" if sign in (exp.LT, exp.LTE) else "min($1)")
    rows, nulls = (_total(test, query, each) for each in ("count(*)", "count(*) - count($1)"))
    is_false = build("$1 = 0 OR ($2 IS NOT NULL AND $3 = 0)", rows, left.copy(), nulls)
    return build("CASE WHEN $1 THEN true WHEN $2 THEN false END", is_true, is_false)


def _total(
    test: exp.Expr, query: exp.Expr, template: str, equal_to: exp.Expr | None = None
) -> exp.Subquery:
    """Return a subquery that aggregates the rows of `query`, which is an operand of `test`.

    In the `template` of the aggregate, $1 is the first column. If `equal_to` is given, only the
    rows in which the column has that value are included.
    """
    select = query.unnest().copy()
    # Duplicates change neither an extreme nor whether a count is 0, unless LIMIT or OFFSET counts
    # them. Dropping a DISTINCT without ON may therefore make the query plain.
    is_cut = select.args.get("limit") or select.args.get("offset")
    if select.args.get("distinct") == exp.Distinct() and not is_cut:
        select.set("distinct", None)
    if is_plain(select):
        # The query only joins and filters, so the aggregate can replace its items. We prefer this
        # form, because DataFusion can't handle a correlated condition within a subquery of FROM.
        value = select.expressions[0].unalias()
    else:
        # Build `SELECT aggregate FROM (query) AS _values`, in which `value` refers to the query's
        # first column. The columns can be unknown only for EXISTS. Its `count(*)` reads no column,
        # so the placeholder `Field("")` does no harm.
        first = (select.meta.get("fields") or [Field("")])[0]
        value = Field(first.name, [first], table="_values").reference()
        rows = derived_table(select, "_values")
        select = exp.Select(from_=exp.From(this=rows))
    assert isinstance(select, exp.Select)
    aggregate = build(template, value.copy())
    # No rule is applied to a replacement, so we correct min and max for NaN and infinity here.
    is_extreme = aggregate.name in ("min", "max")
    select.set("expressions", [(is_extreme and floats.extreme(aggregate)) or aggregate])
    if equal_to:
        select.where(build("$1 = $2", value, equal_to.copy()), copy=False)
    decorrelate(select, test)
    return exp.Subquery(this=select)
