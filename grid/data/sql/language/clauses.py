"""Refuses the clauses that would be parsed and then have no effect.

sqlglot and DataFusion each parse the syntax of many engines, and drop much of it silently. A query
with `CONNECT BY` or `WITH ORDINALITY` would run as if those words weren't there. We therefore list
what does have an effect, and refuse all else, including whatever a later sqlglot adds.

sqlglot keeps each clause or modifier as a named *argument* of a node, such as a `Select`'s "where".
`tests/data/sql/test_clauses.py` goes through the arguments of every node that our parser makes.
The clauses of a function call, such as FILTER, depend on the function (`functions/calls.py`).
"""

from __future__ import annotations

import functools
import re

from sqlglot import exp

from grid.data.sql import errors
from grid.data.sql.language import parsing

_OPERANDS = "this expression expressions"
"""The arguments that have an effect in the kinds of node that `_HEEDED` doesn't list."""
_QUERY = "with_ order limit offset"
_SET_OPERATION = f"this expression distinct by_name {_QUERY}"
_HEEDED = {
    "Alias": "this alias",
    "AtIndex": "",
    "AtTimeZone": "this zone",
    "Between": "this low high symmetric",
    "CTE": "this alias",
    "Case": "this ifs default",
    "Cast": "this to",
    "Collate": "",
    "Column": "this table db catalog",
    "ColumnDef": "",
    "Comprehension": "",
    "CurrentTime": "",
    "CurrentTimestamp": "",
    "Distinct": "expressions on",
    "Except": _SET_OPERATION,
    "Fetch": "direction count limit_options",
    "Group": "expressions all rollup cube",
    "ILike": "this expression negate",
    "Identifier": "this quoted",
    "If": "this true false",
    "In": "this expressions query",
    "Intersect": _SET_OPERATION,
    "Interval": "this unit",
    "Is": "this expression negate",
    "Join": "this on using side kind method",
    "Lambda": "",
    "Lateral": "this alias cross_apply",
    "Like": "this expression negate",
    "Limit": "expression limit_options",
    "LimitOptions": "rows",
    "Literal": "this is_string",
    "Map": "keys values",
    "MatchRecognize": "",
    "Offset": "expression",
    "Ordered": "this desc nulls_first",
    "Overlay": "this expression from_ for_",
    "Pivot": "this alias expressions fields unpivot using group include_nulls into",
    "PivotAlias": "this alias",
    "Select": f"{_QUERY} expressions distinct from_ joins sample where group having qualify "
    "windows",
    "Slice": "this expression step",
    "Star": "except_ replace rename",
    "StrPosition": "this substr",
    "Subquery": f"this alias joins pivots sample {_QUERY}",
    "Substring": "this start length",
    "Table": "this alias db catalog joins pivots sample",
    "TableAlias": "this columns",
    "TableSample": "method percent size",
    "Trim": "this expression position",
    "TryCast": "this to",
    "Union": _SET_OPERATION,
    "Unnest": "expressions alias",
    "Values": "expressions alias pivots order limit offset",
    "Window": "this partition_by order spec alias over",
    "WindowSpec": "kind start start_side end end_side",
    "With": "expressions recursive",
}
"""The arguments that have an effect, for each kind of node."""
_HINTS = "hint hints materialized"
"""The arguments that can't change a result."""
_NOTES = """
    bracket_notation clamp_position coalesce columns date_part fraction_in_string full_match
    identify_pivot_strings is_bit is_bytes is_character is_integer null_safe offset_base
    pivot_column_naming prefixed_pivot_columns requires_int128 requires_string
    returns_list_for_maps safe session_zone shadow source_offset struct_name_inheritance
    subcolumn_depth typed uses_session_timezone value_columns_first value_constructor
    zero_based_dow zero_start
"""
"""The arguments that the user doesn't write. The parser notes DuckDB's semantics in them."""

_PHRASES = {
    "AtIndex": "AT after a table",
    "Collate": "COLLATE",
    "ColumnDef": "a type in an alias",
    "Comprehension": "a lambda function",
    "In.field": "IN without brackets",
    "In.unnest": "IN without brackets",
    "Join.pivots": "PIVOT after a join",
    "Lambda": "a lambda function",
    "Limit.expressions": "LIMIT … BY",
    "Limit.this": "LIMIT within a call",
    "MatchRecognize": "MATCH_RECOGNIZE",
    "Offset.expressions": "LIMIT … BY",
    "Subquery.where": "WHERE after a query in brackets",
    "Select.kind": "SELECT AS",
    "StrPosition.position": "a third argument of position",
    "Unnest.offset": "WITH ORDINALITY",
    "bucket_numerator": "BUCKET",
    "cluster": "CLUSTER BY",
    "connect": "CONNECT BY",
    "default_on_null": "DEFAULT ON NULL",
    "distribute": "DISTRIBUTE BY",
    "format": "FORMAT in a cast",
    "grouping_sets": "GROUPING SETS after other keys",
    "ilike": "* ILIKE",
    "key_expressions": "USING KEY",
    "kind": "CORRESPONDING, or a set operation with INNER or OUTER,",
    "laterals": "LATERAL VIEW",
    "locks": "FOR UPDATE",
    "max": "HAVING MAX",
    "ordinality": "WITH ORDINALITY",
    "percent": "a limit in percent",
    "seed": "a sample with a seed",
    "sort": "SORT BY",
    "totals": "WITH TOTALS",
    "version": "AS OF",
    "view": "LATERAL VIEW",
    "when": "AS OF",
}
"""What users call an argument, or a whole kind of node, if its name doesn't say it."""
_ADVICE = {
    "* ILIKE": "List the columns",
    "CLUSTER BY": "Write ORDER BY",
    "COLLATE": "Write lower(s) to ignore case, or leave it out",
    "CONNECT BY": "Write WITH RECURSIVE",
    "DEFAULT ON NULL": "Use coalesce",
    "FORMAT in a cast": "For a time, use strptime or strftime",
    "GROUPING SETS after other keys": "Write GROUP BY GROUPING SETS (…)",
    "IN without brackets": "For a list or an array, write x = ANY(list)",
    "LATERAL VIEW": "Put unnest() among the columns, as in SELECT id, unnest(tags) AS tag FROM t",
    "LIMIT … BY": "Write QUALIFY row_number() OVER (PARTITION BY … ORDER BY …) <= N",
    "PIVOT after a join": "Put the join into a subquery",
    "PREWHERE": "Write WHERE",
    "SORT BY": "Write ORDER BY",
    "WITH ORDINALITY": "Use row_number() OVER (ORDER BY …)",
    "WITH TIES": "Write QUALIFY rank() OVER (…) <= N",
    "WITH TOTALS": "Write GROUP BY ROLLUP (…)",
    "a lambda function": "Turn the list into rows with unnest()",
    "a limit in percent": "Write USING SAMPLE 10%",
    "a sample with a seed": "Filter on a key, as in id % 10 = 0",
    "a type in an alias": "Use CAST",
}
_DROPPED_BY_DATAFUSION = re.compile(
    r"\b(PREWHERE|TABLESAMPLE|(SORT|CLUSTER|DISTRIBUTE|CONNECT) BY|ON OVERFLOW|AS OF"
    r"|FOR (UPDATE|SHARE|JSON|XML|BROWSE)|WITH (ROLLUP|CUBE|TOTALS|ORDINALITY)"
    r"|SETTINGS(?= \w+ =)|FORMAT(?= (?!ASC|DESC)\w+( ;)?$))\b"
)
"""Finds the clauses that must not reach DataFusion in a query that sqlglot can't parse."""


@functools.cache
def is_accepted(kind: str, argument: str) -> bool:
    """Return whether a query may have this argument in a node of this kind."""
    return argument in f"{_HEEDED.get(kind, _OPERANDS)} {_HINTS} {_NOTES}".split()


def refusal(phrase: str, text: str) -> errors.SqlError:
    """Return the error for the clause `phrase` of the query `text`."""
    advice = _ADVICE.get(phrase, "Rewrite the query without it")
    return errors.at_word(f"{phrase} is not supported. {advice}", text, phrase)


def check(tree: exp.Expr, text: str) -> None:
    """Raise SqlError if `tree`, which is the query `text`, has a clause without an effect."""
    # DataFusion gets a type as the user wrote it, so its parts need no check.
    for node in tree.walk(prune=lambda node: isinstance(node, exp.DataType)):
        kind = type(node).__name__
        for argument, value in node.args.items():
            if value and kind != "DataType" and not is_accepted(kind, argument):
                names = (f"{kind}.{argument}", kind, argument)
                spelled_out = argument.replace("_", " ").strip().upper()
                raise refusal(next(filter(None, map(_PHRASES.get, names)), spelled_out), text)


def check_words(text: str) -> None:
    """Raise SqlError if the query `text`, which has no tree, has a clause without an effect."""
    if found := _DROPPED_BY_DATAFUSION.search(parsing.outline(text)):
        raise refusal(found[0], text)
