"""Makes random expressions of a given kind, such as "int" or "text", from templates.

In a template, `{int}` stands for an expression of that kind, and `{int!r}` for a literal. `{T}` is
the kind of the whole expression, and `{U}` is any one kind. `{op}` is a comparison operator, and
`{no}` is NOT or nothing. `{price}` is a literal with a fraction, and `{pattern}` a regular
expression.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from random import Random

from tests.data.sql.differential import tables

KINDS = ("int",) * 5 + ("text", "float") * 2 + ("wide", "decimal", "date", "bool", "time")
"""The kinds of expression, each as often as it should be chosen."""
ZONE = "$zone"
"""The placeholder for the time zone of a case's tables."""
AT = f"AT TIME ZONE '{ZONE}'"
LITERALS = {
    "int": ("0", "1", "1", "2", "3", "5", "-1"),
    "wide": ("1", "-1", "127", "255", "-32768", "2147483647", "9223372036854775807"),
    "float": ("0e0", "5e-1", "1e0", "-15e-1", "2e0"),
    "decimal": tuple(f"CAST({each} AS DECIMAL(6, 2))" for each in ("0.07", "1.1", "-2.5")),
    "text": tuple(f"'{each}'" for each in tables.TEXTS),
    "date": tuple(f"DATE '{each}'" for each in tables.DATES),
    "bool": ("true", "false"),
    # The second conversion gives our value its zone. DuckDB needs a third to get back to it.
    "time": tuple(f"(TIMESTAMP '{each}' {AT} {AT} /*{AT}*/)" for each in tables.TIMES),
}
WORDS = {
    "op": ("=", "=", "<>", "<", "<=", ">", ">="),
    "no": ("", "NOT "),
    "price": ("69.99", "69.99", "999.99", "0.07", "1.1", "-2.5", "69.990"),
    "pattern": tuple(f"'{each}'" for each in (r"\\a", r"a\\", r"^\\a$", r"\x5c", "a_", "B%", ".*")),
}
GENERIC = (
    "coalesce({T}, {T})",
    "nullif({T}, {T})",
    "CASE WHEN {bool} THEN {T} END",
    "CASE WHEN {bool} THEN {T} ELSE {T} END",
    "CASE {U} WHEN {U} THEN {T} WHEN {U!r} THEN NULL ELSE {T} END",
    "if({bool}, {T}, {T})",
    "ifnull({T}, {T})",
    "greatest({T}, {T})",
    "least({T}, {T})",
)
SCALARS = {
    "int": (
        "({int} + {int})",
        "({int} - {int})",
        "({int} * {int})",
        "({int} - {int} * {int} + {int})",
        "({int} / nullif({int}, 0))",
        "({int} // 2)",
        "(abs({int}) >> 1 & 1)",
        "({int} % 3)",
        "(- {int})",
        "abs({int})",
        "length({text})",
        "strpos({text}, {text})",
        "CAST({bool} AS INTEGER)",
        "try_cast({text} AS INTEGER)",
        "extract(month FROM {date})",
        "({date} - {date})",
        "year({date})",
        "hour({date} + INTERVAL 36 HOUR)",
        "minute({date} - {int} * INTERVAL '1 minute')",
        "dayofweek({date})",
        "date_diff('month', {date}, {date})",
        "len({text})",
        "sign({int})",
        "CAST(trunc({decimal}) AS INTEGER)",
        "hour({time})",
        "day({time})",
        "quarter({date})",
        "week({date})",
        "isodow({time})",
        "dayofyear({date})",
        "date_diff('day', {date}, {time})",
        "date_sub('month', {date}, {date})",
        "mod({int}, 2)",
        "strlen({text})",
        "len(string_split({text}, ' '))",
        "len([{int}, {int}])",
    ),
    "wide": (
        "({wide} + {wide})",
        "({wide} - {int})",
        "({int} - {wide})",
        "({wide} * {int})",
        "({wide} * {wide})",
        "({wide} / nullif({int}, 0))",
        "({wide} % nullif({int}, 0))",
        "(- {wide})",
        "abs({wide})",
        "coalesce({wide}, {int})",
    ),
    "float": (
        "({float} + {float})",
        "({float} - {int})",
        "({float} * {float})",
        "({float} * {int})",
        "({float} / 2)",
        "(- {float})",
        "abs({float})",
        "floor({float})",
        "round({float})",
        "CAST({int} AS DOUBLE)",
        "CASE WHEN {bool} THEN {int} ELSE {float} END",
        "coalesce({int}, {float})",
    ),
    "decimal": (
        "({decimal} + {decimal})",
        "({decimal} - {int})",
        "({decimal} * {int})",
        "round(CAST({decimal} AS DECIMAL(20, 2)) * 0.5, 2)",
        "(1.05 - CAST({decimal} AS DECIMAL(20, 2)))",
        "(- {decimal})",
        "abs({decimal})",
        "round({decimal}, 1)",
        # A rounded sum has 38 digits in DuckDB, which then rounds the decimals beside it, too.
        "ceil({decimal})/*::DECIMAL(20, 0)*/",
        "CASE WHEN {bool} THEN {int} ELSE {decimal} END",
        "coalesce({decimal}, {price})",
        "nullif({decimal}, {price})",
    ),
    "text": (
        "({text} || {text})",
        "concat({text}, {int})",
        "upper({text})",
        "trim({text})",
        "substr({text}, 2)",
        "left({text}, 1)",
        "concat_ws('-', {text}, {text})",
        "split_part({text}, ' ', 1)",
        "regexp_extract({text}, '[ab]+')",
        "replace({text}, 'a', {text})",
        "CAST({int} AS VARCHAR)",
        "CAST({date} AS VARCHAR)",
        "CAST({time} AS VARCHAR)",
        "strftime({date}, '%d.%m.%Y')",
        "strftime({time}, '%d.%m. %H:%M')",
        "monthname({date})",
        "dayname({time})",
        "lcase({text})",
        "substr({text}, -1)",
        "right({text}, 2)",
        "lpad({text}, 3, '0')",
        "reverse({text})",
        "regexp_replace({text}, '[ab]', 'x', 'g')",
        '(\'{"a": "b", "b": [1]}\' ->> \'a\')',
    ),
    "date": (
        "({date} + 30)",
        "last_day({date})",
        "CAST(date_add({date}, INTERVAL 1 YEAR) AS DATE)",
        "CAST({date} + INTERVAL 1 MONTH AS DATE)",
        "CAST(date_trunc('month', {date}) AS DATE)",
        "CAST({time} AS DATE)",
        "make_date(2024, CAST(1 + abs({int}) % 12 AS INT), 1)",
    ),
    "time": (
        "date_trunc('day', {time})",
        "date_trunc('month', {time})",
        "({time} + INTERVAL 1 DAY)",
        "({time} - INTERVAL 3 HOUR)",
    ),
    "bool": (
        *["({U} {op} {U})", "({U} {op} {U!r})"] * 4,
        *["({bool} AND {bool})", "({bool} OR {bool})", "(NOT {bool})"] * 2,
        "({bool} OR {bool} AND NOT {bool})",
        "({int} {op} {wide})",
        "({int} {op} {float})",
        "({int} {op} {decimal})",
        "({int} {op} 1.5)",
        "({decimal} {op} {price})",
        "({price} {op} {decimal})",
        "({decimal} {no}BETWEEN {price} AND {price})",
        "({decimal} {no}IN ({price}, {price}, {int}))",
        "({decimal} {op} {float})",
        "regexp_matches({text}, {pattern})",
        r"starts_with({text}, '\')",
        "({date} {op} '2024-01-01')",
        *["({time} {op} {date})", "({date!r} {op} {time})"] * 2,
        "({time} {no}BETWEEN {date} AND {date!r})",
        "({time} {no}IN ({date!r}, {date}))",
        "({time} {op} '2024-01-01')",
        "({text} {no}LIKE 'z%')",
        "({text} {no}SIMILAR TO 'a.*')",
        "regexp_matches({text}, '^a|b$')",
        "suffix({text}, 'b')",
        "isfinite({float})",
        "({U} IS {no}NULL)",
        "({U} IS {no}DISTINCT FROM {U})",
        "({bool} IS {no}TRUE)",
        "({U} {no}BETWEEN {U} AND {U!r})",
        "({U} {no}IN ({U!r}, {U}))",
        "({U} {no}IN ({U!r}, {U!r}, {U!r}, {U!r}))",
        "({U} {no}IN ({U!r}, NULL))",
        "({text} {no}LIKE 'a%')",
        "({text} {no}LIKE '%')",
        "contains({text}, {text})",
        "starts_with({text}, 'a')",
        "({text} {no}ILIKE '_b')",
    ),
}
_ANY_AGGREGATE = ("min({T})", "max({T})") * 2 + ("quantile_disc({T}, 0.5)",)
_SUMS = ("sum({T})", "sum({T})", "sum(DISTINCT {T})", "sum({T}) FILTER (WHERE {bool})")
AGGREGATES = {
    "int": (
        *_ANY_AGGREGATE,
        *_SUMS,
        "count(*)",
        "count(*)",
        "count({U})",
        "count(DISTINCT {U})",
        "count(*) FILTER (WHERE {bool})",
        "count_if({bool})",
    ),
    "wide": (*_ANY_AGGREGATE, *_SUMS),
    "float": (*_ANY_AGGREGATE, *_SUMS, "avg({int})", "avg({float})", "median({int})"),
    "decimal": (*_ANY_AGGREGATE, *_SUMS),
    "text": _ANY_AGGREGATE,
    "date": _ANY_AGGREGATE,
    "time": _ANY_AGGREGATE,
    "bool": ("bool_and({bool})", "bool_or({bool})"),
}
OWN = {
    "int": (
        "try_cast({float} AS INTEGER)",
        "CAST({decimal} AS INTEGER)",
        "try_cast(CAST({decimal} AS VARCHAR) AS INTEGER)",
        "datediff({date}, {date})",
        "locate({text}, {text})",
        "({int} | {int} & 2)",
    ),
    "decimal": ("({decimal} / 4)", "({decimal} % 2)"),
    "text": (
        "CAST({date} + INTERVAL 1 DAY AS VARCHAR)",
        "to_char({date}, 'DD.MM.YYYY')",
        "initcap({text})",
        r"regexp_replace({text}, '(\w)', '$1_')",
    ),
    "date": ("add_months({date}, 1)", "date_sub({date}, 3)"),
    "time": ("date_bin(INTERVAL '2 hours', {time})",),
}
"""The templates whose meaning is our own, so that DuckDB is no reference for them."""
Leaf = Callable[[str], str]
"""A function that returns an operand of the given kind, such as a column."""


def literal(random: Random, kind: str) -> str:
    return random.choice(LITERALS[kind])


def expression(random: Random, kind: str, leaf: Leaf, depth: int) -> str:
    """Return an expression of at most `depth` levels above its leaves."""
    if depth <= 0 or random.random() < (0.1 if kind == "bool" else 0.45):
        return leaf(kind)
    template = random.choice(GENERIC if random.random() < 0.15 else SCALARS[kind])
    return filled(random, template, kind, lambda each: expression(random, each, leaf, depth - 1))


def aggregate(random: Random, kind: str, leaf: Leaf, suffix: str = "") -> str:
    """Return a call of an aggregate function, followed by `suffix`."""
    call = filled(random, random.choice(AGGREGATES[kind]), kind, leaf) + suffix
    # An average is rounded, so a later sum of such would depend on the order of the rows.
    return f"floor({call} * 64)" if call.startswith("avg") else call


def filled(random: Random, template: str, kind: str, leaf: Leaf) -> str:
    kinds = {"T": kind, "U": random.choice(KINDS)}

    def part(found: re.Match[str]) -> str:
        name = kinds.get(found[1], found[1])
        if name in WORDS:
            return random.choice(WORDS[name])
        return literal(random, name) if found[2] else leaf(name)

    return re.sub(r"\{(\w+)(!r)?\}", part, template)
